//! Cancels the watchers of keys that were restored from another cluster. They may have resumed from that cluster's
//! revisions, and would then miss its last deletes.

use super::{Delivery, Watcher};
use crate::store::Published;

impl Delivery {
    /// Call this before anything of `published` is delivered, while such watchers are still below the jump.
    #[inline]
    pub(super) fn cancel_restored(&mut self, published: &Published) {
        let jumps = &published.snapshot.jumps;
        let checked = std::mem::replace(&mut self.jumped_to, jumps.newest());
        if checked == self.jumped_to {
            return;
        }
        let stale = |(watch_id, watcher): (i64, &mut Watcher)| {
            let (key, range_end) = watcher.group.key().range().to_etcd();
            let since = jumps.since(&key, &range_end);
            (since > checked && watcher.next < since).then_some((watch_id, since))
        };
        let stale: Vec<_> = self.watchers.range_from(i64::MIN).filter_map(stale).collect();
        for (watch_id, since) in stale {
            self.remove(watch_id);
            self.cancel_new(watch_id, since, published);
        }
    }
}
