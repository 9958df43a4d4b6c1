//! Checks a command, encodes it, and queues it for the replica thread.

use std::borrow::{Borrow, Cow};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use prost::Message as _;
use tailwater_api::etcdserverpb as pb;
use tailwater_api::write::{self, Caller, command::Command};
use tailwater_eventlog::EventLog;
use tailwater_model::{MemberId, Revision};
use tokio::sync::oneshot;

use super::Consensus;
use crate::limits::{AUTH_BYTES_MAX, REQUEST_BYTES_MAX, check_limits, grows_auth};
use crate::machine::quota;
use crate::replica::core::{Change, Pending};
use crate::replica::entry::is_readable;
use crate::replica::shared::{Shared, Waiter};
use crate::{Applied, ApplyError, ConsensusConfig, ProposeError, reach};

/// Maximum bytes that a command's envelope adds to a request: proposer and proposal IDs, the floor, tags, lengths and
/// a generated lease ID.
const ENVELOPE_BYTES_MAX: usize = 64;

impl Consensus {
    /// Proposes an internal command; see [`Consensus::propose_as`].
    ///
    /// # Errors
    /// See [`Consensus::propose_as`].
    pub async fn propose(&self, command: Command) -> Result<Applied, ProposeError> {
        self.propose_as(None, command).await
    }

    /// Proposes a command on behalf of `caller`, subject to its permissions, and waits until the command is committed
    /// *and applied* on this member. Cancel safe: dropping the future doesn't withdraw the command. A lease or new
    /// member without an ID gets a random one, and a TTL below the minimum is raised to the minimum.
    ///
    /// # Errors
    /// See [`ProposeError`]; after `LeaderChanged`, `Timeout` and `Stopped` the command may have taken effect.
    pub async fn propose_as(&self, caller: Option<Caller>, command: Command) -> Result<Applied, ProposeError> {
        self.propose_above(Revision(0), caller, command).await
    }

    /// Like [`Consensus::propose_as`]. In a cluster of several cells, the cell first raises its revision to `floor`.
    ///
    /// # Errors
    /// See [`Consensus::propose_as`].
    pub async fn propose_above(
        &self,
        floor: Revision,
        caller: Option<Caller>,
        command: Command,
    ) -> Result<Applied, ProposeError> {
        self.submit(floor, caller, command).await
    }

    /// Proposes a command, which may be borrowed. An owned one is freed as soon as it is encoded.
    pub(crate) async fn submit(
        &self,
        floor: Revision,
        caller: Option<Caller>,
        command: impl Borrow<Command>,
    ) -> Result<Applied, ProposeError> {
        if let Command::Cells(step) = command.borrow() {
            Box::pin(self.admit_step(step)).await?;
        }
        let answer = self.check_and_enqueue(floor, caller, command.borrow())?;
        drop(command);
        answer.await.unwrap_or(Err(ProposeError::Stopped))
    }

    fn check_and_enqueue(
        &self,
        floor: Revision,
        caller: Option<Caller>,
        command: &Command,
    ) -> Result<AnswerReceiver, ProposeError> {
        let command = self.complete(command);
        let shared = &self.shared;
        if let Some(change) = Change::of(&command).filter(|_| shared.config.strict_reconfig_check)
            && let Some(peers) = self.peers.upgrade()
        {
            reach::check_connected(change, shared.config.member_id, &shared.cell.lock().members, &*peers)?;
        }
        if self.alarm_instead_of(&command).is_some() {
            raise_no_space(shared);
            return Err(ApplyError::NoSpace.into());
        }
        enqueue(shared, floor, caller, &command)
    }

    /// See [`WritePlane::alarm_instead_of`](crate::WritePlane::alarm_instead_of).
    #[must_use]
    pub fn alarm_instead_of(&self, command: &Command) -> Option<Command> {
        let (config, cost) = (&self.shared.config, quota::cost(command));
        (cost > 0 && over_quota(&self.events, config.quota_bytes, cost)).then(|| no_space_alarm(config.member_id))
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

/// Whether a command with this cost would exhaust the quota.
pub(crate) fn over_quota(events: &EventLog, quota: u64, cost: u64) -> bool {
    quota > 0 && events.disk_bytes().0 + cost >= quota
}

/// Proposes this member's NOSPACE alarm without waiting for the result.
pub(crate) fn raise_no_space(shared: &Arc<Shared>) {
    if let Err(error) = enqueue(shared, Revision(0), None, &no_space_alarm(shared.config.member_id)) {
        tracing::warn!(%error, "NOSPACE could not be raised");
    }
}

fn no_space_alarm(member: MemberId) -> Command {
    Command::Alarm(pb::AlarmRequest {
        action: pb::alarm_request::AlarmAction::Activate as i32,
        member_id: member.0,
        alarm: pb::AlarmType::Nospace as i32,
    })
}

type AnswerReceiver = oneshot::Receiver<Result<Applied, ProposeError>>;

/// Adds a command to the inbox, unless that would exceed a limit.
fn enqueue(
    shared: &Arc<Shared>,
    floor: Revision,
    caller: Option<Caller>,
    command: &Command,
) -> Result<AnswerReceiver, ProposeError> {
    let config = &shared.config;
    let proposal_id = shared.next_proposal.fetch_add(1, Ordering::Relaxed);
    let change = Change::of(command);
    check_size(shared, command)?;
    // The source has accepted what a mirror's step holds, and the home what its word holds, so our own limit
    // for requests doesn't apply.
    let bytes_max = if matches!(command, Command::Mirror(_) | Command::Cells(_)) {
        REQUEST_BYTES_MAX
    } else {
        config.request_bytes_max
    };
    let envelope_bytes = ENVELOPE_BYTES_MAX + caller.as_ref().map_or(0, prost::Message::encoded_len);
    let envelope =
        write::Command { proposal_id, proposer_id: shared.proposer_id, caller, floor: floor.0, command: None };
    let bytes = envelope.encoded_len() + command.encoded_len();
    if bytes > bytes_max.saturating_add(envelope_bytes) || !is_readable(command) {
        return Err(ProposeError::TooLarge);
    }
    let lag = shared.committed.load(Ordering::Relaxed).saturating_sub(shared.applied.get());
    if lag > config.apply_lag_max {
        return Err(ProposeError::TooManyRequests);
    }
    if shared.waiting_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes > config.proposal_queue_bytes_max {
        shared.waiting_bytes.fetch_sub(bytes, Ordering::Relaxed);
        return Err(ProposeError::TooManyRequests);
    }
    let (answer, receiver) = oneshot::channel();
    let deadline = shared.ticks.load(Ordering::Relaxed) + timeout_ticks(config);
    shared.waiters.lock().insert(proposal_id, Waiter { answer, deadline, bytes });
    let mut encoded = Vec::with_capacity(bytes);
    envelope.encode_raw(&mut encoded);
    command.encode(&mut encoded);
    shared.inbox.lock().proposals.push(Pending { proposal_id, command: encoded.into(), change });
    shared.wake();
    if shared.stopping() {
        shared.fail_waiter(proposal_id, ProposeError::Stopped);
    }
    Ok(receiver)
}

/// Rejects commands that could be applied, but whose data couldn't be copied or backed up later. Current gateways check
/// the same limits and give clients the reason. Older gateways don't, but they understand `TooLarge`.
fn check_size(shared: &Shared, command: &Command) -> Result<(), ProposeError> {
    if let Err(error) = check_limits(command) {
        tracing::warn!(%error, "refused a write of an older gateway");
        return Err(ProposeError::TooLarge);
    }
    let auth_bytes = shared.auth_bytes.load(Ordering::Relaxed);
    if auth_bytes >= AUTH_BYTES_MAX && grows_auth(command) {
        tracing::warn!(auth_bytes, limit = AUTH_BYTES_MAX, "users and roles take too much space; nothing is added");
        return Err(ProposeError::TooLarge);
    }
    Ok(())
}

pub(super) fn timeout_ticks(config: &ConsensusConfig) -> u64 {
    let ticks = config.request_timeout.as_nanos().div_ceil(config.heartbeat_interval.as_nanos().max(1));
    u64::try_from(ticks).unwrap_or(u64::MAX / 2).max(1)
}
