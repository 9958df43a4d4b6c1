//! The local replica's write plane. It serves requests only while the replica is the leader.

use std::future::ready;
use std::sync::atomic::Ordering;

use tailwater_api::write::{RequestId, command::Command};
use tailwater_model::{HistoryId, Position};
use tailwater_plane::settling::{KnownLog, Settled};
use tailwater_plane::{ConsensusStatus, Plane, Proposal, ProposeError, Reply, Request, Response, reply};
use tailwater_state::{Applied, ApplyError};

use super::Consensus;

impl Plane for Consensus {
    fn propose<'a>(&'a self, proposal: Proposal<'a>) -> Reply<'a, Applied> {
        if proposal.id.is_some_and(|id| !self.accepts_id(id, &proposal.command)) {
            let error = if self.led_term().is_some() { ProposeError::IdUnsupported } else { ProposeError::NoLeader };
            return Box::pin(ready(Err(error)));
        }
        if matches!(*proposal.command, Command::Cells(_)) {
            return for_cells_only();
        }
        if self.shared.cells.is_unconfirmed() {
            // A cell that has just started must first know that it is still attached.
            return Box::pin(async move { self.once_confirmed(self.execute(proposal)).await });
        }
        Box::pin(self.execute(proposal))
    }

    fn handles_ids(&self) -> bool {
        true
    }

    fn known_log(&self) -> Option<KnownLog> {
        // No link lies between an only member's clients and its log.
        if self.shared.serves_alone.load(Ordering::Relaxed) {
            return None;
        }
        let history = HistoryId(self.shared.history.load(Ordering::Relaxed));
        let status = self.shared.status.lock();
        Some(KnownLog { history, leader: status.leader, term: status.term, position: Position(status.committed) })
    }

    fn settle(&self, id: RequestId) -> Reply<'_, Settled> {
        Box::pin(self.find_outcome(id))
    }

    fn ask_leader(&self, request: Request) -> Reply<'_, Response> {
        match request {
            Request::Barrier if self.shared.cells.is_unconfirmed() => {
                reply(async { self.once_confirmed(self.barrier()).await }, Response::Barrier)
            }
            Request::Barrier => reply(self.barrier(), Response::Barrier),
            Request::Witnessed(witness) if self.shared.cells.is_unconfirmed() => {
                reply(async move { self.once_confirmed(self.witnessed_barrier(witness)).await }, Response::Witnessed)
            }
            Request::Witnessed(witness) => reply(self.witnessed_barrier(witness), Response::Witnessed),
            Request::KeepAlive(ids) => reply(self.lease_keep_alive_all(ids), Response::KeepAlive),
            Request::TimeToLive { id, keys } => reply(self.lease_time_to_live(id, keys), Response::TimeToLive),
            Request::CheckLease(caller, right, id) => {
                reply(self.check_lease(caller, right, id), |()| Response::CheckLease)
            }
            Request::Leases => reply(ready(Ok(self.leases())), Response::Leases),
            Request::MoveLeader(to) => reply(self.move_leader(to), |()| Response::MoveLeader),
            // A mirror handles requests about a migration from etcd. The replica itself has nothing to report.
            Request::Move(_) => reply(ready(Ok(Box::default())), Response::Move),
            Request::Cells(_) => for_cells_only(),
            Request::Tenants(request) => reply(self.ask_tenants(*request), |it| Response::Tenants(it.into())),
            Request::Journal(request) => reply(self.read_journal(*request), |it| Response::Journal(it.into())),
        }
    }

    fn alarm_instead_of(&self, command: &Command) -> Option<Command> {
        Self::alarm_instead_of(self, command)
    }

    fn status(&self) -> ConsensusStatus {
        Self::status(self)
    }
}

/// Refuses a step or a request of cells. `tailwater_cells` takes these, because a step needs preparation.
fn for_cells_only<T: Send + 'static>() -> Reply<'static, T> {
    Box::pin(ready(Err(ApplyError::OtherCell.into())))
}
