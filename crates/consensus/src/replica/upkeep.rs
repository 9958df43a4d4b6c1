//! The upkeep thread: flushes the state, evicts raft entries from memory, trims the raft log up to the flushed state,
//! and folds compacted history.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crossbeam::channel::{self, RecvTimeoutError};
use tailwater_eventlog::{EventLog, FoldProgress};
use tailwater_raft_log::RaftLogView;

use super::apply::ApplyJob;
use super::queue::Sender;
use super::shared::Shared;

/// The interval between upkeep rounds.
const PERIOD: Duration = Duration::from_millis(20);
/// Number of events processed in one step of the cleanup after a compaction (folding).
const FOLD_EVENTS: usize = 1000;
/// For a slow peer, the raft log may grow to this multiple of its size limit.
const SLOW_PEER_FACTOR: u64 = 4;
/// Number of rounds between disk usage measurements.
const DISK_PERIODS: u32 = 25;
/// Memtables may always grow to this size, unless their limit is lower.
const MEMTABLE_BYTES_MIN: usize = 4 << 20;
/// Above that, they may hold the store's size divided by this number.
const MEMTABLE_PART: u64 = 16;
/// After this many rounds without a write, the member counts as idle.
const IDLE_PERIODS: u32 = 500;

/// The thread's state.
pub(crate) struct Upkeep {
    pub(crate) shared: Arc<Shared>,
    pub(crate) events: EventLog,
    pub(crate) view: RaftLogView,
    pub(crate) apply: Sender<ApplyJob>,
    /// Whether the first flush after the cell's bootstrap is still to come.
    pub(crate) is_new: bool,
    /// Disconnects when the thread should stop.
    pub(crate) end: channel::Receiver<()>,
    pub(crate) rounds: u32,
    /// The applied position in the last round, and for how many rounds it has been the same.
    pub(crate) unchanged: (u64, u32),
    pub(crate) purge: Option<Purge>,
}

/// Tracks the removal of applied raft entries from the disk. They are removed after a defragmentation, because they may
/// contain deleted values.
pub(crate) struct Purge {
    /// The index of the last entry to remove.
    index: u64,
    /// The position up to which this purge has flushed the state.
    durable: u64,
}

impl Upkeep {
    /// Runs until `end` disconnects.
    pub(crate) fn run(mut self) -> Result<(), String> {
        let mut wait = PERIOD;
        loop {
            if let Err(RecvTimeoutError::Disconnected) = self.end.recv_timeout(wait) {
                return Ok(());
            }
            wait = self.step()?;
        }
    }

    /// Runs one round, and returns the delay before the next.
    pub(crate) fn step(&mut self) -> Result<Duration, String> {
        let Self { shared, events, view, is_new, .. } = self;
        // Stop rather than return errors to clients, since other members have the same data.
        if let Some(reason) = events.unreadable() {
            return Err(format!("this member can't read its data: {reason}"));
        }
        if self.rounds.is_multiple_of(DISK_PERIODS) {
            events.measure_disk();
        }
        self.rounds = self.rounds.wrapping_add(1);
        // Entries that are applied here and replicated to all active peers are only read again for a returning peer.
        view.release(shared.applied.get().min(shared.replicated.load(Ordering::Relaxed)));
        let log_is_long = view.held_bytes() > shared.config.raft_log_bytes;
        // Flush right after bootstrap. If the raft log's directory or disk is lost later, the state proves that a log
        // existed.
        let is_founded = *is_new && shared.bootstrapped.load(Ordering::Acquire);
        let (applied, (before, rounds)) = (shared.applied.get(), self.unchanged);
        let is_quiet = applied == before && !shared.fold_wanted.load(Ordering::Relaxed);
        self.unchanged = (applied, if is_quiet { rounds.saturating_add(1) } else { 0 });
        let bytes_max = flush_bytes(shared.config.memtable_bytes, events.disk_bytes().0, self.unchanged.1);
        let is_full = events.unflushed_bytes() >= bytes_max;
        if is_founded || is_full || log_is_long && trimmable(shared, view) {
            let durable = events.flush().map_err(|error| error.to_string())?;
            *is_new &= !is_founded;
            if log_is_long {
                shared.inbox.lock().trim = durable.0.min(trim_to(shared, view));
                // An idle replica thread wouldn't trim the log, and the next round would flush again.
                shared.wake();
            }
        }
        self.advance_purge()?;
        self.fold()
    }

    /// Starts a new segment when a purge is requested. Trims the older segments once all their entries are in the
    /// flushed state and no active peer lacks them.
    fn advance_purge(&mut self) -> Result<(), String> {
        let Self { shared, events, view, .. } = self;
        if events.take_purge_request() {
            self.purge = Some(Purge { index: events.state().applied.0.min(view.last_index()), durable: 0 });
            shared.inbox.lock().roll = true;
            shared.wake();
        }
        let Some(purge) = &mut self.purge else { return Ok(()) };
        let Some(end) = view.segment_end(purge.index) else { return Ok(()) };
        if end < view.first_index() {
            self.purge = None;
        } else if end <= shared.applied.get().min(shared.replicated.load(Ordering::Relaxed)) {
            if purge.durable < end {
                purge.durable = events.flush().map_err(|error| error.to_string())?.0;
            }
            let mut inbox = shared.inbox.lock();
            inbox.trim = inbox.trim.max(end.min(purge.durable));
            shared.wake();
        }
        Ok(())
    }

    /// Runs one step of the cleanup after a compaction (folding), and returns the delay before the next round.
    fn fold(&self) -> Result<Duration, String> {
        let Self { shared, events, .. } = self;
        if !shared.fold_wanted.swap(false, Ordering::AcqRel) {
            return Ok(PERIOD);
        }
        let progress = if events.is_merging_behind() { Ok(FoldProgress::Held) } else { events.fold_step(FOLD_EVENTS) };
        match progress.map_err(|error| error.to_string())? {
            FoldProgress::More => {
                shared.fold_wanted.store(true, Ordering::Release);
                Ok(Duration::from_millis(1))
            }
            // A peer is copying this member's state, or RocksDB's compactions are lagging.
            FoldProgress::Held => {
                shared.fold_wanted.store(true, Ordering::Release);
                Ok(PERIOD)
            }
            FoldProgress::Done => {
                let _ = self.apply.send(ApplyJob::Folded);
                Ok(PERIOD)
            }
        }
    }
}

/// Returns the size at which memtables are flushed. Large memtables save merging in a large, busy store. In a small or
/// idle one, they would only take memory.
fn flush_bytes(limit: usize, store_bytes: u64, quiet_rounds: u32) -> usize {
    let needed = if quiet_rounds >= IDLE_PERIODS { 0 } else { store_bytes / MEMTABLE_PART };
    usize::try_from(needed).unwrap_or(usize::MAX).max(MEMTABLE_BYTES_MIN).min(limit)
}

/// Returns the index to trim to once the log exceeds its size limit. The newest entries, up to half the limit, are kept
/// for peers that were briefly offline. Entries that an active peer lacks are kept too, but only up to a bound, so that
/// a slow peer can't fill the disk.
fn trim_to(shared: &Shared, view: &RaftLogView) -> u64 {
    let bytes_max = shared.config.raft_log_bytes;
    let kept = view.index_below(bytes_max / 2);
    match view.held_bytes() > bytes_max.saturating_mul(SLOW_PEER_FACTOR) {
        true => kept,
        false => kept.min(shared.replicated.load(Ordering::Relaxed)),
    }
}

/// Whether a flush would allow at least a quarter of the log to be trimmed.
fn trimmable(shared: &Shared, view: &RaftLogView) -> bool {
    let held = (view.last_index() + 1).saturating_sub(view.first_index());
    let index = shared.applied.get().min(trim_to(shared, view));
    (index + 1).saturating_sub(view.first_index()) > held / 4
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memtables_grow_with_the_store_and_shrink_when_idle() {
        let mib = |limit: usize, store: u64, quiet| flush_bytes(limit << 20, store << 20, quiet) >> 20;
        assert_eq!([mib(64, 0, 0), mib(64, 256, 0), mib(64, 12_000, 0)], [4, 16, 64]);
        assert_eq!([mib(64, 12_000, IDLE_PERIODS), mib(1, 0, 0)], [4, 1]);
    }
}
