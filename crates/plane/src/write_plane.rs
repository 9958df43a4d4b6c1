//! An adapter for `WritePlane`, the trait that earlier releases published. Every [`Plane`] implements it, and [`adapt`]
//! turns a `WritePlane` into a `Plane`.
#![expect(deprecated, reason = "this is the adapter")]

use std::borrow::Cow;
use std::sync::Arc;

use tailwater_api::archive::{NotesRequest, NotesResponse};
use tailwater_api::cells::{LeaderRequest, LeaderResponse};
use tailwater_api::mirror::{MoveRequest, MoveResponse};
use tailwater_api::write::{Caller, command::Command};
use tailwater_model::{LeaseId, MemberId, Position, Revision};
use tailwater_state::{Applied, ApplyError, Right};

use crate::plane::{Plane, Proposal, Reply, Request, Response, reply};
use crate::{ConsensusStatus, LeaseInfo, ProposeError};

/// The gRPC status code for an unsupported call.
const UNIMPLEMENTED: i32 = 12;

/// A node's access to the write plane: through the local replica if that is the leader, and otherwise over a stream
/// to the leader.
///
/// A command is handed to a leader at most once. After `LeaderChanged`, `Timeout` or `Stopped`, its outcome is unknown.
/// Any other error means that it had no effect.
#[deprecated(note = "use `plane::Plane`")]
pub trait WritePlane: Send + Sync {
    /// Proposes a command for a client, or an internal command (`None`). Resolves once the leader has applied it. The
    /// client's permissions are checked when the command is applied.
    fn propose_as(&self, caller: Option<Caller>, command: Command) -> Reply<'_, Applied>;

    /// Like [`WritePlane::propose_as`], but in a multi-cell cluster, the cell first raises its revision to `floor`. The
    /// default implementation accepts only a floor of 0, which is what a standalone cell receives.
    fn propose_above(&self, floor: Revision, caller: Option<Caller>, command: Command) -> Reply<'_, Applied> {
        if floor == Revision(0) { self.propose_as(caller, command) } else { unsupported("several cells") }
    }

    /// Like [`WritePlane::propose_above`], but borrows the command so that the sender can retry it. The default
    /// implementation clones the command.
    fn propose_borrowed<'a>(
        &'a self,
        floor: Revision,
        caller: Option<Caller>,
        command: &'a Command,
    ) -> Reply<'a, Applied> {
        self.propose_above(floor, caller, command.clone())
    }

    /// Fetches the home state from the home cell's leader, or asks another cell's leader to apply that state. Safe to
    /// retry. The default responds as a standalone cell would.
    fn ask_cells(&self, _request: LeaderRequest) -> Reply<'_, LeaderResponse> {
        Box::pin(std::future::ready(Err(ApplyError::OtherCell.into())))
    }

    /// Proposes an internal command.
    fn propose(&self, command: Command) -> Reply<'_, Applied> {
        self.propose_as(None, command)
    }

    /// If a command would exceed the local storage quota, returns the alarm command to propose in its place. Members
    /// may have different quotas, so each member checks its own clients' commands, even if it isn't the leader.
    fn alarm_instead_of(&self, _command: &Command) -> Option<Command> {
        None
    }

    /// Returns the position that must be applied before serving any linearizable read that arrived before this call.
    fn barrier(&self) -> Reply<'_, Position>;

    /// Renews a lease. Returns the granted TTL in seconds, or `None` if the lease doesn't exist.
    fn lease_keep_alive(&self, id: LeaseId) -> Reply<'_, Option<i64>>;

    /// Renews several leases, and returns the results in request order. Implementations share work between the leases
    /// if they can. The default renews them one by one.
    fn lease_keep_alive_all(&self, ids: Vec<LeaseId>) -> Reply<'_, Vec<Option<i64>>> {
        Box::pin(async move {
            let mut renewed = Vec::with_capacity(ids.len());
            for id in ids {
                renewed.push(self.lease_keep_alive(id).await?);
            }
            Ok(renewed)
        })
    }

    /// Returns the leader's information about a lease, including its keys if `keys` is set.
    fn lease_time_to_live(&self, id: LeaseId, keys: bool) -> Reply<'_, Option<LeaseInfo>>;

    /// Checks against the leader's state that a client may read or write the keys attached to a lease, or to all leases
    /// (`None`). A denial is returned as `Refused`.
    fn check_lease(&self, caller: Caller, right: Right, id: Option<LeaseId>) -> Reply<'_, ()>;

    /// Returns the leases in order of expiry. Uses the local replica if there is one, unless it fails with `NoLeader`.
    fn leases(&self) -> Reply<'_, Vec<LeaseId>>;

    /// Transfers leadership to a voter. Resolves once that voter is the leader.
    fn move_leader(&self, to: MemberId) -> Reply<'_, ()>;

    /// Asks a mirror's leader for the status of the move from etcd, or starts a job on that leader. Safe to retry. The
    /// default rejects the request.
    fn steer_move(&self, _request: MoveRequest) -> Reply<'_, MoveResponse> {
        unsupported("moves")
    }

    /// Asks the leader for the changes that have no revision, which an archive needs in addition to the events. The
    /// first request enables the cell's metadata journal. Safe to retry. The default rejects the request.
    fn read_notes(&self, _request: NotesRequest) -> Reply<'_, NotesResponse> {
        let refusal = "this write plane keeps no metadata journal".to_owned();
        Box::pin(std::future::ready(Ok(NotesResponse { refusal, ..NotesResponse::default() })))
    }

    /// Returns this process's current view of the write plane. Cheap to call.
    fn status(&self) -> ConsensusStatus;
}

impl<P: Plane> WritePlane for P {
    fn propose_as(&self, caller: Option<Caller>, command: Command) -> Reply<'_, Applied> {
        self.propose_above(Revision(0), caller, command)
    }

    fn propose_above(&self, floor: Revision, caller: Option<Caller>, command: Command) -> Reply<'_, Applied> {
        Plane::propose(self, Proposal { caller, floor, ..Proposal::internal(command) })
    }

    fn alarm_instead_of(&self, command: &Command) -> Option<Command> {
        Plane::alarm_instead_of(self, command)
    }

    fn ask_cells(&self, request: LeaderRequest) -> Reply<'_, LeaderResponse> {
        ask(self, Request::Cells(request.into()), |it| Ok(*Box::<LeaderResponse>::try_from(it)?))
    }

    fn barrier(&self) -> Reply<'_, Position> {
        ask(self, Request::Barrier, |it| it.try_into())
    }

    fn lease_keep_alive(&self, id: LeaseId) -> Reply<'_, Option<i64>> {
        ask(self, Request::KeepAlive(vec![id]), |it| Ok(Vec::<Option<i64>>::try_from(it)?.pop().flatten()))
    }

    fn lease_keep_alive_all(&self, ids: Vec<LeaseId>) -> Reply<'_, Vec<Option<i64>>> {
        ask(self, Request::KeepAlive(ids), |it| it.try_into())
    }

    fn lease_time_to_live(&self, id: LeaseId, keys: bool) -> Reply<'_, Option<LeaseInfo>> {
        ask(self, Request::TimeToLive { id, keys }, |it| it.try_into())
    }

    fn check_lease(&self, caller: Caller, right: Right, id: Option<LeaseId>) -> Reply<'_, ()> {
        ask(self, Request::CheckLease(caller, right, id), |_| Ok(()))
    }

    fn leases(&self) -> Reply<'_, Vec<LeaseId>> {
        ask(self, Request::Leases, |it| it.try_into())
    }

    fn move_leader(&self, to: MemberId) -> Reply<'_, ()> {
        ask(self, Request::MoveLeader(to), |_| Ok(()))
    }

    fn steer_move(&self, request: MoveRequest) -> Reply<'_, MoveResponse> {
        ask(self, Request::Move(request), |it| Ok(*Box::<MoveResponse>::try_from(it)?))
    }

    fn read_notes(&self, request: NotesRequest) -> Reply<'_, NotesResponse> {
        ask(self, Request::Journal(request.into()), |it| Ok(*Box::<NotesResponse>::try_from(it)?))
    }

    fn status(&self) -> ConsensusStatus {
        Plane::status(self)
    }
}

/// Wraps a `WritePlane` in a [`Plane`].
#[must_use]
pub fn adapt(released: Arc<dyn WritePlane>) -> Arc<dyn Plane> {
    Arc::new(Adapted(released))
}

struct Adapted(Arc<dyn WritePlane>);

impl Plane for Adapted {
    fn propose<'a>(&'a self, proposal: Proposal<'a>) -> Reply<'a, Applied> {
        match proposal.command {
            Cow::Owned(command) => self.0.propose_above(proposal.floor, proposal.caller, command),
            Cow::Borrowed(command) => self.0.propose_borrowed(proposal.floor, proposal.caller, command),
        }
    }

    fn ask_leader(&self, request: Request) -> Reply<'_, Response> {
        match request {
            Request::Barrier => reply(self.0.barrier(), Response::Barrier),
            Request::KeepAlive(ids) => reply(self.0.lease_keep_alive_all(ids), Response::KeepAlive),
            Request::TimeToLive { id, keys } => reply(self.0.lease_time_to_live(id, keys), Response::TimeToLive),
            Request::CheckLease(caller, right, id) => {
                reply(self.0.check_lease(caller, right, id), |()| Response::CheckLease)
            }
            Request::Leases => reply(self.0.leases(), Response::Leases),
            Request::MoveLeader(to) => reply(self.0.move_leader(to), |()| Response::MoveLeader),
            Request::Move(request) => reply(self.0.steer_move(request), |it| Response::Move(it.into())),
            Request::Cells(request) => reply(self.0.ask_cells(*request), |it| Response::Cells(it.into())),
            Request::Tenants(_) => {
                let refusal = ApplyError::TableRefused("quotas and usage need a `plane::Plane`".into());
                Box::pin(std::future::ready(Err(refusal.into())))
            }
            Request::Journal(request) => reply(self.0.read_notes(*request), |it| Response::Journal(it.into())),
        }
    }

    fn alarm_instead_of(&self, command: &Command) -> Option<Command> {
        self.0.alarm_instead_of(command)
    }

    fn status(&self) -> ConsensusStatus {
        self.0.status()
    }
}

fn ask<T: 'static>(plane: &dyn Plane, request: Request, take: fn(Response) -> Result<T, ProposeError>) -> Reply<'_, T> {
    let response = plane.ask_leader(request);
    Box::pin(async move { take(response.await?) })
}

fn unsupported<T: Send + 'static>(what: &str) -> Reply<'static, T> {
    let text = format!("tailwater: this write plane doesn't support {what}");
    Box::pin(std::future::ready(Err(ProposeError::Mirror { code: UNIMPLEMENTED, text })))
}
