//! The single table that maps our errors to etcd's codes and messages.
//!
//! etcd's Go client identifies errors by their message, so each message matches etcd's `api/v3rpc/rpctypes/error.go`
//! byte for byte. The codes control retries and load balancing.

use tailwater_api::errors;
use tailwater_api::grpc::FrameError;
use tailwater_fanout::ReadError;
use tailwater_model::HistoryError;
use tailwater_plane::ProposeError;
use tailwater_state::{ApplyError, AuthError, LimitError};

/// gRPC status codes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(i32)]
#[expect(missing_docs, reason = "gRPC's own names")]
pub enum Code {
    Ok = 0,
    Canceled = 1,
    Unknown = 2,
    InvalidArgument = 3,
    DeadlineExceeded = 4,
    NotFound = 5,
    AlreadyExists = 6,
    PermissionDenied = 7,
    ResourceExhausted = 8,
    FailedPrecondition = 9,
    Aborted = 10,
    OutOfRange = 11,
    Unimplemented = 12,
    Internal = 13,
    Unavailable = 14,
    DataLoss = 15,
    Unauthenticated = 16,
}

impl Code {
    /// The code's name, as used by grpc-go and in metric labels.
    #[must_use]
    pub fn name(self) -> &'static str {
        code_name(self as i32)
    }
}

impl Code {
    /// Converts a numeric code from the wire.
    #[must_use]
    pub fn from_number(number: i32) -> Self {
        match number {
            0 => Self::Ok,
            1 => Self::Canceled,
            3 => Self::InvalidArgument,
            4 => Self::DeadlineExceeded,
            5 => Self::NotFound,
            6 => Self::AlreadyExists,
            7 => Self::PermissionDenied,
            8 => Self::ResourceExhausted,
            9 => Self::FailedPrecondition,
            10 => Self::Aborted,
            11 => Self::OutOfRange,
            12 => Self::Unimplemented,
            13 => Self::Internal,
            14 => Self::Unavailable,
            15 => Self::DataLoss,
            16 => Self::Unauthenticated,
            _ => Self::Unknown,
        }
    }
}

/// Returns the name of a code received over the wire.
#[must_use]
pub fn code_name(code: i32) -> &'static str {
    match code {
        0 => "OK",
        1 => "Canceled",
        3 => "InvalidArgument",
        4 => "DeadlineExceeded",
        5 => "NotFound",
        6 => "AlreadyExists",
        7 => "PermissionDenied",
        8 => "ResourceExhausted",
        9 => "FailedPrecondition",
        10 => "Aborted",
        11 => "OutOfRange",
        12 => "Unimplemented",
        13 => "Internal",
        14 => "Unavailable",
        15 => "DataLoss",
        16 => "Unauthenticated",
        _ => "Unknown",
    }
}

macro_rules! faults {
    ($($(#[$doc:meta])* $name:ident => $code:ident, $text:expr;)*) => {
        /// The reason a call failed, in etcd's terms.
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub enum Fault {
            $($(#[$doc])* $name,)*
            /// An error that isn't in etcd's table: a gRPC error, or one that etcd sends with a free-form message.
            Other(Code, String),
        }

        impl Fault {
            /// Returns the gRPC code and message.
            #[must_use]
            pub fn status(&self) -> (Code, &str) {
                match self {
                    $(Self::$name => (Code::$code, $text),)*
                    Self::Other(code, text) => (*code, text),
                }
            }

            /// Every entry in the table.
            fn all() -> Vec<Self> {
                vec![$(Self::$name),*]
            }
        }
    };
}

faults! {
    /// The key is empty.
    EmptyKey => InvalidArgument, "etcdserver: key is not provided";
    /// `ignore_value` or `ignore_lease` is set for a missing key, or a txn operation has no request.
    KeyNotFound => InvalidArgument, "etcdserver: key not found";
    /// A value was given together with `ignore_value`.
    ValueProvided => InvalidArgument, "etcdserver: value is provided";
    /// A lease was given together with `ignore_lease`.
    LeaseProvided => InvalidArgument, "etcdserver: lease is provided";
    /// The txn exceeds `--max-txn-ops`.
    TooManyOps => InvalidArgument, "etcdserver: too many operations in txn request";
    /// A txn writes a key twice.
    DuplicateKey => InvalidArgument, "etcdserver: duplicate key given in txn request";
    /// The `client-api-version` metadata is not valid UTF-8.
    InvalidClientApiVersion => InvalidArgument, "etcdserver: invalid client api version";
    /// Unknown sort order or target.
    InvalidSortOption => InvalidArgument, "etcdserver: invalid sort option";
    /// The requested revision is below the compacted revision.
    Compacted => OutOfRange, errors::COMPACTED;
    /// The requested revision is above the current revision.
    FutureRevision => OutOfRange, errors::FUTURE_REVISION;
    /// A NOSPACE alarm is active.
    NoSpace => ResourceExhausted, "etcdserver: mvcc: database space exceeded";
    /// No such lease.
    LeaseNotFound => NotFound, errors::LEASE_NOT_FOUND;
    /// The requested lease ID is already in use.
    LeaseExists => FailedPrecondition, errors::LEASE_EXISTS;
    /// The TTL exceeds 9,000,000,000 s.
    LeaseTtlTooLarge => OutOfRange, "etcdserver: too large lease TTL";
    /// The client cancelled the watch stream.
    WatchCanceled => Canceled, "etcdserver: watch canceled";
    /// The request exceeds `--max-request-bytes`.
    RequestTooLarge => InvalidArgument, errors::REQUEST_TOO_LARGE;
    /// The server is overloaded. etcd's table says ResourceExhausted, but its server returns the client-side error
    /// value, which is sent as Unknown.
    TooManyRequests => Unknown, errors::TOO_MANY_REQUESTS;
    /// No leader is known.
    NoLeader => Unavailable, errors::NO_LEADER;
    /// The leader changed while the request was waiting.
    LeaderChanged => Unavailable, "etcdserver: leader changed";
    /// The server is shutting down.
    Stopped => Unavailable, errors::STOPPED;
    /// The request timed out.
    Timeout => Unavailable, "etcdserver: request timed out";
    /// A CORRUPT alarm is active, or the data can't be read.
    Corrupt => DataLoss, "etcdserver: corrupt cluster";
    /// The chosen member ID is already in use.
    MemberExists => FailedPrecondition, "etcdserver: member ID already exist";
    /// A peer URL belongs to another member.
    PeerUrlExists => FailedPrecondition, "etcdserver: Peer URLs already exists";
    /// The member doesn't exist or was removed.
    MemberNotFound => NotFound, "etcdserver: member not found";
    /// The member is already a voter.
    MemberNotLearner => FailedPrecondition, "etcdserver: can only promote a learner member";
    /// The learner hasn't caught up with the leader yet.
    LearnerNotReady => FailedPrecondition, "etcdserver: can only promote a learner member which is in sync with leader";
    /// The cluster already has the maximum number of learners.
    TooManyLearners => FailedPrecondition, "etcdserver: too many learner members in cluster";
    /// Too few members have started. etcd's table says FailedPrecondition, but its server returns the client-side error
    /// value, which is sent as Unknown.
    NotEnoughStarted => Unknown, "etcdserver: re-configuration failed due to not enough started members";
    /// Some voting members aren't responding.
    Unhealthy => Unavailable, "etcdserver: unhealthy cluster";
    /// No peer URL was given, or one lacks a scheme, host or port.
    MemberBadUrls => InvalidArgument, "etcdserver: given member URLs are invalid";
    /// The request must be sent to the leader.
    NotLeader => FailedPrecondition, errors::NOT_LEADER;
    /// The new leader did not take over in time. Not in etcd's table, so its code is Unknown.
    TransferTimeout => Unknown, "etcdserver: request timed out, leader transfer took too long";
    /// Learners only serve status requests, serializable reads, snapshots and defragmentations.
    NotSupportedForLearner => FailedPrecondition, "etcdserver: rpc not supported for learner";
    /// The target of a leadership transfer is a learner or not a member.
    BadLeaderTransferee => FailedPrecondition, "etcdserver: bad leader transferee";
    /// Required credentials are missing, or the user name is empty.
    UserEmpty => InvalidArgument, errors::USER_EMPTY;
    /// No such user.
    UserNotFound => FailedPrecondition, errors::USER_NOT_FOUND;
    /// The user name is taken.
    UserExists => FailedPrecondition, "etcdserver: user name already exists";
    /// The role name is empty.
    RoleEmpty => InvalidArgument, "etcdserver: role name is empty";
    /// No such role.
    RoleNotFound => FailedPrecondition, "etcdserver: role name not found";
    /// The role name is taken.
    RoleExists => FailedPrecondition, "etcdserver: role name already exists";
    /// Auth can't be enabled without a root user.
    NoRootUser => FailedPrecondition, "etcdserver: root user does not exist";
    /// Auth can't be enabled unless the root user has the root role.
    NoRootRole => FailedPrecondition, errors::NO_ROOT_ROLE;
    /// The user lacks the required permission.
    PermissionDenied => PermissionDenied, errors::PERMISSION_DENIED;
    /// A grant request contains no permission.
    PermissionNotGiven => InvalidArgument, "etcdserver: permission not given";
    /// The permission being revoked isn't granted to the role.
    PermissionNotGranted => FailedPrecondition, "etcdserver: permission is not granted to the role";
    /// The role being revoked isn't granted to the user.
    RoleNotGranted => FailedPrecondition, "etcdserver: role is not granted to the user";
    /// The change would leave auth in an invalid state.
    InvalidAuthManagement => InvalidArgument, "etcdserver: invalid auth management";
    /// Users or roles changed after the token was issued, or during the call.
    AuthOldRevision => InvalidArgument, errors::AUTH_OLD_REVISION;
    /// A client tried to log in while auth is disabled.
    AuthNotEnabled => FailedPrecondition, errors::AUTH_NOT_ENABLED;
    /// The user name or password is wrong.
    AuthFailed => InvalidArgument, errors::AUTH_FAILED;
    /// A user without a password tried to log in, or a password can't be decoded. Not in etcd's table, so its code is
    /// Unknown.
    NoPasswordUser => Unknown, "auth: authentication failed, password was given for no password user";
    /// The token wasn't issued for this cluster, or is no longer valid.
    InvalidAuthToken => Unauthenticated, errors::INVALID_AUTH_TOKEN;
    /// The cluster version hasn't been determined yet.
    ClusterVersionUnavailable => FailedPrecondition, "etcdserver: cluster version not found during downgrade";
    /// The downgrade target is not a valid version.
    WrongDowngradeVersionFormat => InvalidArgument, "etcdserver: wrong downgrade target version format";
    /// The downgrade target is not the previous minor version.
    InvalidDowngradeTargetVersion => InvalidArgument, "etcdserver: invalid downgrade target version";
    /// A downgrade is already in progress.
    DowngradeInProcess => FailedPrecondition, "etcdserver: cluster has a downgrade job in progress";
    /// A client tried to log in, but this node's key can only verify tokens. Not in etcd's table, so its code is
    /// Unknown.
    VerifyOnly => Unknown, "auth: token signing attempted with verify-only key";
    /// The caller's own deadline passed.
    DeadlineExceeded => DeadlineExceeded, "context deadline exceeded";
}

impl Fault {
    /// The error for a request with an action that the protocol doesn't define.
    pub fn unknown_action() -> Self {
        Self::Other(Code::Unknown, "etcdserver: unknown method".to_owned())
    }

    /// The key of an election's candidate or leader is gone.
    pub fn not_elected() -> Self {
        Self::Other(Code::Unknown, "election: not leader".to_owned())
    }

    /// Converts an error that arrived as a gRPC code and message.
    fn relayed(code: i32, text: String) -> Self {
        let code = Code::from_number(code);
        Self::all().into_iter().find(|known| known.status() == (code, &text)).unwrap_or(Self::Other(code, text))
    }

    /// Returns the etcd error that has this text.
    pub fn with_text(text: &str) -> Option<Self> {
        Self::all().into_iter().find(|known| known.status().1 == text)
    }

    /// The error for a method that this version does not serve.
    #[must_use]
    pub fn unserved(service: &str, method: &str) -> Self {
        Self::Other(Code::Unimplemented, format!("tailwater: {service}/{method} is not served by this version"))
    }

    /// Formats the error as Go prints it. etcd uses this form for errors inside a response message.
    #[must_use]
    pub fn in_band(&self) -> String {
        let (code, text) = self.status();
        format!("rpc error: code = {} desc = {text}", code.name())
    }

    /// The error for a request that can't be decoded. Uses grpc-go's wording, followed by our decoder's reason.
    #[must_use]
    pub fn malformed(error: &prost::DecodeError) -> Self {
        // Txns are the only recursive requests. prost's errors can only be distinguished by their text.
        if error.to_string().ends_with("recursion limit reached") {
            return LimitError::TxnLevels.into();
        }
        Self::Other(Code::Internal, format!("grpc: error unmarshalling request: {error}"))
    }

    /// The error for a call that asked a cell for another cell's data. The call had no effect.
    pub fn other_cell() -> Self {
        Self::Other(Code::Unavailable, errors::OTHER_CELL.to_owned())
    }

    /// The error of a replica that makes no progress towards the position that a gateway has asked for.
    pub fn behind() -> Self {
        Self::Other(Code::Unavailable, "tailwater: this replica is behind the gateway".to_owned())
    }

    /// The error of a member that doesn't wait for its own disk.
    pub fn disk_stalls() -> Self {
        Self::Other(Code::Unavailable, "tailwater: this member's disk has stalled".to_owned())
    }

    /// The answer to a gateway whose write has had no effect under its request ID.
    pub fn no_effect() -> Self {
        Self::Other(Code::Unavailable, "tailwater: the leader changed, and the write had no effect".to_owned())
    }

    /// Like `malformed`, but with the wording that grpc-go uses for streams.
    #[must_use]
    pub fn malformed_in_stream(error: &prost::DecodeError) -> Self {
        Self::Other(Code::Internal, format!("grpc: failed to unmarshal the received message: {error}"))
    }
}

impl From<ApplyError> for Fault {
    fn from(error: ApplyError) -> Self {
        match error {
            ApplyError::KeyNotFound => Self::KeyNotFound,
            ApplyError::LeaseNotFound => Self::LeaseNotFound,
            ApplyError::LeaseExists => Self::LeaseExists,
            ApplyError::LeaseTtlTooLarge => Self::LeaseTtlTooLarge,
            ApplyError::Compacted => Self::Compacted,
            ApplyError::FutureRevision => Self::FutureRevision,
            ApplyError::NoSpace => Self::NoSpace,
            ApplyError::Corrupt => Self::Corrupt,
            ApplyError::MemberExists => Self::MemberExists,
            ApplyError::MemberNotFound => Self::MemberNotFound,
            ApplyError::PeerUrlExists => Self::PeerUrlExists,
            ApplyError::NotLearner => Self::MemberNotLearner,
            ApplyError::TooManyLearners => Self::TooManyLearners,
            ApplyError::WrongPhase => Self::NoLeader,
            ApplyError::OtherCell => Self::other_cell(),
            ApplyError::TableRefused(reason) => Self::Other(Code::FailedPrecondition, format!("tailwater: {reason}")),
            ApplyError::Auth(error) => error.into(),
        }
    }
}

impl From<AuthError> for Fault {
    fn from(error: AuthError) -> Self {
        match error {
            AuthError::UserEmpty => Self::UserEmpty,
            AuthError::UserNotFound => Self::UserNotFound,
            AuthError::UserExists => Self::UserExists,
            AuthError::RoleEmpty => Self::RoleEmpty,
            AuthError::RoleNotFound => Self::RoleNotFound,
            AuthError::RoleExists => Self::RoleExists,
            AuthError::NoRootUser => Self::NoRootUser,
            AuthError::NoRootRole => Self::NoRootRole,
            AuthError::PermissionDenied => Self::PermissionDenied,
            AuthError::PermissionNotGiven => Self::PermissionNotGiven,
            AuthError::PermissionNotGranted => Self::PermissionNotGranted,
            AuthError::RoleNotGranted => Self::RoleNotGranted,
            AuthError::InvalidManagement => Self::InvalidAuthManagement,
            AuthError::OldRevision => Self::AuthOldRevision,
            AuthError::NoPasswordUser => Self::NoPasswordUser,
        }
    }
}

/// etcd doesn't have these limits, so it has no messages for them.
impl From<LimitError> for Fault {
    fn from(error: LimitError) -> Self {
        Self::Other(Code::InvalidArgument, format!("tailwater: {error}"))
    }
}

impl From<ProposeError> for Fault {
    fn from(error: ProposeError) -> Self {
        match error {
            ProposeError::Refused(refused) => refused.into(),
            ProposeError::TooLarge => Self::RequestTooLarge,
            ProposeError::TooManyRequests => Self::TooManyRequests,
            ProposeError::NoLeader | ProposeError::IdUnsupported => Self::NoLeader,
            ProposeError::NotEnoughStarted => Self::NotEnoughStarted,
            ProposeError::UnhealthyCluster => Self::Unhealthy,
            ProposeError::LearnerNotReady => Self::LearnerNotReady,
            ProposeError::BadTransferee => Self::BadLeaderTransferee,
            ProposeError::LeaderChanged => Self::LeaderChanged,
            ProposeError::Timeout => Self::Timeout,
            ProposeError::Stopped => Self::Stopped,
            ProposeError::Mirror { code, text } => Self::relayed(code, text),
            ProposeError::Storage(error) => Self::Other(Code::Unknown, error.to_string()),
        }
    }
}

impl From<ReadError> for Fault {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::FutureRevision => Self::FutureRevision,
            ReadError::Compacted => Self::Compacted,
            ReadError::Stopped => Self::Stopped,
            // etcd only sends this error as Unknown when it rejects a proposal. For reads, use the code from etcd's
            // error table.
            ReadError::TooManyRequests => {
                Self::Other(Code::ResourceExhausted, Self::TooManyRequests.status().1.to_owned())
            }
            ReadError::TooLarge(_) => Self::Other(Code::ResourceExhausted, error.to_string()),
            ReadError::OutOfScope => Self::Other(Code::Unavailable, format!("tailwater: {error}")),
            // Another node may have the revision, or reach a source.
            ReadError::History(error @ HistoryError::Unavailable(_)) => {
                Self::Other(Code::Unavailable, error.to_string())
            }
            ReadError::History(error) => Self::Other(Code::Unknown, error.to_string()),
        }
    }
}

impl From<FrameError> for Fault {
    fn from(error: FrameError) -> Self {
        match error {
            FrameError::Oversize { len, max } => Self::Other(
                Code::ResourceExhausted,
                format!("grpc: received message larger than max ({len} vs. {max})"),
            ),
            FrameError::Compressed => {
                Self::Other(Code::Internal, "grpc: compressed flag set with identity or empty encoding".into())
            }
            FrameError::Flag(flag) => {
                Self::Other(Code::Internal, format!("grpc: received unexpected payload format {flag}"))
            }
            FrameError::Truncated => Self::Other(Code::Unknown, "unexpected EOF".into()),
            FrameError::Missing => Self::Other(Code::Unknown, "EOF".into()),
            FrameError::Transport(reason) => Self::Other(Code::Canceled, reason),
        }
    }
}

#[cfg(test)]
mod tests;
