//! Fuzzing checks for forwarded responses. They must hold for arbitrary input.

use bytes::Bytes;
use prost::Message as _;
use tailwater_api::etcdserverpb as pb;
use tailwater_api::grpc::PREFIX_BYTES;

use super::response::{ResponseHead, with_id};
pub use super::socket::fuzzing::edited_frames;
use tailwater_rpc::call::Decoded;
use tailwater_rpc::methods::Method;

use super::wanted;

/// Replaces the watch ID in a watch response. For a canonically encoded response, the parsed head must agree with a
/// full decode, and only the ID may change. Returns `true` if the input is a watch response.
///
/// # Panics
/// If either check fails.
#[must_use]
pub fn watch_head(data: &[u8], watch_id: i64) -> bool {
    let message = Bytes::copy_from_slice(data);
    let head = ResponseHead::parse(&message);
    if let Some(head) = &head {
        let renamed = with_id(&message, head, watch_id).into_iter().flatten().collect::<Vec<_>>().concat();
        let len = u32::try_from(renamed.len() - PREFIX_BYTES).expect("inputs are short");
        assert_eq!(renamed[..PREFIX_BYTES], [&[0][..], &len.to_be_bytes()].concat()[..], "the prefix");
    }
    let Ok(whole) = pb::WatchResponse::decode(message) else { return false };
    // Re-encode, so that the fields are in numeric order and not duplicated.
    let message = Bytes::from(whole.encode_to_vec());
    let head = ResponseHead::parse(&message).expect("a response as it is encoded");
    let told = (head.watch_id, head.is_created, head.is_canceled, head.compact_revision, head.is_fragment);
    assert_eq!(told, (whole.watch_id, whole.created, whole.canceled, whole.compact_revision, whole.fragment));
    assert_eq!(head.revision, whole.header.as_ref().map_or(0, |header| header.revision));
    let renamed = with_id(&message, &head, watch_id).into_iter().flatten().collect::<Vec<_>>().concat();
    let expected = pb::WatchResponse { watch_id, ..whole };
    assert_eq!(renamed[PREFIX_BYTES..], expected.encode_to_vec()[..]);
    true
}

/// Extracts a call's key ranges the same way that routing does.
#[must_use]
pub fn reads(path: &str, message: &[u8]) -> bool {
    let method = Method::find(path).expect("the path of a method");
    wanted::ranges(method, &Bytes::copy_from_slice(message), Decoded::Nothing).is_ok_and(|wanted| wanted.is_read)
}
