//! A *pass* shows that a call comes from the process at a member's registered peer URL.
//!
//! A member derives one pass for each URL that it dials, so whoever receives a pass can use it nowhere else. It tells
//! anyone the digests of its passes. The receiver of a call asks for those at the registered URLs, and compares.

use std::sync::Arc;

use aws_lc_rs::{digest, hmac};
use bytes::Bytes;
use http::{HeaderMap, HeaderValue};

/// The header that carries a pass. Releases up to 0.6.0 neither send nor read it.
const HEADER: &str = "tailwater-pass";

/// The secret from which a member's process derives its passes.
#[derive(Clone, Debug)]
pub struct PassKey(Arc<hmac::Key>);

/// The pass for one URL.
#[derive(Clone, Debug)]
pub(crate) struct Pass(HeaderValue);

impl PassKey {
    /// Draws a new key.
    #[must_use]
    pub fn random() -> Self {
        Self(Arc::new(hmac::Key::new(hmac::HMAC_SHA256, &rand::random::<[u8; 32]>())))
    }

    pub(crate) fn pass_for(&self, url: &str) -> Pass {
        let tag = hmac::sign(&self.0, url.as_bytes());
        let number = u128::from_be_bytes(*tag.as_ref().first_chunk().expect("the tag has 32 bytes"));
        let mut value = HeaderValue::try_from(format!("{number:x}")).expect("hex digits are a header's value");
        value.set_sensitive(true);
        Pass(value)
    }
}

impl Pass {
    pub(crate) fn read(headers: &HeaderMap) -> Option<Self> {
        headers.get(HEADER).cloned().map(Self)
    }

    pub(crate) fn write(&self, headers: &mut HeaderMap) {
        headers.insert(HEADER, self.0.clone());
    }

    pub(crate) fn digest(&self) -> Bytes {
        Bytes::copy_from_slice(digest::digest(&digest::SHA256, self.0.as_bytes()).as_ref())
    }
}
