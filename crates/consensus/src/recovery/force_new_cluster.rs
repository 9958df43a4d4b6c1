//! Implements `--force-new-cluster`: after its cell is lost, a member continues alone with the entries in its log.
//!
//! A `ForceNewCluster` entry is appended to the log. All earlier entries are kept, because this member may not know yet
//! that an acknowledged entry is committed: the commit index is only recorded with the next batch or tick. Before the
//! member serves anything, it applies the log up to the new entry and flushes the state, so a crash can't bring back
//! the old cell or the old history. Nothing changes until the new entry is durable. If a restarted member finds that
//! entry above its applied position, it finishes the work.
//!
//! The entry also raises the revision above those that the lost members may have used. The log is then dropped, so new
//! members copy the state. 0.6.0 would apply the entry without the raise.

use raft::eraftpb::{Entry, HardState};
use tailwater_api::write::{self, command::Command};
use tailwater_eventlog::{EventLog, LogState};
use tailwater_model::{HistoryId, Position, Term};
use tailwater_raft_log::{LogPoint, RaftLog, RaftLogError, RaftLogView, Recovered};
use tailwater_state::entry::{commands, one_command, readable_commands, unreadable};
use tailwater_state::machine::{Machine, MachineError};

use crate::config::Chosen;
use crate::error::raft_log_error;
use crate::replica::core::next_term;
use crate::{ConsensusConfig, StartError};

/// Maximum size, in bytes, of each batch of entries read or events written.
const BATCH_BYTES_MAX: usize = 4 << 20;

/// Applies the whole log, then appends and applies an entry that makes this member the sole member of its cell. The log
/// and the state are both durable on return.
pub(crate) fn go_on_alone(
    log: &mut RaftLog,
    recovered: &mut Recovered,
    machine: &mut Machine,
    events: &EventLog,
    config: &ConsensusConfig,
    chosen: Chosen,
    now_ms: u64,
) -> Result<(), StartError> {
    let view = log.view();
    let skips = config.skip_unreadable_entries;
    replay(machine, events, &view, recovered.hard_state.commit.min(recovered.last_index), skips)?;
    let confirmed = machine.state().revision;
    replay(machine, events, &view, recovered.last_index, skips)?;
    if !machine.cell().members.iter().any(|member| member.id == config.member_id) {
        return Err(StartError::Config("--force-new-cluster found no cluster data for this member".to_owned()));
    }
    let last_term = view.term(recovered.last_index).map_err(raft_log_error)?;
    let term = next_term(recovered.hard_state.term.max(last_term), now_ms / 1000, chosen.seed);
    let revision = machine.forced_revision(now_ms).map_or(0, |revision| revision.0);
    let mut history = HistoryId(chosen.history_id);
    // A mirror's ID changes with each copy of its etcd, so it can't carry this.
    if !machine.mirror().involves_etcd() {
        let reached = machine.state().revision;
        history = history.into_forced(reached, (reached > confirmed).then_some(Term(last_term)));
    }
    let forced = write::ForceNewCluster { history_id: history.0, member_id: config.member_id.0, revision };
    let command = write::Command { command: Some(Command::ForceNewCluster(forced)), ..Default::default() };
    let entry = Entry { index: recovered.last_index + 1, term, data: one_command(&command), ..Default::default() };
    let hard_state = HardState { term, vote: config.member_id.0, commit: entry.index };
    let member = format!("{:x}", config.member_id.0);
    tracing::warn!(member, at = entry.index, "forcing a new cluster with this member as its only member");
    let members = machine.cell().members.into_iter().map(|member| member.id.0);
    let others: Vec<u64> = members.filter(|id| *id != config.member_id.0).collect();
    log.note_left_behind(&others).map_err(raft_log_error)?;
    recovered.last_index = entry.index;
    view.stage(std::slice::from_ref(&entry));
    log.append(&[entry], Some(&hard_state)).map_err(raft_log_error)?;
    log.sync().map_err(raft_log_error)?;
    // This member is now alone, so it no longer matters whether it lost entries that it had acknowledged.
    log.settle().map_err(raft_log_error)?;
    // The operator has chosen this member's data.
    log.note_yielded_to(None).map_err(raft_log_error)?;
    recovered.hard_state = hard_state;
    recovered.is_recovering = false;
    if revision > 0 {
        tracing::info!(
            from = machine.state().revision.0,
            revision,
            "raising the revision, so every watcher lists again"
        );
    }
    finish(log, recovered, machine, events, skips)
}

/// Finishes a `--force-new-cluster` start that was killed midway: applies the log up to the newest `ForceNewCluster`
/// entry above the applied position, if there is one. Durable on return.
pub(crate) fn finish(
    log: &mut RaftLog,
    recovered: &mut Recovered,
    machine: &mut Machine,
    events: &EventLog,
    skips: bool,
) -> Result<(), StartError> {
    let view = log.view();
    let applied = machine.state().applied.0;
    let committed = recovered.hard_state.commit.min(recovered.last_index);
    let decided = (applied + 1..=committed).rev().find_map(|index| forced_at(&view, index).transpose());
    if let Some((index, _)) = decided.transpose().map_err(raft_log_error)? {
        replay(machine, events, &view, index, skips)?;
        events.flush()?;
    }
    let LogState { applied: Position(index), applied_term: Term(term), .. } = machine.state();
    if index != recovered.last_index || index < recovered.first_index {
        return Ok(());
    }
    // New members would also fail on the same unreadable entries.
    if forced_at(&view, index).map_err(raft_log_error)?.is_some_and(|(_, forced)| skips || forced.revision > 0) {
        log.reset_to_snapshot(LogPoint { index, term }).map_err(raft_log_error)?;
        recovered.first_index = index + 1;
    }
    Ok(())
}

/// Returns `index` and the command if that entry is a `ForceNewCluster`. Such an entry is always the first of its term. A leader's
/// first entry is empty, so the two can't be confused.
fn forced_at(view: &RaftLogView, index: u64) -> Result<Option<(u64, write::ForceNewCluster)>, RaftLogError> {
    if view.term(index - 1).ok() == Some(view.term(index)?) {
        return Ok(None);
    }
    let entries = view.entries(index, index + 1, None)?;
    let all = entries.first().and_then(|entry| commands(entry).ok()).unwrap_or_default();
    Ok(all.into_iter().find_map(|command| match command.command {
        Some(Command::ForceNewCluster(forced)) => Some((index, forced)),
        _ => None,
    }))
}

/// Applies the log up to and including `to`, as the apply thread would. The result is not yet durable on return. If
/// `skips` is set, unreadable and unknown commands are skipped with a warning.
pub(crate) fn replay(
    machine: &mut Machine,
    events: &EventLog,
    view: &RaftLogView,
    to: u64,
    skips: bool,
) -> Result<(), StartError> {
    let skip = |error: MachineError| {
        if skips {
            tracing::warn!(%error, "skipped a command");
            Ok(())
        } else {
            Err(start_error(error))
        }
    };
    let mut next = machine.state().applied.0 + 1;
    while next <= to {
        let entries = view.entries(next, to + 1, Some(BATCH_BYTES_MAX as u64)).map_err(raft_log_error)?;
        next += entries.len() as u64;
        for entry in &entries {
            machine.advance(Position(entry.index), Term(entry.term));
            let (commands, errors) = readable_commands(entry);
            errors.into_iter().try_for_each(skip)?;
            for command in commands {
                match machine.apply(events, command.caller.as_ref(), command.command, false) {
                    Ok(_) | Err(MachineError::Refused(_)) => {}
                    Err(error @ MachineError::Unknown) => skip(unreadable(entry, &error))?,
                    Err(error) => return Err(start_error(error)),
                }
            }
            if machine.take_revisions_reused() {
                events.note_reused_revisions();
            }
            machine.adopt_copy(events)?;
        }
        // Raft starts with the final membership, so it doesn't need the individual changes.
        machine.take_cell_changed();
        events.write(&machine.take_output().write)?;
    }
    Ok(())
}

pub(super) fn start_error(error: MachineError) -> StartError {
    match error {
        MachineError::Storage(error) => StartError::Storage(error),
        error => StartError::RaftLog(error.to_string()),
    }
}
