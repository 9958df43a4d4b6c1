//! `--bump-revision=auto`.
//!
//! The new revision is the current Unix time in microseconds. A cluster's revision grows more slowly than this clock,
//! so the new revision exceeds those of all earlier restores, without needing a record of them. The value differs from
//! run to run, so only one member is restored, and the others copy its state.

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

/// Returns the amount by which to raise the `restored` revision. `highest` is the highest revision recorded in an
/// archive.
///
/// # Errors
/// Fails if the result would be too high.
pub(super) fn automatic(restored: Revision, highest: Revision) -> anyhow::Result<u64> {
    at(now_ms(), restored.0.unsigned_abs(), highest.0.unsigned_abs())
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

fn at(now_ms: u64, restored: u64, highest: u64) -> anyhow::Result<u64> {
    let clock = now_ms.saturating_mul(1000);
    let known = restored.max(highest);
    // Exceed the clock value only if necessary. If this restore gets ahead of the clock, the next one could get a lower
    // revision.
    let revision = if clock > known { clock } else { known.saturating_add(MARGIN) };
    ensure!(
        revision <= REVISION_MAX,
        "--bump-revision=auto would result in revision {revision}, which is too close to 2^53; check the system \
         clock, or specify a number instead of auto"
    );
    Ok(revision - restored)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_revision_passes_the_clock_and_the_archive_and_stays_exact_in_floating_point() {
        const NOW_MS: u64 = 1_800_000_000_000;
        let raised = |now_ms, restored, highest| at(now_ms, restored, highest).ok().map(|bump| restored + bump);
        assert_eq!(raised(NOW_MS, 7, 9), Some(NOW_MS * 1000));
        assert_eq!(raised(NOW_MS + 1, NOW_MS * 1000 + 5, 0), Some(NOW_MS * 1000 + 1000));
        assert_eq!(raised(0, 7, NOW_MS), Some(NOW_MS + MARGIN));
        assert_eq!(raised(0, NOW_MS, 0), Some(NOW_MS + MARGIN));
        assert_eq!((raised(5 * NOW_MS, 7, 9), raised(NOW_MS, 7, 1 << 53)), (None, None));
    }
}
