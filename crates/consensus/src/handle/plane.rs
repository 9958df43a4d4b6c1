//! The local replica's write plane. It serves requests only while the replica is the leader.

use std::future::ready;

use tailwater_api::write::command::Command;
use tailwater_plane::settling::Settler;
use tailwater_plane::{ConsensusStatus, Plane, Proposal, Reply, Request, Response, reply};
use tailwater_state::{Applied, ApplyError};

use super::Consensus;

impl Plane for Consensus {
    fn propose<'a>(&'a self, proposal: Proposal<'a>) -> Reply<'a, Applied> {
        if matches!(*proposal.command, Command::Cells(_)) {
            return for_cells_only();
        }
        self.submit_confirmed(None, proposal)
    }

    fn settler(&self) -> Option<&dyn Settler> {
        Some(self)
    }

    fn ask_leader(&self, request: Request) -> Reply<'_, Response> {
        match request {
            Request::Barrier if self.shared.cells.is_unconfirmed() => {
                reply(async { self.once_confirmed(self.barrier()).await }, Response::Barrier)
            }
            Request::Barrier => reply(self.barrier(), Response::Barrier),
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
