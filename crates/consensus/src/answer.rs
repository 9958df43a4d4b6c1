//! Answers to proposals.

use tailwater_api::etcdserverpb as pb;
use tailwater_model::{Member, Position, Revision, StorageError};

use crate::AuthError;

/// The response to a command, and the position at which the command was applied.
#[derive(Clone, Debug, PartialEq)]
pub struct Applied {
    /// The command's position. A reader that has reached it sees the command's effects.
    pub position: Position,
    /// The response to the command.
    pub answer: Answer,
}

/// The etcd response to a command. Headers hold only the revision; the gateway fills in ids and term.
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
    /// `ignore_value` or `ignore_lease` on a key that does not exist.
    #[error("key not found")]
    KeyNotFound,
    /// The lease does not exist.
    #[error("lease not found")]
    LeaseNotFound,
    /// A lease with this ID already exists.
    #[error("lease exists")]
    LeaseExists,
    /// The TTL is above 9,000,000,000 s.
    #[error("lease TTL too large")]
    LeaseTtlTooLarge,
    /// The revision is below the compacted revision, or has already been compacted.
    #[error("revision compacted")]
    Compacted,
    /// The revision is above the current revision.
    #[error("future revision")]
    FutureRevision,
    /// A NOSPACE alarm is raised.
    #[error("no space")]
    NoSpace,
    /// A CORRUPT alarm is raised.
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
    /// The cell mirrors an etcd, and the command doesn't fit the current phase.
    #[error("not in this phase of the mirror")]
    WrongPhase,
    /// Another cell holds the keys, or keeps what the command changes.
    #[error("another cell's business")]
    OtherCell,
    /// The table of cells can't be changed in this way.
    #[error("{0}")]
    TableRefused(String),
    /// The auth rules reject the command.
    #[error(transparent)]
    Auth(#[from] AuthError),
}

/// Why a proposal was rejected or got no response.
#[derive(Debug, thiserror::Error)]
pub enum ProposeError {
    /// The command was committed, but the state machine rejected it.
    #[error(transparent)]
    Refused(#[from] ApplyError),
    /// The encoded command is above `max_request_bytes`.
    #[error("request too large")]
    TooLarge,
    /// A queue is full, or too many committed entries are waiting to be applied.
    #[error("too many requests")]
    TooManyRequests,
    /// No leader is known, or another member leads.
    #[error("no leader")]
    NoLeader,
    /// After the membership change, the members that have ever started would be too few to form a quorum.
    #[error("not enough started members")]
    NotEnoughStarted,
    /// The change could cost the cell its quorum, because some voters aren't responding.
    #[error("unhealthy cluster")]
    UnhealthyCluster,
    /// The learner's log is still too far behind the leader's.
    #[error("learner not ready")]
    LearnerNotReady,
    /// Leadership can't be transferred to a learner or a non-member.
    #[error("bad leader transferee")]
    BadTransferee,
    /// The leader changed while the proposal was pending. The outcome is unknown.
    #[error("leader changed")]
    LeaderChanged,
    /// No answer in time; the outcome is unknown.
    #[error("timed out")]
    Timeout,
    /// The cell mirrors an etcd. Either that etcd returned this error, or the mirror can't pass the request on.
    #[error("{text}")]
    Mirror {
        /// The gRPC code for the client.
        code: i32,
        /// The message for the client.
        text: String,
    },
    /// This member is stopping.
    #[error("stopped")]
    Stopped,
    /// This member is stopping because its storage failed.
    #[error(transparent)]
    Storage(#[from] StorageError),
}
