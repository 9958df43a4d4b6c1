//! The headers with which a gateway gives its writes request IDs.
//!
//! An ID counts only in a [batched call](crate::wire::batch) of the matching kind. An older replica would ignore a mere
//! header, and run the write.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use http::{HeaderMap, HeaderName, HeaderValue};
use tailwater_api::write::RequestId;

use crate::wire::headers;

/// The ID's six numbers in the order of their fields, big endian and in base64.
pub(crate) const REQUEST_ID: HeaderName = HeaderName::from_static("tailwater-request-id");
/// On the answer to a node's health check: the replica handles request IDs.
pub(crate) const TAKES_IDS: HeaderName = HeaderName::from_static("tailwater-takes-request-ids");

pub(crate) fn put(headers: &mut HeaderMap, id: RequestId) {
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
