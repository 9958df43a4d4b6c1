//! The simulated network between members, with delay, loss, duplication and partitions.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use protobuf::Message as _;
use raft::eraftpb::{Message, MessageType};
use tailwater_consensus::PeerTransport;
use tailwater_model::{Member, MemberId};

use crate::random::Random;

/// A message sent by a member.
pub(crate) struct Sent {
    pub(crate) from: usize,
    pub(crate) to: MemberId,
    pub(crate) message: Bytes,
}

/// Messages that members have sent and the world has not yet routed.
pub(crate) type Outbox = Arc<Mutex<Vec<Sent>>>;

/// One member's end of the network.
pub(crate) struct Wire {
    pub(crate) from: usize,
    pub(crate) outbox: Outbox,
    /// The format level that the other members appear to support.
    pub(crate) format_level: u32,
    pub(crate) has_distant_members: bool,
}

impl PeerTransport for Wire {
    fn send(&self, to: MemberId, message: Bytes) {
        self.outbox.lock().push(Sent { from: self.from, to, message });
    }

    fn set_members(&self, _members: &[Member]) {}

    fn format_level(&self, _of: MemberId) -> u32 {
        self.format_level
    }

    fn election_timeout(&self, of: MemberId) -> Option<Duration> {
        (self.has_distant_members && of.0.is_multiple_of(3)).then_some(Duration::MAX)
    }
}

/// Whether this message transfers leadership to another member.
pub(crate) fn hands_over(message: &[u8]) -> bool {
    let mut parsed = Message::default();
    parsed.merge_from_bytes(message).is_ok() && parsed.msg_type() == MessageType::MsgTimeoutNow
}

/// Whether this message contains entries.
pub(crate) fn has_entries(message: &[u8]) -> bool {
    let mut parsed = Message::default();
    parsed.merge_from_bytes(message).is_ok()
        && parsed.msg_type() == MessageType::MsgAppend
        && !parsed.entries.is_empty()
}

/// Planted bug: clears a heartbeat's commit index, so that the receiver can't notice that it has lost acknowledged
/// entries.
pub(crate) fn without_commit(message: Bytes) -> Bytes {
    let mut heartbeat = Message::default();
    let is_heartbeat =
        heartbeat.merge_from_bytes(&message).is_ok() && heartbeat.msg_type() == MessageType::MsgHeartbeat;
    if !is_heartbeat {
        return message;
    }
    heartbeat.commit = 0;
    heartbeat.write_to_bytes().map_or(message, Bytes::from)
}

/// How the links behave.
#[derive(Debug)]
pub(crate) struct Network {
    /// Minimum and maximum delay, in microseconds.
    pub(crate) delay: (u64, u64),
    /// How many messages per thousand are lost, and how many are duplicated.
    pub(crate) lost: u32,
    pub(crate) repeated: u32,
    /// How many messages per thousand take up to 30 times as long, and so arrive out of order.
    pub(crate) late: u32,
    /// How many appends per thousand lack the previous entry's term.
    pub(crate) termless: u32,
    /// Whether a link is cut, indexed by sender and receiver.
    cut: Vec<Vec<bool>>,
}

impl Network {
    pub(crate) fn new(members: usize, termless: u32, random: &mut Random) -> Self {
        let low = random.between(50, 1000);
        let high = low + random.between(50, 4000);
        let (lost, repeated, late) = match random.index(3) {
            0 => (0, 0, 0),
            1 => (5, 5, 10),
            _ => (random.between(0, 60), random.between(0, 40), random.between(0, 80)),
        };
        let per_mille = |value| u32::try_from(value).expect("at most 1000");
        Self {
            delay: (low, high),
            lost: per_mille(lost),
            repeated: per_mille(repeated),
            late: per_mille(late),
            termless,
            cut: vec![vec![false; members]; members],
        }
    }

    /// Returns the delay in microseconds for each delivery of a message. A message is delivered once, twice or not at
    /// all.
    pub(crate) fn route(&self, from: usize, to: usize, random: &mut Random) -> Vec<u64> {
        if self.is_cut(from, to) || random.chance(self.lost) {
            return Vec::new();
        }
        let copies = if random.chance(self.repeated) { 2 } else { 1 };
        (0..copies).map(|_| self.delay(random)).collect()
    }

    /// Restores all links. Random message loss continues.
    pub(crate) fn mend(&mut self) {
        for row in &mut self.cut {
            row.fill(false);
        }
    }

    /// Returns the message to deliver, or `None` if it is an append without the previous entry's term, which members
    /// must never send. Raft builds one if the log is trimmed during a read. To check that followers drop them too,
    /// this function also clears the term in some valid appends.
    pub(crate) fn sent(&self, message: Bytes, random: &mut Random) -> Option<Bytes> {
        let mut append = Message::default();
        let is_append = append.merge_from_bytes(&message).is_ok() && append.msg_type() == MessageType::MsgAppend;
        if !is_append || append.index == 0 {
            return Some(message);
        }
        if append.log_term == 0 {
            return None;
        }
        if self.termless == 0 || !random.chance(self.termless) {
            return Some(message);
        }
        append.log_term = 0;
        append.write_to_bytes().ok().map(Bytes::from)
    }

    /// Picks a random delay for a message.
    pub(crate) fn delay(&self, random: &mut Random) -> u64 {
        let delay = random.between(self.delay.0, self.delay.1);
        if random.chance(self.late) { delay * random.between(2, 30) } else { delay }
    }

    pub(crate) fn is_cut(&self, from: usize, to: usize) -> bool {
        self.cut[from][to]
    }

    pub(crate) fn set_cut(&mut self, from: usize, to: usize, cut: bool) {
        self.cut[from][to] = cut;
    }

    /// Restores all links and ends all message faults.
    pub(crate) fn heal(&mut self) {
        self.mend();
        self.lost = 0;
        self.repeated = 0;
        self.late = 0;
        self.termless = 0;
    }

    /// Adds links for a new member.
    pub(crate) fn grow(&mut self) {
        for row in &mut self.cut {
            row.push(false);
        }
        self.cut.push(vec![false; self.cut.len() + 1]);
    }
}
