//! Takes the first revision of a new history from a clock, after a restore or `--force-new-cluster`.
//!
//! While a cluster's revision grows more slowly than that clock, the result exceeds the revisions of all earlier
//! histories, without needing a record of them. It differs from run to run, so one member decides it for all.
//!
//! | clock | counts | is outrun by | with cells, where a write takes 64 revisions |
//! |---|---|---|---|
//! | slow | 100,000 a second from 2026 on | 100,000 writes a second | 1,563 writes a second, or a repair |
//! | fast | microseconds since 1970 | 1,000,000 writes a second | 15,625 writes a second |
//!
//! The slow clock stays below 10^14 until 2057, which matters because Lua prints 14 digits. But a revision that is used
//! twice is worse than a long one. So the fast clock applies if the cluster may have outrun the slow one, and no archive
//! shows how far it got.

use tailwater_model::Revision;

/// Safety margin for revisions that clients have seen but that aren't in any backup. It is far larger than the number
/// of such revisions.
pub const MARGIN: u64 = 1_000_000_000;
/// Some clients store revisions as floating-point numbers, which are exact only below 2^53. This limit leaves room for
/// 10^15 more revisions.
pub(crate) const REVISION_MAX: u64 = (1 << 53) - 1_000_000_000_000_000;

/// The lowest revision that Lua rounds.
pub const LONG_REVISION_MIN: u64 = 100_000_000_000_000;
/// The start of 2026, in milliseconds since 1970.
const SLOW_CLOCK_START_MS: u64 = 1_767_225_600_000;

/// What is known about the revisions of the cluster that is being restored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Backup {
    /// The backup's revision.
    pub revision: Revision,
    /// The highest revision that the archive has recorded, or 0 without an archive.
    pub archived: Revision,
    /// When the backup's file was written, in milliseconds since 1970.
    pub written_ms: Option<u64>,
    /// Whether the cluster had cells.
    pub has_cells: bool,
}

/// How far a restore raises the revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Raise {
    /// What is added to the backup's revision.
    pub amount: u64,
    /// Any other result may repeat that of an earlier restore, so it suspends quiet watches.
    pub is_from_clock: bool,
}

/// A raise that a restore leaves to the cluster's first leader. Each member has its own, and only the leader's is used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PendingRaise {
    /// What the restore knew.
    pub backup: Backup,
    /// The revision that the restore has announced.
    pub revision_min: Revision,
}

/// A raised revision would leave too little room below 2^53.
#[derive(Debug, thiserror::Error)]
#[error(
    "the revision would be raised to {0}, which is too close to 2^53; check the system clock, or give --bump-revision a \
     lower amount"
)]
pub struct TooHigh(u64);

impl Backup {
    /// Returns how far to raise the revision at this time.
    ///
    /// # Errors
    /// Fails if the result would be too high.
    pub fn raise_at(&self, now_ms: u64) -> Result<Raise, TooHigh> {
        let highest = self.highest();
        let (clock, lead_min) = if highest >= LONG_REVISION_MIN {
            (fast_clock(now_ms), 0)
        } else if self.has_current_archive() {
            // The last writes are missing from the archive, and they may have passed the clock.
            (slow_clock(now_ms), MARGIN)
        } else if self.may_have_outrun_slow_clock(now_ms) {
            (fast_clock(now_ms), 0)
        } else {
            (slow_clock(now_ms), 0)
        };
        // Exceed the clock only if necessary. If this restore gets ahead of it, the next one could get a lower revision.
        let since_lead = self.time_since_lead(now_ms);
        let is_from_clock = clock > highest + lead_min && since_lead.is_none();
        let revision = if is_from_clock { clock } else { highest + MARGIN + since_lead.unwrap_or(0) };
        if revision > REVISION_MAX {
            return Err(TooHigh(revision));
        }
        Ok(Raise { amount: revision - self.revision.0.unsigned_abs(), is_from_clock })
    }

    /// Like [`Backup::raise_at`], but by at least `amount_min`.
    ///
    /// # Errors
    /// Fails if the result would be too high.
    pub fn raise_by_at_least(&self, amount_min: u64, now_ms: u64) -> Result<Raise, TooHigh> {
        let raise = self.raise_at(now_ms)?;
        // A fixed amount would give a second restore the same revision. This one grows at half the clock's rate, until
        // the clock has caught up.
        let amount = amount_min.saturating_add(raise.amount / 2);
        match amount.saturating_add(self.revision.0.unsigned_abs()) {
            _ if amount <= raise.amount => Ok(raise),
            revision if revision > REVISION_MAX => Err(TooHigh(revision)),
            _ => Ok(Raise::fixed(amount)),
        }
    }

    /// Returns the revision after `raise`.
    pub fn raised(&self, raise: Raise) -> Revision {
        Revision(self.revision.0.saturating_add_unsigned(raise.amount))
    }

    /// An archive that ends before the backup says nothing about later writes.
    pub fn has_current_archive(&self) -> bool {
        self.archived >= self.revision
    }

    fn highest(&self) -> u64 {
        self.revision.max(self.archived).0.unsigned_abs()
    }

    fn taken_ms(&self, now_ms: u64) -> u64 {
        // A copy of the file may have any time.
        let written_ms = self.written_ms.filter(|time| (SLOW_CLOCK_START_MS..now_ms).contains(time));
        // File systems and tar round times down.
        written_ms.map_or(now_ms, |time| now_ms.min(time + 2000))
    }

    fn may_have_outrun_slow_clock(&self, now_ms: u64) -> bool {
        self.has_cells || self.highest() >= slow_clock(self.taken_ms(now_ms))
    }

    /// If a snapshot was ahead of the fast clock, as after `cells assemble`, returns how far that clock has run since.
    /// Adding that keeps a second restore above the first.
    fn time_since_lead(&self, now_ms: u64) -> Option<u64> {
        let was_ahead = !self.has_current_archive() && self.highest() >= fast_clock(self.taken_ms(now_ms));
        let written_ms = self.written_ms.filter(|time| *time >= SLOW_CLOCK_START_MS).unwrap_or(now_ms);
        was_ahead.then(|| fast_clock(now_ms.saturating_sub(written_ms)))
    }
}

impl Raise {
    /// Returns a raise that doesn't depend on a clock.
    pub fn fixed(amount: u64) -> Self {
        Self { amount, is_from_clock: false }
    }
}

impl PendingRaise {
    /// Returns the first revision of a cluster that begins at this time.
    pub fn revision_at(&self, now_ms: u64) -> Revision {
        // This machine's clock may be wrong, in either direction.
        let raised = self.backup.raise_at(now_ms).map(|raise| self.backup.raised(raise));
        raised.unwrap_or_default().max(self.revision_min)
    }
}

/// Returns the first revision of a member that is forced to continue alone from `revision`.
pub(crate) fn forced_revision(revision: Revision, now_ms: u64) -> Revision {
    let own = revision.0.unsigned_abs();
    let clock = if own >= LONG_REVISION_MIN { fast_clock(now_ms) } else { slow_clock(now_ms) };
    // Unlike a snapshot, a survivor shows how far the cluster got, so it needs no longer revision to pass that.
    let raised = if (own + 1..=REVISION_MAX).contains(&clock) { clock } else { own + MARGIN };
    Revision(raised.cast_signed())
}

fn slow_clock(now_ms: u64) -> u64 {
    now_ms.saturating_sub(SLOW_CLOCK_START_MS).saturating_mul(100)
}

fn fast_clock(now_ms: u64) -> u64 {
    now_ms.saturating_mul(1000)
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: u64 = 3_600_000;
    const YEAR_MS: u64 = 8766 * HOUR_MS;
    const NOW_MS: u64 = SLOW_CLOCK_START_MS + YEAR_MS;
    const SLOW: u64 = YEAR_MS * 100;
    const FAST: u64 = NOW_MS * 1000;

    fn backup(revision: u64, archived: u64) -> Backup {
        let [revision, archived] = [revision, archived].map(|it| Revision(it.cast_signed()));
        Backup { revision, archived, ..Backup::default() }
    }

    fn raised(now_ms: u64, backup: Backup) -> (u64, bool) {
        let raise = backup.raise_at(now_ms).expect("it is low enough");
        (backup.revision.0.unsigned_abs() + raise.amount, raise.is_from_clock)
    }

    #[test]
    fn revisions_have_at_most_14_digits_for_31_years() {
        assert_eq!(raised(NOW_MS, backup(7, 0)), (SLOW, true));
        assert_eq!(raised(NOW_MS, backup(7, 9)), (SLOW, true));
        assert_eq!(raised(NOW_MS + 1, backup(SLOW + 5, 0)), (SLOW + 100, true));
        assert_eq!(raised(NOW_MS, Backup { written_ms: Some(0), ..backup(7, 0) }), (SLOW, true));
        assert!(raised(NOW_MS + 30 * YEAR_MS, backup(7, 0)).0 < LONG_REVISION_MIN);
    }

    #[test]
    fn long_revisions_keep_the_fast_clock_and_stay_exact_in_floating_point() {
        assert_eq!(raised(NOW_MS + 1, backup(FAST + 5, 0)), (FAST + 1000, true));
        assert_eq!(raised(NOW_MS + 1, backup(7, FAST + 5)), (FAST + 1000, true));
        assert_eq!(raised(0, backup(FAST, 0)), (FAST + MARGIN, false));
        assert!(backup(FAST, 0).raise_at(5 * NOW_MS).is_err() && backup(7, 1 << 53).raise_at(NOW_MS).is_err());
    }

    #[test]
    fn a_snapshot_that_was_ahead_of_the_fast_clock_gets_a_higher_revision_each_time() {
        let ahead = Backup { written_ms: Some(NOW_MS), ..backup(FAST + 1000 * MARGIN, 0) };
        for later in [1, 2, HOUR_MS, YEAR_MS] {
            assert_eq!(raised(NOW_MS + later, ahead), (FAST + 1001 * MARGIN + 1000 * later, false));
        }
    }

    /// The cluster was restored at `NOW_MS`, backed up an hour later, and lost after a day.
    #[test]
    fn no_revision_is_used_twice_at_any_rate_of_writes() {
        for (has_cells, stride) in [(false, 1), (true, 64)] {
            for writes_per_second in [10, 1_500, 1_600, 99_000, 101_000, 500_000] {
                let after = |hours: u64| SLOW + hours * 3600 * writes_per_second * stride;
                let unarchived = 10 * writes_per_second * stride;
                for archived in [0, 9, after(24) - unarchived] {
                    let backup = Backup { has_cells, written_ms: Some(NOW_MS + HOUR_MS), ..backup(after(1), archived) };
                    let (revision, _) = raised(NOW_MS + 24 * HOUR_MS, backup);
                    assert!(revision > after(24), "{backup:?}");
                    assert!(revision < LONG_REVISION_MIN || !backup.has_current_archive(), "{backup:?}");
                }
            }
        }
    }

    #[test]
    fn a_minimum_is_met_and_still_gives_each_restore_a_higher_revision() {
        let young = backup(SLOW, 0);
        let amount = |later| young.raise_by_at_least(MARGIN, NOW_MS + later).expect("it is low enough").amount;
        let amounts = [1, 2, HOUR_MS, 5 * HOUR_MS, 6 * HOUR_MS, YEAR_MS].map(amount);
        assert!(amounts[0] >= MARGIN && amounts.is_sorted_by(|one, next| one < next), "{amounts:?}");
        assert_eq!(amounts[4], 6 * HOUR_MS * 100, "the clock has caught up");
        assert_eq!(young.raise_by_at_least(0, NOW_MS + 1).ok(), young.raise_at(NOW_MS + 1).ok());
        assert!(young.raise_by_at_least(u64::MAX, NOW_MS).is_err());
    }

    #[test]
    fn a_first_leader_with_a_wrong_clock_takes_the_announced_revision() {
        let pending = PendingRaise { backup: backup(7, 9), revision_min: Revision(SLOW.cast_signed()) };
        let revisions = [0, NOW_MS + 1, u64::MAX].map(|now_ms| pending.revision_at(now_ms).0.unsigned_abs());
        assert_eq!(revisions, [SLOW, SLOW + 100, SLOW]);
    }

    #[test]
    fn a_forced_member_takes_the_clock_unless_it_is_ahead_of_it() {
        let forced = |own: u64, now_ms| forced_revision(Revision(own.cast_signed()), now_ms).0.unsigned_abs();
        assert_eq!([forced(7, NOW_MS), forced(SLOW - 1, NOW_MS), forced(SLOW, NOW_MS)], [SLOW, SLOW, SLOW + MARGIN]);
        assert_eq!([forced(FAST - 1, NOW_MS), forced(FAST, NOW_MS)], [FAST, FAST + MARGIN]);
        assert_eq!([forced(7, 0), forced(7, u64::MAX)], [7 + MARGIN; 2]);
    }
}
