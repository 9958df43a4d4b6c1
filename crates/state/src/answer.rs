//! The results of applying proposed commands.

use tailwater_api::etcdserverpb as pb;
use tailwater_model::{Member, Position, Revision};

use crate::AuthError;

/// The response to a command, and the position at which the command was applied.
#[derive(Clone, Debug, PartialEq)]
pub struct Applied {
    /// The command's position. A reader that has reached it sees the command's effects.
    pub position: Position,
    /// The response to the command.
    pub answer: Answer,
}

/// The etcd response to a command. Headers hold only the revision; the API server fills in the IDs and the term.
#[derive(Clone, Debug, PartialEq)]
#[expect(missing_docs, reason = "each variant is the response of the command of its name")]
pub enum Answer {
    Put(pb::PutResponse),
    DeleteRange(pb::DeleteRangeResponse),
    Txn(pb::TxnResponse),
    Compact(pb::CompactionResponse),
    LeaseGrant(pb::LeaseGrantResponse),
    LeaseRevoke(pb::LeaseRevokeResponse),
    Alarm(pb::AlarmResponse),
    /// The members after a membership change, sorted by ID. An added member has the ID given in the command.
    Members(Vec<Member>),
    /// The auth change was applied. Holds the store's current revision.
    AuthChanged(Revision),
    /// The command succeeded and has no response data.
    Done,
}

/// Why the state machine rejected a committed command. The command changed nothing.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ApplyError {
    /// `ignore_value` or `ignore_lease` was set for a key that doesn't exist.
    #[error("key not found")]
    KeyNotFound,
    /// The lease does not exist.
    #[error("lease not found")]
    LeaseNotFound,
    /// A lease with this ID already exists.
    #[error("lease exists")]
    LeaseExists,
    /// The TTL exceeds 9,000,000,000 seconds.
    #[error("lease TTL too large")]
    LeaseTtlTooLarge,
    /// The read revision is below the compacted revision, or the requested compaction revision has already been
    /// compacted.
    #[error("revision compacted")]
    Compacted,
    /// The revision is above the current revision.
    #[error("future revision")]
    FutureRevision,
    /// A NOSPACE alarm is active.
    #[error("no space")]
    NoSpace,
    /// A CORRUPT alarm is active.
    #[error("corrupt")]
    Corrupt,
    /// A member with this ID already exists.
    #[error("member exists")]
    MemberExists,
    /// The member doesn't exist or was removed. IDs of removed members are never reused.
    #[error("member not found")]
    MemberNotFound,
    /// One of the peer URLs belongs to another member.
    #[error("peer URL exists")]
    PeerUrlExists,
    /// The member to promote is already a voter.
    #[error("not a learner")]
    NotLearner,
    /// The cell already has the maximum number of learners.
    #[error("too many learners")]
    TooManyLearners,
    /// The cell mirrors an etcd cluster, and the command isn't allowed in the current phase.
    #[error("this request is not allowed in the mirror's current phase")]
    WrongPhase,
    /// The keys or other data that the command changes belong to another cell.
    #[error("the request belongs to another cell")]
    OtherCell,
    /// The requested change to the table of cells isn't allowed.
    #[error("{0}")]
    TableRefused(String),
    /// The auth rules reject the command.
    #[error(transparent)]
    Auth(#[from] AuthError),
}
