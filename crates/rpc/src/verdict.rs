//! Classifies the response headers of a forwarded call: who responded, and whether the call had an effect.
//!
//! Released versions convey some of this only through error messages. This is the only code that inspects those
//! messages.

use http::{HeaderName, Response, StatusCode, header};
use tailwater_api::errors::{BAD_SIGNATURE, ETCD_PREFIX, OTHER_CELL, OWN_PREFIX, STOPPED};

use crate::answers::status_of;
use crate::call::is_grpc;
use crate::headers;
use crate::status::Code;

/// Response header: marks a call as refused because the node is not ready.
pub const UNREADY: HeaderName = HeaderName::from_static("tailwater-unready");
/// The value of [`UNREADY`] if the node only refuses calls that must be audited.
pub const FOR_AUDIT: &str = "audit";
/// The value of [`UNREADY`] for [`Verdict::Behind`].
pub const BEHIND: &str = "behind";
/// The value of [`UNREADY`] for [`Verdict::NoEffect`].
pub const NO_EFFECT: &str = "no-effect";
/// Response header, for other nodes: this fanout's calls don't reach the leader.
pub const NO_ROUTE: HeaderName = HeaderName::from_static("tailwater-no-route");

/// What a forwarding node makes of a replica's response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The answer for the client: a success, or an error that any node would give.
    Final,
    /// The node doesn't support the method. The call had no effect.
    Unimplemented,
    /// The node is not ready. The call had no effect.
    Unready,
    /// The node can't write its audit log, but still serves calls that aren't audited. The call had no effect.
    AuditFails,
    /// The node makes no progress towards the caller's position. The call had no effect.
    Behind,
    /// The write with the call's request ID had no effect, and never will.
    NoEffect,
    /// The node has restarted, and the caller will soon learn its new secret. The call had no effect.
    BadSignature,
    /// The call was routed with a table that differs from the cell's. It had no effect.
    OtherCell,
    /// This node is unavailable, but another one may be able to serve the call. The call may have had an effect.
    Elsewhere,
    /// A proxy responded because it can't reach the node, or has lost its connection to it. The call may have had an
    /// effect.
    LostByProxy,
    /// A proxy returned an error for this call only, for example because of its size. The call may have had an effect.
    FailedByProxy(StatusCode),
}

impl Verdict {
    /// Judges a response by its status and headers.
    pub fn of<B>(response: &Response<B>) -> Self {
        let status = response.status();
        let all = response.headers();
        if !headers::has(all, &tailwater_api::grpc::STATUS) {
            return match status.as_u16() {
                200 if is_grpc(all) || !all.contains_key(header::CONTENT_TYPE) => Self::Final,
                // gRPC maps these to UNAVAILABLE.
                429 | 502..=504 => Self::LostByProxy,
                _ => Self::FailedByProxy(status),
            };
        }
        let Some(Err(fault)) = status_of(all) else { return Self::Final };
        if let Some(why) = headers::find(all, &UNREADY) {
            return match why.to_str() {
                Ok(FOR_AUDIT) => Self::AuditFails,
                Ok(BEHIND) => Self::Behind,
                Ok(NO_EFFECT) => Self::NoEffect,
                _ => Self::Unready,
            };
        }
        match fault.status() {
            (Code::Unimplemented, _) => Self::Unimplemented,
            (Code::Unavailable, BAD_SIGNATURE) => Self::BadSignature,
            (Code::Unavailable, OTHER_CELL) => Self::OtherCell,
            (Code::Unavailable, text) if text == STOPPED || text.starts_with(OWN_PREFIX) => Self::Elsewhere,
            (Code::Unavailable, text) if !text.starts_with(ETCD_PREFIX) => Self::LostByProxy,
            _ => Self::Final,
        }
    }
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;
    use crate::call::refusal;
    use crate::status::Fault;

    #[test]
    fn only_a_node_can_prove_that_a_call_had_no_effect() {
        let of = |code, text: &str| Verdict::of(&refusal(&Fault::Other(code, text.to_owned())));
        assert_eq!(of(Code::Unavailable, "tailwater: the state is being transferred"), Verdict::Elsewhere);
        assert_eq!(of(Code::Unavailable, STOPPED), Verdict::Elsewhere);
        assert_eq!(of(Code::Unavailable, BAD_SIGNATURE), Verdict::BadSignature);
        assert_eq!(of(Code::Unavailable, OTHER_CELL), Verdict::OtherCell);
        assert_eq!(of(Code::Unavailable, "etcdserver: no leader"), Verdict::Final);
        assert_eq!(of(Code::ResourceExhausted, "etcdserver: too many requests"), Verdict::Final);
        assert_eq!(of(Code::Unimplemented, "unknown service a.B"), Verdict::Unimplemented);
        assert_eq!(of(Code::Unavailable, "no healthy upstream"), Verdict::LostByProxy);
        assert_eq!(of(Code::Unavailable, ""), Verdict::LostByProxy);
        let mut unready = refusal(&Fault::Stopped);
        unready.headers_mut().insert(UNREADY, HeaderValue::from_static("true"));
        assert_eq!(Verdict::of(&unready), Verdict::Unready);
    }

    #[test]
    fn a_web_page_is_never_an_answer() {
        let page = |status: u16| {
            let page = Response::builder().status(status).header(header::CONTENT_TYPE, "text/html");
            Verdict::of(&page.body(()).expect("a valid response"))
        };
        assert_eq!([429, 502, 503, 504].map(page), [Verdict::LostByProxy; 4]);
        assert_eq!(page(413), Verdict::FailedByProxy(StatusCode::PAYLOAD_TOO_LARGE));
        assert_eq!(page(200), Verdict::FailedByProxy(StatusCode::OK));
    }
}
