//! `tailwater archive check`.

use anyhow::{Context as _, bail};
use tailwater_archive::{Archive, ArchiveError, Damage, Verdict};

use super::{Chosen, remark, say};

/// Maximum number of findings to print. A lifecycle rule may have deleted a million objects.
const FINDINGS_SHOWN_MAX: usize = 1000;

pub(super) async fn run(chosen: &Chosen<'_>) -> anyhow::Result<()> {
    chosen.each(check).await?;
    if chosen.table.is_some() {
        let latest = chosen.latest().await.context("the cells can't be restored together")?;
        say(&format!("All cells can be restored at {latest}."))?;
    }
    Ok(())
}

async fn check(archive: &Archive) -> anyhow::Result<()> {
    let Verdict { findings, latest } =
        archive.verify().await.context("the archive wasn't checked, because its object store could not be accessed")?;
    let is_only_cold = !findings.is_empty() && findings.iter().all(ArchiveError::is_cold);
    let shown = if is_only_cold || findings.iter().all(ArchiveError::is_unreadable) { 1 } else { FINDINGS_SHOWN_MAX };
    findings.iter().take(shown).try_for_each(|error| say(&error.to_string()))?;
    if findings.len() > shown {
        say(&format!("and {} more", findings.len() - shown))?;
    }
    let is_locked = |error: &ArchiveError| matches!(error, ArchiveError::Object { damage: Damage::Locked, .. });
    match latest {
        Ok(point) if findings.is_empty() => {
            say("The archive is whole.")?;
            remark(&format!("It ends at {point}."));
            Ok(())
        }
        _ if findings.iter().all(is_locked) => {
            bail!(
                "the archive wasn't checked, because there is no key to decrypt it; specify all of its keys with \
                 --archive-key-file"
            )
        }
        _ if findings.iter().all(ArchiveError::is_unreadable) => {
            bail!("the archive wasn't checked, because a newer release wrote it")
        }
        Ok(point) if is_only_cold => {
            bail!("objects in cold storage weren't checked, but `archive restore --latest` can restore up to {point}")
        }
        Ok(point) => bail!(
            "the archive is incomplete or damaged, but `archive restore` can restore up to {point}. See \
             \"Repair an archive\" in docs/operating/backup.md"
        ),
        Err(reason) => bail!(
            "the archive is incomplete or damaged, and `archive restore --latest` would fail: {reason}. If its \
             cluster is running, repair the archive with `tailwater archive base`"
        ),
    }
}
