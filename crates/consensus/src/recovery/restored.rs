//! Bootstraps a cell in the data directory of its only restored member.
//!
//! The first leader usually commits the bootstrap command. But members that start empty can't acknowledge an entry
//! before they have copied the state, and only a bootstrapped state can be copied. So the restore applies the command
//! itself. All members are voters from the start, so two members that were restored this way can never both accept
//! writes.

use std::path::Path;
use std::sync::Arc;

use tailwater_api::write::{Bootstrap, command::Command};
use tailwater_eventlog::Installed;
use tailwater_model::{Member, Position, Term};
use tailwater_raft_log::{FoundLog, RaftLogConfig, RealDisk};
use tailwater_state::machine::{Machine, member_message};
use tailwater_state::restored_digest;

use super::force_new_cluster::start_error;
use super::log_end::settle_install;
use super::offline::open_state;
use crate::StartError;
use crate::config::Chosen;
use crate::error::raft_log_error;
use crate::first_start::Founding;
use crate::replica::core::next_term;
use crate::replica::wall_clock;

/// Bootstraps the cell in a directory that was just restored, so that the other members can start empty. The result is
/// durable on return.
///
/// # Errors
/// Fails if the directory can't be read or written.
pub fn bootstrap_restored(data_dir: &Path, founding: &Founding) -> Result<(), StartError> {
    let (events, index) = open_state(data_dir)?;
    let mut machine = Machine::open(&events, index)?;
    let chosen = Chosen::random();
    // A unique position and term distinguish this history from any other that begins with the same backup.
    let state = machine.state();
    let at = Installed {
        applied: Position(state.applied.0 + 1),
        term: Term(next_term(state.applied_term.0, wall_clock::seconds(), chosen.seed)),
    };
    // Like newly added members, the other members have no names until they have started.
    let listed = |member: &Member| {
        let name = if member.id.0 == founding.identity.member_id { member.name.clone() } else { String::new() };
        member_message(&Member { name, ..member.clone() })
    };
    let bootstrap = Bootstrap {
        history_id: chosen.history_id,
        cluster_id: founding.identity.cluster_id,
        members: founding.members.iter().map(listed).collect(),
        restored: restored_digest(&events)?,
        ..Bootstrap::default()
    };
    machine.advance(at.applied, at.term);
    machine.apply(&events, None, Some(Command::Bootstrap(bootstrap)), false).map_err(start_error)?;
    events.write(&machine.take_output().write)?;
    events.flush()?;

    let disk = Arc::new(RealDisk::new(data_dir.join("raft")).map_err(raft_log_error)?);
    let found = FoundLog::read(disk, RaftLogConfig { salt: chosen.salt, ..Default::default() });
    let (mut log, mut recovered) = found.and_then(FoundLog::open).map_err(raft_log_error)?;
    settle_install(&mut log, &mut recovered, at)?;
    Ok(events.installed_settled()?)
}
