//! Handles startup when acknowledged entries are missing from the end of the raft log.
//!
//! If there are other voters, the member recovers the missing entries from them. Until then, it neither votes nor
//! campaigns (`replica/core/recovering.rs`). If there are none, the entries can't be recovered, and the member refuses
//! to start.

use std::collections::BTreeSet;

use raft::eraftpb::{EntryType, HardState};
use tailwater_eventlog::{EventLog, Installed, LogState};
use tailwater_raft_log::{FoundLog, LogPoint, Lost, RaftLog, RaftLogView, Recovered};
use tailwater_state::entry::commands;
use tailwater_state::machine::Machine;

use crate::error::raft_log_error;
use crate::replica::core::Change;
use crate::{ConsensusConfig, StartError};

/// Maximum total size of the entries in one read, in bytes.
const BATCH_BYTES_MAX: u64 = 4 << 20;

/// Refuses to start if the log and the state have different committed entries at the applied position. Data loss can't
/// explain that: the two come from different clusters or histories. Changes nothing on disk.
pub(crate) fn refuse_foreign(view: &RaftLogView, state: LogState) -> Result<(), StartError> {
    let applied = state.applied.0;
    let term = state.applied_term.0;
    let is_committed = (view.first_index().max(1)..=view.hard_state().commit).contains(&applied);
    if is_committed && view.term(applied).is_ok_and(|found| found != term) {
        return Err(raft_log_error(format!(
            "it doesn't belong to this member's state, which has applied a different entry at position {applied}. \
             Nothing was changed: put this member's own log back, or replace the member"
        )));
    }
    Ok(())
}

/// Refuses to start if the log has lost acknowledged entries, no other voter can have them, and the operator hasn't
/// accepted the loss. Changes nothing on disk.
pub(crate) fn refuse_loss(
    found: &FoundLog,
    events: &EventLog,
    machine: &Machine,
    config: &ConsensusConfig,
) -> Result<(), StartError> {
    let applied = machine.state().applied.0;
    let last = valid_end(&found.view(), machine.state());
    if let Some(lost) = found.lost() {
        let reason = &lost.reason;
        let synced = lost.last_index;
        tracing::warn!(reason, last, synced, applied, "the end of the raft log is missing or damaged");
    }
    if config.force_new_cluster || events.installed().is_some() {
        return Ok(());
    }
    let held = applied.max(last);
    let missing = match found.lost() {
        Some(Lost { last_index: Some(last), reason, .. }) if *last > held => {
            format!("entries {} to {last} are missing: {reason}", held + 1)
        }
        Some(Lost { last_index: None, reason, .. }) => format!("entries after {held} may be missing: {reason}"),
        None if applied > last => format!(
            "entries after {applied} may be missing: the state was applied up to {applied}, but the log ends at {last}"
        ),
        _ => return Ok(()),
    };
    if has_other_voters(found, machine, config)? {
        return Ok(());
    }
    Err(StartError::RaftLog(format!(
        "{missing}. No other member has them. Nothing was changed: put the missing files back, or restore a backup. \
         To continue without these writes, start once with --force-new-cluster"
    )))
}

/// Returns the index of the last entry that can belong to the same log history as `state`.
///
/// The log files still contain entries that a later leader has replaced. If the replacements are lost, the old entries
/// reappear, although they were never committed. This shows when the log and the state have different terms at the
/// applied position. The log is then only valid up to its commit index.
fn valid_end(view: &RaftLogView, state: LogState) -> u64 {
    let applied = state.applied.0;
    let committed = view.hard_state().commit;
    let is_replaced = committed < applied && view.term_at(applied).is_some_and(|term| term != state.applied_term);
    if is_replaced { committed } else { view.last_index() }
}

/// Whether the latest membership stored in this directory includes another voter.
fn has_other_voters(found: &FoundLog, machine: &Machine, config: &ConsensusConfig) -> Result<bool, StartError> {
    let cell = machine.cell();
    let members = if machine.bootstrapped() { &cell.members } else { &config.initial_members };
    let voters = members.iter().filter(|member| !member.is_learner);
    let mut voters: BTreeSet<u64> = voters.map(|member| member.id.0).collect();
    let view = found.view();
    let mut next = view.first_index().max(machine.state().applied.0 + 1);
    while next <= valid_end(&view, machine.state()) {
        let entries = view.entries(next, view.last_index() + 1, Some(BATCH_BYTES_MAX)).map_err(raft_log_error)?;
        next += entries.len() as u64;
        for entry in entries.iter().filter(|entry| entry.entry_type() != EntryType::EntryNormal) {
            for command in commands(entry).map_err(raft_log_error)? {
                match command.command.as_ref().and_then(Change::of) {
                    Some(Change::Add { id, is_learner: false } | Change::Promote(id)) => voters.insert(id.0),
                    Some(Change::Remove(id) | Change::Replace { old: Some(id), .. }) => voters.remove(&id.0),
                    Some(Change::Add { .. } | Change::Replace { .. }) | None => false,
                };
            }
        }
    }
    voters.remove(&config.member_id.0);
    Ok(!voters.is_empty())
}

/// Resets the log to the applied position if the log ends before it. Applied entries were committed, so nothing is
/// missing up to that position, but the member may have acknowledged later entries.
pub(crate) fn follow_state(log: &mut RaftLog, recovered: &mut Recovered, state: LogState) -> Result<(), StartError> {
    let applied = state.applied.0;
    if applied + 1 < recovered.first_index {
        let first = recovered.first_index;
        let reason = format!("the state was applied up to {applied}, but the log begins at {first}");
        return Err(StartError::RaftLog(reason));
    }
    if applied > valid_end(&log.view(), state) {
        log.mark_as_recovering(applied).map_err(raft_log_error)?;
        recovered.is_recovering = true;
        settle_install(log, recovered, Installed { applied: state.applied, term: state.applied_term })?;
    }
    Ok(())
}

/// Brings the raft log in line with an installed state copy, in case a crash interrupted the install.
pub(crate) fn settle_install(log: &mut RaftLog, recovered: &mut Recovered, at: Installed) -> Result<(), StartError> {
    let point = LogPoint { index: at.applied.0, term: at.term.0 };
    let view = log.view();
    if view.term(point.index).is_ok_and(|term| term == point.term) {
        return Ok(());
    }
    log.reset_to_snapshot(point).map_err(raft_log_error)?;
    // The member's term must be at least the term of its last log entry.
    if recovered.hard_state.term < point.term {
        recovered.hard_state = HardState { term: point.term, vote: 0, commit: point.index };
        log.append(&[], Some(&recovered.hard_state)).map_err(raft_log_error)?;
        log.sync().map_err(raft_log_error)?;
    }
    recovered.hard_state.commit = point.index;
    recovered.first_index = point.index + 1;
    recovered.last_index = point.index;
    Ok(())
}
