//! Keeps a restored cluster's revisions above every revision that clients have seen.

use tailwater_model::Revision;

use crate::archive::{REVISIONS, if_whole};
use crate::{Archive, ArchiveError};

/// Clients may have seen revisions that were never archived. This bump far exceeds the number of such revisions.
pub(super) const BUMP: u64 = 1_000_000_000;

impl Archive {
    /// Returns the highest revision of any cluster that has used the archive, based on the objects that can be read.
    ///
    /// # Errors
    /// Fails on an object store error.
    pub async fn highest_revision(&self) -> Result<Revision, ArchiveError> {
        let mut highest = i64::try_from(self.last_listed(REVISIONS, 0).await?).unwrap_or(0);
        for incarnation in self.incarnations(None).await? {
            match self.last_revision(incarnation).await {
                Err(reason) if reason.is_unreadable() => {
                    tracing::warn!(incarnation, %reason, "can't determine the highest revision of an incarnation");
                }
                last => highest = highest.max(last?.unwrap_or(0)),
            }
        }
        Ok(Revision(highest))
    }

    /// Returns why [`Archive::highest_revision`] may be too low, if the end of the last incarnation can't be read.
    /// Earlier ones don't matter, because a restored cluster starts above their revisions.
    ///
    /// # Errors
    /// Fails on an object store error.
    pub async fn unknown_end(&self) -> Result<Option<ArchiveError>, ArchiveError> {
        let last = self.last_incarnation().await?;
        match self.last_revision(last).await {
            Err(reason) if reason.is_unreadable() => Ok(Some(reason)),
            Err(error) => Err(error),
            Ok(_) => self.cold_end(last).await,
        }
    }

    async fn last_revision(&self, incarnation: u64) -> Result<Option<i64>, ArchiveError> {
        let begun =
            if_whole(self.incarnation(incarnation).await)?.and_then(|incarnation| Some(incarnation.origin?.revision));
        let based = self.newest_base(incarnation).await?.0.and_then(|base| Some(base.to?.revision));
        Ok(self.head(incarnation).await?.and_then(|head| Some(head.to?.revision)).max(begun).max(based))
    }
}

/// Returns `bump` if it raises `restored` well above `highest`. Otherwise returns a larger amount that does.
///
/// The increase is in whole billions, so that all members get the same amount even if the archive grows between their
/// restores.
#[must_use]
pub fn bump_above(restored: Revision, highest: Revision, bump: u64) -> u64 {
    let behind = u64::try_from(highest.0.saturating_sub(restored.0)).unwrap_or(0);
    match bump.checked_sub(behind) {
        Some(margin) if margin > bump.min(BUMP) / 2 => bump,
        _ => bump.saturating_add((behind + BUMP / 2 + 1).saturating_sub(bump).next_multiple_of(BUMP)),
    }
}
