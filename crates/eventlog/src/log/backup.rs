//! Reads the whole store as of one revision, in revision order, for a backup.
//!
//! The `base` column family is ordered by key, but a backup is ordered by revision. So `base` is sorted first, using
//! bounded memory and a spill file ([`Sorted`]). The log above the merge point is already in order and is read in
//! place. To keep these rows from changing, the backup pauses merging into the base once the current merge has
//! finished. If the pause expires and merging resumes, the reader gets an error, never an incomplete backup.

use std::ops::ControlFlow;
use std::sync::mpsc::sync_channel;
use std::time::Duration;

use bytes::Bytes;
use tailwater_model::{Event, Revision, RowError};
use tailwater_text::progress::Progress;

use super::copy::{CopyError, stored_point};
use super::engine::Family;
use super::{EventLog, LogState, MergeHold, StorageError, format, generations, merge};

mod sorted;

use sorted::{Merge, Sorted};

/// How long merging into the base stays paused after a backup last extended the pause.
const HOLD: Duration = Duration::from_secs(120);
/// Number of bytes of row data to read at a time.
const PIECE_BYTES: usize = 1 << 20;
/// The number of pieces that are read ahead while a run is written.
const PIECES_AHEAD_MAX: usize = 32;

/// Resource limits for a backup.
#[derive(Clone, Copy, Debug)]
pub struct BackupConfig {
    /// Maximum total size of the rows sorted in memory at once, in bytes. The rest spill to an unnamed file next to the
    /// state directory. The file is deleted on close. Default 32 MiB.
    pub memory_bytes_max: usize,
    /// Bytes of disk space that the spill file must leave free for writes. Default 512 MiB.
    pub spare_bytes_min: u64,
}

impl Default for BackupConfig {
    fn default() -> Self {
        Self { memory_bytes_max: 32 << 20, spare_bytes_min: 512 << 20 }
    }
}

/// A view of the store at one revision. Merging into the base pauses while the view is read; all other work continues.
pub struct Backup {
    log: EventLog,
    hold: MergeHold,
    numbers: LogState,
    state: Vec<(Bytes, Bytes)>,
    base: Sorted,
}

impl EventLog {
    /// Prepares a backup of the current state. Blocks while it reads the whole `base` column family.
    ///
    /// # Errors
    /// Fails if a storage error occurs, a row is corrupt, or there is too little free disk space to sort the `base`
    /// rows. Also fails if another member's state replaced this one meanwhile; retry in that case.
    pub fn backup(&self, config: &BackupConfig) -> Result<Backup, CopyError> {
        // A restore tool may count a key's versions, so no version may be missing from the sequence.
        let hold = merge::hold_exact(self, HOLD)?;
        let mut numbers = LogState::default();
        let mut state = Vec::new();
        self.copy_state(PIECE_BYTES, |now, rows| {
            numbers = *now;
            // Strip the checksum, which is already verified, and the prefix byte of the state machine's keys.
            state.extend(rows.into_iter().filter(|row| row.key != format::LAST_RECORD_KEY).map(|row| {
                let value = row.value.slice(..row.value.len() - format::CHECKSUM_BYTES);
                (row.key.slice(format::STATE_PREFIX.len()..), value)
            }));
            ControlFlow::Continue(())
        })?;
        let point = hold.point();
        if point.history != numbers.history {
            return Err(CopyError::Moved(point));
        }
        let mut sorted = Sorted::new(config, generations::parent_of(&self.home.config.path));
        self.sort_base(&hold, &mut sorted)?;
        Ok(Backup { log: self.clone(), hold, numbers, state, base: sorted })
    }

    /// Reads `base` on this thread. Another one sorts the rows, and waits for the disk.
    fn sort_base(&self, hold: &MergeHold, sorted: &mut Sorted) -> Result<(), CopyError> {
        let mut progress = Progress::new(0, self.current().engine.uncompressed_bytes(Family::Base).unwrap_or(0));
        std::thread::scope(|scope| {
            let (pieces, received) = sync_channel::<Vec<Bytes>>(PIECES_AHEAD_MAX);
            let sorting = std::thread::Builder::new().spawn_scoped(scope, move || {
                received.into_iter().flatten().try_for_each(|row| sorted.add(row)).map(|()| sorted.finish())
            });
            let sorting =
                sorting.map_err(|error| StorageError::Engine(format!("failed to start a thread: {error}")))?;
            let mut after = None;
            loop {
                renew(hold)?;
                let rows = self.copy_base(hold.point(), after.as_ref(), PIECE_BYTES)?;
                let Some(last) = rows.last() else { break };
                let last = Event::from_row(last.clone()).map_err(unreadable)?;
                after = Some(Bytes::copy_from_slice(last.key()));
                if progress.add(rows.iter().map(|row| row.len() as u64).sum()) {
                    tracing::info!(%progress, "sorting the keys for a backup");
                }
                if pieces.send(rows).is_err() {
                    break;
                }
            }
            drop(pieces);
            Ok(sorting.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?)
        })
    }

    /// Makes all running backups fail, so that merging into the base can continue. Returns their number.
    #[must_use]
    pub fn end_backups(&self) -> usize {
        self.home.holds.end_backups()
    }
}

impl Backup {
    /// The counters at the time of the backup.
    #[must_use]
    pub fn numbers(&self) -> &LogState {
        &self.numbers
    }

    /// The state machine's own state, as key-value pairs in key order.
    #[must_use]
    pub fn state(&self) -> &[(Bytes, Bytes)] {
        &self.state
    }

    /// Returns the versions that were live at the merge point and all later events, in (revision, sub) order. Every
    /// call yields the same events.
    ///
    /// # Errors
    /// Fails if the spill file can't be read.
    pub fn events(&self) -> Result<BackupEvents<'_>, StorageError> {
        let next = (self.hold.point().merge_point.next(), 0);
        Ok(BackupEvents { backup: self, base: Some(self.base.merge()?), piece: Vec::new().into_iter(), next })
    }
}

/// The events of a [`Backup`].
pub struct BackupEvents<'a> {
    backup: &'a Backup,
    /// The sorted rows of the `base` column family. `None` once all have been read.
    base: Option<Merge<'a>>,
    piece: std::vec::IntoIter<Event>,
    /// Where the next read of the log begins.
    next: (Revision, u32),
}

impl BackupEvents<'_> {
    /// Returns the next event, or `None` at the end.
    ///
    /// # Errors
    /// Fails if a storage error occurs. Returns [`CopyError::Moved`] if the backup's pause expired and merging into the
    /// base resumed.
    #[expect(clippy::should_implement_trait, reason = "it fails, and ends when it has failed")]
    pub fn next(&mut self) -> Result<Option<Event>, CopyError> {
        // The log is read last, so keep extending the pause for as long as it takes to read `base`.
        renew(&self.backup.hold)?;
        if let Some(base) = &mut self.base {
            if let Some(event) = base.next()? {
                return Ok(Some(event));
            }
            self.base = None;
        }
        if let Some(event) = self.piece.next() {
            return Ok(Some(event));
        }
        self.piece = self.read_piece()?.into_iter();
        Ok(self.piece.next())
    }

    fn read_piece(&mut self) -> Result<Vec<Event>, CopyError> {
        let Backup { log, hold, numbers, .. } = self.backup;
        let current = log.current();
        let mut scan = current.scan(self.next, numbers.revision);
        let mut events = Vec::new();
        let mut bytes = 0;
        while bytes < PIECE_BYTES
            && let Some(event) = scan.next_event()?
        {
            bytes += event.bytes().len();
            self.next = (event.revision(), event.sub() + 1);
            events.push(event);
        }
        // Check the merge point after reading the rows, to detect a concurrent merge into the base.
        let point = stored_point(&current)?;
        if point.is_at(hold.point()) { Ok(events) } else { Err(CopyError::Moved(point)) }
    }
}

fn renew(hold: &MergeHold) -> Result<(), StorageError> {
    const ENDED: &str = "the backup was ended, because the history that it held back was filling the disk. Read it \
                         faster, or raise --quota-backend-bytes";
    if hold.renew_for_backup(HOLD) { Ok(()) } else { Err(StorageError::Engine(ENDED.into())) }
}

fn unreadable(source: RowError) -> StorageError {
    StorageError::Row { place: "a backup row".into(), source }
}

#[cfg(test)]
mod tests;
