//! Where a call comes from. A forwarding node puts the client's address in a header, which a replica only trusts if the
//! call carries the proof from [`NameKey`](crate::forwarded::NameKey).

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use http::request::Parts;
use http::{Extensions, HeaderMap, HeaderName, HeaderValue};
use tailwater_model::fair::Flow;

use crate::headers;

/// The client's IPv6 address and port (big endian), in base64. Absent in a node's own calls. An optional second value
/// holds the [`ShownCertificate`] in base64, and an optional last one the
/// [`TokenUse`](crate::token_use::TokenUse). Nodes replace all values of this header, so a client
/// can't forge any.
pub const REMOTE: HeaderName = HeaderName::from_static("tailwater-remote");

/// Where a call comes from.
#[derive(Clone, Copy, Debug)]
pub struct Origin {
    /// The client's socket address.
    pub peer: SocketAddr,
    /// How the call has reached this node.
    pub via: Via,
}

/// How a call has reached this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Via {
    /// The client is connected to this node.
    Direct,
    /// A node has passed the client's call on.
    Forwarded,
    /// A node makes the call on its own behalf.
    Node,
}

/// A request extension: the name in the client's certificate, if that isn't what authenticates the call. It is only for
/// the audit log. JSON calls have it, because browsers send certificates automatically. So do the later steps of a
/// waiting call, which name their user as a certificate would. It is empty there if the client has shown none.
#[derive(Clone)]
pub struct ShownCertificate(pub Arc<str>);

impl ShownCertificate {
    /// Returns the name that this node has noted, or that a forwarding node has passed on.
    pub fn of(head: &Parts, origin: Origin) -> Option<Self> {
        let forwarded = || {
            let text = head.headers.get_all(REMOTE).iter().nth(1).filter(|_| origin.via == Via::Forwarded)?;
            Some(Self(String::from_utf8(BASE64.decode(text).ok()?).ok()?.into()))
        };
        head.extensions.get().cloned().or_else(forwarded)
    }

    /// Adds the name, if there is one, to headers already processed by [`name_peer`].
    pub fn pass_on(head: &mut Parts) {
        if let Some(Self(name)) = head.extensions.get() {
            let text = HeaderValue::try_from(BASE64.encode(&**name)).expect("base64 is a header's value");
            head.headers.append(REMOTE, text);
        }
    }
}

impl Default for Origin {
    fn default() -> Self {
        Self { peer: (Ipv4Addr::UNSPECIFIED, 0).into(), via: Via::Direct }
    }
}

impl Origin {
    /// Reads headers that are known to come from a node.
    pub fn named(headers: &HeaderMap) -> Self {
        let Some(text) = headers::find(headers, &REMOTE) else { return Self { via: Via::Node, ..Self::default() } };
        let mut bytes = [0; 18];
        BASE64.decode_slice(text, &mut bytes).ok();
        let [ip @ .., high, low] = bytes;
        Self { peer: (Ipv6Addr::from(ip), u16::from_be_bytes([high, low])).into(), via: Via::Forwarded }
    }

    /// Returns the client's IP address, in its canonical form.
    pub fn ip(self) -> IpAddr {
        self.peer.ip().to_canonical()
    }

    /// Returns the fair-queuing flow for logins with this name from this address.
    pub fn login_flow(self, name: &str) -> Flow {
        Flow::new(name.as_bytes(), self.folded_ip())
    }

    /// Returns a 32-bit hash of the client's IP address.
    #[expect(clippy::cast_possible_truncation, reason = "it is a hash")]
    pub fn folded_ip(self) -> u32 {
        match self.ip() {
            IpAddr::V4(ip) => ip.to_bits(),
            IpAddr::V6(ip) => [96, 64, 32, 0]
                .iter()
                .fold(0_u32, |all, at| all.wrapping_mul(0x0100_0193) ^ (ip.to_bits() >> at) as u32),
        }
    }
}

/// Returns the client's address from a request's extensions.
pub fn peer_of(extensions: &Extensions) -> SocketAddr {
    let on_behalf = extensions.get::<Origin>().map(|origin| origin.peer);
    on_behalf.or_else(|| extensions.get().copied()).unwrap_or(Origin::default().peer)
}

/// Writes the client's address into the headers, replacing any value supplied by the client. Every call must go through
/// this before it is routed or forwarded.
pub fn name_peer(headers: &mut HeaderMap, peer: SocketAddr) {
    let ip = match peer.ip() {
        IpAddr::V4(ip) => ip.to_ipv6_mapped(),
        IpAddr::V6(ip) => ip,
    };
    let mut bytes = [0; 18];
    let mut text = [0; 24];
    bytes[..16].copy_from_slice(&ip.octets());
    bytes[16..].copy_from_slice(&peer.port().to_be_bytes());
    BASE64.encode_slice(bytes, &mut text).expect("it fits");
    headers.insert(REMOTE, HeaderValue::from_bytes(&text).expect("base64 is a header's value"));
}
