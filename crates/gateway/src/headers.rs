//! Finds the headers that every call is checked for.

use http::{HeaderMap, HeaderName, HeaderValue};

/// Like [`HeaderMap::get`]. A call has only a few headers, and lacks most of the dozen that we look for. Comparing their
/// names is cheaper than hashing ours.
#[inline]
pub(crate) fn find<'a>(headers: &'a HeaderMap, name: &HeaderName) -> Option<&'a HeaderValue> {
    if has(headers, name) { headers.get(name) } else { None }
}

/// Like [`HeaderMap::contains_key`]. See [`find`].
#[inline]
pub(crate) fn has(headers: &HeaderMap, name: &HeaderName) -> bool {
    headers.keys().any(|known| known == name)
}
