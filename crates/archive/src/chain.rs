//! Reads the segments after a base in order, and checks that each one follows on from the previous one.

use std::pin::Pin;

use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, stream};
use tailwater_api::archive::{ArchivePoint, Base, JournalEntry, Segment};
use tailwater_model::Event;

use crate::archive::{READS_MAX, Stored, damaged, folder, segment_name};
use crate::{Archive, ArchiveError, Damage};

type Reads<'a> = Pin<Box<dyn Stream<Item = Result<Stored<Segment>, ArchiveError>> + 'a>>;

/// The segments of one incarnation, starting from a base.
pub(crate) struct Chain<'a> {
    reads: Reads<'a>,
    /// The end of the last segment that was read.
    pub(crate) point: ArchivePoint,
    /// The time of the last segment that was read; 0 if none has been read yet.
    pub(crate) as_of_ms: u64,
    previous: Option<Bytes>,
    /// The name that the segment following the last one would have.
    beyond: String,
}

/// The next item in a chain.
pub(crate) enum Link {
    /// A segment's events and metadata journal entries, both in order.
    Changes(Vec<Event>, Vec<JournalEntry>),
    /// Changes are missing here.
    Gap,
    End,
}

impl<'a> Chain<'a> {
    pub(crate) async fn after(archive: &'a Archive, base: &Base) -> Result<Self, ArchiveError> {
        let incarnation = base.incarnation;
        let last = archive.last(&folder(incarnation, "segments"), base.segment - 1).await?;
        let before = base.segment - 1;
        let reads = stream::iter(base.segment..=last).map(move |number| {
            archive.set_progress("reading segments", number - before, last - before);
            archive.segment(incarnation, number)
        });
        let point = base.from.unwrap_or_default();
        let beyond = segment_name(incarnation, last.saturating_add(1));
        Ok(Self { reads: Box::pin(reads.buffered(READS_MAX)), point, as_of_ms: 0, previous: None, beyond })
    }

    pub(crate) async fn next(&mut self) -> Result<Link, ArchiveError> {
        let Some(read) = self.reads.next().await else { return Ok(Link::End) };
        let Stored { message: segment, digest, .. } = read?;
        let name = segment_name(segment.incarnation, segment.number);
        let is_gap = segment.since == segment.number;
        let is_linked = self.previous.as_ref().is_none_or(|previous| *previous == segment.previous);
        if !(is_gap || is_linked && segment.from == Some(self.point)) {
            return Err(damaged(&name, Damage::Foreign));
        }
        let events = events(&name, segment.events)?;
        self.point = segment.to.unwrap_or_default();
        self.as_of_ms = segment.as_of_ms;
        self.previous = Some(digest);
        Ok(if is_gap { Link::Gap } else { Link::Changes(events, segment.entries) })
    }

    /// Returns the error for a chain that ends before a point that another object refers to.
    pub(crate) fn missing(&self) -> ArchiveError {
        damaged(&self.beyond, Damage::Missing)
    }

    /// Skips an unusable segment so that the chain can continue.
    pub(crate) async fn skip(&mut self) -> Result<bool, ArchiveError> {
        let Some(read) = self.reads.next().await else { return Ok(false) };
        let Stored { message, digest, .. } = read?;
        self.point = message.to.unwrap_or_default();
        self.previous = Some(digest);
        Ok(true)
    }
}

/// Whether `point` includes all events and metadata journal entries up to `wanted`.
pub(crate) fn has_reached(point: ArchivePoint, wanted: ArchivePoint) -> bool {
    point.revision >= wanted.revision && point.entries >= wanted.entries
}

/// Decodes the events of the object `name`.
pub(crate) fn events(name: &str, rows: Vec<Bytes>) -> Result<Vec<Event>, ArchiveError> {
    let events: Result<_, _> = rows.into_iter().map(Event::from_row).collect();
    events.map_err(|_| damaged(name, Damage::Changed("an event can't be decoded")))
}
