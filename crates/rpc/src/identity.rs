//! How a call identifies its client.

use std::sync::Arc;

use http::header::AUTHORIZATION;
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue};

use crate::headers;

/// The header that marks calls from etcd's JSON gateway.
pub const PROXIED: HeaderName = HeaderName::from_static("grpcgateway-accept");
/// The header with the client's token.
pub const TOKEN: HeaderName = HeaderName::from_static("token");

/// The identity of a connection's client. Attached to each request as an extension.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerIdentity {
    /// The common name of the verified client certificate. `None` if there is no certificate, or if certificates don't
    /// identify users (`--client-cert-auth` is off).
    pub common_name: Option<Arc<str>>,
}

/// Returns the user that the connection's certificate names. The certificate is ignored for calls that came through a
/// JSON gateway or another node, because it belongs to that proxy.
#[inline]
pub fn certificate_name(head: &Parts) -> Option<Arc<str>> {
    let name = head.extensions.get::<PeerIdentity>()?.common_name.as_ref()?;
    (!headers::has(&head.headers, &PROXIED)).then(|| name.clone())
}

/// Returns the value of the header that carries the token.
pub fn token_of(headers: &HeaderMap) -> Option<&HeaderValue> {
    headers::find(headers, &TOKEN).or_else(|| headers::find(headers, &AUTHORIZATION))
}
