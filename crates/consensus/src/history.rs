//! Checks whether two members have the same log history, meaning that their committed logs agree. Members compare
//! histories before they exchange anything else, because raft assumes that the histories match: a follower truncates
//! its log to match the leader's.
//!
//! Histories diverge when a restore from backup misses a member, when disks are rolled back, or when a member is forced
//! to continue alone. One side then continues, and the other is [quarantined](crate::Consensus::rival).
//!
//! After `--force-new-cluster`, each side may be a majority of its own, and could take over whenever the other is down.
//! So a member of the losing side *yields*: it stores its quarantine.

use bytes::Bytes;
use tailwater_model::{MemberId, Position, Term};

/// The rank of a member's cell. When the members' logs have diverged, the side with the higher rank continues.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rank {
    /// Number of voters in the member's cell; 0 while the member has no known leader.
    pub voters: u32,
    /// The leader's term.
    pub term: Term,
}

/// A summary of a member's committed log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogHistory {
    /// Digest of the backup that the member was restored from; empty if none.
    pub restored: Bytes,
    /// The newest entry that the member knows to be committed; 0 if it has no data yet.
    pub committed: Position,
    /// The term of that entry; 0 if unknown.
    pub term: Term,
    /// The rank of the member's cell, which decides which side continues if logs have diverged.
    pub rank: Rank,
    /// The members that `--force-new-cluster` made it continue without. Empty while it is quarantined itself.
    pub left_behind: Vec<MemberId>,
}

/// How the committed logs of two members have diverged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Difference {
    /// The members were restored from different backups, or only one of them was restored.
    Backup,
    /// The members have different entries at the same positions.
    Entries,
    /// The local member was forced to continue without the other.
    LeftBehind,
    /// The other member was forced to continue without the local one.
    Forced,
}

/// A peer whose committed log has diverged from the local member's. The two members don't replicate to each other.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DivergedPeer {
    /// The member.
    pub member: MemberId,
    /// The latest summary of the peer's committed log.
    pub log_history: LogHistory,
    /// How the two logs have diverged.
    pub difference: Difference,
}

impl LogHistory {
    /// Whether the member has no data. An empty log is compatible with any other log.
    fn is_blank(&self) -> bool {
        self.restored.is_empty() && self.committed == Position(0)
    }

    /// Returns how `other` differs, if the difference is certain. `terms` gives the first position of each term in this
    /// member's log. Terms never decrease along a log and are never reused, so a known term at one position bounds the
    /// terms before and after it.
    pub(crate) fn difference(&self, terms: &[(Position, Term)], other: &Self) -> Option<Difference> {
        if self.is_blank() || other.is_blank() {
            return None;
        }
        if self.restored != other.restored {
            return Some(Difference::Backup);
        }
        self.has_other_entries(terms, other).then_some(Difference::Entries)
    }

    fn has_other_entries(&self, terms: &[(Position, Term)], other: &Self) -> bool {
        let position = other.committed;
        let term = other.term;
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

#[cfg(test)]
mod tests {
    use super::*;

    fn log_history(committed: u64, term: u64) -> LogHistory {
        LogHistory { committed: Position(committed), term: Term(term), ..LogHistory::default() }
    }

    /// Compares with a log that has term 3 in entries 10 to 19, and term 7 in 20 to 30. Earlier entries are trimmed.
    fn differs(other: &LogHistory) -> bool {
        log_history(30, 7).difference(&[(Position(10), Term(3)), (Position(20), Term(7))], other).is_some()
    }

    #[test]
    fn the_same_position_has_the_same_term() {
        for (position, term) in [(10, 3), (19, 3), (20, 7), (30, 7), (31, 7), (40, 9), (5, 2), (5, 3), (5, 0), (15, 0)]
        {
            assert!(!differs(&log_history(position, term)), "{term} at {position}");
        }
        for (position, term) in [(10, 2), (19, 7), (20, 3), (30, 6), (30, 8), (31, 6), (5, 4)] {
            assert!(differs(&log_history(position, term)), "{term} at {position}");
        }
    }

    #[test]
    fn an_empty_member_is_compatible_with_any_log_history() {
        let restored = |committed| LogHistory { restored: Bytes::from_static(b"backup"), ..log_history(committed, 7) };
        assert!(!differs(&log_history(0, 0)) && log_history(0, 0).difference(&[], &restored(30)).is_none());
        assert!(differs(&restored(0)) && differs(&restored(30)), "only one of them began with a backup");
        assert!(restored(0).difference(&[], &restored(30)).is_none());
    }
}
