//! Packs the older part of a full window, so that it reaches further back. See docs/internals/design/0038.
//!
//! Packing a segment packs the versions that its events have superseded. Those are also what evicting it frees, so they
//! are its size from then on. Segments are packed in order, from the oldest on, by one thread beside the tail thread.

use std::collections::VecDeque;
use std::sync::Arc;

use super::{ENTRY_BYTES, Segment, Segments, Window, WindowEvent};

/// A window counts as full once only this fraction of it is free. That leaves time to pack before anything is evicted.
const FREE_SHARE: usize = 16;
/// This fraction of the window is never packed. It serves watchers that are only a little behind.
const RECENT_SHARE: usize = 4;
/// The packing thread is woken for this fraction of the window, or for [`STEP_BYTES_MAX`], rather than for each write.
const STEP_SHARE: usize = 32;
const STEP_BYTES_MAX: usize = 1 << 20;
/// Approximate memory of a deleted key in the tree, without its tombstone's bytes.
const DELETED_KEY_BYTES: usize = 160;

/// The sizes of the packed segments, which are the oldest ones.
#[derive(Debug, Default)]
pub(super) struct PackedSizes {
    sizes: VecDeque<usize>,
    /// Their sum.
    packed: usize,
    /// The sum of the same segments' sizes before they were packed.
    unpacked: usize,
}

impl PackedSizes {
    /// Returns the bytes that packing has saved. Deleted values count only once they are packed, so the sum may have
    /// grown. Packing never takes more memory, though, and must not shorten the window.
    pub(super) fn saved(&self) -> usize {
        self.unpacked.saturating_sub(self.packed)
    }

    /// Records that the oldest segment has been evicted.
    pub(super) fn evict(&mut self, oldest: &Segment) {
        if let Some(size) = self.sizes.pop_front() {
            self.packed -= size;
            self.unpacked -= oldest.bytes;
        }
    }
}

impl Segments {
    /// Returns the next segment to pack, if the window is full and its recent part is too large by `step` bytes.
    fn due(&self, bytes_max: usize, step: usize) -> Option<&Arc<Segment>> {
        let is_full = self.bytes() > bytes_max - bytes_max / FREE_SHARE + step;
        let recent = self.unpacked_bytes - self.packed.unpacked;
        self.list.get(self.packed.sizes.len()).filter(|_| is_full && recent > bytes_max / RECENT_SHARE + step)
    }
}

impl Window {
    /// Whether there is enough to pack to wake the thread that does it.
    pub(crate) fn needs_packing(&self, bytes_max: usize) -> bool {
        self.segments.read().due(bytes_max, (bytes_max / STEP_SHARE).min(STEP_BYTES_MAX)).is_some()
    }

    /// Packs one segment. Returns `false` if there is none to pack. Only one thread may call this.
    pub(crate) fn pack(&self, bytes_max: usize, scratch: &mut Vec<u8>) -> bool {
        let Some(segment) = self.segments.read().due(bytes_max, 0).cloned() else { return false };
        let size: usize = segment.events.iter().map(|event| pack_event(event, scratch)).sum();
        let mut segments = self.segments.write();
        // The tail thread doesn't wait, so it may have evicted the segment meanwhile.
        if segments.list.get(segments.packed.sizes.len()).is_some_and(|next| Arc::ptr_eq(next, &segment)) {
            segments.packed.sizes.push_back(size);
            segments.packed.packed += size;
            segments.packed.unpacked += segment.bytes;
        }
        true
    }
}

/// Packs the version that `event` has superseded, and returns the memory that the event stands for from now on.
fn pack_event(event: &WindowEvent, scratch: &mut Vec<u8>) -> usize {
    let version = &event.version;
    // A deleted key is in the tree until its tombstone is evicted.
    let tombstone = if version.is_put() { None } else { version.event() };
    ENTRY_BYTES
        + version.pack_older(scratch)
        + tombstone.map_or(0, |tombstone| DELETED_KEY_BYTES + tombstone.key().len() + tombstone.bytes().len())
}
