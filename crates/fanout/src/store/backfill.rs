//! The events just before a new fanout's window, read once from the source for all watchers.
//!
//! A window starts empty, so each range that has missed an event would need a read of its own. Once several ranges have
//! needed one, the fanout reads the history of all its keys instead. It goes backwards in *blocks*, only as far as a
//! watcher needs, and only into the room that the window hasn't used yet.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::{Mutex, RwLock};
use tailwater_model::{HistoryError, HistoryPoint, Revision};

use crate::hub::Hub;
use crate::store::window::{Piece, WindowQuery};
use crate::watch::history::shared::ReadKey;

mod block;

use block::Block;

/// This many different ranges get reads of their own, before the backfill begins.
const OWN_READS_MAX: usize = 3;
/// A block has twice as many revisions as the one before, until it takes this fraction of the window's size.
const BLOCKS: usize = 32;
/// The assumed size of a revision, which decides the length of the first block.
const REVISION_BYTES: usize = 32 << 10;

#[derive(Default)]
pub(crate) struct Backfill {
    /// The revision at which the window started.
    floor: Revision,
    /// The blocks without previous versions, and those with them. Each list has the newest first, and no gaps.
    blocks: [RwLock<Vec<Arc<Block>>>; 2],
    bytes: AtomicUsize,
    /// Held while a block is read, so that a second thread waits for it.
    filling: Mutex<Filling>,
}

#[derive(Default)]
struct Filling {
    own_reads: BTreeSet<Arc<ReadKey>>,
    /// The oldest revision that each list has had.
    reached: [Option<Revision>; 2],
    /// Set once a block didn't fit.
    is_full: bool,
}

impl Backfill {
    pub(crate) fn below(floor: Revision) -> Self {
        Self { floor, ..Self::default() }
    }

    /// Drops the oldest blocks that are compacted or exceed `bytes_max`. Returns `false` once no block can be of use.
    pub(crate) fn shrink(&self, bytes_max: usize, window_floor: Revision, compacted: Revision) -> bool {
        for blocks in self.blocks.iter().filter(|_| self.bytes() > 0) {
            let is_dropped = |block: &mut Arc<Block>| self.bytes() > bytes_max || *block.revisions.end() < compacted;
            // One block at a time, because freeing it delays the tail.
            let dropped = blocks.write().pop_if(is_dropped);
            self.bytes.fetch_sub(dropped.map_or(0, |block| block.bytes), Ordering::Relaxed);
        }
        self.bytes() > 0 || window_floor.max(compacted) <= self.floor
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Returns the matching events from `query.from` on, or `None` if no block has that revision.
    pub(crate) fn read(&self, query: &WindowQuery<'_>) -> Option<Piece> {
        Some(self.block_at(query.from.revision, query.with_prev)?.read(query))
    }

    fn block_at(&self, revision: Revision, with_prev: bool) -> Option<Arc<Block>> {
        let blocks = self.blocks[usize::from(with_prev)].read();
        blocks.iter().find(|block| block.revisions.contains(&revision)).cloned()
    }

    /// Reads one more block towards `from`. Returns `false` if the watcher needs a read of
    /// its own instead.
    pub(crate) fn extend(&self, hub: &Hub, key: &Arc<ReadKey>, from: HistoryPoint) -> Result<bool, HistoryError> {
        let mut filling = self.filling.lock();
        if self.block_at(from.revision, key.with_prev).is_some() {
            return Ok(true);
        }
        if filling.own_reads.len() < OWN_READS_MAX {
            filling.own_reads.insert(key.clone());
            return Ok(false);
        }
        let blocks = &self.blocks[usize::from(key.with_prev)];
        let block_bytes = hub.config.window_bytes_max / BLOCKS;
        let (last, length) = match blocks.read().last() {
            Some(oldest) if oldest.bytes < block_bytes => {
                (oldest.revisions.start().0 - 1, oldest.length().saturating_mul(2))
            }
            Some(oldest) => (oldest.revisions.start().0 - 1, oldest.length()),
            None => (self.floor.0, i64::try_from(block_bytes / REVISION_BYTES + 1).unwrap_or(i64::MAX)),
        };
        let oldest = hub.published.load().snapshot.compacted.max(Revision(1));
        // A block that had to make room for the window isn't read again.
        let was_read = filling.reached[usize::from(key.with_prev)].is_some_and(|reached| reached.0 <= last);
        if filling.is_full || was_read || !(oldest..=Revision(last)).contains(&from.revision) {
            return Ok(false);
        }
        let revisions = Revision(last - length + 1).max(oldest)..=Revision(last);
        let room = hub.config.window_bytes_max.saturating_sub(hub.window.bytes() + self.bytes());
        let Some(block) = Block::fetch(hub, revisions, key.with_prev, room)? else {
            filling.is_full = true;
            return Ok(false);
        };
        let mut blocks = blocks.write();
        if blocks.last().map_or(self.floor.next(), |oldest| *oldest.revisions.start()) != Revision(last + 1) {
            // The window has taken the room of the block before.
            filling.is_full = true;
            return Ok(false);
        }
        self.bytes.fetch_add(block.bytes, Ordering::Relaxed);
        filling.reached[usize::from(key.with_prev)] = Some(*block.revisions.start());
        blocks.push(Arc::new(block));
        Ok(true)
    }
}
