//! `--bump-revision` without a fixed amount, when the new revision comes from [a
//! clock](tailwater_state::revision_clock).
//!
//! That revision differs from run to run. By default, each member is restored, and the first leader chooses it. With
//! `auto`, the command chooses it, so only one member is restored, and the others copy its state.

use std::path::Path;

use anyhow::ensure;
use tailwater_consensus::bootstrap_restored;
use tailwater_consensus::first_start::Founding;
use tailwater_model::Revision;
use tailwater_node::host::now_ms;
use tailwater_state::revision_clock::{Backup, LONG_REVISION_MIN, PendingRaise, Raise};

use super::print::remark;
use crate::commands::snapshot::flags::Bump;

const MANUAL: &str = "See \"When to give an amount\" in docs/operating/backup.md.";

/// Returns how far the restore raises the revision, and what it leaves to the first leader. Tells the operator what to
/// check. `backup` is only called if the clock needs it.
///
/// # Errors
/// Fails if `backup` does, the result would be too high, or nothing keeps it above an earlier restore's.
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
    if !backup.has_current_archive() {
        let by_clock = backup.raise_at(now_ms)?;
        if !by_clock.is_from_clock {
            require_amount(
                bump,
                "the backup's revision is ahead of the clock, so two restores could use the same revisions. Correct \
                 this machine's clock if it is wrong, add --archive",
            )?;
        }
        remark(&format!("{} {MANUAL}", advice(&backup, by_clock, raise)));
    }
    if bump == Bump::Auto {
        return Ok((raise, None));
    }
    Ok((Raise::fixed(0), Some(PendingRaise { backup, revision_min: backup.raised(raise) })))
}

/// Fails if `bump` leaves the revision to the clock alone. `doubt` says why that isn't enough, and ends with a remedy.
pub(super) fn require_amount(bump: Bump, doubt: &str) -> anyhow::Result<()> {
    ensure!(
        !matches!(bump, Bump::Auto | Bump::AtLeast(0)),
        "{doubt}, or give --bump-revision=min:N, in the chart recovery.bumpRevision. {MANUAL}"
    );
    Ok(())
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

/// Returns what the operator must know about a result of the clock that no archive confirms.
fn advice(backup: &Backup, by_clock: Raise, raise: Raise) -> String {
    let is_long = |revision: Revision| revision.0.unsigned_abs() >= LONG_REVISION_MIN;
    if is_long(backup.raised(by_clock)) && !is_long(backup.revision) {
        let cause = if backup.has_cells { "has cells" } else { "was ahead of this machine's clock" };
        format!(
            "Warning: revisions get 16 digits, which clients in Lua round. The cluster {cause}, so a shorter one may \
             have been used already. To avoid that, restore again with --archive or with an amount."
        )
    } else {
        format!("Check that no client has seen a revision above {}.", backup.raised(raise))
    }
}
