//! Opens a log in two steps. The first step is read-only, so the caller can inspect the log before anything changes on
//! disk.

use std::sync::Arc;

use parking_lot::Mutex;

use super::disk::{Disk, DiskFile};
use super::format::{Kind, SegmentHeader, segment_sequence};
use super::recover::{Lost, Newest, Recovered, Replayed, read_whole, replay};
use super::side_files::{Promised, Synced, note_recovering};
use super::view::{RaftLogView, Segment};
use super::zeros::Zeros;
use super::{RaftLog, RaftLogConfig, RaftLogError};

/// File name suffix of a segment that isn't part of the log yet.
const TEMPORARY: &str = ".new";

/// File name suffix of the copy of a damaged segment.
const DAMAGED: &str = ".damaged";

/// A log that has been read, but whose files haven't been modified.
pub struct FoundLog {
    disk: Arc<dyn Disk>,
    config: RaftLogConfig,
    view: RaftLogView,
    newest: Option<Newest>,
    lost: Option<Lost>,
    headless: Option<String>,
    is_recovering: bool,
}

impl FoundLog {
    /// Reads a log. An empty directory yields an empty log.
    ///
    /// # Errors
    /// Fails with `Corrupt` or `Missing` if synced data is damaged or gone and can't be discarded, or with `Io` if a
    /// disk operation fails.
    pub fn read(disk: Arc<dyn Disk>, config: RaftLogConfig) -> Result<Self, RaftLogError> {
        let Replayed { shared, newest, lost, headless, is_recovering } = replay(&*disk, &config)?;
        let view = RaftLogView { shared: Arc::new(Mutex::new(shared)) };
        Ok(Self { disk, config, view, newest, lost, headless, is_recovering })
    }

    /// Describes the entries lost from the end of the log, if a loss was detected.
    #[must_use]
    pub fn lost(&self) -> Option<&Lost> {
        self.lost.as_ref()
    }

    /// Returns a view of the entries that were found.
    #[must_use]
    pub fn view(&self) -> RaftLogView {
        self.view.clone()
    }

    /// Opens the log for writing: discards invalid data and makes the rest durable.
    ///
    /// # Errors
    /// Fails with `Io` if a disk operation fails.
    pub fn open(self) -> Result<(RaftLog, Recovered), RaftLogError> {
        let Self { disk, config, view, newest, lost, headless, is_recovering } = self;
        remove_temporary(&*disk)?;
        let has_lost = lost.is_some();
        if has_lost && config.accepts_damage {
            let newest = newest.as_ref().filter(|newest| !newest.is_synced);
            let rewritten = newest.map(|newest| view.shared.lock().segments[&newest.sequence].name.clone());
            rewritten.iter().chain(&headless).try_for_each(|name| keep_copy(&*disk, name))?;
        }
        if is_recovering {
            let promised =
                lost.map(|lost| Promised { last_index: lost.last_index.unwrap_or(u64::MAX), commit: lost.commit });
            note_recovering(&*disk, promised.unwrap_or_default())?;
        }
        if let Some(name) = headless {
            disk.remove(&name).map_err(RaftLogError::io(&name, "remove"))?;
        }
        let (sequence, segment) = durable_segment(&*disk, &config, &view, newest.as_ref())?;
        view.shared.lock().segments.insert(sequence, segment.clone());
        let synced_file = Synced::file(&*disk)?;
        let (recovered, last, trim) = {
            let shared = view.shared.lock();
            let recovered = Recovered {
                hard_state: shared.hard_state.clone(),
                first_index: shared.trim.index + 1,
                last_index: shared.last.index,
                cut: newest.and_then(|newest| newest.cut),
                is_recovering,
            };
            (recovered, shared.last, shared.trim)
        };
        let mut log = RaftLog {
            zeros: Zeros::new(segment.file.overwrite_block_bytes(), config.reserved_bytes),
            current: segment,
            sequence,
            synced: 0,
            dirty: true,
            reserved: 0,
            unsynced_entries: 0,
            last,
            trim,
            hard_state: recovered.hard_state.clone(),
            synced_file,
            view,
            disk,
            config,
            buffer: Vec::new(),
            failed: false,
            metrics: crate::metrics::WriteMetrics::register(),
        };
        if has_lost {
            // Write the trim point again. Its record may have been lost too, although the segments below it have
            // already been removed.
            log.write_numbers(Kind::Trim, &[trim.index, trim.term])?;
        }
        log.sync_and_mark()?;
        Ok((log, recovered))
    }
}

/// Returns the segment that the writer will append to, with its sequence number.
fn durable_segment(
    disk: &dyn Disk,
    config: &RaftLogConfig,
    view: &RaftLogView,
    newest: Option<&Newest>,
) -> Result<(u64, Segment), RaftLogError> {
    let Some(newest) = newest else {
        let header = SegmentHeader { salt: config.salt, sequence: 1, ..SegmentHeader::default() };
        return Ok((1, create_segment(disk, &header)?));
    };
    let mut segment = view.shared.lock().segments[&newest.sequence].clone();
    if !newest.is_synced {
        segment.file = write_whole(disk, &segment.name, &newest.bytes)?;
        segment.bytes = newest.bytes.len() as u64;
    }
    Ok((newest.sequence, segment))
}

/// Copies a damaged segment, because the records after the damage may be the last copy of some writes.
fn keep_copy(disk: &dyn Disk, name: &str) -> Result<(), RaftLogError> {
    let file = disk.open(name).map_err(RaftLogError::io(name, "open"))?;
    let bytes = read_whole(name, &*file, file.size().map_err(RaftLogError::io(name, "length"))?)?;
    let copy = format!("{name}.{:08x}{DAMAGED}", crc32c::crc32c(&bytes));
    write_whole(disk, &copy, &bytes)?;
    tracing::warn!(file = copy, "kept a copy of the damaged part of the raft log");
    Ok(())
}

/// Removes any file that was still being created when the process died.
fn remove_temporary(disk: &dyn Disk) -> Result<(), RaftLogError> {
    for name in disk.list().map_err(RaftLogError::io("", "list"))? {
        if name.strip_suffix(TEMPORARY).is_some_and(|name| segment_sequence(name).is_some() || name.ends_with(DAMAGED))
        {
            disk.remove(&name).map_err(RaftLogError::io(&name, "remove"))?;
        }
    }
    Ok(())
}

/// Creates a segment. On return, it is complete and durable under its final name.
pub(super) fn create_segment(disk: &dyn Disk, header: &SegmentHeader) -> Result<Segment, RaftLogError> {
    let name = header.name();
    let bytes = header.encode();
    let file = write_whole(disk, &name, &bytes)?;
    let bytes = bytes.len() as u64;
    let first_index = header.last.index + 1;
    Ok(Segment { name, file, salt: header.salt, bytes, first_index })
}

/// Durably writes a whole file, and only then replaces any existing file with that name.
fn write_whole(disk: &dyn Disk, name: &str, bytes: &[u8]) -> Result<Arc<dyn DiskFile>, RaftLogError> {
    let temporary = format!("{name}{TEMPORARY}");
    let file = disk.create(&temporary).map_err(RaftLogError::io(&temporary, "create"))?;
    let written = file.write_at(0, bytes).map_err(RaftLogError::io(&temporary, "write"));
    let synced = written.and_then(|()| file.sync().map_err(RaftLogError::io(&temporary, "sync")));
    if let Err(error) = synced {
        // The temporary file may be what filled the disk. If removing it fails, the next start tries again.
        drop(disk.remove(&temporary));
        return Err(error);
    }
    disk.rename(&temporary, name).map_err(RaftLogError::io(&temporary, "rename"))?;
    disk.sync_dir().map_err(RaftLogError::io("", "sync directory"))?;
    Ok(file)
}
