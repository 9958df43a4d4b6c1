//! Cancels watches after the fanout has discarded its state because the source's history diverged.
//!
//! Clients hold keys and revisions that the new state may not have. If the stream simply ended, they would resume
//! elsewhere from their last revision and never notice the difference. Instead, each watcher is cancelled as if its
//! revision had been compacted, which makes clients relist. etcd's API has no better signal for this.
//!
//! Most streams have ended earlier, while the fanout had no source. Their clients resume from the discarded state's
//! revisions. If the new state hasn't reached those, the watches would wait in silence, so they are cancelled too.
//! So are watches from a restored or forced history that this node has never followed, such as one that was undone.

use std::ops::Range;

use bytes::{Bytes, BytesMut};
use tailwater_model::Revision;

use super::replay::Message;
use super::{Delivery, compacted_cancel};
use crate::metrics::Ended;
use crate::store::Published;

/// How far ahead the revisions of a restored or forced history are. A watch from even further ahead, such as from the
/// largest number, is meant to get no events.
const RAISED_BY: Range<i64> = 500_000_000..1 << 53;

impl Delivery {
    /// Whether a watch from `start` continues another history, beyond the end of the published state.
    pub(super) fn resumes_other_history(&self, start: Revision, published: &Published) -> bool {
        let ahead = start.0.saturating_sub(published.revision().next().0);
        // After a repair, one cell can be that far ahead of the others for a moment.
        let is_raised = RAISED_BY.contains(&ahead) && published.snapshot.cells.is_none();
        is_raised || (ahead > 0 && self.hub.discarded_revision().is_some_and(|last| start <= last.next()))
    }

    /// Returns the next piece of the final responses before the stream ends. Returns `None` once all are sent, or if
    /// the state has not been discarded since the stream was opened.
    pub(super) fn give_up(&mut self) -> Option<Bytes> {
        let published = self.hub.published.load_full();
        if published.snapshot.history_number == self.history_number {
            return None;
        }
        if let Some(piece) = self.under_way.pop_front() {
            return Some(piece);
        }
        if self.large.is_some() {
            return self.next_kept_piece();
        }
        if self.message.take().is_some_and(|message: Message| message.has_begun()) {
            // The rest of the message was discarded along with the state, and nothing can be sent after an incomplete
            // message.
            return None;
        }
        if !self.watchers.is_empty() {
            self.hub.flow.ended(Ended::Compacted, self.watchers.len());
        }
        let watchers: Vec<_> = self.watchers.drain().collect();
        for (watch_id, watcher) in watchers {
            self.release(watch_id, &watcher);
            self.given_up.push(watch_id);
        }
        let mut out = BytesMut::new();
        let chunk = self.hub.chunk_bytes();
        // Send queued responses first: a watcher's `created` must precede its cancellation.
        self.put_answers(&mut out, chunk);
        // Clients can watch again from this revision and get all events that the new state still has.
        let from = published.snapshot.compacted.max(Revision(1));
        while out.len() < chunk
            && let Some(watch_id) = self.given_up.pop()
        {
            compacted_cancel(&published, watch_id, from).put(&mut out, self.ids, 0);
        }
        (!out.is_empty()).then(|| out.freeze())
    }
}
