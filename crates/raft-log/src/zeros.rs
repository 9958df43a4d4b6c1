//! Writes zeros into the preallocated space after the last record, so that later syncs only overwrite blocks.
//!
//! The first sync of a preallocated block must also store that the block is now in use. For a small batch, that is up
//! to half of the sync's time. With zeros written ahead, one sync stores it for many batches.
//!
//! Recovery can't tell these zeros from preallocated space, so the format is the same with and without them.

use std::ops::Range;

use super::{RaftLog, RaftLogError};

/// Zeros are written in steps of this part of the preallocated bytes: 256 KiB by default.
const STEPS_PER_RESERVATION: u64 = 16;
/// A sync is small if at least this many like it fit into a step. For larger ones, the zeros cost more than they save.
const SYNCS_PER_STEP_MIN: u64 = 8;
/// Zeros are written only after this many small syncs in a row, so that a log that is hardly used writes none.
const SMALL_SYNCS_MIN: u32 = 8;

/// The zeros in the current segment.
pub(super) struct Zeros {
    /// The size of a block. `None` if zeros gain nothing on this file system, or if writing them has failed.
    block_bytes: Option<u64>,
    step_bytes: u64,
    /// The end of the space that is really preallocated. Zeros stay below it, so they take no further space.
    room_end: u64,
    /// The end of the zeros that have been written.
    end: u64,
    small_syncs: u32,
}

impl Zeros {
    pub(super) fn new(block_bytes: Option<u64>, reserved_bytes: u64) -> Self {
        Self { block_bytes, step_bytes: reserved_bytes / STEPS_PER_RESERVATION, room_end: 0, end: 0, small_syncs: 0 }
    }

    pub(super) fn on_reserved(&mut self, end: u64) {
        self.room_end = end;
    }

    pub(super) fn on_synced(&mut self, bytes: u64) {
        let is_small = bytes <= self.step_bytes / SYNCS_PER_STEP_MIN;
        self.small_syncs = if is_small { self.small_syncs.saturating_add(1) } else { 0 };
    }

    /// Returns the blocks to fill next, and their size, if the records end at `records_end`.
    fn next(&self, records_end: u64) -> Option<(Range<u64>, u64)> {
        let block_bytes = self.block_bytes?;
        if self.small_syncs < SMALL_SYNCS_MIN || self.end > records_end + self.step_bytes / 2 {
            return None;
        }
        // Zeros share no block with a record, so neither their write nor its failure can touch one.
        let start = self.end.max(records_end.next_multiple_of(block_bytes));
        let end = (start + self.step_bytes).min(self.room_end) / block_bytes * block_bytes;
        (start < end).then_some((start..end, block_bytes))
    }
}

impl RaftLog {
    /// Whether [`write_zeros`](Self::write_zeros) has anything to do. Only appends and syncs make this true.
    #[must_use]
    pub fn wants_zeros(&self) -> bool {
        self.zeros.next(self.current.bytes).is_some()
    }

    /// Writes some zeros after the last record, which makes the next syncs faster. Call this when no batch is waiting.
    /// It doesn't wait for the disk, and the log is correct without it.
    ///
    /// If the zeros can't be written, the rest of the segment goes without them.
    ///
    /// # Errors
    /// Fails with `Io` if their writeback fails, after which all writes fail with `Failed`. The file system may have
    /// lost other writes to the segment along with them, so that counts as a failed sync.
    pub fn write_zeros(&mut self) -> Result<(), RaftLogError> {
        self.guarded(|log| {
            let Some((range, block_bytes)) = log.zeros.next(log.current.bytes) else { return Ok(()) };
            let segment = &log.current;
            let block = vec![0; usize::try_from(block_bytes).expect("a block fits in memory")];
            // For a larger write, Linux may cache many blocks as one page, and write them all again at each sync.
            let mut offsets = range.clone().step_by(block.len());
            if let Err(error) = offsets.try_for_each(|offset| segment.file.write_at(offset, &block)) {
                tracing::warn!(%error, file = segment.name, "can't write zeros ahead in the raft log; syncs may be slower");
                log.zeros.block_bytes = None;
                return Ok(());
            }
            log.zeros.end = range.end;
            segment.file.start_writeback(range).map_err(RaftLogError::io(&segment.name, "sync"))
        })
    }
}
