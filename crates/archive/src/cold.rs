//! Keeps an archive working under a lifecycle rule that moves old objects to cold storage, where they can't be read.
//!
//! Segments and parts are read only to restore the period that they cover. But incarnation, retention and base records
//! are read long after they were written, so the writer rewrites them twice a day. A record that ends up in cold
//! storage anyway is treated as lost, except that its incarnation may still belong to some cluster.

use crate::archive::{INCARNATIONS, base_name, folder, if_whole, numbered};
use crate::policy::POLICY;
use crate::{Archive, ArchiveError};

impl Archive {
    /// Rewrites the policy and every incarnation record unchanged. If `has_retention` is set, also rewrites the records
    /// of the `last` incarnation's retained bases, because retention uses them to determine each base's age.
    pub(crate) async fn renew_records(&self, last: u64, has_retention: bool) -> Result<(), ArchiveError> {
        self.renew(POLICY).await?;
        for incarnation in (1..=last).rev() {
            self.renew(&numbered(INCARNATIONS, incarnation)).await?;
            self.renew(&folder(incarnation, "kept")).await?;
        }
        if has_retention {
            for number in self.first_kept(last).await?..=self.last(&folder(last, "bases"), 0).await? {
                self.renew(&base_name(last, number)).await?;
            }
        }
        Ok(())
    }

    async fn renew(&self, name: &str) -> Result<(), ArchiveError> {
        let read = self.persist(|| self.objects.get(name)).await;
        if let Some(object) = if_whole(read.map_err(ArchiveError::Store))?.flatten() {
            self.persist(|| self.objects.put(name, object.clone())).await?;
        }
        Ok(())
    }

    /// Whether retention has deleted a whole incarnation, determined without reading its `kept` record.
    pub(crate) async fn looks_expired(&self, incarnation: u64) -> Result<bool, ArchiveError> {
        Ok(incarnation < self.last_incarnation().await?
            && self.names_in(&folder(incarnation, "parts")).await?.is_empty())
    }

    /// Returns the cold storage error if an incarnation's last segment or last base is in cold storage.
    pub(crate) async fn cold_end(&self, incarnation: u64) -> Result<Option<ArchiveError>, ArchiveError> {
        let head = self.segment(incarnation, self.last_segment(incarnation).await?).await.map(drop);
        let base = self.base(incarnation, self.last(&folder(incarnation, "bases"), 0).await?).await.map(drop);
        for read in [head, base] {
            match read {
                Err(error) if error.is_cold() => return Ok(Some(error)),
                Err(error @ ArchiveError::Store(_)) => return Err(error),
                _ => {}
            }
        }
        Ok(None)
    }
}
