//! Questions about the applied state that only the apply thread can answer.

use bytes::Bytes;
use tailwater_api::write::Caller;
use tailwater_model::LeaseId;
use tokio::sync::oneshot;

use crate::machine::Machine;
use crate::{ApplyError, Right};

/// A question, with the channel for its answer.
pub(crate) enum Question {
    /// Which keys are attached to a lease.
    LeaseKeys(LeaseId, oneshot::Sender<Option<Vec<Bytes>>>),
    /// Whether a client may access the keys of one lease, or of all leases (`None`).
    CheckLease(Caller, Right, Option<LeaseId>, oneshot::Sender<Result<(), ApplyError>>),
}

impl Question {
    /// Sends the answer. It is discarded if the caller has stopped waiting.
    pub(super) fn answer(self, machine: &Machine) {
        match self {
            Self::LeaseKeys(id, reply) => drop(reply.send(machine.lease_keys(id))),
            Self::CheckLease(caller, right, lease, reply) => {
                drop(reply.send(machine.check_lease_caller(&caller, right, lease)));
            }
        }
    }
}
