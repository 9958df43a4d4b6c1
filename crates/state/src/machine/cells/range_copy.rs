//! Reports what a cell holds of a range, so that the home can compare the two copies of a move.
//!
//! The digest is a sum of one hash per key. So a report can be brought up to date by visiting only the keys that have
//! changed, and the pause of a move doesn't depend on the size of the range.

use bytes::Bytes;
use sha2::{Digest as _, Sha256};
use tailwater_api::cells::{Contents, CopyReport, Span};
use tailwater_eventlog::{KeyIndex, KeyMeta, counted_bytes};
use tailwater_model::{KeyRange, Lock, Revision};

use crate::machine::Machine;

/// A snapshot of a cell's key index, which can be read on any thread.
#[derive(Debug)]
pub struct RangeCopy {
    index: KeyIndex,
    /// The cell's revision in the snapshot.
    pub revision: Revision,
    /// The snapshot can't be read below this revision.
    pub compacted: Revision,
    step: u64,
    is_sealed: bool,
}

impl Machine {
    /// Takes a snapshot of the key index, together with the step of the move that it belongs to.
    pub fn range_copy(&self) -> RangeCopy {
        RangeCopy {
            index: self.index.snapshot(),
            revision: self.state.revision,
            compacted: self.state.compacted,
            step: self.table().map_or(0, |table| table.message().step),
            is_sealed: self.is_sealed(),
        }
    }
}

impl RangeCopy {
    /// Returns a report that covers no key of `span` yet.
    #[must_use]
    pub fn begin(&self, span: &Span) -> CopyReport {
        CopyReport {
            step: self.step,
            revision: self.revision.0,
            digest: encoded(0),
            rest: Some(span.start.clone()),
            is_sealed: self.is_sealed,
            ..CopyReport::default()
        }
    }

    /// Adds up to `keys_max` more keys to an incomplete report, as they were at the report's revision.
    pub fn extend(&self, report: &mut CopyReport, span: &Span, keys_max: usize) {
        let Some(start) = report.rest.take() else { return };
        let rest = KeyRange::from(&Span { start, end: span.end.clone() });
        let mut keys = self.index.range(&rest, Revision(report.revision), keys_max + 1);
        if keys.len() > keys_max {
            report.rest = keys.pop().map(|first_left| first_left.key);
        }
        report.digest = encoded(keys.iter().map(hash).fold(decoded(&report.digest), u128::wrapping_add));
        report.keys += keys.len() as u64;
        let contents = report.contents.get_or_insert_default();
        for meta in &keys {
            let value_bytes = self.index.value_bytes(&meta.key).unwrap_or(0);
            report.bytes += counted_bytes(meta.key.len(), value_bytes);
            contents.delete_bytes += counted_bytes(meta.key.len(), 0);
            contents.largest_bytes = contents.largest_bytes.max((meta.key.len() + value_bytes) as u64);
            count_lock(contents, meta, 1);
        }
    }

    /// Returns a report from which this snapshot can continue, if `report` is one, or its keys haven't changed.
    #[must_use]
    pub fn resume(&self, report: CopyReport, span: &Span) -> Option<CopyReport> {
        let made_at = Revision(report.revision);
        if made_at >= self.compacted {
            return (made_at <= self.revision).then_some(report);
        }
        let end = report.rest.as_ref().unwrap_or(&span.end).clone();
        let covered = KeyRange::from(&Span { start: span.start.clone(), end });
        // Without a later put, a delete would show in the count.
        let is_unchanged = self.count(&covered) == report.keys && !self.index.has_live_after(&covered, made_at);
        is_unchanged.then_some(CopyReport { revision: self.revision.0, ..report })
    }

    /// Brings a complete report up to this snapshot. `changed` must list each key that has had an event since, once.
    /// The sizes stay as they were.
    pub fn update(&self, report: &mut CopyReport, changed: impl IntoIterator<Item = Bytes>) {
        let mut digest = decoded(&report.digest);
        let contents = report.contents.get_or_insert_default();
        for key in changed {
            if let Some(before) = self.index.get_shared(&key, Revision(report.revision)) {
                digest = digest.wrapping_sub(hash(&before));
                report.keys = report.keys.saturating_sub(1);
                count_lock(contents, &before, -1);
            }
            if let Some(now) = self.index.get_shared(&key, self.revision) {
                digest = digest.wrapping_add(hash(&now));
                report.keys += 1;
                count_lock(contents, &now, 1);
            }
        }
        report.digest = encoded(digest);
        report.step = self.step;
        report.revision = self.revision.0;
        report.is_sealed = self.is_sealed;
    }

    /// Counts the cell's keys in `range`.
    #[must_use]
    pub fn count(&self, range: &KeyRange) -> u64 {
        self.index.count(range, self.revision) as u64
    }

    /// Returns the size of the keys and values that were put into `range` after revision `since`.
    #[must_use]
    pub fn bytes_put(&self, range: &KeyRange, since: Revision) -> u64 {
        self.index.bytes_put(range, since)
    }
}

fn count_lock(contents: &mut Contents, meta: &KeyMeta, change: i64) {
    let count = match Lock::of(&meta.key, meta.lease) {
        Some(Lock::ReadWrite) => &mut contents.read_write_locks,
        Some(_) => &mut contents.locks,
        None => return,
    };
    *count = count.saturating_add_signed(change);
}

/// A key's create revision and version identify its value, so the value needn't be read.
fn hash(meta: &KeyMeta) -> u128 {
    let mut hasher = Sha256::new();
    for number in [meta.create_revision.0, meta.version, meta.lease.0] {
        hasher.update(number.to_le_bytes());
    }
    hasher.update(&meta.key);
    decoded(&hasher.finalize())
}

fn encoded(digest: u128) -> Bytes {
    Bytes::copy_from_slice(&digest.to_le_bytes())
}

fn decoded(digest: &[u8]) -> u128 {
    digest.first_chunk().copied().map_or(0, u128::from_le_bytes)
}

#[cfg(test)]
mod tests {
    use tailwater_model::{Envelope, EventKind, LeaseId};

    use super::*;

    fn write_and_compact(copy: &mut RangeCopy, kind: EventKind, key: &str) {
        let revision = copy.revision.next();
        let envelope =
            Envelope { kind, revision, sub: 0, create_revision: revision, version: 1, lease: LeaseId(0), prev: None };
        copy.index.insert_envelope(key.as_bytes(), &envelope, 0);
        copy.index.compact_step(revision, 100);
        copy.revision = revision;
        copy.compacted = revision;
    }

    #[test]
    fn a_report_outlasts_a_compaction_only_if_its_keys_are_unchanged() {
        use EventKind::{Delete, Put};
        let span = Span { start: "a".into(), end: "z".into() };
        for (writes, is_kept) in [
            (&[(Put, "z")][..], true),
            (&[(Delete, "c")], true),
            (&[(Put, "a")], false),
            (&[(Delete, "b")], false),
            (&[(Delete, "b"), (Put, "bb")], false),
        ] {
            let index = KeyIndex::default();
            let mut copy =
                RangeCopy { index, revision: Revision(1), compacted: Revision(0), step: 1, is_sealed: false };
            for key in ["a", "b", "c"] {
                write_and_compact(&mut copy, Put, key);
            }
            let mut report = copy.begin(&span);
            copy.extend(&mut report, &span, 2);
            for (kind, key) in writes {
                write_and_compact(&mut copy, *kind, key);
            }
            assert_eq!(copy.resume(report, &span).is_some(), is_kept, "{writes:?}");
        }
    }
}
