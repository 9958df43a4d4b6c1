//! Deletes what has expired. The oldest kept base is recorded first, so a reader never takes an expiry for damage.

use std::time::Duration;

use prost::Message as _;
use tailwater_api::archive::{Base, Kept};

use super::Writer;
use crate::ArchiveError;
use crate::archive::{NONE_KEPT, folder, numbered, persist, segment_name};

/// Number of objects in one request to delete.
const DELETES_MAX: usize = 1000;

/// How much history an archive keeps. The newest base and the segments after it always stay.
#[derive(Clone, Copy, Debug, Default)]
pub struct Retention {
    /// Every point of at most this age stays, unless the limit in bytes is lower. `None` keeps all.
    pub age: Option<Duration>,
    /// The oldest bases and their segments go while the life is larger than this. `None` sets no limit.
    pub bytes: Option<u64>,
}

impl Writer {
    /// Deletes the expired objects. `cleared` is the result of the last call, or 0. Returns the number of the base
    /// before which everything is gone.
    pub(super) async fn expire(&self, cleared: u64) -> Result<u64, ArchiveError> {
        let Some(newest) = self.base.borrow().clone() else { return Ok(cleared) };
        let (life, Retention { age, bytes }) = (newest.life, self.config.retention);
        let is_old = |base: &Base| {
            age.is_some_and(|age| Duration::from_millis(self.feed.now_ms().saturating_sub(base.made_ms)) >= age)
        };
        let total = self.head.borrow().message.bytes_before + newest.base_bytes_before + newest.bytes;
        let is_too_much = |from: &Base| {
            bytes.is_some_and(|bytes| total.saturating_sub(from.segment_bytes_before + from.base_bytes_before) > bytes)
        };
        let first = self.archive.first_kept(life).await?;
        let mut oldest = None::<Base>;
        for number in first..=newest.number {
            match self.archive.base(life, number).await {
                Ok(base) if oldest.as_ref().is_none_or(|oldest| is_old(&base) || is_too_much(oldest)) => {
                    oldest = Some(base)
                }
                Ok(_) => break,
                Err(ArchiveError::Object { damage, .. }) if damage.is_loss() => {}
                Err(error) => return Err(error),
            }
        }
        let Some(oldest) = oldest.filter(|oldest| oldest.number > cleared && (oldest.number > 1 || is_old(oldest)))
        else {
            return Ok(cleared);
        };
        self.keep_from(life, oldest.number).await?;
        // The segment before a base is the head until the next one is written.
        self.delete_segments(life, oldest.segment - 1).await?;
        self.delete_listed(&folder(life, "parts"), Some(numbered(&folder(life, "parts"), oldest.segment))).await?;
        for earlier in (1..life).filter(|_| cleared == 0) {
            self.keep_from(earlier, NONE_KEPT).await?;
            self.delete_listed(&folder(earlier, "segments"), None).await?;
            self.delete_listed(&folder(earlier, "parts"), None).await?;
        }
        Ok(oldest.number)
    }

    async fn keep_from(&self, life: u64, base: u64) -> Result<(), ArchiveError> {
        let name = folder(life, "kept");
        let object = self.archive.keys.seal(&name, &Kept { base }.encode_to_vec());
        Ok(persist(|| self.archive.objects.put(&name, object.clone())).await?)
    }

    /// Deletes the segments below `end`, oldest first. So halving finds where an interrupted call has stopped.
    async fn delete_segments(&self, life: u64, end: u64) -> Result<(), ArchiveError> {
        let (mut gone, mut there) = (0, end);
        while there - gone > 1 {
            let middle = gone.midpoint(there);
            if self.archive.exists(&segment_name(life, middle)).await? { there = middle } else { gone = middle }
        }
        // A request that failed halfway may have left some of its objects.
        for first in (there.saturating_sub(DELETES_MAX as u64).max(1)..end).step_by(DELETES_MAX) {
            let names: Vec<_> = (first..end).take(DELETES_MAX).map(|number| segment_name(life, number)).collect();
            persist(|| self.archive.objects.delete(&names)).await?;
        }
        Ok(())
    }

    /// Deletes the objects in a folder, or those whose names sort before `end`.
    async fn delete_listed(&self, folder: &str, end: Option<String>) -> Result<(), ArchiveError> {
        let mut names = persist(|| self.archive.objects.list(folder, folder)).await?;
        // A store that lists too much must not cost the archive.
        names.retain(|name| name.strip_prefix(folder).is_some_and(|rest| rest.starts_with('/')));
        names.retain(|name| end.as_ref().is_none_or(|end| name < end));
        for names in names.chunks(DELETES_MAX) {
            persist(|| self.archive.objects.delete(names)).await?;
        }
        Ok(())
    }
}
