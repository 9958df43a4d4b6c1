//! Fills in a command's missing values, proposes it, and waits for the response.

use std::borrow::Cow;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use tailwater_api::write::{self, command::Command};
use tailwater_model::Revision;
use tailwater_plane::{Proposal, ProposeError};
use tailwater_state::machine::quota;
use tailwater_state::{Answer, Applied, ApplyError};

use super::Consensus;
use super::space::changes_alarms;
use crate::reconfig_check;
use crate::replica::core::Change;
use crate::replica::enqueue::{Floor, enqueue};
use crate::replica::quota::raise_no_space;

impl Consensus {
    /// Proposes a command on this member, and waits until it is committed *and applied* here. Unlike
    /// [`Plane::propose`](tailwater_plane::Plane::propose), this doesn't wait until a cell that has just started is
    /// confirmed. Cancel safe: dropping the future doesn't withdraw the command. A lease or new member without an ID
    /// gets a random one, and a TTL below the minimum is raised to the minimum.
    ///
    /// Only `tailwater_cells` may pass a step of cells, which it has prepared the cell for. Only `propose` may
    /// pass a request ID, which it has checked.
    ///
    /// # Errors
    /// See [`ProposeError`]; after `LeaderChanged`, `Timeout` and `Stopped` the command may have taken effect.
    pub async fn execute(&self, proposal: Proposal<'_>) -> Result<Applied, ProposeError> {
        let began = Instant::now();
        if let Some(delay) = self.delay_of(&proposal.command)? {
            Box::pin(tokio::time::sleep(delay)).await;
        }
        let floor = if self.shared.cells.order.is_on() && changes_keys(&proposal.command) {
            Box::pin(self.admit_write(proposal.floor)).await?
        } else {
            Floor { revision: proposal.floor, term: None }
        };
        let is_exempt = self.is_exempt(&proposal.command);
        let needs_turn = (is_exempt || changes_alarms(&proposal)) && !self.shared.quota.automatic().is_empty();
        let _turn = if needs_turn { Some(Box::pin(self.shared.quota.alarm_turn.lock()).await) } else { None };
        let passed = if is_exempt && needs_turn { Box::pin(self.passable_alarms()).await } else { Vec::new() };
        let exemption = is_exempt.then_some(passed);
        let Proposal { flow, caller, .. } = proposal;
        let answer = {
            let command = self.complete(&proposal.command);
            self.check_command(&command)?;
            enqueue(&self.shared, flow, floor, caller, proposal.id.copied(), &command, exemption)?
        };
        // An owned command is freed as soon as it is encoded.
        drop(proposal.command);
        let answer = answer.await.unwrap_or(Err(ProposeError::Stopped));
        if answer.is_ok() {
            let micros = u64::try_from(began.elapsed().as_micros()).unwrap_or(u64::MAX);
            self.shared.all_writes_micros.fetch_add(micros, Ordering::Relaxed);
            self.shared.writes.fetch_add(1, Ordering::Relaxed);
        }
        if let (Ok(applied), Some(stages)) = (&answer, proposal.stages) {
            self.shared.timeline.mark(applied.position.0, stages);
        }
        if self.shared.cells.order.is_on()
            && let Some(revision) = answer.as_ref().ok().and_then(revision_of)
        {
            Box::pin(self.finish_write(floor, revision)).await?;
        }
        answer
    }

    /// Returns how long a command must be delayed while obsolete data is reclaimed. Commands that free space are never
    /// delayed.
    fn delay_of(&self, command: &Command) -> Result<Option<Duration>, ProposeError> {
        match quota::cost(command) {
            0 => Ok(None),
            cost => self.shared.throttle.delay(self.events.space().on_disk, self.shared.config.quota_bytes, cost),
        }
    }

    /// Rejects a change of members that would leave too few connected, and a command that exceeds the quota.
    fn check_command(&self, command: &Command) -> Result<(), ProposeError> {
        let shared = &self.shared;
        if let Some(change) = Change::of(command).filter(|_| shared.config.strict_reconfig_check)
            && let Some(peers) = self.peers.upgrade()
        {
            reconfig_check::check_connected(change, shared.config.member_id, &shared.cell.lock().members, &*peers)?;
        }
        if self.alarm_instead_of(command).is_some() {
            raise_no_space(shared);
            return Err(ApplyError::NoSpace.into());
        }
        Ok(())
    }

    /// Fills in values that must be chosen once, so that all members apply the same command.
    fn complete<'a>(&self, command: &'a Command) -> Cow<'a, Command> {
        if !matches!(command, Command::LeaseGrant(_) | Command::MemberAdd(_)) {
            return Cow::Borrowed(command);
        }
        let mut command = command.clone();
        if let Command::LeaseGrant(grant) = &mut command {
            grant.ttl = grant.ttl.max(self.shared.config.lease_ttl_min);
            while grant.id == 0 {
                grant.id = rand::random::<i64>() & i64::MAX;
            }
        }
        if let Command::MemberAdd(write::MemberAdd { member: Some(member), learners_max }) = &mut command {
            *learners_max = self.shared.config.learners_max;
            while member.id == 0 {
                member.id = rand::random();
            }
        }
        Cow::Owned(command)
    }
}

/// Whether a command is a client's write, whose revision must follow real time.
fn changes_keys(command: &Command) -> bool {
    matches!(command, Command::Put(_) | Command::DeleteRange(_) | Command::Txn(_) | Command::LeaseRevoke(_))
}

/// Returns the revision of a command for which [`changes_keys`] holds.
fn revision_of(applied: &Applied) -> Option<Revision> {
    let header = match &applied.answer {
        Answer::Put(put) => put.header,
        Answer::DeleteRange(delete) => delete.header,
        Answer::Txn(txn) => txn.header,
        Answer::LeaseRevoke(revoke) => revoke.header,
        _ => None,
    };
    header.map(|header| Revision(header.revision))
}
