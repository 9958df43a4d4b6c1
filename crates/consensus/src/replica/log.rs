//! The log thread: writes all queued appends, then syncs them together while the next batch accumulates.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use tailwater_raft_log::{LogPoint, RaftLog};

use super::core::Append;
use super::queue::Receiver;
use super::shared::Shared;
use crate::PeerTransport;
use crate::peers::send_all;

/// Maximum number of jobs that share one sync, not counting the first job.
const APPENDS_MAX: usize = 64;

/// Zeros are written ahead after this long without a job. By then, the last write has its answer, and a busy log has its
/// next batch.
const QUIET: Duration = Duration::from_millis(2);

/// A job for the log thread.
pub(crate) enum LogJob {
    /// Persist these changes, then report progress.
    Append(Append),
    /// Drop entries up to this point from the files.
    Trim(LogPoint),
    /// Start a new segment.
    Roll,
    /// Record that acknowledged entries were lost, and that this index is committed.
    Recovery(u64),
    /// Record that the member has recovered everything it had acknowledged.
    Settle,
    /// Record that this member was removed, and that the remaining members know it.
    NoteRemoved,
    /// Record the member that this one has yielded to, or that there is none any more.
    NoteYielded(Option<u64>),
}

/// The log thread's state.
pub(crate) struct LogWriter {
    pub(crate) shared: Arc<Shared>,
    pub(crate) log: RaftLog,
    pub(crate) jobs: Receiver<LogJob>,
    pub(crate) peers: Arc<dyn PeerTransport>,
}

impl LogWriter {
    /// Runs until all senders have been dropped, then syncs and closes the log.
    pub(crate) fn run(mut self) -> Result<(), String> {
        while let Ok(first) = self.jobs.recv() {
            self.round(first)?;
            if self.log.wants_zeros() && self.jobs.stays_empty(QUIET) {
                self.write_zeros()?;
            }
        }
        self.log.close().map_err(|error| error.to_string())
    }

    /// Processes the queued jobs. Returns `false` if there were none.
    pub(crate) fn step(&mut self) -> Result<bool, String> {
        let Ok(first) = self.jobs.try_recv() else { return Ok(false) };
        self.round(first)?;
        if self.jobs.len() == 0 {
            self.write_zeros()?;
        }
        Ok(true)
    }

    /// Only this thread writes to the log, so zeros never race an append.
    fn write_zeros(&mut self) -> Result<(), String> {
        self.begin_writing();
        self.log.write_zeros().map_err(|error| error.to_string())?;
        self.end_writing();
        Ok(())
    }

    /// Notes the time, so that the member notices if the disk stalls.
    fn begin_writing(&self) {
        self.shared.writing_since.store(self.shared.ticks.load(Ordering::Relaxed), Ordering::Relaxed);
    }

    fn end_writing(&self) {
        self.shared.writing_since.store(u64::MAX, Ordering::Relaxed);
    }

    fn round(&mut self, first: LogJob) -> Result<(), String> {
        self.begin_writing();
        let mut number = 0;
        let mut messages = Vec::new();
        let mut sync = false;
        for job in std::iter::once(first).chain(self.jobs.try_iter().take(APPENDS_MAX)) {
            match job {
                LogJob::Append(append) => {
                    if let Some(point) = append.reset {
                        self.log.reset_to_snapshot(point).map_err(|error| error.to_string())?;
                    }
                    self.log.append(&append.entries, append.hard_state.as_ref()).map_err(|error| error.to_string())?;
                    number = append.number;
                    sync |= append.sync;
                    messages.extend(append.messages);
                }
                LogJob::Recovery(committed) => {
                    self.log.mark_as_recovering(committed).map_err(|error| error.to_string())?
                }
                LogJob::Roll => self.log.start_segment().map_err(|error| error.to_string())?,
                LogJob::Settle => self.log.settle().map_err(|error| error.to_string())?,
                LogJob::NoteRemoved => self.log.note_removed().map_err(|error| error.to_string())?,
                LogJob::NoteYielded(to) => self.log.note_yielded_to(to).map_err(|error| error.to_string())?,
                LogJob::Trim(point) => self.log.trim_staged(point).map_err(|error| error.to_string())?,
            }
        }
        if sync {
            let began = Instant::now();
            self.log.sync().map_err(|error| error.to_string())?;
            let micros = u64::try_from(began.elapsed().as_micros()).unwrap_or(u64::MAX);
            self.shared.sync_micros.store(micros, Ordering::Relaxed);
            self.shared.all_syncs_micros.fetch_add(micros, Ordering::Relaxed);
            self.shared.syncs.fetch_add(1, Ordering::Relaxed);
        }
        self.end_writing();
        let is_awaited = number > 0 && self.shared.persisted.raise(number);
        // Votes and acknowledgements can be sent now that the data they depend on is synced.
        send_all(&*self.peers, messages);
        if is_awaited {
            self.shared.take_turn();
        }
        Ok(())
    }
}
