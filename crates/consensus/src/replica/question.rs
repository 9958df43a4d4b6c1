//! Queries about the applied state that only the apply thread can answer.

use bytes::Bytes;
use tailwater_api::mirror::Lease;
use tailwater_api::write::{Caller, RequestId};
use tailwater_model::{LeaseId, Position, Revision};
use tailwater_plane::settling::Settled;
use tailwater_state::machine::Machine;
use tailwater_state::{ApplyError, Right};
use tokio::sync::oneshot;

use super::apply::Applier;

/// A query, with the channel for its result.
pub(crate) enum Question {
    /// Which keys are attached to a lease.
    LeaseKeys(LeaseId, oneshot::Sender<Result<Option<Vec<Bytes>>, ApplyError>>),
    /// The revision, and all leases at that revision.
    LeaseTable(oneshot::Sender<(Revision, Vec<Lease>)>),
    /// Whether a client may access the keys of all leases.
    CheckLeases(Caller, Right, oneshot::Sender<Result<(), ApplyError>>),
    /// What became of a command, which is known not to be in the log after some position. `None` if it may still be
    /// applied.
    Settle(RequestId, Option<Position>, oneshot::Sender<Option<Settled>>),
    /// Any other query. The function sends the result itself.
    Read(Box<dyn FnOnce(&Machine) + Send>),
}

impl Question {
    /// Sends the answer. It is discarded if the caller has stopped waiting.
    pub(super) fn answer(self, applier: &Applier) {
        let machine = &applier.machine;
        match self {
            Self::Settle(id, latest, reply) => drop(reply.send(applier.settle(id, latest))),
            Self::Read(read) => read(machine),
            // While a range is frozen, its keys may already have another owner, so the client must ask again.
            Self::LeaseKeys(_, reply) if machine.table().is_some_and(|table| table.frozen().is_some()) => {
                drop(reply.send(Err(ApplyError::OtherCell)));
            }
            Self::LeaseKeys(id, reply) => drop(reply.send(Ok(machine.lease_keys(id)))),
            Self::LeaseTable(reply) => {
                let leases = machine.lease_times().map(|(id, ttl, _)| Lease { id: id.0, ttl }).collect();
                drop(reply.send((machine.state().revision, leases)));
            }
            Self::CheckLeases(caller, right, reply) => {
                drop(reply.send(machine.check_lease_caller(&caller, right, None)));
            }
        }
    }
}
