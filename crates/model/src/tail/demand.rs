//! Decides how much of its memory limit a tail uses. The tail stays small as long as its readers keep up.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use crate::Position;

/// How many bytes of frames to keep for reconnecting readers, even after every reader has read them.
pub(super) const SPARE_BYTES: usize = 2 << 20;
/// After a reader misses frames, the tail uses its full memory limit for a while: until the newly published frames add
/// up to this multiple of the limit.
const LIMITS_AFTER_MISS: usize = 16;

/// How far one reader has read. While the bookmark exists, the tail keeps all later frames, up to its memory limit.
#[derive(Debug)]
pub struct Bookmark(Arc<AtomicU64>);

impl Bookmark {
    /// Records that the reader continues from `position`.
    pub fn set(&self, position: Position) {
        self.0.store(position.0, Ordering::Relaxed);
    }
}

/// Tracks which frames a tail's readers still need.
#[derive(Default)]
pub(super) struct Demand {
    bookmarks: Vec<Weak<AtomicU64>>,
    /// Bytes still to be published before the tail stops using its whole limit after a miss.
    after_miss_bytes: usize,
}

impl Demand {
    pub(super) fn bookmark(&mut self) -> Bookmark {
        let position = Arc::default();
        self.bookmarks.retain(|bookmark| bookmark.strong_count() > 0);
        self.bookmarks.push(Arc::downgrade(&position));
        Bookmark(position)
    }

    /// Records that a reader asked for frames that were gone.
    pub(super) fn missed(&mut self, bytes_max: usize) {
        self.after_miss_bytes = bytes_max.saturating_mul(LIMITS_AFTER_MISS);
    }

    pub(super) fn published(&mut self, bytes: usize) {
        self.after_miss_bytes = self.after_miss_bytes.saturating_sub(bytes);
    }

    /// Returns the lowest position that any reader still needs. Without bookmarks, nothing is known about the readers,
    /// so every frame is assumed to be needed.
    pub(super) fn wanted_from(&self) -> Position {
        let read = self.bookmarks.iter().filter_map(Weak::upgrade).map(|position| position.load(Ordering::Relaxed));
        Position(read.min().filter(|_| self.after_miss_bytes == 0).unwrap_or(0))
    }
}
