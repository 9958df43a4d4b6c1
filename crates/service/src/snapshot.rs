//! `Maintenance.Snapshot`: exports a member's store at one revision, as a file that etcd's tools can read.
//!
//! A thread reads the store twice, first to compute sizes and then to write, and produces messages as the client
//! consumes them. So a snapshot of any size uses bounded memory and never blocks writes. [`restore()`] does
//! the reverse: it builds a store from one of our snapshots or one of etcd's.

use std::io::{self, Write};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use tailwater_api::cells::Table;
use tailwater_api::etcdserverpb as pb;
use tailwater_api::leasepb::Lease;
use tailwater_api::tenants::Quota;
use tailwater_eventlog::{Backup, BackupConfig, CopyError, EventLog};
use tailwater_model::{Background, CellTable, EventKind};
use tailwater_rpc::status::{Code, Fault};
use tailwater_snapshot::{Facts, RowRevision, SnapshotPlan, SnapshotPlanner, SnapshotWriter, WriteError};
use tailwater_text::progress::Progress;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, mpsc};

use crate::answer::{Chunks, framed};
use crate::metrics::SNAPSHOT_SECONDS;

mod asked;
mod facts;
pub(crate) mod memory;
mod merged;
mod moved;
mod part;
mod restore;

pub use asked::{Asked, refused, unconfirmed};
use facts::{check_names, facts};
pub use merged::merge;
use moved::Omitted;
pub use part::Part;
pub use restore::{Restoration, RestoreError, Restored, Restoring, restore};
use tailwater_state::StoredState;
use tailwater_state::machine::quotas_in;

/// Request header for `Maintenance.Snapshot`: the name of a cell to exclude. The header may be repeated.
pub const WITHOUT_CELL: &str = "tailwater-without-cell";
/// Snapshot bytes per message. etcd sends 32 KiB, but grpc-go clears a buffer of 1 MiB for each message above that
/// size, so this leaves room for the message's other fields.
const PIECE_BYTES: usize = (32 << 10) - 512;
/// Maximum number of messages queued between the thread and the client's connection.
const PIECES_MAX: usize = 32;
/// Maximum number of concurrent snapshots.
const SNAPSHOTS_MAX: usize = 4;
/// A snapshot is aborted if its client reads nothing for this long.
const STALL_MAX: Duration = Duration::from_secs(300);
/// Maximum number of attempts per snapshot. The snapshot restarts if, before anything has been sent, the store's state
/// is replaced or its compacted history is merged into the base.
const ATTEMPTS_MAX: usize = 3;
/// The schema version recorded in the file. etcd 3.5 and later can read it.
const STORAGE_VERSION: &str = "3.6.0";

/// The stream of messages that make up a snapshot.
pub type SnapshotChunks = mpsc::Receiver<Result<pb::SnapshotResponse, Fault>>;

/// Takes snapshots of a store. Clones share the concurrency limit.
#[derive(Clone)]
pub struct Snapshots {
    log: EventLog,
    slots: Arc<Semaphore>,
}

/// The reason a snapshot ended early.
enum Ended {
    /// The client has disconnected or stopped reading.
    Gone,
    /// During the snapshot, the store's state was replaced or its compacted history was merged into the base. A retry
    /// may succeed.
    Moved(CopyError),
    /// An error to report to the client.
    Failed(Fault),
}

impl Snapshots {
    /// Creates a handle for taking snapshots of this store.
    #[must_use]
    pub fn new(log: EventLog) -> Self {
        Self { log, slots: Arc::new(Semaphore::new(SNAPSHOTS_MAX)) }
    }

    /// Starts a snapshot of the current state. With a `table`, the store holds the keys of all its cells except the
    /// excluded ones. Must be called inside a tokio runtime.
    ///
    /// # Errors
    /// Fails if too many snapshots are in progress.
    pub fn open(&self, table: Option<Table>) -> Result<SnapshotChunks, Fault> {
        let slot = Arc::clone(&self.slots).try_acquire_owned();
        let slot =
            slot.map_err(|_| Fault::Other(Code::ResourceExhausted, Fault::TooManyRequests.status().1.to_owned()))?;
        let log = self.log.clone();
        SnapshotThread::start(move |thread| {
            let _slot = slot;
            let mut attempts = 1;
            loop {
                match Planned::of_store(&log, table.clone()) {
                    Err(Ended::Moved(_)) if attempts < ATTEMPTS_MAX => attempts += 1,
                    planned => return thread.send(&planned?),
                }
            }
        })
    }
}

struct SnapshotThread {
    pieces: mpsc::Sender<Result<pb::SnapshotResponse, Fault>>,
    runtime: Handle,
}

impl SnapshotThread {
    /// Runs `send` on a new thread. `send` returns the size of the snapshot.
    fn start(send: impl FnOnce(&Self) -> Result<u64, Ended> + Send + 'static) -> Result<SnapshotChunks, Fault> {
        let (pieces, receiver) = mpsc::channel(PIECES_MAX);
        let thread = Self { pieces, runtime: Handle::current() };
        // A command may have turned the log off.
        let log = tracing::dispatcher::get_default(Clone::clone);
        let spawned = std::thread::Builder::new().name("snapshot".into()).spawn(move || {
            Background::Transfer.lower_this_thread();
            tracing::dispatcher::with_default(&log, || thread.run(send));
        });
        spawned.map_err(|error| {
            Fault::Other(Code::ResourceExhausted, format!("can't start a thread for the snapshot: {error}"))
        })?;
        Ok(receiver)
    }

    fn run(self, send: impl FnOnce(&Self) -> Result<u64, Ended>) {
        tracing::info!("sending database snapshot to client");
        let begin = Instant::now();
        let fault = match send(&self) {
            Ok(bytes) => {
                metrics::histogram!(SNAPSHOT_SECONDS).record(begin.elapsed());
                return tracing::info!(bytes, took = ?begin.elapsed(), "sent database snapshot to client");
            }
            Err(Ended::Gone) => return tracing::warn!("client stopped reading database snapshot"),
            Err(Ended::Moved(error)) => unknown(error),
            Err(Ended::Failed(fault)) => fault,
        };
        tracing::warn!(reason = fault.status().1, "failed to send database snapshot");
        // The client may already have disconnected.
        let _ = self.runtime.block_on(self.pieces.send_timeout(Err(fault), STALL_MAX));
    }

    fn send(&self, planned: &Planned<impl Rows>) -> Result<u64, Ended> {
        let left = planned.plan.database_bytes();
        let sink = Pieces { thread: self, buffer: BytesMut::new(), left, progress: Progress::new(0, left) };
        let mut sink = planned.write(sink)?;
        sink.send().map_err(|_| Ended::Gone)?;
        Ok(planned.plan.snapshot_bytes())
    }

    /// Queues a message for the client, blocking while the queue is full.
    fn hand_over(&self, piece: pb::SnapshotResponse) -> Result<(), Ended> {
        let sent = self.runtime.block_on(self.pieces.send_timeout(Ok(piece), STALL_MAX));
        sent.map_err(|_| Ended::Gone)
    }
}

/// A change to a key, as stored in a snapshot.
#[derive(Clone, Copy)]
enum Row<'a> {
    /// The encoded `KeyValue`.
    Put(&'a [u8]),
    /// The key.
    Delete(&'a [u8]),
}

/// The history in a snapshot.
trait Rows {
    /// Passes each row to `each`, in order. Every call yields the same rows.
    fn each(&self, each: impl FnMut(RowRevision, Row<'_>) -> Result<(), WriteError>) -> Result<(), Ended>;

    /// Returns the table of cells, if the rows come from a multi-cell cluster. The table records which cells are
    /// excluded.
    fn table(&self) -> Option<Table>;
}

/// The history of one store.
struct Store {
    backup: Backup,
    table: Option<Table>,
    omitted: Omitted,
}

/// A snapshot after its first pass, which computes the sizes.
struct Planned<R> {
    rows: R,
    revision: i64,
    facts: Facts,
    leases: Vec<Lease>,
    quotas: Vec<Quota>,
    plan: SnapshotPlan,
}

impl Planned<Store> {
    fn of_store(log: &EventLog, table: Option<Table>) -> Result<Self, Ended> {
        let backup = log.backup(&BackupConfig::default())?;
        let mut numbers = *backup.numbers();
        let stored = StoredState::from_rows(numbers, backup.state()).map_err(|error| Ended::Failed(unknown(error)))?;
        let own = StoredState::table_of(numbers, backup.state()).map_err(|error| Ended::Failed(unknown(error)))?;
        let mut omitted = Omitted::default();
        if let Some(own) = own.clone().and_then(|own| CellTable::new(own).ok()).filter(CellTable::has_moves) {
            omitted = Omitted::find(&backup, &own)?;
            // A detached cell may have a table that is newer than its keys.
            numbers.compacted = numbers.compacted.max(own.last_moved_at().min(numbers.revision));
        }
        let (facts, leases) = facts(&stored, &numbers);
        check_names(&facts.auth).map_err(Ended::Failed)?;
        let quotas = quotas_in(backup.state().iter().map(|(key, value)| (key, value)));
        let quotas = quotas.map_err(|error| Ended::Failed(unknown(error)))?;
        Self::new(Store { backup, table: table.or(own), omitted }, numbers.revision.0, facts, leases, quotas)
    }
}

impl<R: Rows> Planned<R> {
    fn new(rows: R, revision: i64, facts: Facts, leases: Vec<Lease>, quotas: Vec<Quota>) -> Result<Self, Ended> {
        let mut planner = SnapshotPlanner::new(&facts)?;
        rows.each(|at, row| match row {
            Row::Put(key_value) => planner.put(at, key_value.len()),
            Row::Delete(key) => planner.delete(at, key.len()),
        })?;
        planner.end_history(revision)?;
        for lease in &leases {
            planner.lease(lease)?;
        }
        planner.quotas(&quotas);
        if let Some(table) = &rows.table() {
            planner.cells(table);
        }
        let plan = planner.finish()?;
        Ok(Self { rows, revision, facts, leases, quotas, plan })
    }

    /// Runs the second pass, which writes the file.
    fn write<W: Write>(&self, sink: W) -> Result<W, Ended> {
        let mut writer = SnapshotWriter::new(sink, self.plan, &self.facts)?;
        self.rows.each(|at, row| match row {
            Row::Put(key_value) => writer.put(at, key_value),
            Row::Delete(key) => writer.delete(at, key),
        })?;
        writer.end_history(self.revision)?;
        for lease in &self.leases {
            writer.lease(lease)?;
        }
        writer.quotas(&self.quotas);
        if let Some(table) = &self.rows.table() {
            writer.cells(table);
        }
        Ok(writer.finish()?)
    }
}

impl Rows for Store {
    fn table(&self) -> Option<Table> {
        self.table.clone()
    }

    fn each(&self, mut each: impl FnMut(RowRevision, Row<'_>) -> Result<(), WriteError>) -> Result<(), Ended> {
        let mut events = self.backup.events().map_err(CopyError::from)?;
        while let Some(event) = events.next()? {
            let at = RowRevision { main: event.revision().0, sub: i64::from(event.sub()) };
            match event.kind() {
                _ if self.omitted.contains(&event) => {}
                EventKind::Put => each(at, Row::Put(&event.key_value()))?,
                EventKind::Delete => each(at, Row::Delete(event.key()))?,
            }
        }
        Ok(())
    }
}

/// A sink that splits a snapshot into messages. The trailer gets a separate message.
struct Pieces<'a> {
    thread: &'a SnapshotThread,
    buffer: BytesMut,
    /// Number of database bytes not yet sent.
    left: u64,
    progress: Progress,
}

impl Pieces<'_> {
    fn send(&mut self) -> io::Result<()> {
        if self.buffer.is_empty() {
            return Ok(());
        }
        let blob = self.buffer.split().freeze();
        self.left = self.left.saturating_sub(blob.len() as u64);
        if self.progress.add(blob.len() as u64) {
            tracing::info!(progress = %self.progress, "still sending database snapshot to client");
        }
        let piece = pb::SnapshotResponse {
            header: None,
            remaining_bytes: self.left,
            blob,
            version: STORAGE_VERSION.to_owned(),
        };
        self.thread.hand_over(piece).map_err(|_| io::ErrorKind::BrokenPipe.into())
    }
}

impl Write for Pieces<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // Stop at the end of the message or of the database, whichever comes first.
        let end = PIECE_BYTES.min(usize::try_from(self.left).unwrap_or(PIECE_BYTES));
        let room = end.saturating_sub(self.buffer.len());
        let taken = if self.left == 0 { bytes.len() } else { bytes.len().min(room) };
        self.buffer.reserve(room);
        self.buffer.extend_from_slice(&bytes[..taken]);
        if self.left > 0 && self.buffer.len() == end {
            self.send()?;
        }
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl From<WriteError> for Ended {
    fn from(error: WriteError) -> Self {
        match error {
            WriteError::Sink(error) if error.kind() == io::ErrorKind::BrokenPipe => Self::Gone,
            error => Self::Failed(unknown(error)),
        }
    }
}

impl From<CopyError> for Ended {
    fn from(error: CopyError) -> Self {
        match error {
            CopyError::Moved(_) => Self::Moved(error),
            CopyError::Storage(error) => Self::Failed(unknown(error)),
        }
    }
}

fn unknown(error: impl std::fmt::Display) -> Fault {
    Fault::Other(Code::Unknown, format!("tailwater: {error}"))
}

/// The response stream of a Snapshot RPC.
pub(crate) struct SnapshotCall {
    pieces: SnapshotChunks,
    fault: Option<Fault>,
}

impl SnapshotCall {
    pub(crate) fn new(pieces: SnapshotChunks) -> Self {
        Self { pieces, fault: None }
    }
}

impl Chunks for SnapshotCall {
    fn poll_chunk(&mut self, cx: &mut Context<'_>) -> Poll<Option<Bytes>> {
        Poll::Ready(match ready!(self.pieces.poll_recv(cx)) {
            Some(Ok(piece)) => Some(framed(&piece)),
            Some(Err(fault)) => {
                self.fault = Some(fault);
                None
            }
            None => None,
        })
    }

    fn status(&self) -> (i32, String) {
        match &self.fault {
            Some(fault) => (fault.status().0 as i32, fault.status().1.to_owned()),
            None => (0, String::new()),
        }
    }
}
