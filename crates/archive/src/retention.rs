//! Deletes expired history, for the writer and for `tailwater archive prune`.
//!
//! History is deleted only up to a base that can be restored. Ages come from the writers' uptime, so a clock jump can't
//! make anything expire.

use std::time::Duration;

use tailwater_api::archive::{Base, Kept, Segment};
use tailwater_model::Revision;

use crate::archive::{NONE_KEPT, folder, if_whole, numbered, segment_name, unless_lost};
use crate::chain::{Chain, Link, has_reached};
use crate::retry::Retry;
use crate::summary::first_point;
use crate::{Archive, ArchiveError, Point};

/// A writer creates a base at least this often.
pub(crate) const BASE_AGE_MAX_MS: u64 = 24 * 3_600_000;
/// Number of objects in one delete request.
const DELETES_MAX: usize = 1000;

/// How much history an archive keeps. The newest base and the segments after it are always kept.
#[derive(Clone, Copy, Debug, Default)]
pub struct Retention {
    /// All points up to this age are kept, unless the size limit is reached first. `None` keeps everything.
    pub age: Option<Duration>,
    /// The oldest bases and their segments are deleted until the incarnation fits within this size. `None` means no
    /// limit.
    pub bytes: Option<u64>,
}

/// A plan to delete everything before a base, including earlier incarnations.
#[derive(Clone, Debug)]
pub struct Expiry {
    /// The oldest base that is kept.
    oldest: Base,
    /// The oldest base before the deletion.
    first: Base,
    earlier_incarnations: u64,
}

impl Expiry {
    /// Returns the incarnation and the point at which the archive will begin once the plan has run.
    #[must_use]
    pub fn beginning(&self) -> (u64, Point) {
        (self.oldest.incarnation, first_point(&self.oldest))
    }

    /// Returns the number of earlier incarnations that are still kept.
    #[must_use]
    pub fn earlier_incarnations(&self) -> u64 {
        self.earlier_incarnations
    }

    /// Returns the number of bytes that the plan frees in the remaining incarnation.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        bytes_before(&self.oldest).saturating_sub(bytes_before(&self.first))
    }
}

impl Archive {
    /// Plans the deletions that `retention` requires, with ages measured from the end of the archive. Revision `kept`
    /// stays restorable. Changes nothing.
    ///
    /// # Errors
    /// Fails on an object store error, or if an object needs a different encryption key or release.
    pub async fn plan_expiry(
        &self,
        retention: Retention,
        kept: Option<Revision>,
    ) -> Result<Option<Expiry>, ArchiveError> {
        // Fall back to earlier incarnations, because a full object store may have had no room for the last one's first
        // base.
        for incarnation in self.incarnations(None).await?.rev() {
            if let (Some(newest), _) = self.newest_base(incarnation).await? {
                let head = self.head(incarnation).await?.unwrap_or_else(|| segment_before(&newest));
                return self.expiry(&head, retention, kept, None).await;
            }
        }
        Ok(None)
    }

    /// Plans the expiry for the incarnation that ends at `head`. Returns `None` if the earlier plan `done` left nothing
    /// to do.
    pub(crate) async fn expiry(
        &self,
        head: &Segment,
        retention: Retention,
        kept: Option<Revision>,
        done: Option<&Expiry>,
    ) -> Result<Option<Expiry>, ArchiveError> {
        let (Some(newest), _) = self.newest_base(head.incarnation).await? else { return Ok(None) };
        let first_kept = self.first_kept(head.incarnation).await?;
        let total = head.bytes_before.saturating_add(newest.base_bytes_before).saturating_add(newest.bytes);
        let is_too_much =
            |from: &Base| retention.bytes.is_some_and(|max| total.saturating_sub(bytes_before(from)) > max);
        // Whether the history before a base may be deleted.
        let may_begin = |bases: &[Base], at: usize| {
            retention.age.is_some_and(|max| age(&bases[at..], head) >= max)
                || bases[..at].last().is_some_and(is_too_much)
        };
        let mut bases = Vec::new();
        for number in first_kept..=newest.number {
            bases.extend(
                if_whole(self.base(head.incarnation, number).await)?.filter(|base| base.segment <= newest.segment),
            );
            if bases.len() > 1 && has_uptime(&bases[bases.len() - 1], head) && !may_begin(&bases, bases.len() - 1) {
                break;
            }
        }
        for (at, base) in bases.iter().enumerate().rev() {
            let is_first = base.number == first_kept;
            if is_first && done.is_some_and(|done| done.oldest == *base) {
                break;
            }
            // An earlier attempt to delete the history before the first retained base may have been interrupted.
            if is_first && first_kept > 1
                || may_begin(&bases, at)
                    && kept.is_none_or(|kept| first_point(base).revision <= kept)
                    && unless_lost(self.prove(base, *base == newest).await)?.is_some()
            {
                let mut earlier_incarnations = 0;
                for incarnation in 1..head.incarnation {
                    earlier_incarnations += u64::from(self.first_kept(incarnation).await? != NONE_KEPT);
                }
                return Ok(Some(Expiry { oldest: base.clone(), first: bases[0].clone(), earlier_incarnations }));
            }
        }
        Ok(None)
    }

    /// Checks that a base can be restored. Downloads its parts only if it would be the only base left.
    async fn prove(&self, base: &Base, is_last: bool) -> Result<(), ArchiveError> {
        self.find_parts(base).await?;
        for index in (0..base.parts.len()).filter(|_| is_last) {
            self.part(base, index).await?;
        }
        let mut chain = Chain::after(self, base).await?;
        while !has_reached(chain.point, base.to.unwrap_or_default()) {
            match chain.next().await {
                Ok(Link::Changes(..)) => {}
                Ok(Link::Gap | Link::End) => return Err(chain.missing()),
                // A cold segment is acceptable here: it exists, and a later base can restore the latest point.
                Err(error) if error.is_cold() && !is_last => break,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Executes a plan. Safe to repeat, and works even if the object store is full.
    ///
    /// # Errors
    /// Fails on an object store error. Some objects may already have been deleted.
    pub async fn expire(&self, Expiry { oldest, first, .. }: &Expiry) -> Result<(), ArchiveError> {
        let incarnation = oldest.incarnation;
        let record = async |archive: &Self| {
            for (incarnation, base) in
                (1..incarnation).map(|earlier| (earlier, NONE_KEPT)).chain([(incarnation, oldest.number)])
            {
                if archive.first_kept(incarnation).await? < base {
                    archive.put(&folder(incarnation, "kept"), &Kept { base }).await?;
                }
            }
            Ok::<_, ArchiveError>(())
        };
        // Check for delete permission first, so that the history stays restorable if it is denied. Segment 0 never
        // exists, so deleting it is harmless.
        self.delete(&[segment_name(incarnation, 0)]).await?;
        // Record the expiry first, so that no reader mistakes the deleted objects for damage. If that fails, try again
        // at the end: a full store has room for the record only after the deletion.
        let is_recorded = record(&Self { retry: Retry::default(), ..self.clone() }).await.is_ok();
        for folder in (1..incarnation).flat_map(|earlier| [folder(earlier, "parts"), folder(earlier, "segments")]) {
            self.delete(&self.names_in(&folder).await?).await?;
        }
        let mut parts = self.names_in(&folder(incarnation, "parts")).await?;
        let end = numbered(&folder(incarnation, "parts"), oldest.segment);
        parts.retain(|name| *name < end);
        self.delete(&parts).await?;
        // Keep the segment just before the base, because it is the head until the next one is written.
        self.delete_segments(incarnation, first.segment - 1, oldest.segment - 1).await?;
        if is_recorded { Ok(()) } else { record(self).await }
    }

    /// Deletes the segments below `end`, oldest first, so that a binary search can find where an interrupted call
    /// stopped. Segments below `begun` should already be gone.
    async fn delete_segments(&self, incarnation: u64, begun: u64, end: u64) -> Result<(), ArchiveError> {
        let mut gone = 0;
        let mut there = begun.min(end);
        while there - gone > 1 {
            let middle = gone.midpoint(there);
            if self.exists(&segment_name(incarnation, middle)).await? { there = middle } else { gone = middle }
        }
        // A delete request that failed halfway may have left some of its objects behind.
        let start = there.saturating_sub(DELETES_MAX as u64).max(1);
        for first in (start..end).step_by(DELETES_MAX) {
            self.set_progress("deleting segments", first - start, end - start);
            let names: Vec<_> =
                (first..end).take(DELETES_MAX).map(|number| segment_name(incarnation, number)).collect();
            self.persist(|| self.objects.delete(&names)).await?;
        }
        Ok(())
    }

    async fn delete(&self, names: &[String]) -> Result<(), ArchiveError> {
        for (index, some) in names.chunks(DELETES_MAX).enumerate() {
            self.set_progress("deleting objects", (index * DELETES_MAX) as u64, names.len() as u64);
            self.persist(|| self.objects.delete(some)).await?;
        }
        Ok(())
    }
}

/// Reconstructs the segment just before a base from the base's record. The result stands in for a lost head.
pub(crate) fn segment_before(base: &Base) -> Segment {
    let Base { incarnation, uptime_ms, segment_bytes_before: bytes_before, .. } = *base;
    Segment { incarnation, number: base.segment - 1, bytes_before, uptime_ms, ..Segment::default() }
}

fn bytes_before(base: &Base) -> u64 {
    base.segment_bytes_before.saturating_add(base.base_bytes_before)
}

fn has_uptime(base: &Base, head: &Segment) -> bool {
    (1..=head.uptime_ms).contains(&base.uptime_ms)
}

/// Returns a lower bound on the age of the first base in `bases`, which must be consecutive.
///
/// Bases written by older releases record only the wall-clock time. The time between two of them is capped at one day.
/// The time between such a base and a newer writer isn't counted, because that writer's clock may be wrong.
fn age(bases: &[Base], head: &Segment) -> Duration {
    let (older, newer) = bases.split_at(bases.iter().take_while(|base| !has_uptime(base, head)).count());
    let times = older.iter().map(|base| base.made_ms).chain((head.uptime_ms == 0).then_some(head.as_of_ms));
    let steps = times.clone().zip(times.skip(1)).map(|(from, to)| to.saturating_sub(from).min(BASE_AGE_MAX_MS));
    Duration::from_millis(
        steps.fold(newer.first().map_or(0, |base| head.uptime_ms - base.uptime_ms), u64::saturating_add),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: u64 = 3_600_000;

    /// Each pair is a time of day and an uptime, in hours. The last is the head.
    fn hours(times: &[(u64, u64)]) -> u64 {
        let base =
            |(made, up): &(u64, u64)| Base { made_ms: made * HOUR_MS, uptime_ms: up * HOUR_MS, ..Base::default() };
        let mut bases: Vec<Base> = times.iter().map(base).collect();
        let Base { made_ms: as_of_ms, uptime_ms, .. } = bases.pop().expect("a head");
        age(&bases, &Segment { as_of_ms, uptime_ms, ..Segment::default() }).as_secs() / 3600
    }

    #[test]
    fn the_time_of_day_counts_only_between_objects_of_older_releases() {
        assert_eq!(hours(&[(100, 1), (9000, 3), (0, 6)]), 5);
        assert_eq!(hours(&[(100, 0), (102, 0), (105, 0)]), 5);
        assert_eq!(hours(&[(100, 0), (9000, 0), (105, 0)]), 24);
        assert_eq!(hours(&[(100, 0), (102, 0), (9000, 1), (9003, 4)]), 5);
    }
}
