//! Carries many small calls on one stream, from a gateway to a replica. This saves both sides the cost of an HTTP/2
//! stream per call.
//!
//! The replica serves each call as if it had arrived separately, with its own credentials. So the stream itself grants
//! no access, and needs no protection. A proxy that blocks its path returns UNIMPLEMENTED, in which case the gateway
//! opens one stream per call.
//!
//! # Format
//!
//! In both directions, each call begins with a gRPC message, its *head*: the call's ID (u32), a kind (u8), and headers.
//! A header is a name and a value, each prefixed with its length (u16). Numbers are big endian. The call's own gRPC
//! message follows, unless the kind says otherwise. Answers may arrive in any order. The protocol version is part of
//! [`PATH`].
//!
//! | direction | kind | meaning |
//! |---|---|---|
//! | request | 0 to 3 | an index into `METHODS`; 128 is added for a read |
//! | request | 64 more | a write with a [request ID](crate::request_id), for the leader itself |
//! | request | 32 more | the same write again; the replica only finds out what became of that ID |
//! | answer | 0 | success |
//! | answer | 1 | the headers hold an error; no message follows |
//! | answer | 2 | the read's answer is too large, so send it again by itself; no message follows |

pub(crate) mod fuzzing;
mod serve;

use bytes::{Buf as _, BufMut as _, Bytes};
use http::{HeaderMap, HeaderName, HeaderValue, header};
use tailwater_api::grpc;

use crate::methods::Method;
pub use serve::serve_batch;

/// The gRPC path for a stream of batched calls.
pub const PATH: &str = "/tailwater.batch.v1.Batch/Calls";
pub(crate) const METHODS: [Method; 4] = [Method::Range, Method::Put, Method::Txn, Method::DeleteRange];
pub(crate) const READ: u8 = 128;
/// Added to a request's kind if the write has a request ID.
pub const WITH_ID: u8 = 64;
/// Added to a request's kind if the replica must only find out what became of that ID.
pub const SETTLE: u8 = 32;
/// The kind of an answer that a message follows.
pub const SUCCESS: u8 = 0;
/// The kind of an answer whose headers hold an error.
pub const FAILURE: u8 = 1;
/// The kind of an answer that is too large for a batch.
pub const TOO_LARGE: u8 = 2;
/// Maximum size of a request, a head or a read response. A stalled call would hold the same amount of memory on its own
/// stream.
pub const MESSAGE_BYTES_MAX: usize = 64 << 10;
/// Maximum number of unanswered calls on one stream.
pub const CALLS_MAX: usize = 1024;
/// Maximum number of headers in a call. HTTP/2 counts 32 extra bytes per header towards its size limit, so no client
/// can send more.
const HEADERS_MAX: usize = MESSAGE_BYTES_MAX / 32;

/// Header names that appear in nearly every call. Any other name needs an allocation.
static USUAL: [HeaderName; 14] = [
    crate::request_id::REQUEST_ID,
    crate::position::MAY_REFUSE,
    crate::position::POSITION_MIN,
    crate::position::POSITION,
    crate::position::TERM,
    crate::identity::PROXIED,
    crate::origin::REMOTE,
    crate::call::TIMEOUT,
    crate::call::CLIENT_VERSION,
    crate::routing_header::ROUTING_HEADER,
    crate::routing_header::REVISION,
    crate::routing_header::CELLS,
    crate::forwarded::CLIENT,
    crate::forwarded::SIGNATURE,
];

/// Returns the request kind, if calls to this method can be batched.
pub fn kind_of(method: Method, is_read: bool) -> Option<u8> {
    let (index, _) = (0..).zip(METHODS).find(|(_, known)| *known == method)?;
    Some(if is_read { index | READ } else { index })
}

/// Appends a head with its gRPC prefix. Leaves out the headers that are the same in every call.
pub fn put_head(out: &mut Vec<u8>, id: u32, kind: u8, headers: &HeaderMap) {
    let begin = out.len();
    grpc::put_prefix(out, 0);
    out.put_u32(id);
    out.put_u8(kind);
    for (name, value) in headers.iter().filter(|(name, _)| **name != header::CONTENT_TYPE && **name != header::TE) {
        for text in [name.as_str().as_bytes(), value.as_bytes()] {
            // Truncate overlong text. Only an error message can exceed this length.
            let len = u16::try_from(text.len()).unwrap_or(u16::MAX);
            out.put_u16(len);
            out.extend_from_slice(&text[..len.into()]);
        }
    }
    let len = out.len() - begin - grpc::PREFIX_BYTES;
    grpc::put_prefix(&mut &mut out[begin..], len);
}

/// Returns the ID, kind and headers, or `None` if the head is malformed.
pub fn parse_head(head: &Bytes) -> Option<(u32, u8, HeaderMap)> {
    let mut rest = &head[..];
    let id = rest.try_get_u32().ok()?;
    let kind = rest.try_get_u8().ok()?;
    let mut headers = HeaderMap::with_capacity(7);
    crate::call::mark_as_grpc(&mut headers);
    while !rest.is_empty() && headers.len() <= HEADERS_MAX {
        let mut text = || rest.try_get_u16().ok().and_then(|len| rest.split_off(..len.into()));
        let name = text()?;
        let value = text()?;
        let usual = USUAL.iter().find(|usual| usual.as_str().as_bytes() == name).cloned();
        let name = usual.or_else(|| HeaderName::from_lowercase(name).ok())?;
        headers.try_append(name, HeaderValue::from_maybe_shared(head.slice_ref(value)).ok()?).ok()?;
    }
    rest.is_empty().then_some((id, kind, headers))
}

#[cfg(test)]
mod tests;
