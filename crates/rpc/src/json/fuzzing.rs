//! Fuzzing checks for JSON messages. They must hold for arbitrary input.

use bytes::Bytes;
use futures_util::FutureExt as _;

use super::messages::Codec;
use super::split::Splitter;

/// Maximum size of a value in a fuzzed stream.
const VALUE_BYTES_MAX: usize = 1 << 10;

/// The paths of etcd's methods, in table order.
pub fn methods() -> impl Iterator<Item = &'static str> {
    crate::methods::Method::of_etcd().map(crate::methods::Method::path)
}

/// Converts a JSON request for the method at `path` to protobuf. Returns `None` if it is invalid.
#[must_use]
pub fn json_request(path: &str, json: &[u8]) -> Option<Vec<u8>> {
    Codec::of(path).request(json).ok()
}

/// Converts a response from the method at `path` to JSON. Returns `None` if it is invalid.
#[must_use]
pub fn json_answer(path: &str, message: &[u8]) -> Option<Vec<u8>> {
    Codec::of(path).answer(Bytes::copy_from_slice(message)).ok().map(Vec::from)
}

/// Splits a stream that arrives in pieces of `piece_bytes`. Returns its values and whether it ended without an error.
///
/// # Panics
/// Panics if the splitter waits even though all input is available.
#[must_use]
pub fn json_values(stream: &[u8], piece_bytes: usize) -> (Vec<Bytes>, bool) {
    let pieces = stream.chunks(piece_bytes.max(1)).map(|piece| Ok::<_, String>(Bytes::copy_from_slice(piece)));
    let mut pieces = futures_util::stream::iter(pieces);
    let mut splitter = Splitter::new(VALUE_BYTES_MAX);
    let mut values = Vec::new();
    loop {
        match splitter.next(&mut pieces).now_or_never().expect("the pieces are there") {
            Ok(Some(value)) => values.push(value),
            Ok(None) => return (values, true),
            Err(_) => return (values, false),
        }
    }
}
