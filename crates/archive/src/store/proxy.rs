//! Support for `HTTPS_PROXY`, `HTTP_PROXY` and `NO_PROXY`. A proxy URL may contain a password, so messages mention only
//! the variable's name.

use std::future::ready;
use std::io;
use std::net::IpAddr;

use futures_util::{FutureExt as _, TryFutureExt as _};
use http::{HeaderMap, StatusCode, Uri, header};
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::client::proxy::matcher::{Intercept, Matcher};
use hyper_util::rt::TokioIo;
use tailwater_tls::loopback;
use tokio::net::TcpStream;
use tower::{Service as _, service_fn};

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
    pub(super) async fn tunnel(&self, url: &Uri) -> Result<TcpStream, Failure> {
        let mut stream = Some(TokioIo::new(self.connect().await?));
        let connected = service_fn(move |_: Uri| ready(stream.take().ok_or_else(|| io::Error::other("called twice"))));
        let mut tunnel = Tunnel::new(Uri::default(), connected);
        if let Some(credentials) = self.server.as_ref().and_then(Intercept::basic_auth) {
            tunnel = tunnel.with_auth(credentials.clone());
        }
        // The library doesn't export the type of its error, so only the message tells the causes apart.
        let opened = tunnel.call(url.clone()).map_err(|error| error.to_string()).boxed();
        match opened.await {
            Ok(stream) => Ok(stream.into_inner()),
            Err(reason) if reason.ends_with("authorization required") => {
                Err(StatusCode::PROXY_AUTHENTICATION_REQUIRED.to_string().into())
            }
            Err(reason) => Err(format!("{reason}; let the proxy reach this host, or set NO_PROXY").into()),
        }
    }
}
