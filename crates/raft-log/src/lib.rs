//! The raft log: entries and hard state, stored in append-only segments. It also serves as the write-ahead log for the
//! state.
//!
//! This crate is part of Tailwater's server. Other programs should use `tailwater-client`.
//!
//! The log has two halves. [`RaftLogView`] belongs to the thread that drives raft, and sees *staged* entries
//! immediately. [`RaftLog`] belongs to the log thread, which writes and syncs. Each batch goes through these steps:
//!
//! 1. raft's thread: [`RaftLogView::stage`] (accepted: raft may read the entries, and the leader may send them);
//! 2. log thread: [`RaftLog::append`] with the same entries, in staging order (appended);
//! 3. log thread: [`RaftLog::sync`] (durable: raft may be notified, and a follower may acknowledge).
//!
//! Trimming works the same way: call [`RaftLogView::stage_trim`] between calls into raft, then
//! [`RaftLog::trim_staged`].
//!
//! # Files
//!
//! Segments are named `raft/<sequence>-<first index>.log`, with 16 hex digits for each number. Sequence numbers have no
//! gaps. The first index is one past the log's last entry when the segment was created. Numbers are little endian.
//!
//! A segment starts with a 108-byte header: the magic `TWRFTLOG`; the version (u32, currently 1); u64 fields for the
//! salt, the sequence number, the previous segment's valid length, the hard state (term, vote, commit), the trim point
//! (index, term) and the last entry before this segment (index, term); 12 zero bytes; and a crc32c (u32) of the
//! preceding bytes. The log therefore doesn't need the segments before the trim point. A segment is written and synced
//! under a temporary name (`.new`), so a file with the final name always has a valid header.
//!
//! Records follow without padding: crc32c (u32), payload length (u32), the tag `twr` and a kind byte, and the payload.
//! The checksum covers the salt and the record's offset (16 bytes that aren't stored), then the length, tag and
//! payload. So a block that ends up at the wrong offset, or in the wrong segment, fails its checksum.
//!
//! | kind | payload |
//! |---|---|
//! | 1 batch | flags (u8; 1: hard state follows as term, vote, commit), count (u32), first index (u64), then per entry term (u64), type (u8, raft's number), bytes of context (u32), bytes of data (u32), context, data |
//! | 2 sync mark | offset (u64) in this file below which everything is synced |
//! | 3 trim | index, term (u64 each): entries up to here are no longer needed |
//! | 4 reset | index, term: all entries are dropped, and the log continues after this index (snapshot install) |
//! | 5 seal | sequence and first index (u64 each) of the next segment |
//!
//! A batch that starts at or below the last index replaces the conflicting suffix. If two entries have the same index,
//! the one written later wins.
//!
//! # What is synced and what is not
//!
//! After each sync, the log records the synced offset in two places, without syncing either: a *sync mark* after the
//! synced records, and the `synced` file. Both survive if the process is killed. After a power loss they may be out of
//! date, but they never overstate what was synced.
//!
//! Recovery reads the newest segment up to the first invalid record:
//!
//! * If a mark follows, the record was synced and has since been damaged. Recovery fails with the file and offset,
//!   unless the caller accepts the damage ([`RaftLogConfig::accepts_damage`]).
//! * If the `synced` file points to a later offset, the end of the log has been lost. The same is true if a seal or
//!   that file refers to a missing newer segment, or if the newest segment has lost its header. [`FoundLog::lost`]
//!   reports the lost entries before anything changes on disk.
//! * Otherwise the remainder was never acknowledged: it is a torn write, or zeros (see below). It is discarded, and
//!   [`Recovered::cut`] reports a torn write.
//!
//! After a power loss, the last batch may have been synced even though neither the sync mark nor `synced` shows it. So
//! a member that has discarded or lost anything other than a partly written sync mark checks with its cell before
//! voting. A file named `cut` exists until that check is done. The file is made durable before anything is discarded,
//! and [`RaftLog::settle`] removes it.
//!
//! Recovery may read bytes that exist only in the page cache. When a sync fails, Linux marks the pages as clean and
//! keeps serving them to readers, but they vanish in a power loss. Some file systems don't write them even if the same
//! bytes are written to the same file again. So recovery trusts the newest segment only if `synced` covers its whole
//! length, as it does after [`RaftLog::close`]. Otherwise recovery copies the bytes to a new file, syncs it, and
//! renames it over the segment. Older segments were synced before their successors were created, so all their bytes
//! must be valid.
//!
//! # The small files
//!
//! | file | content |
//! |---|---|
//! | `synced` | the magic `TWRFTSYN`; version (u32, 1); then as u64 salt and sequence of the newest segment, its synced length, last entry (index, term), commit index; crc32c (u32) |
//! | `cut` | last index that was synced and an index that was committed (u64 each), before entries were lost; crc32c (u32). A last index of 2^64 - 1 means unknown. Empty, or zeros, when nothing is known to be lost |
//! | `SEGMENT.CHECKSUM.damaged` | a segment as it was before its damage was accepted. It is never read or removed |
//! | `removed` | empty: this member was removed, and the remaining members know it ([`RaftLog::note_removed`]) |
//! | `left-behind-` and an ID | empty: this member was forced to continue without that member ([`RaftLog::note_left_behind`]) |
//! | `yielded-to-` and an ID | empty: `--force-new-cluster` split this member from that one, whose side continues ([`RaftLog::note_yielded_to`]) |
//!
//! Releases that predate the `synced` file ignore it, and only check whether `cut` exists.
//!
//! # Preallocation and seals
//!
//! Zeros may follow the last record of the newest segment. This space is preallocated so that a sync doesn't have to
//! persist a new file length. Between small batches, the log thread also [writes zeros](RaftLog::write_zeros) into it.
//!
//! A seal is written once the next segment is durable, and lets recovery detect that the newest segment was deleted.
//! The trim point reveals missing segments at the start of the log, and the sequence numbers reveal gaps in between.

mod disk;
mod error;
mod format;
mod left_behind;
pub mod metrics;
mod open;
mod recover;
mod side_files;
mod sim_disk;
mod terms;
#[cfg(test)]
mod tests;
mod view;
mod zeros;

use std::sync::Arc;
use std::time::{Duration, Instant};

use raft::eraftpb::{Entry, HardState};

pub use disk::{Disk, DiskFile, RealDisk};
pub use error::RaftLogError;
pub use format::LogPoint;
pub use open::FoundLog;
pub use recover::{Cut, Lost, Recovered};
pub use sim_disk::{SimDisk, SyncMode};
pub use view::RaftLogView;

use format::{Kind, MARK_BYTES, PAYLOAD_BYTES_SOFT_MAX, SegmentHeader, entry_bytes, put_batch, put_numbers};
use open::create_segment;
use side_files::{Promised, REMOVED, Synced, note, note_recovering, remove_recovering};
use view::{Place, Segment};
use zeros::Zeros;

/// Raft log settings.
#[derive(Clone, Debug)]
pub struct RaftLogConfig {
    /// A new segment is started once the current one reaches this many bytes. Default 64 MiB.
    pub segment_bytes: u64,
    /// Memory limit, in bytes, for recent entries that are cached until they are [released](RaftLogView::release).
    /// Unwritten entries and the oldest cached one are kept even beyond this limit. Default 64 MiB.
    pub recent_bytes_max: usize,
    /// Batches within this many bytes of each other in a segment are indexed and trimmed as a unit. Default 64 KiB.
    pub place_bytes: u64,
    /// Extra delay in each sync. Only tests and experiments set it. Default 0.
    pub sync_delay: Duration,
    /// Bytes to preallocate in the newest segment, so that most syncs don't have to persist a new file length. 0
    /// disables preallocation. Default 4 MiB.
    pub reserved_bytes: u64,
    /// If synced data in the newest segment is damaged, truncate the segment there instead of failing. Default false.
    pub accepts_damage: bool,
    /// Mixed into the checksums of new segments, so that bytes copied from another log or crafted by a client never
    /// pass as valid records. Should be random. Default 0.
    pub salt: u64,
}

impl Default for RaftLogConfig {
    fn default() -> Self {
        Self {
            segment_bytes: 64 << 20,
            recent_bytes_max: 64 << 20,
            place_bytes: 64 << 10,
            sync_delay: Duration::ZERO,
            reserved_bytes: 4 << 20,
            accepts_damage: false,
            salt: 0,
        }
    }
}

/// The write side of the raft log, owned by the log thread.
///
/// Invariants: `synced <= current.bytes`; `trim.index <= last.index`.
pub struct RaftLog {
    disk: Arc<dyn Disk>,
    config: RaftLogConfig,
    view: RaftLogView,
    /// The segment being appended to.
    current: Segment,
    sequence: u64,
    /// Synced length of `current` in bytes. When `dirty` is false, only a sync mark can follow the synced bytes.
    synced: u64,
    dirty: bool,
    /// The offset up to which `current` is preallocated.
    reserved: u64,
    zeros: Zeros,
    unsynced_entries: u64,
    /// The last entry in the files. May lag behind the staged entries.
    last: LogPoint,
    trim: LogPoint,
    hard_state: HardState,
    synced_file: Arc<dyn DiskFile>,
    buffer: Vec<u8>,
    failed: bool,
    metrics: metrics::WriteMetrics,
}

impl RaftLog {
    /// Opens the log, discards invalid bytes at its end, and makes the recovered data durable. An empty directory
    /// becomes an empty log. [`FoundLog`] does the same in two steps.
    ///
    /// # Errors
    /// Fails with `Corrupt` or `Missing` if synced data is damaged or gone and can't be discarded, or with `Io` if a
    /// disk operation fails.
    pub fn open(disk: Arc<dyn Disk>, config: RaftLogConfig) -> Result<(Self, Recovered), RaftLogError> {
        FoundLog::read(disk, config)?.open()
    }

    /// Returns the read side of the raft log.
    #[must_use]
    pub fn view(&self) -> RaftLogView {
        self.view.clone()
    }

    /// Writes a batch. It is *appended* on return, and durable after the next [`sync`](Self::sync). The entries must
    /// already be [staged](RaftLogView::stage), and batches must arrive in staging order. The hard state survives a
    /// crash only if the entries passed with it do, so it never refers to discarded entries.
    ///
    /// # Errors
    /// Fails with `TooLarge`, and writes nothing, if an entry doesn't fit in a record. Fails with `Io` if a disk
    /// operation fails, after which all writes fail with `Failed`.
    ///
    /// # Panics
    /// Panics if the entries leave a gap after the last index, or start at or below the trim point.
    pub fn append(&mut self, entries: &[Entry], hard_state: Option<&HardState>) -> Result<(), RaftLogError> {
        if entries.is_empty() && hard_state.is_none() {
            return Ok(());
        }
        if let Some(first) = entries.first() {
            let trim = self.trim.index;
            let last = self.last.index;
            assert!(
                trim < first.index && first.index <= last + 1,
                "appended entries begin at {}, the log is ({trim}, {last}]",
                first.index
            );
        }
        if let Some(large) = entries.iter().find(|entry| entry_bytes(entry) > u32::MAX as usize / 2) {
            return Err(RaftLogError::TooLarge { index: large.index, bytes: entry_bytes(large) });
        }
        self.guarded(|log| log.append_batch(entries, hard_state))
    }

    /// Makes all appended data durable and returns how long that took, including the artificial delay. Returns
    /// immediately if there is nothing to sync.
    ///
    /// # Errors
    /// Fails with `Io` if a disk operation fails. It is then unknown which data is durable, and all later writes and
    /// syncs fail with `Failed`.
    pub fn sync(&mut self) -> Result<Duration, RaftLogError> {
        self.guarded(Self::sync_and_mark)
    }

    /// Drops entries up to `index` from both the view and the files. Use this only if there are no concurrent readers.
    /// Otherwise, [stage the trim](RaftLogView::stage_trim) on the reader's thread, then call
    /// [`trim_staged`](Self::trim_staged). Does nothing if `index` is at or below the trim point.
    ///
    /// # Errors
    /// Fails with `Io` if a disk operation fails, after which all writes fail with `Failed`.
    ///
    /// # Panics
    /// Panics if `index` is beyond the last appended entry.
    pub fn trim_to(&mut self, index: u64) -> Result<(), RaftLogError> {
        if index <= self.trim.index {
            return Ok(());
        }
        assert!(index <= self.last.index, "trim to {index}, above the last index {}", self.last.index);
        // A staged snapshot that hasn't reached the writer yet may already have dropped these entries from the view.
        self.view.stage_trim(index).map_or(Ok(()), |point| self.trim_staged(point))
    }

    /// Drops entries up to `point` from the files. They must already be durably applied elsewhere. Call this after
    /// [`RaftLogView::stage_trim`], in staging order relative to appends. Segments entirely below `point` are removed;
    /// if there are any, the trim point is also made durable. Does nothing if `point` is at or below the trim point.
    ///
    /// # Errors
    /// Fails with `Io` if a disk operation fails, after which all writes fail with `Failed`.
    ///
    /// # Panics
    /// Panics if `point` is beyond the last appended entry.
    pub fn trim_staged(&mut self, point: LogPoint) -> Result<(), RaftLogError> {
        if point.index <= self.trim.index {
            return Ok(());
        }
        assert!(point.index <= self.last.index, "trim to {point:?}, above the last index {}", self.last.index);
        self.guarded(|log| log.trim(point))
    }

    /// Starts a new segment, so that a later trim can remove every entry written so far from the disk. All appended
    /// data is durable on return.
    ///
    /// # Errors
    /// Fails with `Io` if a disk operation fails, after which all writes fail with `Failed`.
    pub fn start_segment(&mut self) -> Result<(), RaftLogError> {
        self.guarded(|log| {
            log.roll()?;
            // If every entry is already trimmed, there won't be another trim to remove the old segments.
            log.remove_trimmed_segments()
        })
    }

    /// Durably drops all entries; the log continues after `point`. Call this after [`RaftLogView::stage_snapshot`], in
    /// staging order relative to appends. If the snapshot wasn't staged, this resets the view too.
    ///
    /// # Errors
    /// Fails with `Io` if a disk operation fails, after which all writes fail with `Failed`.
    pub fn reset_to_snapshot(&mut self, point: LogPoint) -> Result<(), RaftLogError> {
        self.guarded(|log| log.reset(point))
    }

    /// Records that the discarded end of this log held nothing that the cell is missing. [`Recovered::is_recovering`]
    /// will be `false` when the log is reopened.
    ///
    /// # Errors
    /// Fails with `Io` if a disk operation fails, after which all writes fail with `Failed`.
    pub fn settle(&mut self) -> Result<(), RaftLogError> {
        self.guarded(|log| remove_recovering(&*log.disk))
    }

    /// Records that this member may have acknowledged entries that are missing from its log.
    /// [`Recovered::is_recovering`] will be `true` when the log is reopened. `committed` is an index known to be
    /// committed, which [`FoundLog::lost`] reports as long as the log ends below it. Durable on return.
    ///
    /// # Errors
    /// Fails with `Io` if a disk operation fails, after which all writes fail with `Failed`.
    pub fn mark_as_recovering(&mut self, committed: u64) -> Result<(), RaftLogError> {
        self.guarded(|log| note_recovering(&*log.disk, Promised { last_index: committed, commit: committed }))
    }

    /// Like [`RaftLog::mark_as_recovering`], but for a log that isn't open.
    ///
    /// # Errors
    /// Fails with `Io` if a disk operation fails.
    pub fn mark_closed_as_recovering(disk: &dyn Disk) -> Result<(), RaftLogError> {
        note_recovering(disk, Promised::default())
    }

    /// Records that this member was removed and that the remaining members know it; see [`RaftLog::was_removed`].
    /// Durable on return.
    ///
    /// # Errors
    /// Fails with `Io` if a disk operation fails, after which all writes fail with `Failed`.
    pub fn note_removed(&mut self) -> Result<(), RaftLogError> {
        self.guarded(|log| note(&*log.disk, REMOVED))
    }

    /// Whether this member's removal has been recorded.
    ///
    /// # Errors
    /// Fails with `Io` if the directory can't be read.
    pub fn was_removed(disk: &dyn Disk) -> Result<bool, RaftLogError> {
        let names = disk.list().map_err(RaftLogError::io("", "list"))?;
        Ok(names.iter().any(|name| name == REMOVED))
    }

    /// Syncs the log and its final sync mark, so that when the log is reopened, it can trust every record and keep
    /// appending to the same file.
    ///
    /// # Errors
    /// Fails with `Io` if a disk operation fails, or with `Failed` if an earlier write or sync failed.
    pub fn close(mut self) -> Result<(), RaftLogError> {
        self.sync()?;
        self.current.file.truncate(self.current.bytes).map_err(RaftLogError::io(&self.current.name, "truncate"))?;
        self.current.file.sync().map_err(RaftLogError::io(&self.current.name, "sync"))?;
        self.synced = self.current.bytes;
        self.note_synced()?;
        self.synced_file.sync().map_err(RaftLogError::io("synced", "sync"))
    }

    /// Runs `work` unless an earlier write or sync failed. After a failure, the file's contents are unknown.
    fn guarded<T>(&mut self, work: impl FnOnce(&mut Self) -> Result<T, RaftLogError>) -> Result<T, RaftLogError> {
        if self.failed {
            return Err(RaftLogError::Failed);
        }
        let result = work(self);
        self.failed = result.is_err();
        result
    }

    fn append_batch(&mut self, entries: &[Entry], hard_state: Option<&HardState>) -> Result<(), RaftLogError> {
        if self.current.bytes >= self.config.segment_bytes {
            self.roll()?;
        }
        let mut places = Vec::new();
        let mut rest = entries;
        loop {
            let (part, after) = rest.split_at(part_len(rest));
            let start = self.current.bytes + self.buffer.len() as u64;
            // The hard state goes in the last record, so it can't survive without its entries.
            let state = hard_state.filter(|_| after.is_empty());
            put_batch(&mut self.buffer, self.current.salt, self.current.bytes, state, part);
            let end = self.current.bytes + self.buffer.len() as u64;
            if let (Some(first), Some(last)) = (part.first(), part.last()) {
                places.push((Place { first_index: first.index, sequence: self.sequence, start, end }, last.index));
            }
            rest = after;
            if rest.is_empty() {
                break;
            }
        }
        self.write_buffer()?;
        self.unsynced_entries += entries.len() as u64;
        let mut shared = self.view.shared.lock();
        if let Some(last) = entries.last() {
            self.last = LogPoint { index: last.index, term: last.term };
            for (place, last_index) in places {
                shared.add_place(place, last_index);
            }
            shared.on_written(entries);
        }
        if let Some(state) = hard_state {
            self.hard_state = state.clone();
            shared.hard_state = state.clone();
        }
        Ok(())
    }

    /// Writes the buffer at the end of the current segment.
    fn write_buffer(&mut self) -> Result<(), RaftLogError> {
        let len = self.buffer.len() as u64;
        self.make_room(self.current.bytes + len)?;
        self.current
            .file
            .write_at(self.current.bytes, &self.buffer)
            .map_err(RaftLogError::io(&self.current.name, "write"))?;
        self.buffer.clear();
        // Don't hold on to the memory from one large batch forever.
        self.buffer.shrink_to(PAYLOAD_BYTES_SOFT_MAX);
        self.current.bytes += len;
        self.dirty = true;
        self.note_bytes();
        self.metrics.written_bytes.increment(len);
        Ok(())
    }

    /// Preallocates space. If the file had to grow, each sync would need a second write for the new length.
    fn make_room(&mut self, end: u64) -> Result<(), RaftLogError> {
        if end > self.reserved && self.config.reserved_bytes > 0 {
            let made = self.current.file.reserve(end + self.config.reserved_bytes);
            let made = made.map_err(RaftLogError::io(&self.current.name, "reserve"))?;
            self.zeros.on_reserved(made);
            // If preallocation failed, retry only after more data is written, since each attempt costs a system call.
            self.reserved = made.max(end.saturating_add(self.config.reserved_bytes / 4));
        }
        Ok(())
    }

    fn note_bytes(&self) {
        let mut shared = self.view.shared.lock();
        shared.segments.get_mut(&self.sequence).expect("the current segment is held").bytes = self.current.bytes;
    }

    fn write_numbers(&mut self, kind: Kind, numbers: &[u64]) -> Result<(), RaftLogError> {
        put_numbers(&mut self.buffer, self.current.salt, self.current.bytes, kind, numbers);
        self.write_buffer()
    }

    fn sync_and_mark(&mut self) -> Result<Duration, RaftLogError> {
        if !self.dirty {
            return Ok(Duration::ZERO);
        }
        let begun = Instant::now();
        if !self.config.sync_delay.is_zero() {
            std::thread::sleep(self.config.sync_delay);
        }
        self.current.file.sync().map_err(RaftLogError::io(&self.current.name, "sync"))?;
        let took = begun.elapsed();
        self.metrics.sync_seconds.record(took);
        #[expect(clippy::cast_precision_loss, reason = "a histogram's sample")]
        self.metrics.entries_per_sync.record(self.unsynced_entries as f64);
        self.unsynced_entries = 0;
        self.zeros.on_synced(self.current.bytes - self.synced);
        self.synced = self.current.bytes;
        self.write_numbers(Kind::Mark, &[self.synced])?;
        debug_assert_eq!(self.current.bytes, self.synced + MARK_BYTES as u64, "a sync mark must have a fixed size");
        self.note_synced()?;
        // The mark alone doesn't need a sync.
        self.dirty = false;
        Ok(took)
    }

    /// Records the synced offset in a separate file, in case the segment is truncated and loses its sync marks.
    fn note_synced(&self) -> Result<(), RaftLogError> {
        let salt = self.current.salt;
        let sequence = self.sequence;
        let bytes = self.synced;
        let last = self.last;
        Synced { salt, sequence, bytes, last, commit: self.hard_state.commit }.write(&*self.synced_file)
    }

    /// Starts the next segment: syncs the old segment, creates the new one, and then seals the old one.
    fn roll(&mut self) -> Result<(), RaftLogError> {
        self.sync_and_mark()?;
        let header = SegmentHeader {
            salt: self.config.salt,
            sequence: self.sequence + 1,
            previous_bytes: self.synced,
            hard_state: self.hard_state.clone(),
            trim: self.trim,
            last: self.last,
        };
        let next = create_segment(&*self.disk, &header)?;
        self.write_numbers(Kind::Seal, &[header.sequence, header.last.index + 1])?;
        self.current.file.truncate(self.current.bytes).map_err(RaftLogError::io(&self.current.name, "truncate"))?;
        self.sequence = header.sequence;
        self.view.shared.lock().segments.insert(header.sequence, next.clone());
        self.current = next;
        self.synced = self.current.bytes;
        self.dirty = false;
        self.reserved = 0;
        self.zeros = Zeros::new(self.current.file.overwrite_block_bytes(), self.config.reserved_bytes);
        Ok(())
    }

    fn trim(&mut self, point: LogPoint) -> Result<(), RaftLogError> {
        self.write_numbers(Kind::Trim, &[point.index, point.term])?;
        self.trim = point;
        self.remove_trimmed_segments()
    }

    fn remove_trimmed_segments(&mut self) -> Result<(), RaftLogError> {
        // The view may have been trimmed further, but recovery depends on the trim point in the files.
        let needed = self.view.shared.lock().needed_above(self.trim.index);
        self.remove_segments_below(needed)
    }

    fn reset(&mut self, point: LogPoint) -> Result<(), RaftLogError> {
        self.write_numbers(Kind::Reset, &[point.index, point.term])?;
        self.trim = point;
        self.last = point;
        {
            let mut shared = self.view.shared.lock();
            if shared.trim.index < point.index {
                shared.reset(point);
            }
            shared.reset_files(point);
        }
        self.sync_and_mark()?;
        self.remove_segments_below(self.sequence)
    }

    /// Removes whole segments, oldest first. Each removal is made durable before the next, so that a crash leaves no
    /// gap.
    fn remove_segments_below(&mut self, needed: u64) -> Result<(), RaftLogError> {
        loop {
            let oldest = self.view.shared.lock().segments.first_key_value().map(|(key, old)| (*key, old.name.clone()));
            let Some((_, name)) = oldest.filter(|(sequence, _)| *sequence < needed) else { return Ok(()) };
            // Sync the trim point first, or recovery would report the removed segment as missing.
            self.sync_and_mark()?;
            self.disk.remove(&name).map_err(RaftLogError::io(&name, "remove"))?;
            self.disk.sync_dir().map_err(RaftLogError::io("", "sync directory"))?;
            let (_, removed) = self.view.shared.lock().segments.pop_first().expect("only this thread removes segments");
            removed.file.close_removed();
        }
    }
}

/// Returns how many of the entries go into the next record.
fn part_len(entries: &[Entry]) -> usize {
    let mut bytes = 0;
    let fitting = entries.iter().take_while(|entry| {
        bytes += entry_bytes(entry);
        bytes <= PAYLOAD_BYTES_SOFT_MAX
    });
    // A single entry always fits. An empty list yields one empty record.
    fitting.count().max(1).min(entries.len())
}
