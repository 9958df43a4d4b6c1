//! Decides when this member may campaign, and in which term. Raft-rs picks the moment, but would panic in some states.
//!
//! Terms are never reused. Raft treats two logs as equal up to a position if they have the same term there, which holds
//! only if each term has one leader. A member whose disk was rolled back forgets terms and votes. If it simply
//! incremented its term, it would give old term numbers to new entries. So candidates use [`next_term`].

use raft::eraftpb::{Message, MessageType};
use raft::{RawNode, StateRole};
use tailwater_model::Term;

use super::ReplicaCore;
use super::store::RaftStore;

/// The latest clock time (in the year 2242) from which a term is derived. Terms derived up to that time are exactly
/// representable as floating-point numbers. A later time is assumed to be wrong and is ignored.
const SECONDS_MAX: u64 = (1 << 33) - 1;

/// Returns the term for an election after `term`, as described in [`Term`]. `now` is in seconds since the Unix epoch.
/// Even if the clock is wrong or stuck, the random part, derived from `seed` and `term`, makes a duplicate term
/// unlikely.
pub(crate) fn next_term(term: u64, now: u64, seed: u64) -> u64 {
    let random = random(seed, term) >> (u64::BITS - Term::RANDOM_BITS);
    let now = if now <= SECONDS_MAX { now } else { 0 };
    term.max(now << Term::RANDOM_BITS).saturating_add(1 + random)
}

/// Returns a pseudo-random number for this run and term. It is deterministic, so simulations are reproducible.
fn random(seed: u64, term: u64) -> u64 {
    let number = seed ^ term.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    (number ^ number >> 32).wrapping_mul(0xd6e8_feb8_6659_fd93)
}

impl ReplicaCore {
    /// Sets the time, in seconds since the Unix epoch. Term numbers are derived from it, but it doesn't have to be
    /// accurate.
    pub(crate) fn set_now(&mut self, now: u64) {
        self.now = now;
    }

    /// Forwards a tick to raft.
    pub(super) fn tick_raft(&mut self) {
        self.choose_election_timeout();
        if self.is_promising() && self.node.raft.state != StateRole::Leader {
            return;
        }
        let raft = &self.node.raft;
        if raft.state == StateRole::Leader || self.can_campaign() && !self.waits_for_leader() {
            if raft.election_elapsed + 1 >= raft.randomized_election_timeout() {
                self.prepare_to_win();
            }
            self.call_raft(RawNode::tick);
        } else {
            // Count the tick without letting raft campaign. If the timeout expires meanwhile, raft campaigns as soon as
            // ticks are forwarded to it again.
            self.node.raft.election_elapsed += 1;
        }
    }

    /// Whether the leader has been silent for longer than any voter's election timeout. Raft only detects this on
    /// members that campaign, so a learner would otherwise report the same leader forever.
    pub(crate) fn has_silent_leader(&self) -> bool {
        let raft = &self.node.raft;
        let ticks_max = 3 * self.config.election_ticks as u64 + self.grace();
        raft.leader_id != raft::INVALID_ID && raft.election_elapsed as u64 >= ticks_max
    }

    /// Picks a random delay before the next election: one to two election timeouts, plus up to one more for a candidate
    /// if disks are slow. Raft-rs would use a global random generator, which a simulation couldn't reproduce.
    fn choose_election_timeout(&mut self) {
        let patience = self.patience();
        let raft = &mut self.node.raft;
        let spread = usize::try_from(random(self.config.seed, raft.term) >> 40).unwrap_or(0);
        let ticks = self.config.election_ticks;
        raft.set_randomized_election_timeout(ticks + spread % ticks + patience);
    }

    /// Makes a raft call that may turn this member into a candidate. If it does, replaces the term that raft chose with
    /// a unique one. The vote requests haven't been sent yet, so no peer sees raft's choice.
    pub(super) fn call_raft<T>(&mut self, call: impl FnOnce(&mut RawNode<RaftStore>) -> T) -> T {
        let before = self.node.raft.term;
        let result = call(&mut self.node);
        let raft = &mut self.node.raft;
        if raft.state == StateRole::Candidate && raft.term > before {
            let chosen = raft.term;
            let own = next_term(raft.term - 1, self.now, self.config.seed);
            raft.term = own;
            let asks =
                |message: &&mut Message| message.msg_type() == MessageType::MsgRequestVote && message.term == chosen;
            for message in raft.msgs.iter_mut().filter(asks) {
                message.term = own;
            }
        }
        result
    }

    /// Prepares a sole voter to lead in a unique term. Such a voter wins as soon as it campaigns, so its term can't be
    /// replaced afterwards. Instead, the term is set to one below the unique term, and raft increments it. Returns
    /// `true` if this member is the sole voter and isn't the leader yet.
    fn prepare_to_win(&mut self) -> bool {
        let next = next_term(self.node.raft.term, self.now, self.config.seed);
        let raft = &mut self.node.raft;
        let wins = raft.prs().is_singleton() && raft.promotable() && raft.state != StateRole::Leader;
        if wins {
            (raft.term, raft.vote) = (next - 1, raft::INVALID_ID);
        }
        wins
    }

    /// Starts an election without waiting for a timeout.
    pub(super) fn campaign(&mut self) -> raft::Result<()> {
        self.prepare_to_win();
        self.call_raft(RawNode::campaign)
    }

    /// Whether this member may campaign. It must not be quarantined or lack an entry known to be committed, and its log
    /// must be in a state that raft can handle:
    ///
    /// * Raft reads all entries above its applied index. While a copied state is being installed, the log already
    ///   starts after that state, but raft's applied index hasn't caught up.
    /// * A sole voter wins immediately, and raft assumes that a new leader's log is fully synced. With other voters,
    ///   the log is synced before the vote requests are sent.
    pub(super) fn can_campaign(&self) -> bool {
        if self.divergence.is_quarantined() || self.lacks_known() {
            return false;
        }
        let raft = &self.node.raft;
        let log = &raft.raft_log;
        log.first_index() <= log.applied + 1 && (!raft.prs().is_singleton() || log.persisted == log.last_index())
    }

    /// Handles `MsgTimeoutNow`, which an outgoing leader sends to ask this member to campaign. The member does so as
    /// soon as it can. Returns any other message unchanged.
    pub(super) fn told_to_campaign(&mut self, message: Message) -> Option<Message> {
        if message.msg_type() != MessageType::MsgTimeoutNow {
            return Some(message);
        }
        self.campaign_due = Some(message);
        self.campaign_if_due();
        None
    }

    /// Campaigns if a leader has asked this member to and it is now able to.
    pub(super) fn campaign_if_due(&mut self) {
        if !self.can_campaign() {
            return;
        }
        let Some(mut message) = self.campaign_due.take() else { return };
        if self.prepare_to_win() {
            // Raft ignores messages from an earlier term.
            message.term = self.node.raft.term;
        }
        if let Err(error) = self.call_raft(|node| node.step(message)) {
            tracing::debug!(%error, "ignored a raft message");
        }
    }
}
