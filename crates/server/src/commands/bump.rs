//! `--bump-revision` without a fixed amount, when the new revision comes from [a clock](tailwater_consensus::revision_clock).
//!
//! That revision differs from run to run. By default, each member is restored, and the first leader chooses it. With
//! `auto`, the command chooses it, so only one member is restored, and the others copy its state.

use std::path::Path;

use tailwater_consensus::bootstrap_restored;
use tailwater_consensus::first_start::Founding;
use tailwater_consensus::revision_clock::{Backup, LONG_REVISION_MIN, PendingRaise, Raise, fast_clock};
use tailwater_node::node::archiving::now_ms;

use super::print::remark;
use crate::commands::snapshot::flags::Bump;

const MANUAL: &str = "See \"Raise the revision\" in docs/operating/backup.md.";

/// Returns how far the restore raises the revision, and what it leaves to the first leader. Tells the operator what to
/// check. `backup` is only called if the clock needs it.
///
/// # Errors
/// Fails if `backup` does, or the result would be too high.
pub(super) fn plan(
    bump: Bump,
    backup: impl FnOnce() -> anyhow::Result<Backup>,
) -> anyhow::Result<(Raise, Option<PendingRaise>)> {
    let amount_min = match bump {
        Bump::By(amount) => return Ok((Raise::fixed(amount), None)),
        Bump::Auto => 0,
        Bump::AtLeast(amount) => amount,
    };
    let (backup, now_ms) = (backup()?, now_ms());
    let raise = backup.raise_by_at_least(amount_min, now_ms)?;
    if let Some(advice) = advice(now_ms, &backup, backup.raise_at(now_ms)?) {
        remark(&format!("{advice} {MANUAL}"));
    }
    if bump == Bump::Auto {
        return Ok((raise, None));
    }
    Ok((Raise::fixed(0), Some(PendingRaise { backup, revision_min: backup.raised(raise) })))
}

/// Says what the first leader will do.
pub(super) fn announce(pending: &PendingRaise) {
    remark(&format!(
        "When the cluster starts, it raises the revision from {} to at least {} and compacts there, so every watcher \
         lists again. To keep the revision and its history, restore with --bump-revision=0.",
        pending.backup.revision, pending.revision_min
    ));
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
    use tailwater_model::Revision;

    use super::*;

    #[test]
    fn the_advice_names_the_amount_that_passes_a_restore_by_the_fast_clock() {
        let (now_ms, backup) = (1_800_000_000_000, Backup { revision: Revision(7), ..Backup::default() });
        let advice = advice(now_ms, &backup, backup.raise_at(now_ms).expect("a result")).expect("advice");
        assert!(advice.contains("--bump-revision=1799999999999993 "), "{advice}");
    }
}
