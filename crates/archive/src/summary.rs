//! Summarizes what an archive can restore, based on which objects exist.

use futures_util::TryStreamExt as _;
use tailwater_api::archive::{Base, Segment};

use crate::archive::{Stored, segment_name, unless_lost};
use crate::chain::has_reached;
use crate::{Archive, ArchiveError, Point};

/// A summary gives up after this many damaged segments.
const LOST_MAX: usize = 100;

/// What one incarnation of the archive covers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IncarnationSummary {
    /// The incarnation's number.
    pub number: u64,
    /// The ID of the cluster that wrote it; 0 if the incarnation's record is lost.
    pub cluster_id: u64,
    /// The incarnation and point that the cluster was restored from, if it began from this archive.
    pub origin: Option<(u64, Point)>,
    /// The retained history, oldest first. Consecutive stretches are separated by a gap.
    pub stretches: Vec<Stretch>,
}

/// A part of the history in which every point can be restored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stretch {
    /// The first revision, and the earliest time that can be requested.
    pub first: Point,
    /// The last revision, and the latest time that can be requested.
    pub last: Point,
    /// The number of bases.
    pub bases: u64,
    /// The number of segments.
    pub segments: u64,
    /// The stored size of the bases and segments.
    pub bytes: u64,
}

impl Archive {
    /// Returns what each incarnation covers, oldest first. Lists all objects but reads only a few, so it detects
    /// missing objects but not damaged ones.
    ///
    /// # Errors
    /// Fails on an object store error, or if an object needs a different encryption key or release.
    pub async fn summary(&self) -> Result<Vec<IncarnationSummary>, ArchiveError> {
        let mut incarnations = Vec::new();
        for number in 1..=self.last_incarnation().await? {
            let incarnation = unless_lost(self.incarnation(number).await)?.unwrap_or_default();
            let origin = incarnation.origin.filter(|origin| !origin.founders.is_empty());
            let origin = origin.map(|origin| (origin.incarnation, origin.point.unwrap_or_default().into()));
            incarnations.push(IncarnationSummary {
                number,
                cluster_id: incarnation.cluster_id,
                origin,
                stretches: self.stretches(number).await?,
            });
        }
        Ok(incarnations)
    }

    async fn stretches(&self, incarnation: u64) -> Result<Vec<Stretch>, ArchiveError> {
        let bases: Vec<Base> = self.whole_bases(incarnation).await?.try_collect().await?;
        let mut stretches = Vec::<Stretch>::new();
        let last = self.last_segment(incarnation).await?;
        // All segments from the current base up to `present` exist. The current stretch ends at `reached`.
        let mut present = 0;
        let mut reached = Stored::<Segment>::default();
        for base in bases.iter().rev() {
            if unless_lost(self.find_parts(base).await)?.is_none() {
                continue;
            }
            if base.segment > present {
                let missing = self.first_missing(incarnation, base.segment..=last).await?;
                if let Some(number) = missing {
                    tracing::warn!(name = segment_name(incarnation, number), "a segment of the archive is missing");
                }
                present = missing.map_or(last, |number| number - 1);
            }
            let is_inside = base.segment <= reached.message.number;
            let end = if is_inside { reached.clone() } else { self.end_of_chain(base, present).await? };
            let Segment { number, to, as_of_ms, bytes_before, .. } = end.message;
            if !has_reached(to.unwrap_or_default(), base.to.unwrap_or_default()) {
                continue;
            }
            if number != reached.message.number {
                stretches.push(Stretch {
                    first: first_point(base),
                    last: Point { clock_ms: as_of_ms, ..to.unwrap_or_default().into() },
                    bases: 0,
                    segments: number.saturating_sub(base.segment - 1),
                    bytes: bytes_before.saturating_add(end.bytes).saturating_sub(base.segment_bytes_before),
                });
            }
            let stretch = stretches.last_mut().expect("no chain ends at segment 0");
            (stretch.bases, stretch.bytes) = (stretch.bases + 1, stretch.bytes.saturating_add(base.bytes));
            // If a clock has jumped back, ignore the base's creation time, which may come from a clock that was ahead.
            let made_ms = if end.message.clock_jumps.is_empty() { base.made_ms } else { 0 };
            stretch.last.clock_ms = stretch.last.clock_ms.max(made_ms);
            reached = end;
        }
        Ok(stretches)
    }

    /// Returns the last segment up to `number` that continues `base` without a gap. The result omits the segment's
    /// changes.
    async fn end_of_chain(&self, base: &Base, mut number: u64) -> Result<Stored<Segment>, ArchiveError> {
        let mut lost = 0;
        while number >= base.segment {
            let read = self.segment(base.incarnation, number).await;
            let is_cold = read.as_ref().is_err_and(ArchiveError::is_cold);
            match if lost < LOST_MAX || is_cold { unless_lost(read)? } else { Some(read?) } {
                // If this segment is in cold storage, so are the older ones.
                None if is_cold => break,
                Some(end) if end.message.since < base.segment => return Ok(end.without_changes()),
                Some(end) => number = end.message.since.min(number) - 1,
                None => (number, lost) = (number - 1, lost + 1),
            }
        }
        Ok(Stored {
            message: Segment { number: base.segment - 1, to: base.from, ..Segment::default() },
            ..Stored::default()
        })
    }
}

/// Returns the first point that a base can restore.
pub(crate) fn first_point(base: &Base) -> Point {
    Point { clock_ms: base.made_ms, ..base.to.unwrap_or_default().into() }
}
