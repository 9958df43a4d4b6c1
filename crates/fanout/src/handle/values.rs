//! Loads and drops the values of a fanout that has its source's storage beside it. These calls block.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use tailwater_model::KeyRange;

use super::Fanout;
use crate::read::state::restore;

/// Bytes loaded in one step.
const LOADED_BYTES: usize = 1 << 20;
/// Keys visited with one snapshot of the tree. The tail thread has to copy the nodes that a snapshot shares.
const VISITED_KEYS: usize = 4096;

impl Fanout {
    /// Loads some of the values that are likely to be needed, from the key after `after` on. Returns where to continue,
    /// or `None` if all are loaded or memory is short.
    #[must_use]
    pub fn load_values(&self, after: Option<&Bytes>) -> Option<Bytes> {
        let hub = &self.hub;
        let bytes_min = hub.config.unread_value_bytes_min.filter(|_| !hub.is_memory_short.load(Ordering::Relaxed))?;
        // The source reports its own failures.
        let mut chunk = hub.source.transfer_leaving_values(&KeyRange::all(), after, LOADED_BYTES, bytes_min).ok()?;
        chunk.events.retain(|event| event.is_whole() && event.value().len() >= bytes_min);
        restore(hub, &mut chunk.events);
        chunk.resume_after
    }

    /// Drops about `bytes` of values, from the key after `after` on, and returns how many bytes it found. Sets `after` to
    /// the last key visited, or to `None` at the end of the keys.
    pub fn drop_values(&self, after: &mut Option<Bytes>, bytes: usize) -> usize {
        let Some(bytes_min) = self.hub.config.unread_value_bytes_min else { return 0 };
        let all = KeyRange::all();
        let mut dropped = 0;
        loop {
            let published = self.hub.published.load_full();
            let mut last = None;
            for node in published.keys.live_range_after(&all, after.as_deref()).take(VISITED_KEYS) {
                dropped += node.drop_value(bytes_min);
                last = Some(node);
                if dropped >= bytes {
                    break;
                }
            }
            *after = last.map(|node| Bytes::copy_from_slice(node.newest().key()));
            if dropped >= bytes || after.is_none() {
                return dropped;
            }
        }
    }
}
