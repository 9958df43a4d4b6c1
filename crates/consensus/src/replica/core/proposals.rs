//! Batches commands into raft entries. Commands that arrive while one batch is being synced form the next entry. If
//! they don't all fit, the clients' flows take turns. This reordering is safe, because all waiting calls are
//! concurrent.

use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use tailwater_api::etcdserverpb::alarm_request::AlarmAction;
use tailwater_api::{wire, write};
use tailwater_model::MemberId;
use tailwater_model::fair::Flow;
use tailwater_plane::{CLOCK_STEP_MS, ProposeError};
use tailwater_state::entry::ENTRY_FORMAT;

use super::{Change, ReplicaCore};
use crate::replica::quota::alarm_of;
use crate::replica::work::{Charge, Work};

/// Batches with fewer than this many commands are never delayed to collect more.
const GATHERED_MIN: usize = 64;
/// Batching pauses while this many bytes are uncommitted, because later calls have to wait behind them.
const UNCOMMITTED_BYTES_MAX: usize = 16 << 20;

/// The leader's timestamps, which it writes to the log for use by an archive.
#[derive(Debug, Default)]
pub(super) struct Stamps {
    /// The current time, rounded to the clock's resolution, or 0 if the cell keeps no metadata journal.
    now_ms: u64,
    /// The most recently proposed term and timestamp.
    last: (u64, u64),
}

/// An encoded command that is waiting to be proposed.
#[derive(Clone, Debug, Default)]
pub(crate) struct Pending {
    /// Identifies the waiting caller; 0 if there is none.
    pub(crate) proposal_id: u64,
    /// Encoded `Command`.
    pub(crate) command: Bytes,
    /// The command's membership change, if any. Such a command gets its own entry.
    pub(crate) change: Option<Change>,
    /// The members whose NOSPACE alarms are cleared just before the command, and raised again just after it. All of this
    /// is in one entry, so no other command passes, and no reader sees the alarms change.
    pub(crate) passed_alarms: Vec<MemberId>,
}

impl ReplicaCore {
    /// Queues a command, which is proposed once this member is the leader and ready to serve.
    pub(crate) fn queue_internal(&mut self, pending: Pending) {
        self.queue_command(Flow::URGENT, Work::default(), pending);
    }

    /// Like [`ReplicaCore::queue_internal`], but for a client's command.
    pub(crate) fn queue_command(&mut self, flow: Flow, work: Work, pending: Pending) {
        if pending.change.is_some() {
            self.changes.push_back(pending);
        } else if let Some(pending) = self.costs.hold(flow, work, pending) {
            self.queue.push(flow, pending.command.len(), pending);
        }
    }

    /// Records the actual cost of a client's command.
    pub(crate) fn charge(&mut self, charge: Charge) {
        self.costs.charge(charge);
    }

    /// Reduces the clients' debts after a tick of length `interval`.
    pub(crate) fn pay_debts(&mut self, interval: Duration) {
        self.costs.tick(interval);
    }

    /// Skips the commit broadcast while commands are queued, because the next append will carry the commit index. Under
    /// load, empty appends and their responses would be half of all messages. Heartbeats carry the index in any case.
    pub(crate) fn spare_commit_messages(&mut self) {
        let about_to_propose = !self.queue.is_empty() && !self.held_back && !self.is_handing_over();
        self.node.skip_bcast_commit(about_to_propose);
    }

    /// Proposes the command that bootstraps the cell. All other commands wait for it.
    pub(crate) fn append_bootstrap(&mut self, command: Bytes) {
        let pending = Pending { proposal_id: 0, command, ..Pending::default() };
        // If the proposal is dropped, the cell still has no history ID, so bootstrap is proposed again in the next
        // term.
        if let Err(error) = self.node.propose(Vec::new(), entry_data(std::slice::from_ref(&pending))) {
            tracing::warn!(%error, "failed to propose the bootstrap command");
        }
    }

    /// Drops queued commands up to this proposal ID, because their callers have stopped waiting.
    pub(crate) fn withdraw(&mut self, proposal_id: u64) {
        let wanted = |pending: &Pending| pending.proposal_id == 0 || pending.proposal_id > proposal_id;
        self.queue.retain(wanted);
        self.changes.retain(wanted);
        self.costs.withdraw(proposal_id);
    }

    /// Sets the timestamp for subsequent batches, in Unix milliseconds. Call it only if the cell keeps a metadata
    /// journal.
    pub(crate) fn set_clock(&mut self, unix_ms: u64) {
        self.stamps.now_ms = unix_ms - unix_ms % CLOCK_STEP_MS;
    }

    /// While `gathering` is set, batches that are already large enough are delayed to collect more commands.
    pub(crate) fn gather(&mut self, gathering: bool) {
        self.gathering = gathering;
    }

    /// Whether any commands are waiting to be proposed.
    pub(crate) fn has_queued(&self) -> bool {
        !self.queue.is_empty()
    }

    /// Whether this member is the leader, and can't propose anything until its last batch is synced.
    pub(crate) fn awaits_batch(&self) -> bool {
        self.standing().is_leader && self.persisted < self.batch
    }

    /// Proposes queued commands, one batch at a time. Commands that arrive while a batch is being synced form the next
    /// batch.
    ///
    /// A pending append without entries doesn't block a batch. If the disk hangs on such an append, the leader must
    /// keep proposing: it only detects its slow disk, and hands over to a follower, when that follower persists new
    /// entries first. Raft accepts no proposals during a leadership transfer, so queued commands wait for its outcome.
    pub(super) fn release_queued(&mut self) {
        if self.costs.has_waiting() {
            self.costs.release(&mut self.queue);
        }
        let nothing = self.queue.is_empty() && self.changes.is_empty();
        if nothing || self.is_handing_over() || self.held_back || !self.serves() || self.persisted < self.batch {
            return;
        }
        self.append_batch();
        self.append_change();
    }

    fn append_batch(&mut self) {
        if self.gathering && self.queue.len() >= GATHERED_MIN {
            return;
        }
        let committed = self.committed();
        self.uncommitted.retain(|(index, _)| *index > committed);
        if self.uncommitted.iter().map(|(_, bytes)| bytes).sum::<usize>() >= UNCOMMITTED_BYTES_MAX {
            return;
        }
        // A huge command exceeds the batch size, so it is always the first of its batch.
        let first_bytes = self.queue.next_bytes(self.config.batch_bytes_max);
        if self.announce_grace(first_bytes) {
            return;
        }
        let mut batch = self.queue.take(self.config.batch_bytes_max);
        if batch.is_empty() {
            return;
        }
        metrics::histogram!(crate::metrics::COMMANDS_PER_ENTRY).record(batch.len() as f64);
        let stamp = (self.node.raft.term, self.stamps.now_ms);
        if stamp.1 != 0 && std::mem::replace(&mut self.stamps.last, stamp) != stamp {
            let command = Some(write::command::Command::Clock(write::Clock { unix_ms: stamp.1 }));
            let command = write::Command { command, ..Default::default() }.encode_to_vec().into();
            batch.insert(0, Pending { proposal_id: 0, command, ..Pending::default() });
        }
        let data = entry_data(&batch);
        let index = self.node.raft.raft_log.last_index() + 1;
        self.uncommitted.push_back((index, data.len()));
        self.costs.on_proposed(&batch, index);
        if let Err(error) = self.node.propose(Vec::new(), data) {
            self.costs.on_proposed(&batch, 0);
            self.uncommitted.pop_back();
            tracing::debug!(%error, "raft dropped a batch of proposals");
            self.stamps.last = (0, 0);
            self.refused.extend(batch.iter().map(|pending| (pending.proposal_id, ProposeError::TooManyRequests)));
        }
    }
}

/// Builds an entry's data from encoded commands: the format byte, followed by a `CommandBatch`.
pub(super) fn entry_data(batch: &[Pending]) -> Vec<u8> {
    let bytes: usize = batch.iter().map(|pending| wire::bytes_field_len(1, pending.command.len())).sum();
    let mut data = Vec::with_capacity(1 + bytes);
    data.push(ENTRY_FORMAT);
    for pending in batch {
        put_alarms(&mut data, &pending.passed_alarms, AlarmAction::Deactivate);
        wire::put_bytes_header(&mut data, 1, pending.command.len());
        data.extend_from_slice(&pending.command);
        put_alarms(&mut data, &pending.passed_alarms, AlarmAction::Activate);
    }
    data
}

fn put_alarms(data: &mut Vec<u8>, members: &[MemberId], action: AlarmAction) {
    for member in members {
        let command = write::Command { command: Some(alarm_of(*member, action)), ..Default::default() };
        wire::put_bytes_field(data, 1, &command.encode_to_vec());
    }
}
