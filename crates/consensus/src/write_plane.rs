//! A gateway's interface to the write plane, whether the leader is local or remote.

use std::pin::Pin;

use tailwater_api::archive::{NotesRequest, NotesResponse};
use tailwater_api::cells::{LeaderRequest, LeaderResponse};
use tailwater_api::mirror::{MoveRequest, MoveResponse};
use tailwater_api::write::{Caller, command::Command};
use tailwater_model::{LeaseId, MemberId, Position, Revision};

use crate::{Applied, ApplyError, Consensus, ConsensusStatus, LeaseInfo, ProposeError, Right};

/// A pending response. Dropping it doesn't cancel the request.
pub type Reply<'a, T> = Pin<Box<dyn Future<Output = Result<T, ProposeError>> + Send + 'a>>;

/// A gateway's access to the write plane: through the local replica if that is the leader, and otherwise over a stream
/// to the leader.
///
/// A command is handed to a leader at most once. After `LeaderChanged`, `Timeout` and `Stopped` its outcome is unknown;
/// after any other error it has no effect.
pub trait WritePlane: Send + Sync {
    /// Proposes a command for a client, or an internal command (`None`). Resolves once the leader has applied it. The
    /// client's permissions are checked when the command is applied.
    fn propose_as(&self, caller: Option<Caller>, command: Command) -> Reply<'_, Applied>;

    /// Like [`WritePlane::propose_as`]. In a cluster of several cells, the cell first raises its revision to `floor`.
    /// The default is that of a cell that stands alone.
    fn propose_above(&self, _floor: Revision, caller: Option<Caller>, command: Command) -> Reply<'_, Applied> {
        self.propose_as(caller, command)
    }

    /// Like [`WritePlane::propose_above`], for a sender that keeps the command in case it must try again. The default
    /// copies the command.
    fn propose_borrowed<'a>(
        &'a self,
        floor: Revision,
        caller: Option<Caller>,
        command: &'a Command,
    ) -> Reply<'a, Applied> {
        self.propose_above(floor, caller, command.clone())
    }

    /// Asks the home's leader for its word, or another cell's leader to apply that word. Safe to repeat. The default is
    /// the answer of a cell that stands alone.
    fn ask_cells(&self, _request: LeaderRequest) -> Reply<'_, LeaderResponse> {
        Box::pin(std::future::ready(Err(ApplyError::OtherCell.into())))
    }

    /// Proposes an internal command.
    fn propose(&self, command: Command) -> Reply<'_, Applied> {
        self.propose_as(None, command)
    }

    /// If a command would exceed the local storage quota, returns the alarm command to propose in its place. Members
    /// may have different quotas, so each checks its own clients' commands, even if another member is the leader.
    fn alarm_instead_of(&self, _command: &Command) -> Option<Command> {
        None
    }

    /// Returns the position that a linearizable read must wait for, if the read arrived before this call.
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

    /// Returns what the leader knows about a lease, with its keys if `keys` is set.
    fn lease_time_to_live(&self, id: LeaseId, keys: bool) -> Reply<'_, Option<LeaseInfo>>;

    /// Checks against the leader's state that a client may read or write the keys attached to a lease, or to all leases
    /// (`None`). A denial is returned as `Refused`.
    fn check_lease(&self, caller: Caller, right: Right, id: Option<LeaseId>) -> Reply<'_, ()>;

    /// Returns the leases in order of expiry. Uses the local replica if there is one, unless it fails with `NoLeader`.
    fn leases(&self) -> Reply<'_, Vec<LeaseId>>;

    /// Transfers leadership to a voter. Resolves once that voter is the leader.
    fn move_leader(&self, to: MemberId) -> Reply<'_, ()>;

    /// Asks the leader of a mirror about the move, or starts a job there. Safe to repeat. The default is the answer of
    /// a cell that is no mirror.
    fn steer_move(&self, _request: MoveRequest) -> Reply<'_, MoveResponse> {
        Box::pin(std::future::ready(Ok(MoveResponse::default())))
    }

    /// Asks the leader for the changes that have no revision, which an archive needs besides the events. The first
    /// request makes the cell keep such notes. Safe to repeat. The default is a refusal.
    fn read_notes(&self, _request: NotesRequest) -> Reply<'_, NotesResponse> {
        let refusal = "this write plane keeps no notes".to_owned();
        Box::pin(std::future::ready(Ok(NotesResponse { refusal, ..NotesResponse::default() })))
    }

    /// Returns this process's current view of the write plane. Cheap to call.
    fn status(&self) -> ConsensusStatus;
}

impl WritePlane for Consensus {
    fn propose_as(&self, caller: Option<Caller>, command: Command) -> Reply<'_, Applied> {
        Box::pin(self.submit(Revision(0), caller, command))
    }

    fn propose_above(&self, floor: Revision, caller: Option<Caller>, command: Command) -> Reply<'_, Applied> {
        Box::pin(self.submit(floor, caller, command))
    }

    fn propose_borrowed<'a>(
        &'a self,
        floor: Revision,
        caller: Option<Caller>,
        command: &'a Command,
    ) -> Reply<'a, Applied> {
        Box::pin(self.submit(floor, caller, command))
    }

    fn ask_cells(&self, request: LeaderRequest) -> Reply<'_, LeaderResponse> {
        Box::pin(Self::ask_cells(self, request))
    }

    fn alarm_instead_of(&self, command: &Command) -> Option<Command> {
        Self::alarm_instead_of(self, command)
    }

    fn barrier(&self) -> Reply<'_, Position> {
        Box::pin(Self::barrier(self))
    }

    fn lease_keep_alive(&self, id: LeaseId) -> Reply<'_, Option<i64>> {
        Box::pin(Self::lease_keep_alive(self, id))
    }

    fn lease_keep_alive_all(&self, ids: Vec<LeaseId>) -> Reply<'_, Vec<Option<i64>>> {
        Box::pin(Self::lease_keep_alive_all(self, ids))
    }

    fn lease_time_to_live(&self, id: LeaseId, keys: bool) -> Reply<'_, Option<LeaseInfo>> {
        Box::pin(Self::lease_time_to_live(self, id, keys))
    }

    fn check_lease(&self, caller: Caller, right: Right, id: Option<LeaseId>) -> Reply<'_, ()> {
        Box::pin(Self::check_lease(self, caller, right, id))
    }

    fn leases(&self) -> Reply<'_, Vec<LeaseId>> {
        Box::pin(std::future::ready(Ok(Self::leases(self))))
    }

    fn move_leader(&self, to: MemberId) -> Reply<'_, ()> {
        Box::pin(Self::move_leader(self, to))
    }

    fn read_notes(&self, request: NotesRequest) -> Reply<'_, NotesResponse> {
        Box::pin(Self::read_notes(self, request))
    }

    fn status(&self) -> ConsensusStatus {
        Self::status(self)
    }
}
