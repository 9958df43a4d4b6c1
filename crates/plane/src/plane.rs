//! The [`Plane`] trait and its request and response types.

use std::borrow::Cow;
use std::future::ready;
use std::pin::Pin;

use tailwater_api::archive::{JournalRequest, JournalResponse};
use tailwater_api::cells::{LeaderRequest, LeaderResponse};
use tailwater_api::mirror::{MoveRequest, MoveResponse};
use tailwater_api::tenants;
use tailwater_api::write::{Caller, RequestId, command::Command};
use tailwater_model::fair::Flow;
use tailwater_model::{LeaseId, MemberId, Position, Revision, Stages};
use tailwater_state::{Applied, Right};

use crate::error::ProposeError;
use crate::reads::{Commit, Witness};
use crate::settling::{KnownLog, Settled};
use crate::status::{ConsensusStatus, LeaseInfo};

/// A pending response. Dropping it doesn't cancel the request.
pub type Reply<'a, T> = Pin<Box<dyn Future<Output = Result<T, ProposeError>> + Send + 'a>>;

/// Access to the leader. A wrapper must delegate every method.
pub trait Plane: Send + Sync {
    /// Proposes a command, and resolves once the leader has applied it.
    ///
    /// A command takes effect at most once. After `LeaderChanged`, `Timeout` or `Stopped`, its outcome is
    /// unknown. Any other error means that it had no effect.
    ///
    /// A proposal may have an [ID](Proposal::id) only if the plane [handles IDs](Plane::handles_ids). It is then passed
    /// on unchanged, and never repeated. It has no effect unless all that the ID says of the log is true.
    fn propose<'a>(&'a self, proposal: Proposal<'a>) -> Reply<'a, Applied>;

    /// Sends a request to the leader. The response variant has the same name as the request variant; use `try_into` to
    /// extract its content.
    fn ask_leader(&self, request: Request) -> Reply<'_, Response>;

    /// Returns this process's current view of the write plane. Cheap to call.
    fn status(&self) -> ConsensusStatus;

    /// If a command would exceed this process's storage quota, returns the alarm to propose in its place. Members may
    /// have different quotas, so each member checks its own clients' commands, even if it isn't the leader.
    fn alarm_instead_of(&self, command: &Command) -> Option<Command>;

    /// Whether this plane may be given request IDs, to propose or to settle. A mirror's may not, because etcd would
    /// drop the ID, and the write would then seem to have had no effect.
    fn handles_ids(&self) -> bool {
        false
    }

    /// Whether this plane also takes a proposal's ID to another node that leads.
    fn passes_ids(&self) -> bool {
        false
    }

    /// Returns what this node knows of the log, or `None` if its own writes get no ID.
    fn known_log(&self) -> Option<KnownLog> {
        None
    }

    /// Asks the leader what became of a command. From then on, the leader refuses its ID. An error says nothing about
    /// the command.
    fn settle(&self, _id: RequestId) -> Reply<'_, Settled> {
        Box::pin(ready(Ok(Settled::Unknown)))
    }
}

/// A command to be appended to the log, with its metadata.
#[derive(Clone, Debug)]
pub struct Proposal<'a> {
    /// The command. It is borrowed if the sender may need it for a retry.
    pub command: Cow<'a, Command>,
    /// The client, whose permissions are checked when the command is applied. `None` for an internal command.
    pub caller: Option<Caller>,
    /// In a multi-cell cluster, the cell raises its revision to at least this value before applying the command.
    pub floor: Revision,
    /// The flow in which the command is queued. Flows are served in turn.
    pub flow: Flow,
    /// Receives the times at which the command left the queue and was committed.
    pub stages: Option<&'a Stages>,
    /// The request ID of this attempt. Only [`Step::take_at`](crate::route::Step::take_at) sets it.
    pub id: Option<&'a RequestId>,
}

impl Proposal<'_> {
    /// Creates a proposal for an internal command, which skips permission checks.
    #[must_use]
    pub fn internal(command: Command) -> Self {
        Self {
            command: Cow::Owned(command),
            caller: None,
            floor: Revision(0),
            flow: Flow::URGENT,
            stages: None,
            id: None,
        }
    }
}

/// Returns the flow for a command from a client's connection. Compactions, alarms and changes to members or users have
/// priority, and a lease revocation isn't queued behind its client's writes.
#[inline]
#[must_use]
pub fn flow_of(command: &Command, connection: Flow) -> Flow {
    match command {
        Command::Put(_) | Command::Txn(_) | Command::DeleteRange(_) | Command::LeaseGrant(_) => connection,
        Command::LeaseRevoke(_) => connection.client(),
        _ => Flow::URGENT,
    }
}

/// A request that only the leader can answer. All requests except `MoveLeader` and quota changes are safe to retry.
#[derive(Clone, Debug)]
pub enum Request {
    /// Asks for the position that must be applied before serving any linearizable read that arrived before this
    /// request.
    Barrier,
    /// Like `Barrier`, from a follower that may spare the leader its round of heartbeats. A mirror, and a leader of
    /// 0.6.0, respond with [`Response::Barrier`].
    Witnessed(Witness),
    /// Renews leases.
    KeepAlive(Vec<LeaseId>),
    /// Asks for the leader's information about a lease.
    TimeToLive {
        /// The lease.
        id: LeaseId,
        /// Whether to list its keys.
        keys: bool,
    },
    /// Checks that a client may access the keys of a lease, or of all leases (`None`). A denial is returned as
    /// `Refused`.
    CheckLease(Caller, Right, Option<LeaseId>),
    /// Lists the leases. A local replica answers if it can, even if it isn't the leader.
    Leases,
    /// Transfers leadership to a voter, and waits until that voter becomes the leader.
    MoveLeader(MemberId),
    /// Asks a mirror's leader for the status of the move from etcd, or starts a job on that leader.
    Move(MoveRequest),
    /// Fetches the home state from the home cell's leader, or asks another cell's leader to apply that state.
    Cells(Box<LeaderRequest>),
    /// Reads the metadata journal. The first request enables the journal in the cell.
    Journal(Box<JournalRequest>),
    /// Reports or queries the busiest clients, queries sizes, or lists or changes quotas.
    Tenants(Box<tenants::LeaderRequest>),
}

macro_rules! responses {
    ($($(#[$doc:meta])* $name:ident($content:ty),)*) => {
        /// The answer to a [`Request`].
        #[derive(Debug)]
        pub enum Response {
            $($(#[$doc])* $name($content),)*
            /// The `CheckLease` permission check succeeded.
            CheckLease,
            /// The target voter is now the leader.
            MoveLeader,
        }

        $(impl TryFrom<Response> for $content {
            type Error = ProposeError;

            #[inline]
            fn try_from(response: Response) -> Result<Self, ProposeError> {
                match response {
                    Response::$name(content) => Ok(content),
                    // A response of the wrong kind leaves the outcome unknown.
                    _ => Err(ProposeError::LeaderChanged),
                }
            }
        })*
    };
}

responses! {
    /// The confirmed position.
    Barrier(Position),
    /// The entry at the confirmed position.
    Witnessed(Commit),
    /// The granted TTLs in seconds, in request order. `None` for a lease that doesn't exist.
    KeepAlive(Vec<Option<i64>>),
    /// `None` if the lease doesn't exist.
    TimeToLive(Option<LeaseInfo>),
    /// The leases in order of expiry.
    Leases(Vec<LeaseId>),
    /// The state of the move. Empty in a cell that isn't a mirror.
    Move(Box<MoveResponse>),
    /// The home state, or the position at which it was applied.
    Cells(Box<LeaderResponse>),
    /// The journal entries, or the reason why none were returned.
    Journal(Box<JournalResponse>),
    /// Only the field that matches the request is set.
    Tenants(Box<tenants::LeaderResponse>),
}

/// Boxes the future for one request. Each kind of request is boxed separately, so that a barrier doesn't pay for the
/// size of the largest future.
pub fn reply<'a, T: 'a>(
    work: impl Future<Output = Result<T, ProposeError>> + Send + 'a,
    respond: fn(T) -> Response,
) -> Reply<'a, Response> {
    Box::pin(futures_util::TryFutureExt::map_ok(work, respond))
}
