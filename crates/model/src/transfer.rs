//! Transfers in the order in which a member stores its rows.
//!
//! A member keeps the rows up to its fold point in key order, and the later ones in revision order. Each member folds at
//! its own time, so progress is told in revisions and keys, which mean the same everywhere.

use bytes::Bytes;

use crate::Revision;

/// How far a transfer of one range has come. The default is its start.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TransferPoint {
    /// The live keys that were last changed at or below this revision have been sent.
    pub sent_to: Revision,
    /// So have those that were last changed at or below this higher revision, up to this key.
    pub keys: Option<(Revision, Bytes)>,
}

/// A chunk of the live keys, in any order.
#[derive(Debug)]
pub struct StoredChunk {
    /// One put for each key, as a stored row.
    pub rows: Vec<Bytes>,
    /// `None` at the end.
    pub next: Option<TransferPoint>,
    /// The source's revision after the read.
    pub reached: Revision,
}

impl TransferPoint {
    /// The point of a transfer in key order that began at revision `begun`, and has sent `key`.
    #[must_use]
    pub fn after_key(begun: Revision, key: Bytes) -> Self {
        Self { sent_to: Revision(0), keys: Some((begun, key)) }
    }

    /// The key after which a source that keeps key order must go on. `None` means that it must send all keys.
    #[must_use]
    pub fn key(&self, begun: Revision) -> Option<&Bytes> {
        self.keys.as_ref().filter(|(to, _)| *to >= begun).map(|(_, key)| key)
    }
}
