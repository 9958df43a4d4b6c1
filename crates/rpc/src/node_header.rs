//! The header with which a node asks who answers on a connection.

use http::{HeaderMap, HeaderName, HeaderValue};

use crate::headers::formatted;

/// On a health check, asks the node to answer the check itself. The response then has the node's ID in this header, in
/// hex.
pub(crate) const NODE: HeaderName = HeaderName::from_static("tailwater-node");

/// Makes a health check ask who answers.
pub fn ask(headers: &mut HeaderMap) {
    headers.insert(NODE, HeaderValue::from_static("who"));
}

/// Writes this node's ID into a response.
pub fn tell(headers: &mut HeaderMap, id: u64) {
    headers.insert(NODE, formatted(format_args!("{id:x}")));
}

/// Returns the ID of the node that has answered, if it gave one.
pub fn told(headers: &HeaderMap) -> Option<u64> {
    u64::from_str_radix(headers.get(NODE)?.to_str().ok()?, 16).ok()
}
