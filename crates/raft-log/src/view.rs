//! The read side of the raft log.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use metrics::gauge;
use parking_lot::Mutex;
use raft::eraftpb::{Entry, HardState};
use tailwater_model::TermTable;

use super::disk::DiskFile;
use super::format::{LogPoint, Record, check_record, decode_record, entry_bytes};
use super::metrics::RECENT_BYTES;
use super::{RaftLogConfig, RaftLogError};

/// Approximate malloc overhead per allocation: the header plus size rounding.
const ALLOCATION_BYTES: usize = 16;

/// A byte range in a segment. It contains the entries from `first_index` up to the start of the next `Place`, and may
/// also contain other records.
#[derive(Clone, Copy, Debug)]
pub(super) struct Place {
    pub(super) first_index: u64,
    pub(super) sequence: u64,
    pub(super) start: u64,
    pub(super) end: u64,
}

/// One file of the log.
#[derive(Clone)]
pub(super) struct Segment {
    pub(super) name: String,
    pub(super) file: Arc<dyn DiskFile>,
    pub(super) salt: u64,
    pub(super) bytes: u64,
    /// The log's next index when this segment was created. Earlier segments have no entries from this index onwards.
    pub(super) first_index: u64,
}

/// The state behind [`RaftLogView`].
///
/// Invariants: `trim.index <= written <= last.index`; places are sorted by index and by (sequence, start); each index
/// in `trim.index + 1 ..= written` is covered by a place, and each above `written` is in `recent`.
pub(super) struct Shared {
    pub(super) trim: LogPoint,
    pub(super) last: LogPoint,
    /// The last staged entry that has also been written to the files.
    pub(super) written: u64,
    /// The index most recently written to the files. A staged entry may already have replaced that entry.
    pub(super) filed: u64,
    pub(super) hard_state: HardState,
    pub(super) places: Vec<Place>,
    pub(super) segments: BTreeMap<u64, Segment>,
    /// The first index and the term of each run of entries with the same term, sorted.
    pub(super) runs: Vec<LogPoint>,
    /// Terms of entries below `trim`. May also cover later entries, if the state is ahead of the log.
    pub(super) earlier: TermTable,
    /// A contiguous run of the newest entries, ending at `last`.
    recent: VecDeque<Entry>,
    /// Memory used by `recent`, including overhead. Small entries are mostly overhead, so counting only their data
    /// wouldn't limit memory use.
    pub(super) recent_bytes: usize,
    recent_bytes_max: usize,
    /// Records within this many bytes of each other share one `Place`, and are found by scanning its byte range.
    place_bytes: u64,
    /// Entries up to this index are rarely or never read again.
    released: u64,
}

impl Shared {
    pub(super) fn new(config: &RaftLogConfig) -> Self {
        Self {
            trim: LogPoint::default(),
            last: LogPoint::default(),
            written: 0,
            filed: 0,
            hard_state: HardState::default(),
            places: Vec::new(),
            segments: BTreeMap::new(),
            runs: Vec::new(),
            earlier: TermTable::default(),
            recent: VecDeque::new(),
            recent_bytes: 0,
            recent_bytes_max: config.recent_bytes_max,
            place_bytes: config.place_bytes,
            released: 0,
        }
    }

    /// Returns the term for an index in `trim.index ..= last.index`.
    pub(super) fn term(&self, index: u64) -> Result<u64, RaftLogError> {
        if index == self.trim.index {
            return Ok(self.trim.term);
        }
        self.check_range(index, index)?;
        let run = self.runs.partition_point(|run| run.index <= index);
        assert!(run > 0, "every index in the log must have a known term");
        Ok(self.runs[run - 1].term)
    }

    fn check_range(&self, low: u64, last: u64) -> Result<(), RaftLogError> {
        if low <= self.trim.index {
            return Err(RaftLogError::Compacted { first_index: self.trim.index + 1 });
        }
        if last > self.last.index {
            return Err(RaftLogError::Unavailable { last_index: self.last.index });
        }
        Ok(())
    }

    /// Records the entries' terms and updates `last`. Drops the terms of conflicting entries.
    pub(super) fn extend_terms(&mut self, entries: &[Entry]) {
        let Some(first) = entries.first() else { return };
        let kept = self.runs.partition_point(|run| run.index < first.index);
        self.runs.truncate(kept);
        for entry in entries {
            if self.runs.last().is_none_or(|run| run.term != entry.term) {
                self.runs.push(LogPoint { index: entry.index, term: entry.term });
            }
            self.last = LogPoint { index: entry.index, term: entry.term };
        }
    }

    fn stage(&mut self, entries: &[Entry]) {
        let Some(first) = entries.first() else { return };
        assert!(
            self.trim.index < first.index && first.index <= self.last.index + 1,
            "staged entries begin at {}, the log is ({}, {}]",
            first.index,
            self.trim.index,
            self.last.index
        );
        assert!(
            entries.windows(2).all(|pair| pair[0].index + 1 == pair[1].index),
            "staged entries must be consecutive"
        );
        while self.recent.back().is_some_and(|entry| entry.index >= first.index) {
            let dropped = self.recent.pop_back().expect("just seen");
            self.recent_bytes -= held_bytes(&dropped);
        }
        self.written = self.written.min(first.index - 1);
        self.extend_terms(entries);
        for entry in entries {
            self.recent_bytes += held_bytes(entry);
            self.recent.push_back(entry.clone());
        }
    }

    /// Records that the writer has written these entries, which end a batch, to the files.
    pub(super) fn on_written(&mut self, entries: &[Entry]) {
        // Entries that were overwritten while they waited for the writer are in the files, but not in the log.
        let held = entries.iter().rev().find(|entry| self.term(entry.index).is_ok_and(|term| term == entry.term));
        if let Some(held) = held {
            self.written = self.written.max(held.index);
        }
        self.evict();
    }

    fn evict(&mut self) {
        while let Some(oldest) = self.recent.front() {
            // The oldest entry doesn't count toward the limit. Otherwise a huge entry would have to be read back from
            // disk as soon as it commits.
            let fits = self.recent_bytes - held_bytes(oldest) < self.recent_bytes_max;
            let needed = oldest.index > self.written || (oldest.index > self.trim.index.max(self.released) && fits);
            if needed {
                break;
            }
            let oldest = self.recent.pop_front().expect("just seen");
            self.recent_bytes -= held_bytes(&oldest);
        }
    }

    /// Records the location of a batch whose last entry is `last_index`.
    pub(super) fn add_place(&mut self, place: Place, last_index: u64) {
        let kept = self.places.partition_point(|old| old.first_index < place.first_index);
        let conflicts = self.filed >= place.first_index;
        self.filed = last_index;
        self.places.truncate(kept);
        match self.places.last_mut() {
            Some(old) if !conflicts && old.sequence == place.sequence && place.end - old.start <= self.place_bytes => {
                old.end = place.end;
            }
            _ => self.places.push(place),
        }
    }

    /// The oldest segment that is needed for the entries above `index`.
    pub(super) fn needed_above(&self, index: u64) -> u64 {
        let begun = self.segments.iter().rev().find(|(_, segment)| segment.first_index <= index + 1);
        begun.map_or(0, |(sequence, _)| *sequence)
    }

    /// Drops the bookkeeping for entries up to `trim`.
    pub(super) fn trim_to(&mut self, trim: LogPoint) {
        let covering = self.places.partition_point(|place| place.first_index <= trim.index + 1);
        if covering > 1 {
            self.places.drain(..covering - 1);
        }
        self.keep_terms(trim.index);
        let run = self.runs.partition_point(|run| run.index <= trim.index + 1);
        if run > 1 {
            self.runs.drain(..run - 1);
        }
        self.trim = trim;
        self.evict();
    }

    /// Drops all entries. The log continues after `point`.
    pub(super) fn reset(&mut self, point: LogPoint) {
        self.trim = point;
        self.last = point;
        self.written = point.index;
        self.reset_files(point);
        self.runs.clear();
        self.recent.clear();
        self.recent_bytes = 0;
    }

    /// Forgets the locations of all written entries. The files continue after `point`.
    pub(super) fn reset_files(&mut self, point: LogPoint) {
        self.filed = point.index;
        self.places.clear();
    }

    /// Returns the cached entries starting at `low`, or `None` if that entry isn't in memory.
    fn recent_from(&self, low: u64, high: u64, bytes_max: u64) -> Option<Vec<Entry>> {
        let first = self.recent.front()?.index;
        let skipped = usize::try_from(low.checked_sub(first)?).ok()?;
        let mut taken = Taken::new(bytes_max);
        for entry in self.recent.iter().skip(skipped).take_while(|entry| entry.index < high) {
            if !taken.fits(entry) {
                break;
            }
            taken.entries.push(entry.clone());
        }
        Some(taken.entries)
    }
}

/// Memory used by an entry: the struct, its two buffers, and the allocator's overhead for each buffer.
fn held_bytes(entry: &Entry) -> usize {
    size_of::<Entry>() + entry.context.len() + entry.data.len() + 2 * ALLOCATION_BYTES
}

/// Collects entries up to a byte limit. The first entry is always accepted.
struct Taken {
    entries: Vec<Entry>,
    bytes: u64,
    bytes_max: u64,
}

impl Taken {
    fn new(bytes_max: u64) -> Self {
        Self { entries: Vec::new(), bytes: 0, bytes_max }
    }

    fn fits(&mut self, entry: &Entry) -> bool {
        self.bytes = self.bytes.saturating_add(entry_bytes(entry) as u64);
        self.entries.is_empty() || self.bytes <= self.bytes_max
    }
}

/// A view of the log for the thread that drives raft. It sees staged entries immediately. Clones share the log.
///
/// A lock guards the bookkeeping and is never held during a file read.
#[derive(Clone)]
pub struct RaftLogView {
    pub(super) shared: Arc<Mutex<Shared>>,
}

impl RaftLogView {
    /// Makes entries visible to readers. They are *accepted*, but not yet written. Existing entries from the first new
    /// index onwards are dropped. Staged entries stay in memory, whatever their size, until the writer has
    /// [appended](super::RaftLog::append) them, so the caller must limit the writer's backlog.
    ///
    /// # Panics
    /// Panics if the entries aren't consecutive, leave a gap after the last index, or start at or below the trim point.
    pub fn stage(&self, entries: &[Entry]) {
        self.shared.lock().stage(entries);
    }

    /// Drops all entries and restarts the log after a snapshot. Readers see this immediately. The writer must then call
    /// [`reset_to_snapshot`](super::RaftLog::reset_to_snapshot), in staging order relative to appends.
    pub fn stage_snapshot(&self, point: LogPoint) {
        self.shared.lock().reset(point);
    }

    /// Drops written entries up to `index`. Readers see this immediately. Returns the new trim point for the writer
    /// ([`trim_staged`](super::RaftLog::trim_staged)), or `None` if there is nothing to drop.
    ///
    /// Only the thread that drives raft may call this, and only between calls into raft. Raft reads the log several
    /// times within one call, and needs a consistent view.
    #[must_use]
    pub fn stage_trim(&self, index: u64) -> Option<LogPoint> {
        let mut shared = self.shared.lock();
        if index <= shared.trim.index || index > shared.written {
            return None;
        }
        let point = LogPoint { index, term: shared.term(index).ok()? };
        shared.trim_to(point);
        Some(point)
    }

    /// Allows entries up to `index` to be evicted from memory once they are written. Later reads get them from the
    /// files.
    pub fn release(&self, index: u64) {
        let mut shared = self.shared.lock();
        shared.released = shared.released.max(index);
        shared.evict();
        #[expect(clippy::cast_precision_loss, reason = "a gauge's value")]
        gauge!(RECENT_BYTES).set(shared.recent_bytes as f64);
    }

    /// Whether all entries above `index` are in memory.
    #[must_use]
    pub fn is_cached_above(&self, index: u64) -> bool {
        let shared = self.shared.lock();
        shared.recent.front().map_or(shared.last.index, |oldest| oldest.index - 1) <= index
    }

    /// The first readable index, or the last index plus one if the log is empty.
    #[must_use]
    pub fn first_index(&self) -> u64 {
        self.shared.lock().trim.index + 1
    }

    /// The index of the last entry, including staged entries.
    #[must_use]
    pub fn last_index(&self) -> u64 {
        self.shared.lock().last.index
    }

    /// The most recently appended hard state.
    #[must_use]
    pub fn hard_state(&self) -> HardState {
        self.shared.lock().hard_state.clone()
    }

    /// The total size of all segments in bytes, including trimmed entries that share a segment with live ones.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.shared.lock().segments.values().map(|segment| segment.bytes).sum()
    }

    /// The total size in bytes of the entries above the trim point, accurate to within [`RaftLogConfig::place_bytes`].
    #[must_use]
    pub fn held_bytes(&self) -> u64 {
        self.shared.lock().places.iter().map(|place| place.end - place.start).sum()
    }

    /// Returns the trim point needed to remove all entries up to `index` from disk, or `None` if the newest segment may
    /// still hold some of them.
    pub fn segment_end(&self, index: u64) -> Option<u64> {
        let shared = self.shared.lock();
        let later = shared.segments.values().rev().take_while(|segment| segment.first_index > index);
        later.last().map(|segment| segment.first_index - 1)
    }

    /// Returns the highest index that is followed by at least `bytes` of written entries. If the log is smaller than
    /// that, returns the first index minus one.
    #[must_use]
    pub fn index_below(&self, bytes: u64) -> u64 {
        let shared = self.shared.lock();
        let mut above = 0;
        let enough = shared.places.iter().rev().find(|place| {
            above += place.end - place.start;
            above >= bytes
        });
        enough.map_or(shared.trim.index, |place| (place.first_index - 1).max(shared.trim.index))
    }

    /// Returns the term of the entry at `index`, which may range from the first index minus one to the last index.
    /// Never reads a file.
    ///
    /// # Errors
    /// Fails with `Compacted` if `index` is below that range, or with `Unavailable` if it is above.
    pub fn term(&self, index: u64) -> Result<u64, RaftLogError> {
        self.shared.lock().term(index)
    }

    /// Returns the longest prefix of `low..high` that fits in `bytes_max`, but at least one entry unless the range is
    /// empty. Entries that are no longer in memory are read from the files and verified.
    ///
    /// # Errors
    /// Fails with `Compacted` if entries in the range were trimmed, `Unavailable` if the range extends beyond the log,
    /// and `Io` or `Corrupt` if the files can't be read.
    pub fn entries(&self, low: u64, high: u64, bytes_max: Option<u64>) -> Result<Vec<Entry>, RaftLogError> {
        let bytes_max = bytes_max.unwrap_or(u64::MAX);
        if low >= high {
            return Ok(Vec::new());
        }
        let mut taken = Taken::new(bytes_max);
        loop {
            let next = low + taken.entries.len() as u64;
            let shared = self.shared.lock();
            shared.check_range(next, high - 1)?;
            if next == high {
                return Ok(taken.entries);
            }
            if let Some(recent) = shared.recent_from(next, high, bytes_max.saturating_sub(taken.bytes)) {
                drop(shared);
                for entry in recent {
                    if !taken.fits(&entry) {
                        break;
                    }
                    taken.entries.push(entry);
                }
                return Ok(taken.entries);
            }
            let (place, limit, segment) = shared.place_of(next);
            drop(shared);
            let full = read_place(&segment, place, next, limit.min(high), &mut taken)?;
            if full || low + taken.entries.len() as u64 == high {
                return Ok(taken.entries);
            }
        }
    }
}

impl Shared {
    /// Returns the `Place` that contains `index`, the first index after that `Place`, and its segment.
    fn place_of(&self, index: u64) -> (Place, u64, Segment) {
        let after = self.places.partition_point(|place| place.first_index <= index);
        assert!(after > 0 && index <= self.written, "entry {index} is neither in memory nor in a file");
        let place = self.places[after - 1];
        // A `Place` ends where the next one starts. Any later entries in it have been overwritten.
        let limit = self.places.get(after).map_or(self.written + 1, |next| next.first_index.min(self.written + 1));
        let segment = self.segments.get(&place.sequence).expect("a place's segment is held").clone();
        (place, limit, segment)
    }
}

/// Reads entries `low..high` from `place` into `taken`. Returns `true` if `taken` is full.
fn read_place(segment: &Segment, place: Place, low: u64, high: u64, taken: &mut Taken) -> Result<bool, RaftLogError> {
    let len = usize::try_from(place.end - place.start).expect("a place is bounded by a batch's bytes");
    let mut bytes = vec![0; len];
    segment.file.read_at(place.start, &mut bytes).map_err(RaftLogError::io(&segment.name, "read"))?;
    let mut at = 0;
    let mut next = low;
    while at < len && next < high {
        let corrupt = |reason| RaftLogError::corrupt(&segment.name, place.start + at as u64, reason);
        let raw = check_record(&bytes, at, place.start, segment.salt).map_err(corrupt)?;
        let record = decode_record(raw.kind, raw.payload).map_err(corrupt)?;
        if let Record::Batch { entries, .. } = record {
            for entry in entries.into_iter().filter(|entry| low <= entry.index && entry.index < high) {
                if entry.index != next {
                    return Err(corrupt(format!("found entry {}, but expected entry {next}", entry.index)));
                }
                if !taken.fits(&entry) {
                    return Ok(true);
                }
                taken.entries.push(entry);
                next += 1;
            }
        }
        at = raw.end;
    }
    if next < high {
        let reason = format!("entry {next} wasn't found at its recorded location");
        return Err(RaftLogError::corrupt(&segment.name, place.start, reason));
    }
    Ok(false)
}
