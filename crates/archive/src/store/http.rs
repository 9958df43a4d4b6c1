//! The HTTP client below `object_store`. It uses the project's TLS, so the program needs no second crypto library.

use std::time::Duration;

use async_trait::async_trait;
use http::{HeaderValue, Uri, header};
use http_body_util::BodyExt as _;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpRequestBody, HttpResponse, HttpService,
};
use parking_lot::Mutex;
use tailwater_tls::{ClientTls, Protocol, dial};
use tokio::time::timeout;

/// How long a server may take to begin its answer, or to send more of it.
const SILENCE_MAX: Duration = Duration::from_secs(10);
/// An upload gets more time, as if the link had this rate.
const UPLOAD_BYTES_PER_SECOND: u64 = 128 << 10;
const IDLE_CONNECTIONS_MAX: usize = 32;

/// A host, a port, and whether it uses TLS.
type Place = (String, u16, bool);
type Failure = Box<dyn std::error::Error + Send + Sync>;

/// Returns the server of an http or https URL.
pub(super) fn place(url: &Uri) -> Option<Place> {
    let is_secure = url.scheme_str().filter(|scheme| ["http", "https"].contains(scheme))? == "https";
    Some((url.host()?.to_owned(), url.port_u16().unwrap_or(if is_secure { 443 } else { 80 }), is_secure))
}

#[derive(Debug)]
pub(super) struct Dialer(pub(super) ClientTls);

impl HttpConnector for Dialer {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(Client { tls: self.0.clone(), idle: Mutex::default() }))
    }
}

#[derive(Debug)]
struct Client {
    tls: ClientTls,
    idle: Mutex<Vec<(Place, SendRequest<HttpRequestBody>)>>,
}

#[async_trait]
impl HttpService for Client {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let failed = |error: Failure| HttpError::new(HttpErrorKind::Request, std::io::Error::other(error));
        self.exchange(request).await.map_err(failed)
    }
}

impl Client {
    async fn exchange(&self, mut request: HttpRequest) -> Result<HttpResponse, Failure> {
        let url = std::mem::take(request.uri_mut());
        let (place, authority) = place(&url).zip(url.authority()).ok_or("not an http or https URL")?;
        request.headers_mut().entry(header::HOST).or_insert(HeaderValue::from_str(authority.as_str())?);
        *request.uri_mut() = url.path_and_query().cloned().map(Uri::from).unwrap_or_default();
        let upload = Duration::from_secs(request.body().content_length() as u64 / UPLOAD_BYTES_PER_SECOND);
        let mut sender = timeout(SILENCE_MAX, self.connection(&place)).await??;
        let (head, mut body) = timeout(SILENCE_MAX + upload, sender.send_request(request)).await??.into_parts();
        let mut bytes = Vec::new();
        while let Some(frame) = timeout(SILENCE_MAX, body.frame()).await? {
            bytes.extend_from_slice(&frame?.into_data().unwrap_or_default());
        }
        let mut idle = self.idle.lock();
        if idle.len() < IDLE_CONNECTIONS_MAX {
            idle.push((place, sender));
        }
        Ok(HttpResponse::from_parts(head, bytes.into()))
    }

    async fn connection(&self, place: &Place) -> Result<SendRequest<HttpRequestBody>, Failure> {
        while let Some(mut sender) = self.take_idle(place) {
            if sender.ready().await.is_ok() {
                return Ok(sender);
            }
        }
        let (host, port, is_secure) = place;
        let stream = dial(host, *port, is_secure.then_some(&self.tls), Protocol::Http1).await?;
        let (sender, connection) = handshake(TokioIo::new(stream)).await?;
        // The task ends with the sender. A failure reaches the request.
        tokio::spawn(connection);
        Ok(sender)
    }

    fn take_idle(&self, place: &Place) -> Option<SendRequest<HttpRequestBody>> {
        let mut idle = self.idle.lock();
        let at = idle.iter().rposition(|(other, _)| other == place)?;
        Some(idle.remove(at).1)
    }
}
