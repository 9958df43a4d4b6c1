//! State transfers that send rows in the member's storage order.
//!
//! A member stores its older rows in key order (the *base*), and the later ones in revision order. The revision that
//! separates the two is its *merge point*. Each member moves that point on its own schedule, so a transfer's progress
//! is expressed in revisions and keys, which mean the same on every member.

use bytes::Bytes;

use crate::Revision;

/// The progress of a single range's transfer. The default value marks the start.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TransferPoint {
    /// The live keys that were last changed at or below this revision have been sent.
    pub sent_to: Revision,
    /// Partial progress beyond `sent_to`, as a higher revision and a key. The live keys up to that key have also been
    /// sent if they were last changed at or below that revision.
    pub keys: Option<(Revision, Bytes)>,
}

/// A chunk of the live keys, in any order.
#[derive(Debug)]
pub struct StoredChunk {
    /// One put for each key, as a stored row.
    pub rows: Vec<Bytes>,
    /// Where the next read continues. `None` at the end of the transfer.
    pub next: Option<TransferPoint>,
    /// The source's revision after the read.
    pub reached: Revision,
}

impl TransferPoint {
    /// Returns the progress of a key-ordered transfer that began at revision `begun` and has sent all keys through
    /// `key`.
    #[must_use]
    pub fn after_key(begun: Revision, key: Bytes) -> Self {
        Self { sent_to: Revision(0), keys: Some((begun, key)) }
    }

    /// The key after which a source that sends in key order must resume. `None` means that it must send all keys.
    #[must_use]
    pub fn key(&self, begun: Revision) -> Option<&Bytes> {
        self.keys.as_ref().filter(|(to, _)| *to >= begun).map(|(_, key)| key)
    }
}
