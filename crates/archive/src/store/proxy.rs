//! Support for `HTTPS_PROXY`, `HTTP_PROXY` and `NO_PROXY`. A proxy URL may contain a password, so messages mention only
//! the variable's name.

use std::net::IpAddr;

use http::{HeaderMap, Request, StatusCode, Uri, header};
use hyper::client::conn::http1::handshake;
use hyper_util::client::proxy::matcher::{Intercept, Matcher};
use hyper_util::rt::TokioIo;
use object_store::client::HttpRequestBody;
use tailwater_tls::loopback;
use tokio::net::TcpStream;

use super::http::{Failure, connect, place};
use super::variables::Variables;

/// The proxy for one URL scheme.
#[derive(Debug)]
pub(super) struct Proxy {
    pub(super) variable: &'static str,
    /// `None` if the variable's value is invalid. Requests that need the proxy then fail, but the node still starts.
    server: Option<Intercept>,
    /// Matches the URLs that `NO_PROXY` doesn't exempt.
    wanted: Matcher,
}

impl Proxy {
    pub(super) fn of(variable: &'static str, variables: &Variables) -> Option<Self> {
        const ANY: &str = "http://localhost";
        let get = |name: &str| variables.get(name).or_else(|| variables.get(&name.to_lowercase()));
        let url = get(variable)?;
        let exempt = get("NO_PROXY").unwrap_or_default();
        let server = Matcher::builder().all(url).build_lossy().intercept(&Uri::from_static(ANY));
        // If the password contains an unescaped slash, the username would be mistaken for the host.
        let is_usable =
            |it: &Intercept| it.uri().scheme_str() == Some("http") && it.basic_auth().is_some() == url.contains('@');
        let wanted = Matcher::builder().all(ANY).no(exempt).build_lossy();
        // The matcher's own `*` covers host names, but not IP addresses.
        (exempt != "*").then(|| Self { variable, server: server.filter(is_usable), wanted })
    }

    /// Whether a request goes through this proxy. A proxy can't reach this machine's loopback or link-local addresses.
    pub(super) fn is_for(&self, url: &Uri) -> bool {
        let host = url.host().unwrap_or_default().trim_matches(['[', ']']);
        let is_local = loopback(host).or_else(|| host.parse().ok()).is_some_and(|address| match address {
            IpAddr::V4(address) => address.is_loopback() || address.is_link_local(),
            IpAddr::V6(address) => address.is_loopback() || address.is_unicast_link_local(),
        });
        !is_local && self.wanted.intercept(url).is_some()
    }

    pub(super) fn authorize(&self, headers: &mut HeaderMap) {
        if let Some(credentials) = self.server.as_ref().and_then(Intercept::basic_auth) {
            headers.insert(header::PROXY_AUTHORIZATION, credentials.clone());
        }
    }

    pub(super) async fn connect(&self) -> Result<TcpStream, Failure> {
        let server = self.server.as_ref().and_then(|server| place(server.uri()));
        let (host, port, _) = server.ok_or("the variable must have the form http://[USER:PASSWORD@]HOST:PORT")?;
        connect(&host, port).await
    }

    /// Opens a tunnel to a server through the proxy.
    pub(super) async fn tunnel(&self, host: &str, port: u16) -> Result<TcpStream, Failure> {
        let target = format!("{host}:{port}");
        let mut request = Request::connect(&target).header(header::HOST, &target).body(HttpRequestBody::empty())?;
        self.authorize(request.headers_mut());
        let (mut sender, connection) = handshake(TokioIo::new(self.connect().await?)).await?;
        // The task ends once the proxy has responded.
        tokio::spawn(connection.with_upgrades());
        let answer = sender.send_request(request).await?;
        match answer.status() {
            status if status.is_success() => {}
            status @ StatusCode::PROXY_AUTHENTICATION_REQUIRED => return Err(status.to_string().into()),
            // Report only the status code, so that a proxy's 403 or 503 isn't mistaken for the object store's.
            status => {
                let status = status.as_u16();
                return Err(format!("the proxy returned {status}; let it reach this host, or set NO_PROXY").into());
            }
        }
        // In TLS the client sends first, so nothing has been read beyond the proxy's response.
        let parts = hyper::upgrade::on(answer).await?.downcast::<TokioIo<TcpStream>>();
        Ok(parts.expect("the connection keeps its type").io.into_inner())
    }
}
