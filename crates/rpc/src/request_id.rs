//! The headers with which a gateway gives its writes request IDs.
//!
//! A replica that ignored a mere header would run the write, even if it was only asked to settle it. So a write with an
//! ID has a form that nobody can mistake for a plain one: either it is a [batched call](crate::batch) of the matching
//! kind, or its message begins with a zero byte, as no protobuf message does. The second form has the method's usual
//! path, which every proxy passes on.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use bytes::{BufMut as _, Bytes, BytesMut};
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue};
use tailwater_api::grpc;
use tailwater_api::write::RequestId;
use tailwater_plane::route::Step;

use crate::forwarded::NameKey;
use crate::headers;

/// The ID's six numbers in the order of their fields, big endian and in base64.
pub(crate) const REQUEST_ID: HeaderName = HeaderName::from_static("tailwater-request-id");
/// On the answer to a node's health check: the replica handles request IDs.
pub const TAKES_IDS: HeaderName = HeaderName::from_static("tailwater-takes-request-ids");
/// The value of [`TAKES_IDS`]. With any other, gateways of 0.6.0 would send IDs only in batches.
pub const EVERYWHERE: &str = "everywhere";
/// On the same answer: the replica takes a write's ID to the leader. One of 0.6.0 refuses it, unless it leads.
pub const PASSES_IDS: HeaderName = HeaderName::from_static("tailwater-passes-request-ids");
/// On a write outside a batch, these say what to do with its ID. Their value is the proof that a node has set them,
/// because a gateway passes on these headers of a client too.
pub const TO_PROPOSE: HeaderName = HeaderName::from_static("tailwater-propose");
/// Like [`TO_PROPOSE`], but the replica only finds out what became of the ID.
pub const TO_SETTLE: HeaderName = HeaderName::from_static("tailwater-settle");

/// Marks a call whose message begins with the zero byte.
#[derive(Clone, Copy)]
struct Framed;

/// Frames the message of a write that has an ID, and travels outside a batch.
pub fn frame(message: &[u8]) -> Bytes {
    let mut out = BytesMut::with_capacity(grpc::PREFIX_BYTES + 1 + message.len());
    grpc::put_prefix(&mut out, 1 + message.len());
    out.put_u8(0);
    out.extend_from_slice(message);
    out.freeze()
}

/// Gives such a write the [`Step`] that a batched call has. Returns `false` if the call is such a write, but wasn't made
/// for this process by a node.
#[must_use]
pub(crate) fn accept(head: &mut Parts, key: Option<&NameKey>) -> bool {
    let to_propose = headers::take(&mut head.headers, &TO_PROPOSE);
    let to_settle = headers::take(&mut head.headers, &TO_SETTLE);
    if to_propose.is_none() && to_settle.is_none() {
        return true;
    }
    let is_proven = |shown: &Option<HeaderValue>| shown.as_ref().zip(key).is_some_and(|(it, key)| key.is_proof(it));
    let step = match find(&head.headers) {
        Some(id) if is_proven(&to_settle) => Step::Settle(id),
        Some(id) if is_proven(&to_propose) && to_settle.is_none() => Step::SendWithId(id),
        _ => return false,
    };
    head.extensions.insert(step);
    head.extensions.insert(Framed);
    true
}

/// Returns the client's own message of any call.
pub fn unframe(head: &Parts, message: Bytes) -> Bytes {
    if head.extensions.get::<Framed>().is_some() && message.starts_with(&[0]) { message.slice(1..) } else { message }
}

/// Writes a request ID into a call's headers.
pub fn put(headers: &mut HeaderMap, id: RequestId) {
    let numbers = [id.sender, id.number, id.leader, id.term, id.history, id.position].map(u64::to_be_bytes);
    let mut text = [0; 64];
    BASE64.encode_slice(numbers.as_flattened(), &mut text).expect("it fits");
    headers.insert(REQUEST_ID, HeaderValue::from_bytes(&text).expect("base64 is a header's value"));
}

pub(crate) fn find(headers: &HeaderMap) -> Option<RequestId> {
    let mut numbers = [[0; 8]; 6];
    let bytes = BASE64.decode_slice(headers::find(headers, &REQUEST_ID)?, numbers.as_flattened_mut()).ok()?;
    let [sender, number, leader, term, history, position] = numbers.map(u64::from_be_bytes);
    (bytes == size_of_val(&numbers)).then_some(RequestId { sender, number, leader, term, history, position })
}

#[cfg(test)]
mod tests {
    use prost::Message as _;
    use tailwater_api::etcdserverpb as pb;
    use tailwater_model::ForwardingSecret;

    use super::*;

    #[test]
    fn only_a_node_can_give_a_write_an_id_and_only_a_replica_that_knows_of_it_can_read_the_write() {
        let key = |secret: &'static str| NameKey::new(&ForwardingSecret(secret.into())).expect("a secret");
        let (own, earlier) = (key("own"), key("earlier"));
        let id = RequestId { number: 7, ..RequestId::default() };
        let head = |name: HeaderName, proof: &HeaderValue| {
            let (mut head, ()) = http::Request::new(()).into_parts();
            put(&mut head.headers, id);
            head.headers.insert(name, proof.clone());
            accept(&mut head, Some(&own)).then_some(head)
        };
        let grant = pb::LeaseGrantRequest { ttl: 5, id: 0 }.encode_to_vec();
        let message = frame(&grant).slice(grpc::PREFIX_BYTES..);
        assert!(pb::LeaseGrantRequest::decode(message.clone()).is_err());
        for (name, step) in [(TO_PROPOSE, Step::SendWithId(id)), (TO_SETTLE, Step::Settle(id))] {
            assert!(head(name.clone(), &earlier.proof).is_none());
            let accepted = head(name, &own.proof).expect("it has the proof");
            assert_eq!(
                (accepted.extensions.get(), &unframe(&accepted, message.clone())[..]),
                (Some(&step), &grant[..])
            );
        }
    }
}
