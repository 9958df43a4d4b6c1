//! The errors that a proposal can fail with.

use tailwater_model::StorageError;
use tailwater_state::ApplyError;

/// Why a proposal was rejected or got no response.
#[derive(Debug, thiserror::Error)]
pub enum ProposeError {
    /// The command was committed, but the state machine rejected it.
    #[error(transparent)]
    Refused(#[from] ApplyError),
    /// The encoded command is larger than `request_bytes_max`.
    #[error("request too large")]
    TooLarge,
    /// A queue is full, or too many committed entries are waiting to be applied.
    #[error("too many requests")]
    TooManyRequests,
    /// No leader is known, or another member is the leader.
    #[error("no leader")]
    NoLeader,
    /// The proposal's request ID is wrong about the log, or the next node takes none. The command had no effect.
    #[error("request ID not accepted")]
    IdUnsupported,
    /// After the membership change, too few started members would remain to form a quorum.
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
    /// The request timed out. The outcome is unknown.
    #[error("timed out")]
    Timeout,
    /// The cell mirrors an etcd. Either that etcd returned this error, or the mirror can't forward the request.
    #[error("{text}")]
    Mirror {
        /// The gRPC status code to return to the client.
        code: i32,
        /// The error message to return to the client.
        text: String,
    },
    /// This member is stopping.
    #[error("stopped")]
    Stopped,
    /// This member is stopping because its storage failed.
    #[error(transparent)]
    Storage(#[from] StorageError),
}
