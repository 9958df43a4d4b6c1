//! Checks whether two members have the same past, meaning that their committed logs agree. Members compare pasts before
//! they exchange anything else, because raft assumes that they match: a follower truncates its log to fit the leader's.
//!
//! Pasts diverge when a restore from backup misses a member, when disks are rolled back, or when a member is forced to
//! continue alone. One side then continues, and the other [stands aside](Consensus::rival).

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use tailwater_model::{MemberId, Position, Term};

use crate::Consensus;
use crate::replica::core::Known;
use crate::replica::shared::Shared;
use crate::stored::restored_digest;

/// How long a report from a member with a diverged log stays valid. That member is polled every second.
const HEARD_FOR: Duration = Duration::from_secs(5);

/// The rank of a member's cell. When the members' logs have diverged, the side with the higher rank continues.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rank {
    /// Number of voters in the member's cell; 0 while it knows no leader.
    pub voters: u32,
    /// The leader's term.
    pub term: Term,
}

/// A summary of a member's committed log (its past).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Past {
    /// Digest of the backup that the member was restored from; empty if none.
    pub restored: Bytes,
    /// The newest entry that the member knows to be committed; 0 if it has no data yet.
    pub committed: Position,
    /// The term of that entry; 0 if unknown.
    pub term: Term,
    /// The rank of the member's cell, which decides which side continues if logs have diverged.
    pub rank: Rank,
}

/// How the committed logs of two members have diverged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Difference {
    /// The members were restored from different backups, or only one of them was restored.
    Backup,
    /// The members have different entries at the same positions.
    Entries,
    /// One member was forced to continue without the other.
    LeftBehind,
}

/// The latest report from a member with a diverged log.
#[derive(Debug)]
pub(crate) struct Heard {
    /// The tick of the latest report. `led_at` is the last tick at which the member knew a leader.
    tick: u64,
    led_at: u64,
    stranger: Stranger,
    /// Whether the other member detected the difference. This member may not see it, because a diverged log can look as
    /// if it were merely ahead.
    is_told: bool,
}

/// A peer whose committed log has diverged from the local member's. The two members don't replicate to each other.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stranger {
    /// The member.
    pub member: MemberId,
    /// The latest summary of the peer's committed log.
    pub past: Past,
    /// How the two logs have diverged.
    pub difference: Difference,
}

impl Past {
    /// Whether the member has no data. An empty log is compatible with any other log.
    fn is_blank(&self) -> bool {
        self.restored.is_empty() && self.committed == Position(0)
    }

    /// Returns how `other` differs, if the difference is certain. `terms` gives the first position of each term in this
    /// member's log. Terms never decrease along a log and are never reused, so a known term at one position bounds the
    /// terms before and after it.
    fn difference(&self, terms: &[(Position, Term)], other: &Self) -> Option<Difference> {
        if self.is_blank() || other.is_blank() {
            return None;
        }
        if self.restored != other.restored {
            return Some(Difference::Backup);
        }
        self.has_other_entries(terms, other).then_some(Difference::Entries)
    }

    fn has_other_entries(&self, terms: &[(Position, Term)], other: &Self) -> bool {
        let (position, term) = (other.committed, other.term);
        if position == Position(0) || term == Term(0) || self.committed == Position(0) {
            return false;
        }
        if position > self.committed {
            return term < self.term;
        }
        let next = terms.partition_point(|(first, _)| *first <= position);
        match next.checked_sub(1) {
            Some(at) => terms[at].1 != Term(0) && terms[at].1 != term,
            None => terms.first().is_some_and(|(_, first)| *first != Term(0) && *first < term),
        }
    }
}

impl Consensus {
    /// Returns a summary of this member's committed log, which it sends to a peer before any other exchange.
    #[must_use]
    pub fn past(&self) -> Past {
        let state = self.events.state();
        let committed = self.shared.committed.load(Ordering::Relaxed);
        // The log is final up to the commit index.
        let newest = self.log.term(committed).ok().filter(|term| *term > 0 && committed > state.applied.0);
        let (committed, term) =
            newest.map_or((state.applied, state.applied_term), |term| (Position(committed), Term(term)));
        let restored = restored_digest(&self.events).unwrap_or_default();
        Past { restored, committed, term, rank: self.shared.rank() }
    }

    /// Compares a summary of another member's committed log with the local log. `is_refused` says whether the other
    /// member already found a difference. Returns `false` if the logs have diverged, in which case the two members must
    /// not exchange any other messages.
    pub fn compare(&self, from: MemberId, other: &Past, is_refused: bool) -> bool {
        let own = self.past();
        // A member that was left behind belongs to a different cluster, even if it has no entries that this member
        // lacks.
        let difference = match self.has_left_behind(from) {
            true => Some(Difference::LeftBehind),
            false => own.difference(&self.log.terms(), other),
        };
        // The other member may see a difference in entries that have been trimmed from this log.
        match difference.or(is_refused.then_some(Difference::Entries)) {
            Some(difference) => {
                self.note_stranger(Stranger { member: from, past: other.clone(), difference }, &own, is_refused);
                self.withdraw_report(from);
                return false;
            }
            // The other member recently found a difference, and will report it again when this member asks.
            None if self.shared.is_told_apart(from) => {}
            None => self.agree(from, other),
        }
        true
    }

    fn note_stranger(&self, stranger: Stranger, own: &Past, is_told: bool) {
        let Stranger { member, past, difference } = stranger.clone();
        if !self.shared.note_stranger(stranger, is_told) {
            return;
        }
        let why = match difference {
            Difference::Backup => "begun with another backup than this one, or only one of them with a backup",
            Difference::Entries => "other entries than this one at the same positions",
            Difference::LeftBehind => "been left behind, when this one was started with --force-new-cluster",
        };
        tracing::error!(
            member = format!("{:x}", member.0),
            position = past.committed.0,
            own_position = own.committed.0,
            "another member has {why}: nothing passes between the two. See \"A disk came back or was lost\" in \
             docs/operating/runbook.md"
        );
    }

    /// Undoes [`Self::agree`]. A member that asks first may seem to agree, until it answers that the logs differ.
    fn withdraw_report(&self, from: MemberId) {
        let mut inbox = self.shared.inbox.lock();
        inbox.known.remove(&from);
        inbox.diverged.insert(from);
        drop(inbox);
        self.shared.wake();
    }

    fn agree(&self, from: MemberId, other: &Past) {
        if self.shared.strangers.lock().remove(&from).is_some() {
            tracing::info!(member = format!("{:x}", from.0), "this member and another one have the same data again");
        }
        if other.term > Term(0) {
            let known = Known { from: from.0, index: other.committed.0, term: other.term.0 };
            self.shared.inbox.lock().known.insert(from, known);
            self.shared.wake();
        }
    }

    /// Returns the members that recently reported a diverged log, sorted by ID.
    #[must_use]
    pub fn strangers(&self) -> Vec<Stranger> {
        self.shared.strangers()
    }

    /// Returns this member's rival, if any: a member whose log has diverged and whose cell outranks this member's cell.
    /// To rank higher, a cell must have a leader, and either more voters or as many voters and a newer leader. While
    /// there is a rival, this member must not serve, because the rival's cell is continuing with different data.
    #[must_use]
    pub fn rival(&self) -> Option<Stranger> {
        self.shared.rival()
    }
}

impl Shared {
    /// Records a report from a member with a diverged log. Returns `true` for that member's first report.
    pub(crate) fn note_stranger(&self, mut stranger: Stranger, is_told: bool) -> bool {
        let tick = self.ticks.load(Ordering::Relaxed);
        let mut strangers = self.strangers.lock();
        let before = strangers.get(&stranger.member);
        let is_told = is_told || before.is_some_and(|heard| heard.is_told);
        let mut led_at = tick;
        if let Some(before) = before.filter(|_| stranger.past.rank == Rank::default()) {
            // An election in the other cell is no reason to resume serving.
            led_at = before.led_at;
            if self.is_recent(led_at) {
                stranger.past.rank = before.stranger.past.rank;
            }
        }
        strangers.insert(stranger.member, Heard { tick, led_at, stranger, is_told }).is_none()
    }

    /// Whether `member` recently reported that its log has diverged from the local log.
    fn is_told_apart(&self, member: MemberId) -> bool {
        self.strangers.lock().get(&member).is_some_and(|heard| heard.is_told && self.is_recent(heard.tick))
    }

    fn is_recent(&self, tick: u64) -> bool {
        let passed = self.ticks.load(Ordering::Relaxed).saturating_sub(tick);
        let patience = HEARD_FOR.as_nanos().div_ceil(self.config.heartbeat_interval.as_nanos().max(1));
        u128::from(passed) <= patience
    }

    fn strangers(&self) -> Vec<Stranger> {
        let strangers = self.strangers.lock();
        let lately = strangers.values().filter(|heard| self.is_recent(heard.tick));
        lately.map(|heard| heard.stranger.clone()).collect()
    }

    /// See [`Consensus::rival`].
    pub(crate) fn rival(&self) -> Option<Stranger> {
        let strangers = self.strangers();
        if strangers.is_empty() {
            return None;
        }
        let own = self.rank();
        strangers.into_iter().filter(|other| other.past.rank > own).max_by_key(|other| other.past.rank)
    }

    fn rank(&self) -> Rank {
        let (leader, term) = {
            let status = self.status.lock();
            (status.leader, status.term)
        };
        if leader == MemberId(0) {
            return Rank::default();
        }
        Rank { voters: self.voters(), term }
    }

    /// Number of voters in the membership applied on this member.
    pub(crate) fn voters(&self) -> u32 {
        u32::try_from(self.cell.lock().conf_state.voters.len()).unwrap_or(u32::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn past(committed: u64, term: u64) -> Past {
        Past { committed: Position(committed), term: Term(term), ..Past::default() }
    }

    /// Compares with a log that has term 3 in entries 10 to 19, and term 7 in 20 to 30. Earlier entries are trimmed.
    fn differs(other: &Past) -> bool {
        past(30, 7).difference(&[(Position(10), Term(3)), (Position(20), Term(7))], other).is_some()
    }

    #[test]
    fn the_same_position_has_the_same_term() {
        for (position, term) in [(10, 3), (19, 3), (20, 7), (30, 7), (31, 7), (40, 9), (5, 2), (5, 3), (5, 0), (15, 0)]
        {
            assert!(!differs(&past(position, term)), "{term} at {position}");
        }
        for (position, term) in [(10, 2), (19, 7), (20, 3), (30, 6), (30, 8), (31, 6), (5, 4)] {
            assert!(differs(&past(position, term)), "{term} at {position}");
        }
    }

    #[test]
    fn an_empty_member_is_compatible_with_any_past() {
        let restored = |committed| Past { restored: Bytes::from_static(b"backup"), ..past(committed, 7) };
        assert!(!differs(&past(0, 0)) && past(0, 0).difference(&[], &restored(30)).is_none());
        assert!(differs(&restored(0)) && differs(&restored(30)), "only one of them began with a backup");
        assert!(restored(0).difference(&[], &restored(30)).is_none());
    }
}
