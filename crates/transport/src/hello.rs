//! The *hello*, which is the first message of a stream between nodes. It names the sender and the receiver, and the
//! receiver validates it.

use std::fmt;
use std::sync::Arc;

use prost::Message as _;
use tailwater_api::peer::{Hello, Refusal, refusal::Reason};
use tailwater_model::MemberId;
use tailwater_state::machine::FORMAT_LEVEL;
use tonic::{Code, Status};

use crate::Directory;
use crate::release::RELEASE;

/// The version number shared by all protocols served on the peer URLs.
pub const PROTOCOL_VERSION: u32 = 1;

/// Why a node rejects a stream from another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RefusalReason {
    /// The stream does not begin with a hello.
    NoHello,
    /// The receiver uses a different protocol version. Holds the receiver's version.
    ProtocolVersion(u32),
    /// The receiver belongs to a different cluster. Holds the receiver's cluster ID.
    ClusterId(u64),
    /// The receiver is not the intended member. Holds its actual ID.
    WrongMember(MemberId),
    /// The sender was removed from the cluster.
    Removed,
    /// A reason that this version does not recognize.
    Unknown,
}

impl fmt::Display for RefusalReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoHello => f.write_str("the stream does not begin with a handshake message"),
            Self::ProtocolVersion(other) => {
                write!(f, "protocol version mismatch: the other side has {other}, this node has {PROTOCOL_VERSION}")
            }
            Self::ClusterId(other) => write!(f, "cluster ID mismatch: the other side is part of cluster {other:x}"),
            Self::WrongMember(other) => write!(f, "member ID mismatch: the URL belongs to member {:x}", other.0),
            Self::Removed => f.write_str("the member has been permanently removed from the cluster"),
            Self::Unknown => f.write_str("refused"),
        }
    }
}

impl RefusalReason {
    /// Extracts the reason from a status. Returns `None` if the status is not a refusal.
    #[must_use]
    pub fn of(status: &Status) -> Option<Self> {
        if status.code() != Code::FailedPrecondition {
            return None;
        }
        let refusal = Refusal::decode(status.details()).ok()?;
        Some(match refusal.reason() {
            Reason::NoHello => Self::NoHello,
            Reason::ProtocolVersion => Self::ProtocolVersion(refusal.protocol_version),
            Reason::ClusterId => Self::ClusterId(refusal.cluster_id),
            Reason::WrongMember => Self::WrongMember(MemberId(refusal.member_id)),
            Reason::Removed => Self::Removed,
            Reason::Unknown => Self::Unknown,
        })
    }
}

/// Builds outgoing hellos and validates incoming ones.
#[derive(Clone, Debug)]
pub struct Greeter {
    member_id: MemberId,
    directory: Arc<Directory>,
}

impl Greeter {
    /// Creates a greeter from this node's member ID (0 if it is not a member) and its cluster's directory.
    #[must_use]
    pub fn new(member_id: MemberId, directory: Arc<Directory>) -> Self {
        Self { member_id, directory }
    }

    /// Returns this node's member ID.
    #[must_use]
    pub fn member_id(&self) -> MemberId {
        self.member_id
    }

    /// Returns the list of members.
    #[must_use]
    pub fn directory(&self) -> &Arc<Directory> {
        &self.directory
    }

    /// Returns the hello that starts a stream to `to`.
    #[must_use]
    pub fn hello(&self, to: MemberId) -> Hello {
        Hello {
            protocol_version: PROTOCOL_VERSION,
            cluster_id: self.directory.cluster_id(),
            from: self.member_id.0,
            to: to.0,
            peer_urls: self.directory.peer_urls(self.member_id),
            format_level: FORMAT_LEVEL,
            own_urls: self.directory.announced_urls(self.member_id),
            release: RELEASE.into(),
        }
    }

    /// Validates a hello and returns the sender's ID.
    ///
    /// # Errors
    /// Fails with FAILED_PRECONDITION if the hello is missing or is rejected. The status details contain the reason.
    pub fn check(&self, hello: Option<&Hello>) -> Result<MemberId, Status> {
        let Some(hello) = hello else {
            return Err(self.refuse(Reason::NoHello, "the stream does not begin with a handshake message"));
        };
        let from = MemberId(hello.from);
        if hello.protocol_version != PROTOCOL_VERSION {
            return Err(self.refuse(Reason::ProtocolVersion, "protocol version mismatch"));
        }
        if hello.cluster_id != self.directory.cluster_id() {
            return Err(self.refuse(Reason::ClusterId, "cluster ID mismatch"));
        }
        if hello.to != self.member_id.0 {
            return Err(self.refuse(Reason::WrongMember, "member ID mismatch"));
        }
        Ok(from)
    }

    /// Returns the error for a sender that was removed from the cluster.
    pub(crate) fn refuse_removed(&self) -> Status {
        self.refuse(Reason::Removed, "the member has been permanently removed from the cluster")
    }

    fn refuse(&self, reason: Reason, text: &str) -> Status {
        let refusal = Refusal {
            reason: reason as i32,
            protocol_version: PROTOCOL_VERSION,
            cluster_id: self.directory.cluster_id(),
            member_id: self.member_id.0,
        };
        Status::with_details(Code::FailedPrecondition, text, refusal.encode_to_vec().into())
    }
}
