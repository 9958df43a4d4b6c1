//! Passes the leases' remaining times to the next leader, so that an orderly change of the leader renews none.
//!
//! The times travel in raft's request to take over, which may be lost, late or repeated. Two rules make that safe:
//!
//! 1. A leader that has sent times renews nothing until it has committed another entry.
//! 2. A new leader uses them only if its first entry directly follows the sender's last one.
//!
//! Any leader that has renewed a lease since has committed an entry in that place, and every later leader has it.

use std::collections::BTreeMap;

use prost::Message as _;
use raft::eraftpb::{Message, MessageType};
use tailwater_api::peer::LeaseTimes;
use tailwater_api::write::command::Command;
use tailwater_model::{LeaseId, MemberId};

use super::driver::{Driver, checkpoint_request};

/// The times that this member has sent or received.
#[derive(Debug, Default)]
pub(crate) struct HandedOver {
    /// The index in the times that were sent last, until a later entry is committed.
    sent_at: Option<u64>,
    /// The newest times that were received.
    received: LeaseTimes,
}

fn is_request_to_take_over(message: &Message) -> bool {
    message.msg_type() == MessageType::MsgTimeoutNow
}

impl Driver {
    /// Adds the times to requests to take over.
    pub(super) fn write_lease_times(&mut self, messages: &mut [Message]) {
        for request in messages.iter_mut().filter(|message| is_request_to_take_over(message)) {
            let index = self.core.last_index();
            // An entry that isn't applied yet may grant a new lease under the ID of an old one. And a silent member
            // isn't worth a pause in renewals.
            if self.core.applied().0 < index || !self.core.is_active(MemberId(request.to)) {
                continue;
            }
            let Some(times) = self.shared.lessor.lock().hand_over() else { return };
            let (ids, left_ms) = times.into_iter().map(|(id, left_ms)| (id.0, left_ms)).unzip();
            request.context = LeaseTimes { index, term: self.standing.term.0, ids, left_ms }.encode_to_vec();
            self.handed_over.sent_at = Some(index);
            // This stays queued during the transfer. If that fails, it is the entry which lets renewals go on.
            self.queue_own(Command::LeaseCheckpoint(checkpoint_request([])));
        }
    }

    /// Keeps the times from a request to take over.
    pub(super) fn read_lease_times(&mut self, message: &Message) {
        let kept = &mut self.handed_over.received;
        if is_request_to_take_over(message)
            && let Ok(times) = LeaseTimes::decode(&message.context[..])
            && (times.term, times.index) > (kept.term, kept.index)
        {
            *kept = times;
        }
    }

    /// Starts the timers of a new leader, before it has proposed any command.
    pub(super) fn promote_lessor(&mut self) {
        let LeaseTimes { index, term, ids, left_ms } = std::mem::take(&mut self.handed_over).received;
        let times = if self.core.leads_directly_after(index, term) {
            ids.into_iter().map(LeaseId).zip(left_ms).collect()
        } else {
            BTreeMap::new()
        };
        self.shared.lessor.lock().promote(self.shared.config.election_ticks as u64, &times);
    }

    /// Lets renewals go on once no member can use the times that were sent.
    pub(super) fn take_back_lease_times(&mut self) {
        if self.handed_over.sent_at.take_if(|index| self.core.committed() > *index).is_some() {
            self.shared.lessor.lock().take_back();
        }
    }
}
