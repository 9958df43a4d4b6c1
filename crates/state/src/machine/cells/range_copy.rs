//! Reports what a cell holds of a range, so that the home can compare the two copies of a move.
//!
//! The digest is a sum of one hash per key. So a report can be brought up to date by visiting only the keys that have
//! changed, and the pause of a move doesn't depend on the size of the range.

use bytes::Bytes;
use sha2::{Digest as _, Sha256};
use tailwater_api::cells::{CopyReport, Span};
use tailwater_eventlog::{KeyIndex, KeyMeta};
use tailwater_model::{KeyRange, Revision};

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
    #[doc(hidden)]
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
        let size = |meta: &KeyMeta| meta.key.len() + self.index.value_bytes(&meta.key).unwrap_or(0);
        report.bytes += keys.iter().map(size).sum::<usize>() as u64;
    }

    /// Brings a complete report up to this snapshot. `changed` must list each key that has had an event since, once.
    pub fn update(&self, report: &mut CopyReport, changed: impl IntoIterator<Item = Bytes>) {
        let mut digest = decoded(&report.digest);
        for key in changed {
            if let Some(before) = self.index.get_shared(&key, Revision(report.revision)) {
                digest = digest.wrapping_sub(hash(&before));
                report.keys = report.keys.saturating_sub(1);
            }
            if let Some(now) = self.index.get_shared(&key, self.revision) {
                digest = digest.wrapping_add(hash(&now));
                report.keys += 1;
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
