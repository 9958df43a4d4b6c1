//! The HTTP client used by `object_store`: hyper-util's, over the project's TLS stack.
//!
//! reqwest wraps the same client, but it can't be given our connections. With TLS it also depends on a list of root
//! certificates whose licence `deny.toml` doesn't allow.

use std::error::Error as _;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use async_trait::async_trait;
use http::response::Parts;
use http::{StatusCode, Uri, header};
use http_body_util::BodyExt as _;
use hyper_util::client::legacy::Client as Pool;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpRequestBody, HttpResponse, HttpService,
};
use tailwater_tls::{ClientTls, Protocol, Stream, TlsConfig, dial};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tower::Service;

use super::answer::{is_web_page, summary};
use super::connection::Connection;
use super::error::OWN_TEXT;
use super::proxy::Proxy;
use super::variables::Variables;

/// How long a server may take to accept a connection and start its response, or to send more of it.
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

    async fn dial(&self, url: &Uri) -> Result<Connection, Failure> {
        let (host, port, is_secure) = place(url).ok_or("not an http or https URL")?;
        let proxy = self.proxy(url);
        let mut refusal = None;
        for tls in self.authorities.iter().take(if self.is_pinned { 1 } else { usize::MAX }) {
            let stream = match proxy {
                Some(proxy) if is_secure => proxy.tunnel(url).await?,
                Some(proxy) => proxy.connect().await?,
                None => connect(&host, port).await?,
            };
            if !is_secure {
                return Ok(Connection::new(Stream::Plain(stream), proxy.is_some()));
            }
            match Box::pin(tls.connect(&host, Protocol::Http1, stream)).await {
                Ok(stream) => return Ok(Connection::new(stream, false)),
                Err(error) => refusal = refusal.or(Some(error.to_string())),
            }
        }
        // Drop the hint about an unknown certificate authority, because it names flags that apply to other kinds of
        // connections.
        Err(refusal.unwrap_or_default().split("; add that").next().unwrap_or_default().into())
    }
}

impl Service<Uri> for Dialer {
    type Response = Connection;
    type Error = Failure;
    type Future = Pin<Box<dyn Future<Output = Result<Connection, Failure>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Failure>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, url: Uri) -> Self::Future {
        let dialer = self.clone();
        // This needs its own timeout, because the pool goes on dialing if the request gets another connection first.
        Box::pin(async move { timeout(SILENCE_MAX, dialer.dial(&url)).await? })
    }
}

impl HttpConnector for Dialer {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        let pool = Pool::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(IDLE_MAX)
            .pool_max_idle_per_host(IDLE_CONNECTIONS_MAX)
            .build(self.clone());
        Ok(HttpClient::new(Client { dialer: self.clone(), pool }))
    }
}

#[derive(Debug)]
struct Client {
    dialer: Dialer,
    pool: Pool<Dialer, HttpRequestBody>,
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
        // Without a tunnel, the proxy reads the request itself.
        if let Some(proxy) = proxy.filter(|_| request.uri().scheme_str() == Some("http")) {
            proxy.authorize(request.headers_mut());
        }
        let upload = Duration::from_secs(request.body().content_length() as u64 / UPLOAD_BYTES_PER_SECOND);
        let response = timeout(SILENCE_MAX + upload, self.pool.request(request)).await?;
        // The library's own message names only the step that failed.
        let (head, mut body) = response.map_err(|error| error.source().unwrap_or(&error).to_string())?.into_parts();
        let mut bytes = Vec::new();
        while let Some(frame) = timeout(SILENCE_MAX, body.frame()).await? {
            bytes.extend_from_slice(&frame?.into_data().unwrap_or_default());
        }
        Ok((head, bytes))
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn a_connection_is_used_again_unless_it_was_idle_for_long() -> Result<(), Failure> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let url = format!("http://{}/a", listener.local_addr()?);
        // Each response has the number of its connection.
        tokio::spawn(async move {
            for number in 1..=2 {
                let mut lines = BufReader::new(listener.accept().await.expect("a connection").0).lines();
                while let Ok(Some(line)) = lines.next_line().await {
                    if line.is_empty() {
                        let answer = format!("HTTP/1.1 200 OK\r\ncontent-length: 1\r\n\r\n{number}");
                        lines.get_mut().write_all(answer.as_bytes()).await.expect("sent");
                    }
                }
            }
        });
        let client = Dialer::new(None, None, &Variables::new(std::iter::empty()))?.connect(&ClientOptions::new())?;
        for (idle, number) in [(IDLE_MAX / 2, "1"), (IDLE_MAX * 2, "1"), (Duration::ZERO, "2")] {
            let response = client.execute(http::Request::get(&url).body(HttpRequestBody::empty())?).await?;
            assert_eq!(response.into_body().bytes().await?, number);
            tokio::task::yield_now().await;
            tokio::time::pause();
            tokio::time::advance(idle).await;
            tokio::time::resume();
        }
        Ok(())
    }
}
