//! Reads a stopped member's data directory, either to decide whether it can be deleted or to recover its data.

use std::path::Path;
use std::sync::Arc;

use tailwater_eventlog::{EventLog, EventLogConfig, KeyIndex, LogState};
use tailwater_model::Position;
use tailwater_raft_log::{FoundLog, RaftLog, RaftLogConfig, RaftLogView, RealDisk};
use tailwater_state::machine::Machine;

use crate::error::raft_log_error;
use crate::recovery::force_new_cluster::replay;
use crate::{Consensus, StartError};

/// The memtable size and cache size for a store that is only read once.
const STORE_MEMORY_BYTES: usize = 16 << 20;

/// Why a data directory may contain writes that the cell doesn't have.
#[derive(Debug, thiserror::Error)]
pub enum Unproved {
    /// Files are damaged or missing, so their contents are unknown.
    #[error("it can't be read completely: {0}")]
    Unreadable(#[from] StartError),
    /// The cell has a different entry at this position, has none, or no longer knows the entry's term.
    #[error("its last entry, at position {0}, could not be confirmed to be in the cluster's log")]
    OtherEntry(Position),
    /// The history IDs differ.
    #[error("the cluster's history ID has changed since this data was written")]
    OtherHistory,
}

/// Makes the member start as *recovering*, so that it doesn't vote until it has every entry that it may have
/// acknowledged.
///
/// # Errors
/// Fails if the raft log's directory can't be written.
pub fn start_recovering(data_dir: &Path) -> Result<(), StartError> {
    let disk = RealDisk::new(data_dir.join("raft")).map_err(raft_log_error)?;
    RaftLog::mark_closed_as_recovering(&disk).map_err(raft_log_error)
}

/// The result of [`salvage`].
pub struct Salvaged {
    /// The store, with every readable entry applied.
    pub events: EventLog,
    /// Set if later entries may be missing. Contains the reason.
    pub damage: Option<String>,
}

impl Consensus {
    /// Verifies that this member has applied every entry in a stopped member's data directory. Blocks while it reads
    /// that directory.
    ///
    /// The check covers the whole raft log, because an entry may have been acknowledged even though the stopped member
    /// never learned that it was committed. Terms are never reused, so two logs with the same term at a position are
    /// identical up to that position.
    ///
    /// # Errors
    /// See [`Unproved`]. After an error, the directory must be kept.
    pub fn prove_contains(&self, data_dir: &Path) -> Result<(), Unproved> {
        let found = read_log(data_dir)?;
        if let Some(lost) = found.lost() {
            return Err(raft_log_error(&lost.reason).into());
        }
        let log = found.view();
        let own = self.events.state();
        let last = log.last_index();
        if last > own.applied.0 || log.term_at(last).is_none_or(|term| self.log.term_at(last) != Some(term)) {
            return Err(Unproved::OtherEntry(Position(last)));
        }
        let state = open_state(data_dir)?.0.state();
        check_continues(&log, state)?;
        if state.history == own.history { Ok(()) } else { Err(Unproved::OtherHistory) }
    }
}

/// Applies all readable entries in a data directory's raft log to its state, whether or not they were committed. The
/// directory must not be used to run a member afterwards, so pass a copy.
///
/// # Errors
/// Fails if the state can't be opened, or an entry can't be applied.
pub fn salvage(data_dir: &Path) -> Result<Salvaged, StartError> {
    let (events, index) = open_state(data_dir)?;
    let mut machine = Machine::open(&events, index)?;
    let found = read_log(data_dir).and_then(|found| check_continues(&found.view(), events.state()).map(|()| found));
    let damage = match found {
        // A restored member that has never run has no log yet.
        Err(_) if !machine.bootstrapped() => None,
        Ok(found) => {
            let log = found.view();
            replay(&mut machine, &events, &log, log.last_index(), false)?;
            found.lost().map(|lost| lost.reason.clone())
        }
        Err(error) => Some(error.to_string()),
    };
    Ok(Salvaged { events, damage })
}

fn read_log(data_dir: &Path) -> Result<FoundLog, StartError> {
    let disk = RealDisk::new(data_dir.join("raft")).map_err(raft_log_error)?;
    FoundLog::read(Arc::new(disk), RaftLogConfig { accepts_damage: true, ..Default::default() }).map_err(raft_log_error)
}

pub(super) fn open_state(data_dir: &Path) -> Result<(EventLog, KeyIndex), StartError> {
    let memtable_bytes = STORE_MEMORY_BYTES;
    let block_cache_bytes = STORE_MEMORY_BYTES;
    Ok(EventLog::open(&EventLogConfig { path: data_dir.join("state"), memtable_bytes, block_cache_bytes })?)
}

/// Checks that the log contains the last applied entry.
fn check_continues(log: &RaftLogView, state: LogState) -> Result<(), StartError> {
    match log.term(state.applied.0) {
        Ok(term) if term == state.applied_term.0 => Ok(()),
        _ => Err(raft_log_error(format!("it lacks entry {}, which the state has applied", state.applied))),
    }
}
