//! The HTTP client used by `object_store`. It uses the project's TLS stack, so the program doesn't need a second crypto
//! library.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use http::response::Parts;
use http::{HeaderValue, StatusCode, Uri, header};
use http_body_util::BodyExt as _;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpRequestBody, HttpResponse, HttpService,
};
use parking_lot::Mutex;
use tailwater_tls::{ClientTls, Protocol, Stream, TlsConfig, dial};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};

use super::answer::{is_web_page, summary};
use super::error::OWN_TEXT;
use super::proxy::Proxy;
use super::variables::Variables;

/// How long a server may take to start its response, or to send more of it.
const SILENCE_MAX: Duration = Duration::from_secs(10);
/// The assumed upload rate, used to extend an upload's timeout according to its size.
const UPLOAD_BYTES_PER_SECOND: u64 = 128 << 10;
const IDLE_CONNECTIONS_MAX: usize = 32;
/// Maximum idle time before a connection is discarded. A firewall may have dropped a connection that has been idle for
/// longer, and a request on it would hang for `SILENCE_MAX`.
const IDLE_MAX: Duration = Duration::from_secs(30);

/// A host, a port, and whether to use TLS.
type Place = (String, u16, bool);
pub(super) type Failure = Box<dyn std::error::Error + Send + Sync>;

/// Returns the server that an HTTP or HTTPS URL points to.
pub(super) fn place(url: &Uri) -> Option<Place> {
    let is_secure = url.scheme_str().filter(|scheme| ["http", "https"].contains(scheme))? == "https";
    Some((url.host()?.to_owned(), url.port_u16().unwrap_or(if is_secure { 443 } else { 80 }), is_secure))
}

pub(super) async fn connect(host: &str, port: u16) -> Result<TcpStream, Failure> {
    match dial(host, port, None, Protocol::Http1).await? {
        Stream::Plain(stream) => Ok(stream),
        _ => unreachable!("no TLS was asked for"),
    }
}

/// How to reach a server, and which certificates to accept from it.
#[derive(Clone, Debug)]
pub(super) struct Dialer {
    /// The certificate authorities from the CA file, `AWS_CA_BUNDLE` and the system, in the order in which they are
    /// tried.
    authorities: Vec<ClientTls>,
    /// Whether only the CA file is trusted.
    is_pinned: bool,
    https_proxy: Option<Arc<Proxy>>,
    http_proxy: Option<Arc<Proxy>>,
}

impl Dialer {
    /// Returns the dialer for the store itself.
    pub(super) fn new(ca_file: Option<&Path>, bundle: Option<&str>, variables: &Variables) -> Result<Self, String> {
        let mut authorities = Vec::new();
        for (setting, file) in [("--archive-ca-file", ca_file), ("AWS_CA_BUNDLE", bundle.map(Path::new))] {
            let Some(file) = file else { continue };
            let tls = ClientTls::new(TlsConfig { trusted_ca_file: Some(file.into()), ..TlsConfig::default() });
            tls.check().map_err(|error| format!("{setting}: {error}"))?;
            authorities.push(tls);
        }
        authorities.push(ClientTls::new(TlsConfig::default()));
        let [https_proxy, http_proxy] =
            ["HTTPS_PROXY", "HTTP_PROXY"].map(|name| Proxy::of(name, variables).map(Arc::new));
        Ok(Self { authorities, is_pinned: ca_file.is_some(), https_proxy, http_proxy })
    }

    /// Returns the dialer for token services, which may be public even if the object store is private. Token services
    /// without TLS are metadata services. They bypass the proxy, which would otherwise fetch its own machine's
    /// credentials.
    pub(super) fn for_tokens(&self) -> Self {
        Self { is_pinned: false, http_proxy: None, ..self.clone() }
    }

    pub(super) fn proxy(&self, url: &Uri) -> Option<&Proxy> {
        let proxy = if url.scheme_str() == Some("https") { &self.https_proxy } else { &self.http_proxy };
        proxy.as_deref().filter(|proxy| proxy.is_for(url))
    }

    async fn dial(&self, (host, port, is_secure): &Place, proxy: Option<&Proxy>) -> Result<Stream, Failure> {
        let mut refusal = None;
        for tls in self.authorities.iter().take(if self.is_pinned { 1 } else { usize::MAX }) {
            let stream = match proxy {
                Some(proxy) if *is_secure => proxy.tunnel(host, *port).await?,
                Some(proxy) => proxy.connect().await?,
                None => connect(host, *port).await?,
            };
            if !is_secure {
                return Ok(Stream::Plain(stream));
            }
            match Box::pin(tls.connect(host, Protocol::Http1, stream)).await {
                Ok(stream) => return Ok(stream),
                Err(error) => refusal = refusal.or(Some(error.to_string())),
            }
        }
        // Drop the hint about an unknown certificate authority, because it names flags that apply to other kinds of
        // connections.
        Err(refusal.unwrap_or_default().split("; add that").next().unwrap_or_default().into())
    }
}

impl HttpConnector for Dialer {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(Client { dialer: self.clone(), idle: Mutex::default() }))
    }
}

#[derive(Debug)]
struct Client {
    dialer: Dialer,
    /// Each idle connection, and when its last request ended.
    idle: Mutex<Vec<(Place, SendRequest<HttpRequestBody>, Instant)>>,
}

#[async_trait]
impl HttpService for Client {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let method = request.method().clone();
        let url = request.uri().clone();
        let proxy = self.dialer.proxy(&url);
        let is_conditional = request.headers().contains_key(header::IF_NONE_MATCH);
        let describe = |reason: &str| {
            let (host, port, _) = place(&url).unwrap_or_default();
            let route = proxy.map(|proxy| format!(" through {}", proxy.variable)).unwrap_or_default();
            format!("{OWN_TEXT}{method} to {host}:{port}{route}: {reason}")
        };
        let failed = |reason: &str| HttpError::new(HttpErrorKind::Request, std::io::Error::other(describe(reason)));
        let (head, body) = self.exchange(request, proxy).await.map_err(|error| failed(&error.to_string()))?;
        if is_conditional
            && ["x-goog-generation", "x-guploader-uploadid"].iter().any(|it| head.headers.contains_key(*it))
        {
            return Err(failed("Google's S3 interface ignores conditional puts; use --archive=gs://BUCKET/PREFIX"));
        }
        if head.status.is_success() && is_web_page(&method, &head, &body) {
            return Err(failed(
                "received a web page instead of an object store response; check --archive-endpoint and any proxy",
            ));
        }
        let body = match head.status {
            status if status.is_success() || status == StatusCode::NOT_MODIFIED => body,
            // Report a redirect here, because the library would leave the response body out of its error. It includes
            // the body in all other errors.
            status if status.is_redirection() => return Err(failed(&summary(&head, &body))),
            _ => describe(&summary(&head, &body)).into_bytes(),
        };
        Ok(HttpResponse::from_parts(head, body.into()))
    }
}

impl Client {
    async fn exchange(&self, mut request: HttpRequest, proxy: Option<&Proxy>) -> Result<(Parts, Vec<u8>), Failure> {
        let url = request.uri().clone();
        let (place, authority) = place(&url).zip(url.authority()).ok_or("not an http or https URL")?;
        request.headers_mut().entry(header::HOST).or_insert(HeaderValue::from_str(authority.as_str())?);
        match proxy.filter(|_| url.scheme_str() == Some("http")) {
            // Without a tunnel, the proxy reads the request itself and needs the full URL.
            Some(proxy) => proxy.authorize(request.headers_mut()),
            None => *request.uri_mut() = url.path_and_query().cloned().map(Uri::from).unwrap_or_default(),
        }
        let upload = Duration::from_secs(request.body().content_length() as u64 / UPLOAD_BYTES_PER_SECOND);
        let mut sender = timeout(SILENCE_MAX, self.connection(&place, proxy)).await??;
        let (head, mut body) = timeout(SILENCE_MAX + upload, sender.send_request(request)).await??.into_parts();
        let mut bytes = Vec::new();
        while let Some(frame) = timeout(SILENCE_MAX, body.frame()).await? {
            bytes.extend_from_slice(&frame?.into_data().unwrap_or_default());
        }
        let mut idle = self.idle.lock();
        if idle.len() < IDLE_CONNECTIONS_MAX {
            idle.push((place, sender, Instant::now()));
        }
        Ok((head, bytes))
    }

    async fn connection(&self, place: &Place, proxy: Option<&Proxy>) -> Result<SendRequest<HttpRequestBody>, Failure> {
        while let Some(mut sender) = self.take_idle(place) {
            if sender.ready().await.is_ok() {
                return Ok(sender);
            }
        }
        let stream = self.dialer.dial(place, proxy).await?;
        let (sender, connection) = handshake(TokioIo::new(stream)).await?;
        // The task ends when the sender is dropped. The request reports any failure.
        tokio::spawn(connection);
        Ok(sender)
    }

    fn take_idle(&self, place: &Place) -> Option<SendRequest<HttpRequestBody>> {
        let mut idle = self.idle.lock();
        idle.retain(|(_, _, used)| used.elapsed() < IDLE_MAX);
        let at = idle.iter().rposition(|(other, ..)| other == place)?;
        Some(idle.remove(at).1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_idle_connection_expires() {
        let dialer = Dialer::new(None, None, &Variables::new(std::iter::empty())).expect("a dialer");
        let (client, place) = (Client { dialer, idle: Mutex::default() }, Place::default());
        for (idle, is_used) in [(IDLE_MAX / 2, true), (IDLE_MAX, false)] {
            let (sender, _) = handshake(TokioIo::new(tokio::io::duplex(1).0)).await.expect("a connection");
            client.idle.lock().push((place.clone(), sender, Instant::now()));
            tokio::time::advance(idle).await;
            assert_eq!(client.take_idle(&place).is_some(), is_used);
        }
    }
}
