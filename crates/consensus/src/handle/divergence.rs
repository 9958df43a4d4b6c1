//! Compares this member's log history with a peer's.

use std::sync::atomic::Ordering;

use tailwater_model::{MemberId, Position, Term};
use tailwater_state::restored_digest;

use super::Consensus;
use crate::history::{Difference, DivergedPeer, LogHistory};
use crate::replica::core::PeerCommit;

impl Consensus {
    /// Returns a summary of this member's committed log, which it sends to a peer before any other exchange.
    #[must_use]
    pub fn log_history(&self) -> LogHistory {
        let state = self.events.state();
        let committed = self.shared.committed.load(Ordering::Relaxed);
        // The log is final up to the commit index.
        let newest = self.log.term(committed).ok().filter(|term| *term > 0 && committed > state.applied.0);
        let (committed, term) =
            newest.map_or((state.applied, state.applied_term), |term| (Position(committed), Term(term)));
        let restored = restored_digest(&self.events).unwrap_or_default();
        let left_behind = match self.rival() {
            Some(_) => Vec::new(),
            None => self.shared.left_behind.iter().copied().map(MemberId).collect(),
        };
        LogHistory { restored, committed, term, rank: self.shared.rank(), left_behind }
    }

    /// Compares a summary of another member's committed log with the local log. `is_refused` says whether the other
    /// member already found a difference. Returns `false` if the logs have diverged, in which case the two members must
    /// not exchange any other messages.
    pub fn compare(&self, from: MemberId, other: &LogHistory, is_refused: bool) -> bool {
        let own = self.log_history();
        // A member left behind by `--force-new-cluster` belongs to a different cluster, even if it has no entries that
        // this member lacks.
        let difference = if self.has_left_behind(from) {
            Some(Difference::LeftBehind)
        } else if other.left_behind.contains(&self.shared.config.member_id) {
            Some(Difference::Forced)
        } else {
            own.difference(&self.log.terms(), other)
        };
        // The other member may see a difference in entries that have been trimmed from this log.
        match difference.or(is_refused.then_some(Difference::Entries)) {
            Some(difference) => {
                self.note_diverged(
                    DivergedPeer { member: from, log_history: other.clone(), difference },
                    &own,
                    is_refused,
                );
                self.withdraw_report(from);
                return false;
            }
            // The other member recently found a difference, and will report it again when this member contacts it.
            None if self.shared.is_told_apart(from) => {}
            None => self.agree(from, other),
        }
        true
    }

    fn note_diverged(&self, peer: DivergedPeer, own: &LogHistory, is_told: bool) {
        let DivergedPeer { member, log_history, difference } = peer.clone();
        if !self.shared.note_diverged(peer, is_told) {
            return;
        }
        let why = match difference {
            Difference::Backup => "begun with another backup than this one, or only one of the two was restored",
            Difference::Entries => "other entries than this one at the same positions",
            Difference::LeftBehind => "been left behind when this one was started with --force-new-cluster",
            Difference::Forced => "been started with --force-new-cluster, and has left this one behind",
        };
        tracing::error!(
            member = format!("{:x}", member.0),
            position = log_history.committed.0,
            own_position = own.committed.0,
            "another member has {why}: their histories have diverged. See \"A disk came back or was lost\" in \
             docs/operating/runbook.md"
        );
    }

    /// Undoes [`Self::agree`]. A peer that starts the comparison may seem to agree at first, and only then report that
    /// the logs differ.
    fn withdraw_report(&self, from: MemberId) {
        let mut inbox = self.shared.inbox.lock();
        inbox.known.remove(&from);
        inbox.diverged.insert(from);
        drop(inbox);
        self.shared.wake();
    }

    fn agree(&self, from: MemberId, other: &LogHistory) {
        if self.shared.diverged_peers.lock().remove(&from).is_some() {
            tracing::info!(member = format!("{:x}", from.0), "the peer's log history matches this member's again");
        }
        if other.term > Term(0) {
            let known = PeerCommit { from: from.0, index: other.committed.0, term: other.term.0 };
            self.shared.inbox.lock().known.insert(from, known);
            self.shared.wake();
        }
    }

    /// Returns the members that recently reported a diverged log, sorted by ID.
    #[must_use]
    pub fn diverged_peers(&self) -> Vec<DivergedPeer> {
        self.shared.diverged_peers()
    }

    /// Returns this member's rival, if any: a member whose log has diverged and whose cell outranks this member's cell.
    /// To rank higher, a cell must have a leader, and either more voters or as many voters and a newer leader. While
    /// there is a rival, this member must not serve, because the rival's cell is continuing with different data.
    ///
    /// A member that this one has yielded to stays its rival, even if it doesn't answer. Its `log_history` is then
    /// empty.
    #[must_use]
    pub fn rival(&self) -> Option<DivergedPeer> {
        self.shared.rival()
    }
}
