//! Decides whether a stream may go on after the table of cells has changed.

use tailwater_model::Keys;

use super::{Delivery, Watcher};
use crate::ReadSnapshot;

impl Delivery {
    /// Whether this cell may no longer serve one of the stream's watchers. A move only affects streams with a watcher
    /// in its range.
    #[inline]
    pub(super) fn has_lost_keys(&mut self, snapshot: &ReadSnapshot) -> bool {
        if snapshot.ownership() != self.ownership {
            return true;
        }
        let Some(table) = snapshot.cells.as_ref().filter(|_| snapshot.move_step() != self.move_step) else {
            return false;
        };
        let own = table.slot_of(self.hub.config.cluster_id);
        let is_served = |watcher: &Watcher| {
            let (key, range_end) = watcher.group.key().range().to_etcd();
            // The range may have moved away and back since the watcher's last event.
            table.serves(own, snapshot.cursor.revision.min(watcher.next), Keys::Range(&key, &range_end))
        };
        if !self.watchers.values().all(is_served) {
            return true;
        }
        self.move_step = snapshot.move_step();
        false
    }
}
