//! Checks the size of a command, encodes it, and queues it for the driver.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use prost::Message as _;
use tailwater_api::write::{self, Caller, RequestId, command::Command};
use tailwater_model::fair::Flow;
use tailwater_model::{MemberId, Revision, Term};
use tailwater_plane::ProposeError;
use tailwater_state::entry::is_readable;
use tailwater_state::{AUTH_BYTES_MAX, Applied, REQUEST_BYTES_MAX, check_limits, grows_auth};
use tokio::sync::oneshot;

use crate::ConsensusConfig;
use crate::replica::core::{Change, Pending};
use crate::replica::refusals::Attempt;
use crate::replica::shared::{Shared, Waiter};
use crate::replica::turns::OWN_TURN_BYTES_MAX;
use crate::replica::work::Work;

/// Maximum bytes that a command's envelope adds to a request: proposer, proposal and request IDs, the floor, tags,
/// lengths and a generated lease ID.
const ENVELOPE_BYTES_MAX: usize = 88;

pub(crate) type AnswerReceiver = oneshot::Receiver<Result<Applied, ProposeError>>;

/// The revision that a command must come above.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Floor {
    pub(crate) revision: Revision,
    /// The only term in which the command may be proposed, if `revision` comes from what its leader has noted.
    pub(crate) term: Option<Term>,
}

/// Adds a command to the inbox, unless that would exceed a limit. A command that is exempt from the quota has an
/// `exemption`, which lists the members whose NOSPACE alarms it passes.
pub(crate) fn enqueue(
    shared: &Arc<Shared>,
    flow: Flow,
    floor: Floor,
    caller: Option<Caller>,
    id: Option<RequestId>,
    command: &Command,
    exemption: Option<Vec<MemberId>>,
) -> Result<AnswerReceiver, ProposeError> {
    if id.zip(floor.term).is_some_and(|(id, term)| Term(id.term) != term) {
        return Err(ProposeError::IdUnsupported);
    }
    let config = &shared.config;
    let proposal_id = shared.next_proposal.fetch_add(1, Ordering::Relaxed);
    let change = Change::of(command);
    let work = Work::of(caller.as_ref(), command);
    check_size(shared, command)?;
    let request_id = id.map(|RequestId { sender, number, .. }| RequestId { sender, number, ..RequestId::default() });
    let proposer_id = shared.proposer_id;
    let envelope =
        write::Command { proposal_id, proposer_id, caller, floor: floor.revision.0, request_id, command: None };
    let bytes = envelope.encoded_len() + command.encoded_len();
    check_room(shared, command, envelope.caller.as_ref(), bytes)?;
    let is_full = shared.waiting_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes > config.proposal_queue_bytes_max;
    let reserved = if is_full { shared.reserve.take(config.proposal_queue_bytes_max, flow, bytes) } else { None };
    if is_full && reserved.is_none() {
        shared.waiting_bytes.fetch_sub(bytes, Ordering::Relaxed);
        return Err(ProposeError::TooManyRequests);
    }
    let (answer, receiver) = oneshot::channel();
    let deadline = shared.ticks.load(Ordering::Relaxed) + timeout_ticks(config);
    let only_in = id.map(|id| Term(id.term)).or(floor.term);
    let attempt = id.map(Attempt::of);
    let is_exempt = exemption.is_some();
    let passed_alarms = exemption.unwrap_or_default();
    let is_alone = {
        let mut waiters = shared.waiters.lock();
        waiters.insert(
            proposal_id,
            Waiter {
                is_taken: false,
                only_in,
                attempt,
                answer,
                deadline,
                bytes,
                flow,
                work,
                is_exempt,
                _reserved: reserved,
            },
        );
        waiters.len() == 1
    };
    let mut encoded = Vec::with_capacity(bytes);
    envelope.encode_raw(&mut encoded);
    command.encode(&mut encoded);
    let awaits_sync = {
        let mut inbox = shared.inbox.lock();
        inbox.proposals.push((flow, work, Pending { proposal_id, command: encoded.into(), change, passed_alarms }));
        inbox.awaits_sync
    };
    if !awaits_sync {
        // Either way, the driver's `step` runs next: on this thread, or on its own.
        if is_alone && bytes <= OWN_TURN_BYTES_MAX { shared.take_turn() } else { shared.wake() }
    }
    if shared.stopping() {
        shared.fail_waiter(proposal_id, ProposeError::Stopped);
    }
    Ok(receiver)
}

/// Rejects a command whose encoding of `bytes` is too large, and any command while the apply thread is far behind.
fn check_room(shared: &Shared, command: &Command, caller: Option<&Caller>, bytes: usize) -> Result<(), ProposeError> {
    let config = &shared.config;
    // The request limit doesn't apply to a mirror's steps or to the home state, because the source etcd or the home
    // cell has already accepted their contents.
    let bytes_max = if matches!(command, Command::Mirror(_) | Command::Cells(_)) {
        REQUEST_BYTES_MAX
    } else {
        config.request_bytes_max
    };
    let envelope_bytes = ENVELOPE_BYTES_MAX + caller.map_or(0, prost::Message::encoded_len);
    if bytes > bytes_max.saturating_add(envelope_bytes) || !is_readable(command) {
        return Err(ProposeError::TooLarge);
    }
    let lag = shared.committed.load(Ordering::Relaxed).saturating_sub(shared.applied.get());
    if lag > config.apply_lag_max {
        return Err(ProposeError::TooManyRequests);
    }
    Ok(())
}

/// Rejects commands that could be applied, but whose data couldn't be copied or backed up later. API servers check
/// the same limits first, and give clients the reason.
fn check_size(shared: &Shared, command: &Command) -> Result<(), ProposeError> {
    if let Err(error) = check_limits(command) {
        tracing::warn!(%error, "refused a write that exceeds a limit");
        return Err(ProposeError::TooLarge);
    }
    let auth_bytes = shared.auth_bytes.load(Ordering::Relaxed);
    if auth_bytes >= AUTH_BYTES_MAX && grows_auth(command) {
        tracing::warn!(
            auth_bytes,
            limit = AUTH_BYTES_MAX,
            "users and roles have reached their total size limit; requests that add to them are refused"
        );
        return Err(ProposeError::TooLarge);
    }
    Ok(())
}

pub(crate) fn timeout_ticks(config: &ConsensusConfig) -> u64 {
    let ticks = config.request_timeout.as_nanos().div_ceil(config.heartbeat_interval.as_nanos().max(1));
    u64::try_from(ticks).unwrap_or(u64::MAX / 2).max(1)
}
