//! Fast lookup of the headers that are checked on every call.

use std::io::Write as _;

use http::{HeaderMap, HeaderName, HeaderValue};

/// Like [`HeaderMap::get`], but uses a linear search. A call has only a few headers, and lacks most of the dozen that
/// we look for, so comparing names is cheaper than hashing.
#[inline]
pub fn find<'a>(headers: &'a HeaderMap, name: &HeaderName) -> Option<&'a HeaderValue> {
    if has(headers, name) { headers.iter().find(|(known, _)| *known == name).map(|(_, value)| value) } else { None }
}

/// Like [`HeaderMap::contains_key`]. See [`find`].
#[inline]
pub fn has(headers: &HeaderMap, name: &HeaderName) -> bool {
    headers.keys().any(|known| known == name)
}

/// Like [`HeaderMap::remove`], but optimized for a header that is usually absent.
#[inline]
pub(crate) fn take(headers: &mut HeaderMap, name: &HeaderName) -> Option<HeaderValue> {
    if has(headers, name) { headers.remove(name) } else { None }
}

/// Formats a short value with a single allocation.
///
/// # Panics
/// Panics if the text has control characters.
pub(crate) fn formatted(text: std::fmt::Arguments<'_>) -> HeaderValue {
    let mut buffer = [0; 96];
    let mut rest = &mut buffer[..];
    let value = match rest.write_fmt(text).map(|()| rest.len()) {
        Ok(unused) => HeaderValue::from_bytes(&buffer[..buffer.len() - unused]),
        Err(_) => HeaderValue::from_bytes(text.to_string().as_bytes()),
    };
    value.expect("the text is printable")
}
