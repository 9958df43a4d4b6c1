//! The replica's interface to the network, used to send messages to other members.

use std::time::Duration;

use bytes::Bytes;
use raft::eraftpb::Message;
use raft_prost::Message as _;
use tailwater_model::{Member, MemberId};
use tailwater_state::machine::FORMAT_LEVEL;

/// Delivers raft messages to other members. It may lose, delay, duplicate or reorder them, which raft tolerates. It
/// must not block, and each peer's queue must be bounded in bytes, so that a stalled peer loses its own messages and
/// affects nothing else.
pub trait PeerTransport: Send + Sync {
    /// Queues an encoded raft message for `to`. Drops the message if the peer is unknown or too far behind.
    fn send(&self, to: MemberId, message: Bytes);

    /// Sets the cell's members and their addresses, including this member.
    fn set_members(&self, members: &[Member]);

    /// How long the peer has been continuously connected; `None` if it is disconnected. A transport without connections
    /// reports every peer as always connected.
    fn connected_for(&self, _to: MemberId) -> Option<Duration> {
        Some(Duration::MAX)
    }

    /// The highest format level that a member is currently known to support; 1 if unknown. A transport that doesn't
    /// track releases assumes that all members run this release.
    fn format_level(&self, _of: MemberId) -> u32 {
        FORMAT_LEVEL
    }

    /// The election timeout that a connected member has announced. An unknown one counts as equal to this member's.
    fn election_timeout(&self, _of: MemberId) -> Option<Duration> {
        None
    }

    /// Finds one of `members` that is responding and has a leader, and returns that member and the leader's ID. Called
    /// before `--force-new-cluster` drops `members`. May take seconds. A transport that can't query peers returns
    /// `None`.
    fn find_led(&self, _members: &[Member]) -> Option<(Member, MemberId)> {
        None
    }
}

/// The transport for a single-member cell.
#[derive(Clone, Copy, Debug, Default)]
pub struct NoPeers;

impl PeerTransport for NoPeers {
    fn send(&self, _to: MemberId, _message: Bytes) {}

    fn set_members(&self, _members: &[Member]) {}
}

/// Encodes the messages and passes them to the transport.
pub(crate) fn send_all(peers: &dyn PeerTransport, messages: Vec<Message>) {
    for message in messages {
        peers.send(MemberId(message.to), message.encode_to_vec().into());
    }
}
