//! `--bump-revision=auto`.
//!
//! The new revision comes from a clock. While a cluster's revision grows more slowly than that clock, the result exceeds
//! those of all earlier restores, without needing a record of them. It differs from run to run, so only one member is
//! restored, and the others copy its state.
//!
//! | clock | counts | is outrun by | with cells, where a write takes 64 revisions |
//! |---|---|---|---|
//! | slow | 100,000 a second from 2026 on | 100,000 writes a second | 1,563 writes a second, or a repair |
//! | fast | microseconds since 1970 | 1,000,000 writes a second | 15,625 writes a second |
//!
//! The slow clock stays below 10^14 until 2057, which matters because Lua prints 14 digits. But a revision that is used
//! twice is worse than a long one. So the fast clock applies if the cluster may have outrun the slow one, and no archive
//! shows how far it got.

use std::path::Path;

use anyhow::ensure;
use tailwater_consensus::bootstrap_restored;
use tailwater_consensus::first_start::Founding;
use tailwater_model::Revision;
use tailwater_node::node::archiving::now_ms;

use super::print::remark;
use crate::commands::snapshot::flags::Bump;

/// Safety margin for revisions that clients have seen but that aren't in any backup. It is far larger than the number
/// of such revisions.
const MARGIN: u64 = 1_000_000_000;
/// Some clients store revisions as floating-point numbers, which are exact only below 2^53. This limit leaves room for
/// 10^15 more revisions.
const REVISION_MAX: u64 = (1 << 53) - 1_000_000_000_000_000;

/// The lowest revision that Lua rounds.
const LONG_REVISION_MIN: u64 = 100_000_000_000_000;
/// The start of 2026, in milliseconds since 1970.
const SLOW_CLOCK_START_MS: u64 = 1_767_225_600_000;
const MANUAL: &str = "See \"Raise the revision\" in docs/operating/backup.md.";

/// What is known about the revisions of the cluster that is being restored.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Backup {
    pub(super) revision: Revision,
    /// The highest revision that the archive has recorded, or 0 without an archive.
    pub(super) archived: Revision,
    /// When the backup's file was written, in milliseconds since 1970.
    pub(super) written_ms: Option<u64>,
    pub(super) has_cells: bool,
}

/// How far a restore raises the revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Raise {
    pub(super) amount: u64,
    /// Any other result may repeat that of an earlier restore, so it suspends quiet watches.
    pub(super) is_from_clock: bool,
}

impl Raise {
    pub(super) fn fixed(amount: u64) -> Self {
        Self { amount, is_from_clock: false }
    }
}

impl Backup {
    fn highest(&self) -> u64 {
        self.revision.max(self.archived).0.unsigned_abs()
    }

    /// An archive that ends before the backup says nothing about later writes.
    fn has_current_archive(&self) -> bool {
        self.archived >= self.revision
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

/// Decides how far to raise the revision, and tells the operator what to check.
///
/// # Errors
/// Fails if the result would be too high.
pub(super) fn automatic(backup: &Backup) -> anyhow::Result<Raise> {
    let now_ms = now_ms();
    let raise = at(now_ms, backup)?;
    if let Some(advice) = advice(now_ms, backup, raise) {
        remark(&format!("{advice} {MANUAL}"));
    }
    Ok(raise)
}

/// With `auto`, prepares the restored directory so that all other members copy their state from it.
///
/// # Errors
/// Fails if the directory can't be written.
pub(super) fn prepare_for_others(bump: Bump, data_dir: &Path, founding: &Founding) -> anyhow::Result<()> {
    if bump == Bump::Auto && founding.members.len() > 1 {
        bootstrap_restored(data_dir, founding)?;
        remark("Restore no other member. Start the others with empty data directories.");
    }
    Ok(())
}

fn slow_clock(now_ms: u64) -> u64 {
    now_ms.saturating_sub(SLOW_CLOCK_START_MS).saturating_mul(100)
}

fn fast_clock(now_ms: u64) -> u64 {
    now_ms.saturating_mul(1000)
}

fn at(now_ms: u64, backup: &Backup) -> anyhow::Result<Raise> {
    let highest = backup.highest();
    let (clock, lead_min) = if highest >= LONG_REVISION_MIN {
        (fast_clock(now_ms), 0)
    } else if backup.has_current_archive() {
        // The last writes are missing from the archive, and they may have passed the clock.
        (slow_clock(now_ms), MARGIN)
    } else if backup.may_have_outrun_slow_clock(now_ms) {
        (fast_clock(now_ms), 0)
    } else {
        (slow_clock(now_ms), 0)
    };
    // Exceed the clock only if necessary. If this restore gets ahead of it, the next one could get a lower revision.
    let since_lead = backup.time_since_lead(now_ms);
    let is_from_clock = clock > highest + lead_min && since_lead.is_none();
    let revision = if is_from_clock { clock } else { highest + MARGIN + since_lead.unwrap_or(0) };
    ensure!(
        revision <= REVISION_MAX,
        "--bump-revision=auto would result in revision {revision}, which is too close to 2^53; check the system \
         clock, or specify a number instead of auto"
    );
    Ok(Raise { amount: revision - backup.revision.0.unsigned_abs(), is_from_clock })
}

/// Returns what the operator must know about a result that no archive confirms.
fn advice(now_ms: u64, backup: &Backup, raise: Raise) -> Option<String> {
    let restored = backup.revision.0.unsigned_abs();
    if backup.has_current_archive() {
        None
    } else if !raise.is_from_clock {
        Some(
            "Warning: the backup's revision is ahead of the clock, so it is only raised by a billion and the file's \
             age. If clients may have seen a higher one, as after a restore of another copy of this file, restore \
             again with --archive or with an amount."
                .into(),
        )
    } else if restored + raise.amount < LONG_REVISION_MIN {
        Some(format!(
            "If this cluster has ever had revisions of 16 digits, as after `auto` in Tailwater 0.3.0, this result is \
             too low. Then restore every member with `--bump-revision={} --mark-compacted` instead. If it \
             was restored from an archive today, restore again with --archive.",
            fast_clock(now_ms) - restored
        ))
    } else if restored < LONG_REVISION_MIN {
        let cause = if backup.has_cells { "has cells" } else { "was ahead of this machine's clock" };
        Some(format!(
            "Warning: revisions get 16 digits, which clients in Lua round. The cluster {cause}, so a shorter one may \
             have been used already. To avoid that, restore again with --archive or with an amount."
        ))
    } else {
        backup.has_cells.then(|| {
            "If cells were replaced, removed or assembled after this snapshot, this result may be too low. Then restore \
             again with --archive or with an amount."
                .into()
        })
    }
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
        let raise = at(now_ms, &backup).expect("it is low enough");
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
        assert!(at(5 * NOW_MS, &backup(FAST, 0)).is_err() && at(NOW_MS, &backup(7, 1 << 53)).is_err());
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
    fn the_advice_names_the_amount_that_passes_a_restore_by_the_fast_clock() {
        let backup = backup(7, 0);
        let advice = advice(NOW_MS, &backup, at(NOW_MS, &backup).expect("a result")).expect("advice");
        assert!(advice.contains(&format!("--bump-revision={} ", FAST - 7)), "{advice}");
    }
}
