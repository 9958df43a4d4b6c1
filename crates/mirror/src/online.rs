//! Copies an etcd while it continues to accept writes.
//!
//! The watch is opened first, and its records are spooled to a file. Then the snapshot is taken. If the watch were
//! opened after the snapshot, the revisions it needs might already be compacted, and etcd would have to read old
//! history while holding a lock that blocks writes.

use std::fs::File;
use std::io::Write as _;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::TryStreamExt as _;
use prost::Message as _;
use tailwater_api::etcdserverpb as pb;
use tailwater_api::mirror::Records;
use tailwater_api::mvccpb::Event;
use tailwater_snapshot::{Limits, SnapshotError, SnapshotReader};
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use crate::etcd::watch::Watch;
use crate::etcd::{decode, within};
use crate::trouble::blocking;
use crate::{Etcd, Trouble};

/// The download fails if etcd sends nothing for this long.
const SILENCE_MAX: Duration = Duration::from_secs(60);

/// An etcd's snapshot, plus all records starting from a revision before the snapshot. Both are stored in unnamed
/// temporary files.
pub struct OnlineCopy {
    /// The verified snapshot.
    pub snapshot: Arc<SnapshotReader<File>>,
    /// Batches of records, each with an eight-byte length prefix.
    spool: Arc<File>,
    /// Number of bytes consumed from the spool.
    taken: u64,
    /// Number of bytes written to the spool. The channel closes when the watch ends.
    spooled: watch::Receiver<u64>,
    spooling: AbortOnDropHandle<Trouble>,
}

impl OnlineCopy {
    /// Downloads the snapshot into `directory`. Records keep arriving until the copy is dropped.
    ///
    /// # Errors
    /// Fails if a call fails, the snapshot is damaged, or the files can't be written to the directory.
    pub async fn take(etcd: &Etcd, directory: &Path) -> Result<Self, Trouble> {
        let watch = etcd.watch(etcd.revision().await? + 1).await?;
        let spool = Arc::new(tempfile::tempfile_in(directory)?);
        let (written, spooled) = watch::channel(0);
        let spooling = AbortOnDropHandle::new(tokio::spawn(fill(watch, spool.clone(), written)));
        let snapshot = Arc::new(download(etcd, directory).await?);
        Ok(Self { snapshot, spool, taken: 0, spooled, spooling })
    }

    /// Takes the next available batch of records, if any. The first records may overlap with the snapshot.
    ///
    /// # Errors
    /// Fails if the spool can't be read.
    pub fn take_records(&mut self) -> Result<Option<Vec<Event>>, Trouble> {
        if self.taken == *self.spooled.borrow() {
            return Ok(None);
        }
        let mut length = [0; 8];
        self.spool.read_exact_at(&mut length, self.taken)?;
        let length = u64::from_be_bytes(length);
        let mut batch = vec![0; usize::try_from(length).expect("the batch was in memory before")];
        self.spool.read_exact_at(&mut batch, self.taken + 8)?;
        self.taken += 8 + length;
        Ok(Some(decode::<Records>(batch.into())?.events))
    }

    /// Waits until there are records to take. Cancel safe.
    ///
    /// # Errors
    /// Fails if the watch has ended. The copy is then useless.
    pub async fn await_records(&mut self) -> Result<(), Trouble> {
        let taken = self.taken;
        if self.spooled.wait_for(|spooled| *spooled > taken).await.is_ok() {
            return Ok(());
        }
        Err((&mut self.spooling).await.unwrap_or_else(|error| std::io::Error::other(error).into()))
    }
}

/// Appends the watch's records to the spool until the watch or the file fails.
async fn fill(mut watch: Watch, spool: Arc<File>, written: watch::Sender<u64>) -> Trouble {
    loop {
        let batch = match watch.next().await {
            Ok(events) => Records { events, ..Records::default() }.encode_to_vec(),
            Err(trouble) => return trouble,
        };
        let length = batch.len() as u64;
        if let Err(error) = [&length.to_be_bytes()[..], &batch].iter().try_for_each(|part| (&*spool).write_all(part)) {
            return error.into();
        }
        written.send_modify(|written| *written += 8 + length);
    }
}

/// Downloads and verifies a snapshot.
pub(crate) async fn download(etcd: &Etcd, directory: &Path) -> Result<SnapshotReader<File>, Trouble> {
    let mut file = tempfile::tempfile_in(directory)?;
    let mut pieces = etcd.open("/etcdserverpb.Maintenance/Snapshot", &[pb::SnapshotRequest {}]).await?;
    while let Some(piece) = within(SILENCE_MAX, pieces.try_next()).await? {
        file.write_all(&decode::<pb::SnapshotResponse>(piece)?.blob)?;
    }
    Ok(blocking(|| open(file)).await??)
}

fn open(file: File) -> Result<SnapshotReader<File>, SnapshotError> {
    let reader = SnapshotReader::open(file, Limits::default())?;
    reader.verify_trailer()?;
    reader.bolt().check()?;
    Ok(reader)
}
