//! Handles members whose log histories have diverged: one member has committed entries that the other lacks or has
//! replaced. This can't happen as long as disks retain their synced data, but it does happen if disks are rolled back
//! and the cell continues from the older data.
//!
//! A member never replaces an entry that it knows to be committed. If a leader has a different entry at that index, the
//! member rejects the leader and keeps its data. Nor does it vote for a candidate that lacks such an entry.
//!
//! A leader has every committed entry. So a peer that has committed more, or acknowledges entries that the leader
//! doesn't have, has diverged. Raft would count its responses as acknowledging the leader's own entries at
//! those positions. Until the peer returns with a lower commit index, the leader sends it only heartbeats and ignores
//! its responses.
//!
//! A member is *quarantined* while a cell with a diverged history outranks its own. It keeps its data, but neither leads
//! nor votes.

use std::collections::BTreeMap;

use raft::eraftpb::{Message, MessageType, SnapshotMetadata};
use raft::{Raft, RawNode, StateRole};
use tailwater_model::{MemberId, Position, Term};

use super::ReplicaCore;
use super::store::RaftStore;

/// A peer whose committed log has diverged from its leader's log.
#[derive(Clone, Copy, Debug)]
struct Diverged {
    /// The term in which the leader detected the difference.
    term: u64,
    /// The commit index that the peer last reported.
    committed: u64,
}

/// The diverged log histories that this member has detected.
#[derive(Default)]
pub(super) struct Divergence {
    /// Peers whose committed logs have diverged from this leader's log.
    peers: BTreeMap<u64, Diverged>,
    /// The ID and term of a leader whose log has diverged from this member's committed log.
    refused_leader: Option<(u64, u64)>,
    /// Whether `refused_leader` has sent a message since the last `take_refused`.
    refused_heard: bool,
    is_quarantined: bool,
}

impl Divergence {
    pub(super) fn is_quarantined(&self) -> bool {
        self.is_quarantined
    }

    /// Whether this leader ignores the peer's responses.
    pub(super) fn has_peer(&self, member: u64) -> bool {
        self.peers.contains_key(&member)
    }

    /// Whether to reject a message because it is from a leader or candidate that lacks entries known to be committed.
    pub(super) fn refuses(&mut self, raft: &mut Raft<RaftStore>, message: &Message) -> bool {
        let own_term = raft.term;
        let committed = raft.raft_log.committed;
        match message.msg_type() {
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote => {
                // Raft already rejects a candidate with a shorter log and the same last term. But it would vote for any
                // candidate with a higher last term, even one whose log ends below this member's commit index.
                let replaces = message.index < committed && message.log_term > raft.raft_log.last_term();
                return replaces || self.is_quarantined;
            }
            MessageType::MsgAppend
            | MessageType::MsgHeartbeat
            | MessageType::MsgSnapshot
            | MessageType::MsgTimeoutNow => {}
            _ => return false,
        }
        let leader = (message.from, message.term);
        if message.term < own_term {
            // Raft handles a leader from an earlier term on its own.
            return false;
        }
        if self.refused_leader == Some(leader) {
            self.refused_heard = true;
            return true;
        }
        let Some((position, own, others)) = replaced_by(raft, message) else { return false };
        tracing::error!(
            leader = format!("{:x}", message.from),
            position,
            own_term = own,
            leader_term = others,
            committed,
            "this member refuses its leader, whose log conflicts with an entry that is committed here: a disk was \
             rolled back to an earlier state, and the cluster continued from there; this member is quarantined, and \
             keeps its data"
        );
        self.refused_leader = Some(leader);
        self.refused_heard = true;
        let term = raft.term;
        raft.become_follower(term, raft::INVALID_ID);
        true
    }

    /// Whether the leader must ignore this response because the peer's log has diverged.
    pub(super) fn ignores(&mut self, node: &mut RawNode<RaftStore>, answer: &Message) -> bool {
        let raft = &node.raft;
        let kind = answer.msg_type();
        let is_answer = matches!(kind, MessageType::MsgAppendResponse | MessageType::MsgHeartbeatResponse);
        if !is_answer || raft.state != StateRole::Leader || answer.term != raft.term {
            return false;
        }
        let term = raft.term;
        let last = raft.raft_log.last_index();
        let acknowledged = if answer.reject { 0 } else { answer.index };
        if answer.commit > committed_anywhere(raft) || acknowledged > last {
            let committed = answer.commit.max(acknowledged);
            let known = self.peers.insert(answer.from, Diverged { term, committed });
            if known.is_none_or(|known| known.term != term) {
                let member = format!("{:x}", answer.from);
                tracing::error!(
                    member,
                    committed,
                    last,
                    "ignoring a member that has committed entries missing from this leader's log: either its disk or \
                     the leader's was rolled back"
                );
            }
            return true;
        }
        let Some(peer) = self.peers.get(&answer.from).filter(|peer| peer.term == term) else { return false };
        // A running member's commit index never decreases, so a lower index means that the peer now has a different
        // disk.
        let is_new = kind == MessageType::MsgHeartbeatResponse && answer.commit < peer.committed;
        if is_new {
            self.peers.remove(&answer.from);
            // Messages to the peer were dropped, so raft must probe for the end of its log again.
            node.report_unreachable(answer.from);
        }
        !is_new
    }

    /// Drops messages to peers whose logs have diverged, except for heartbeats. Those peers might mistake the leader's
    /// entries for a continuation of their own logs.
    pub(super) fn hold_back(&mut self, raft: &Raft<RaftStore>, messages: &mut Vec<Message>) {
        let term = raft.term;
        self.peers.retain(|_, peer| peer.term == term && raft.state == StateRole::Leader);
        if !self.peers.is_empty() {
            let is_heartbeat = |message: &Message| message.msg_type() == MessageType::MsgHeartbeat;
            messages.retain(|message| is_heartbeat(message) || !self.peers.contains_key(&message.to));
        }
    }
}

impl ReplicaCore {
    /// Returns the rejected leader and its term, if it has sent a message since the last call.
    pub(crate) fn take_refused(&mut self) -> Option<(MemberId, Term)> {
        let is_heard = std::mem::take(&mut self.divergence.refused_heard);
        self.divergence.refused_leader.filter(|_| is_heard).map(|(leader, term)| (MemberId(leader), Term(term)))
    }

    /// Returns the peers whose logs have diverged, each with its commit index. Empty unless this member is the leader.
    pub(crate) fn diverged(&self) -> Vec<(MemberId, Position)> {
        let raft = &self.node.raft;
        let is_known = |peer: &Diverged| peer.term == raft.term && raft.state == StateRole::Leader;
        let diverged = self.divergence.peers.iter().filter(|(_, peer)| is_known(peer));
        diverged.map(|(member, peer)| (MemberId(*member), Position(peer.committed))).collect()
    }

    /// Sets whether this member must stop leading and voting because a cell with a diverged log outranks its own cell.
    pub(crate) fn quarantine(&mut self, is_quarantined: bool) {
        let before = std::mem::replace(&mut self.divergence.is_quarantined, is_quarantined);
        if is_quarantined && !before {
            self.give_way();
        }
    }

    pub(super) fn give_way(&mut self) {
        if self.node.raft.state != StateRole::Follower {
            let term = self.node.raft.term;
            self.node.raft.become_follower(term, raft::INVALID_ID);
        }
    }
}

/// Finds the first position where a leader's message conflicts with a locally committed entry. Returns the position
/// and both terms.
fn replaced_by(raft: &Raft<RaftStore>, message: &Message) -> Option<(u64, u64, u64)> {
    // Use raft's log rather than the store, which may still have entries that are being replaced.
    let committed = raft.raft_log.committed;
    let log = &raft.raft_log;
    let SnapshotMetadata { index, term, .. } = *message.get_snapshot().get_metadata();
    let before = match message.msg_type() {
        MessageType::MsgAppend => (message.index, message.log_term),
        MessageType::MsgSnapshot => (index, term),
        MessageType::MsgHeartbeat if message.log_term > 0 => (message.commit, message.log_term),
        _ => return None,
    };
    let entries = message.entries.iter().map(|entry| (entry.index, entry.term));
    let known = std::iter::once(before).chain(entries).take_while(|(index, _)| *index <= committed);
    let mut compared = known.filter_map(|(index, term)| Some((index, log.term(index).ok()?, term)));
    // The terms of trimmed entries are unknown, so they can't be compared.
    compared.find(|(_, own, others)| *own > 0 && own != others)
}

/// Returns the highest commit index that any member can have while this member is the leader. This relies on the
/// leader appending nothing after the first entry of its term until that entry is committed.
fn committed_anywhere(raft: &Raft<RaftStore>) -> u64 {
    if raft.commit_to_current_term() { raft.raft_log.committed } else { raft.raft_log.last_index().saturating_sub(1) }
}

/// Sets each heartbeat's `log_term` to the term of the entry at its commit index. That index is the highest committed
/// one that the receiver has acknowledged, and the term lets the receiver check that it still has the same entry there.
pub(super) fn name_terms(raft: &Raft<RaftStore>, messages: &mut [Message]) {
    for message in messages.iter_mut().filter(|message| message.msg_type() == MessageType::MsgHeartbeat) {
        message.log_term = raft.store().view.term_at(message.commit).map_or(0, |term| term.0);
    }
}

/// Keeps a heartbeat without a `log_term` from committing a local entry that differs from the leader's. A leader omits
/// `log_term` if it has trimmed the entry. This member's disk may have been rolled back
/// since it acknowledged that index, so its entry is only sure to match if it is from the leader's current term. Other
/// entries are committed later, by an append or a state copy.
pub(super) fn limit_commit(raft: &Raft<RaftStore>, heartbeat: &mut Message) {
    let is_leaders_own = || raft.raft_log.match_term(heartbeat.commit, heartbeat.term);
    if heartbeat.log_term == 0 && !is_leaders_own() {
        heartbeat.commit = heartbeat.commit.min(raft.raft_log.committed);
    }
}
