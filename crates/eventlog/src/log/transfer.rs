//! Reads the live keys in storage order: `base` by key, and then `log` by revision.
//!
//! Only versions up to the transfer's first revision are sent. The reader gets all later ones from the tail.
//!
//! Rows may be merged into the base between two chunks, or the transfer may resume at a member with a higher merge
//! point. The unsent revisions up to the new merge point are then also read in key order. So a transfer doesn't need to
//! pause merging, and never has to restart.

use bytes::Bytes;
use tailwater_model::{Event, KeyRange, Revision, StoredChunk, TransferPoint, stride};

use super::{Generation, StorageError, format, live};

/// Looking up one key takes about as long as scanning this many records. If live keys are sparser than that, they are
/// looked up individually.
const RECORDS_PER_LOOKUP: i64 = 4;

/// The rows that were read, and the point at which to continue.
type Read = (Vec<Bytes>, TransferPoint);

/// The set of revisions at which the live keys of a range were last changed. It is built in one walk of the index,
/// because looking up each row in the index would take a third of a transfer's time. If a key changes later, its new
/// revision is never in this set.
pub(crate) struct LiveRevisions {
    range: KeyRange,
    /// The range of revisions that `bits` covers. The start is exclusive and the end is inclusive.
    span: (Revision, Revision),
    bits: Vec<u64>,
}

impl LiveRevisions {
    fn find(log: &Generation, range: &KeyRange, (after, to): (Revision, Revision)) -> Self {
        // Read the revision first. The tree may then contain unwritten events above `at`, but it has all events up to
        // `at`.
        let at = log.state().revision;
        let tree = log.tree.lock().clone();
        let mut live = Self { range: range.clone(), span: (after, to), bits: Vec::new() };
        live.bits.resize(live.place(to).map_or(0, |(word, _)| word + 1), 0);
        for version in tree.range(range).filter_map(|(_, history, _)| history.live_at(at)) {
            if let Some((word, bit)) = live.place(version.revision) {
                live.bits[word] |= bit;
            }
        }
        live
    }

    fn place(&self, revision: Revision) -> Option<(usize, u64)> {
        let number = usize::try_from(revision.0 - self.span.0.0 - 1).ok().filter(|_| revision <= self.span.1)?;
        Some((number / 64, 1 << (number % 64)))
    }

    fn has(&self, revision: Revision) -> bool {
        self.place(revision).is_some_and(|(word, bit)| self.bits[word] & bit != 0)
    }

    fn covers(&self, range: &KeyRange, (after, to): (Revision, Revision)) -> bool {
        self.range == *range && self.span.0 <= after && to <= self.span.1
    }
}

impl Generation {
    /// Returns about `bytes_max` bytes of the live keys of `range` that were last changed at or below `begun`.
    /// The caller keeps `live` from one chunk to the next.
    pub(crate) fn transfer(
        &self,
        range: &KeyRange,
        begun: Revision,
        from: &TransferPoint,
        bytes_max: usize,
        live: &mut Option<LiveRevisions>,
    ) -> Result<StoredChunk, StorageError> {
        // Revision 1 has no record.
        let sent_to = from.sent_to.max(Revision(1));
        let merge_point = self.state().merge_point;
        let by_key = |to, after| self.read_by_key(range, (sent_to, to), after, bytes_max);
        let (rows, next) = match &from.keys {
            _ if sent_to >= begun => (Vec::new(), TransferPoint { sent_to, keys: None }),
            Some((to, after)) => by_key(*to, Some(after))?,
            None if self.has_few_keys(range, sent_to.max(merge_point), begun) => by_key(begun, None)?,
            None if merge_point > sent_to => by_key(merge_point.min(begun), None)?,
            None => {
                let span = (sent_to, begun);
                live.take_if(|live| !live.covers(range, span));
                let live = live.get_or_insert_with(|| LiveRevisions::find(self, range, span));
                let read = self.read_by_revision(live, span, bytes_max);
                // A merge into the base also leaves a gap, so rule that out before reporting corruption.
                if self.is_whole_after(sent_to)? { read? } else { (Vec::new(), from.clone()) }
            }
        };
        let next = Some(next).filter(|next| next.sent_to < begun);
        Ok(StoredChunk { rows, next, reached: self.state().revision })
    }

    /// Whether most records above `after` and up to `to` are known to be superseded or outside the range.
    fn has_few_keys(&self, range: &KeyRange, after: Revision, to: Revision) -> bool {
        let keys = i64::try_from(self.tree.lock().count_live(range)).unwrap_or(i64::MAX);
        keys < (to.0 - after.0) / stride(self.has_jumps()) / RECORDS_PER_LOOKUP
    }

    fn read_by_key(
        &self,
        range: &KeyRange,
        (sent_to, to): (Revision, Revision),
        after: Option<&Bytes>,
        bytes_max: usize,
    ) -> Result<Read, StorageError> {
        let chunk = live::read(self, range, after, sent_to.next()..=to, bytes_max, None)?;
        let next = match chunk.resume_after {
            Some(key) => TransferPoint { sent_to, keys: Some((to, key)) },
            None => TransferPoint { sent_to: to, keys: None },
        };
        Ok((chunk.events.iter().map(|event| event.to_row().into()).collect(), next))
    }

    /// Scans whole records, and keeps the rows that are live according to the index.
    fn read_by_revision(
        &self,
        live: &LiveRevisions,
        (sent_to, to): (Revision, Revision),
        bytes_max: usize,
    ) -> Result<Read, StorageError> {
        let mut rows = Vec::new();
        let mut bytes = 0;
        let mut last = sent_to;
        let mut scan = self.scan((sent_to.next(), 0), to).after(sent_to);
        let sent_to = loop {
            let Some(((revision, sub), row)) = scan.next_row()? else { break to };
            if bytes >= bytes_max.max(1) && revision != last {
                break last;
            }
            bytes += row.len();
            last = revision;
            if live.has(revision) {
                rows.push((format::read_log_row(revision, sub, row.clone())?, row));
            }
        };
        let at = self.state().revision;
        let is_live = |event: &Event| {
            let version = self.tree.lock().get(event.key()).and_then(|history| history.live_at(at).copied());
            live.range.contains(event.key()) && version.is_some_and(|version| version.is_of(event))
        };
        let mut kept = Vec::with_capacity(rows.len());
        for record in rows.chunk_by(|(one, _), (next, _)| one.revision() == next.revision()) {
            let live_rows = record.iter().filter(|(event, _)| record.len() == 1 || is_live(event));
            kept.extend(live_rows.map(|(_, row)| row.clone()));
        }
        Ok((kept, TransferPoint { sent_to, keys: None }))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

    use std::sync::Arc;

    use super::*;
    use crate::log::tests::Writer;

    /// The second member has the same events, and takes over after `chunks` chunks. Both have folded to their own points.
    #[test]
    fn a_transfer_resumes_at_a_member_that_has_merged_more_or_less() {
        for (jumps, merged) in [false, true].into_iter().flat_map(|jumps| [(jumps, [0, 40]), (jumps, [30, 5])]) {
            let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
            let members = [0, 1].map(|at| {
                let mut writer = Writer { jumps, ..Writer::open(dirs[at].path()) };
                writer.mixed(80);
                writer.record(&[], Some(writer.log.state().revision.0 - 5));
                for _ in 0..merged[at] {
                    writer.log.merge_step(1).unwrap();
                }
                writer.log
            });
            let (all, begun) = (KeyRange::all(), members[0].state().revision);
            for chunks in 0..30 {
                let (mut events, mut next, mut read) = (Vec::new(), Some(TransferPoint::default()), 0);
                let mut live = None;
                while let Some(from) = next {
                    let chunk = members[usize::from(read >= chunks)]
                        .current()
                        .transfer(&all, begun, &from, 300, &mut live)
                        .unwrap();
                    events.extend(chunk.rows.into_iter().map(|row| Arc::new(Event::from_row(row).unwrap())));
                    (next, read) = (chunk.next, read + 1);
                }
                events.sort_by(|one, other| one.key().cmp(other.key()));
                assert_eq!(events, members[0].live(&all, None, usize::MAX, None).unwrap().events, "after {chunks}");
            }
        }
    }
}
