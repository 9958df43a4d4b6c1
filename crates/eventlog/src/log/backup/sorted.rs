//! An external merge sort of rows by (revision, sub). Sorted runs spill to an unnamed file and are merged on read.
//!
//! In the file, each row is prefixed with its length as a little-endian 32-bit integer. Each row ends with its own
//! checksum.
//!
//! The raft log's syncs wait behind whatever the disk has to do, so the file is both written and freed in small steps.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::fs::File;
use std::io::{self, Write};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use tailwater_model::{Event, Revision};

use super::super::{StorageError, files};
use super::{BackupConfig, unreadable};

/// The number of bytes to read from a run at a time.
const READ_BYTES: usize = 64 << 10;
const LENGTH_BYTES: usize = 4;
/// The file is written in steps of this size, and later freed in such steps.
const STEP_BYTES: u64 = 1 << 20;
/// At most this many steps wait for the disk.
const UNSYNCED_STEPS_MAX: u64 = 8;

/// A row's sort key: (revision, sub).
type Place = (Revision, u32);

/// Collects rows and sorts them.
pub(super) struct Sorted {
    scratch: PathBuf,
    memory_bytes_max: usize,
    spare_bytes_min: u64,
    /// The last run, which stays in memory.
    rows: Vec<(Place, Bytes)>,
    bytes: usize,
    file: Option<File>,
    runs: Vec<Run>,
}

/// The byte range of a sorted run in the file.
#[derive(Clone, Copy)]
struct Run {
    start: u64,
    end: u64,
}

impl Sorted {
    /// Rows that don't fit in memory are spilled to a file in `scratch`.
    pub(super) fn new(config: &BackupConfig, scratch: &Path) -> Self {
        Self {
            scratch: scratch.to_owned(),
            memory_bytes_max: config.memory_bytes_max,
            spare_bytes_min: config.spare_bytes_min,
            rows: Vec::new(),
            bytes: 0,
            file: None,
            runs: Vec::new(),
        }
    }

    /// Adds a stored row.
    pub(super) fn add(&mut self, row: Bytes) -> Result<(), StorageError> {
        let event = Event::from_row(row.clone()).map_err(unreadable)?;
        self.bytes += row.len() + size_of::<(Place, Bytes)>();
        self.rows.push(((event.revision(), event.sub()), row));
        if self.bytes >= self.memory_bytes_max { self.spill() } else { Ok(()) }
    }

    /// Sorts the last run. Call this after adding the last row.
    pub(super) fn finish(&mut self) {
        self.rows.sort_unstable_by_key(|(place, _)| *place);
    }

    /// Writes the in-memory rows to the file as one sorted run.
    fn spill(&mut self) -> Result<(), StorageError> {
        self.rows.sort_unstable_by_key(|(place, _)| *place);
        let failed = |error: io::Error| files::failed(&self.scratch, &error);
        let free = files::free_bytes(&self.scratch).map_err(failed)?;
        if free < self.spare_bytes_min.saturating_add(self.bytes as u64) {
            return Err(StorageError::Engine(format!(
                "{}: not enough disk space to sort a backup: {free} bytes are free, and {} must stay free",
                self.scratch.display(),
                self.spare_bytes_min
            )));
        }
        let file = match &mut self.file {
            Some(file) => file,
            None => self.file.insert(tempfile::tempfile_in(&self.scratch).map_err(failed)?),
        };
        let start = self.runs.last().map_or(0, |run| run.end);
        let mut end = start;
        let mut out = io::BufWriter::with_capacity(1 << 20, &*file);
        for (_, row) in self.rows.drain(..) {
            let length = u32::try_from(row.len()).expect("a row is far below 4 GiB");
            out.write_all(&length.to_le_bytes()).and_then(|()| out.write_all(&row)).map_err(failed)?;
            let before = end;
            end += (LENGTH_BYTES + row.len()) as u64;
            if end / STEP_BYTES > before / STEP_BYTES {
                out.flush().and_then(|()| write_back(file, before / STEP_BYTES..end / STEP_BYTES)).map_err(failed)?;
            }
        }
        out.flush().map_err(failed)?;
        drop(out);
        self.bytes = 0;
        self.runs.push(Run { start, end });
        Ok(())
    }

    /// Returns the rows in order. May be called several times; the results are independent of each other.
    pub(super) fn merge(&self) -> Result<Merge<'_>, StorageError> {
        let mut merge = Merge { sorted: self, readers: Vec::new(), heads: BinaryHeap::new(), in_memory: 0 };
        for run in &self.runs {
            merge.readers.push(Reader { next: run.start, end: run.end, buffer: Bytes::new(), head: None });
            merge.refill(merge.readers.len() - 1)?;
        }
        Ok(merge)
    }
}

/// Starts writing these steps to the disk, and waits for the disk if that is due.
fn write_back(file: &File, steps: Range<u64>) -> io::Result<()> {
    // Linux starts writing dirty pages on this advice, and keeps them in its cache. Without it, only the sync does so.
    #[cfg(target_os = "linux")]
    {
        let bytes = std::num::NonZeroU64::new((steps.end - steps.start) * STEP_BYTES);
        rustix::fs::fadvise(file, steps.start * STEP_BYTES, bytes, rustix::fs::Advice::DontNeed).ok();
    }
    if steps.end / UNSYNCED_STEPS_MAX > steps.start / UNSYNCED_STEPS_MAX { file.sync_data() } else { Ok(()) }
}

impl Drop for Sorted {
    fn drop(&mut self) {
        let bytes = self.runs.last().map_or(0, |run| run.end);
        let Some(file) = self.file.take().filter(|_| bytes > STEP_BYTES) else { return };
        let free = move || (0..bytes / STEP_BYTES).rev().try_for_each(|steps| file.set_len(steps * STEP_BYTES));
        // The client needn't wait for this. After any failure, closing the file frees the rest at once.
        drop(std::thread::Builder::new().spawn(free));
    }
}

/// Yields the rows of a [`Sorted`] in order.
pub(super) struct Merge<'a> {
    sorted: &'a Sorted,
    readers: Vec<Reader>,
    /// The place of each unfinished run's next row, and the run's number.
    heads: BinaryHeap<Reverse<(Place, usize)>>,
    /// Number of rows consumed from the in-memory run.
    in_memory: usize,
}

/// A buffered reader for one run.
struct Reader {
    next: u64,
    end: u64,
    buffer: Bytes,
    /// The run's next row.
    head: Option<Event>,
}

impl Merge<'_> {
    /// Returns the next row, or `None` at the end.
    pub(super) fn next(&mut self) -> Result<Option<Event>, StorageError> {
        let in_memory = self.sorted.rows.get(self.in_memory);
        let from_file = self.heads.peek().map(|Reverse((place, _))| *place);
        match (in_memory, from_file) {
            (Some((place, row)), head) if head.is_none_or(|head| *place < head) => {
                self.in_memory += 1;
                Event::from_row(row.clone()).map(Some).map_err(unreadable)
            }
            (_, None) => Ok(None),
            (_, Some(_)) => {
                let Some(Reverse((_, run))) = self.heads.pop() else { return Ok(None) };
                let event = self.readers[run].head.take();
                self.refill(run)?;
                Ok(event)
            }
        }
    }

    /// Pushes the next row of `run` onto `heads`.
    fn refill(&mut self, run: usize) -> Result<(), StorageError> {
        let file = self.sorted.file.as_ref().expect("a run is in the file");
        let row = self.readers[run].row(file).map_err(|error| files::failed(&self.sorted.scratch, &error))?;
        if let Some(row) = row {
            let event = Event::from_row(row).map_err(unreadable)?;
            self.heads.push(Reverse(((event.revision(), event.sub()), run)));
            self.readers[run].head = Some(event);
        }
        Ok(())
    }
}

impl Reader {
    fn row(&mut self, file: &File) -> io::Result<Option<Bytes>> {
        if self.buffer.is_empty() && self.next == self.end {
            return Ok(None);
        }
        self.fill(file, LENGTH_BYTES)?;
        let length = u32::from_le_bytes(*self.buffer.first_chunk().expect("just filled")) as usize;
        self.fill(file, LENGTH_BYTES + length)?;
        let row = self.buffer.split_to(LENGTH_BYTES + length).slice(LENGTH_BYTES..);
        Ok(Some(row))
    }

    /// Ensures that the buffer holds at least `bytes` bytes.
    fn fill(&mut self, file: &File, bytes: usize) -> io::Result<()> {
        if self.buffer.len() >= bytes {
            return Ok(());
        }
        let missing = (bytes - self.buffer.len()) as u64;
        let left = self.end - self.next;
        if missing > left {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let wanted = usize::try_from(missing.max(READ_BYTES as u64).min(left)).unwrap_or(READ_BYTES);
        let mut filled = Vec::with_capacity(self.buffer.len() + wanted);
        filled.extend_from_slice(&self.buffer);
        let held = filled.len();
        filled.resize(held + wanted, 0);
        file.read_exact_at(&mut filled[held..], self.next)?;
        self.next += wanted as u64;
        self.buffer = filled.into();
        Ok(())
    }
}
