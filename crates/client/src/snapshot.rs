//! Saves snapshots to files.

use std::fs::{self, File, TryLockError};
use std::io::{self, BufWriter, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use aws_lc_rs::digest::{Context, SHA256};
use futures_util::{Stream, TryStreamExt as _};
use tailwater_api::etcdserverpb::SnapshotResponse;
use tonic::Status;

/// Size of the checksum that follows the database.
const TRAILER_BYTES: usize = 32;
/// The file is synced after this many bytes. One large sync would delay the writes of a member on the same disk.
const SYNC_BYTES: usize = 4 << 20;

/// Why a snapshot could not be saved.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    /// The file can't be written.
    #[error("{path}: {reason}")]
    File {
        /// The file's path, which ends in `.part` until the snapshot is complete.
        path: PathBuf,
        /// The IO error.
        reason: io::Error,
    },
    /// The stream failed.
    #[error("{}", .0.message())]
    Stream(Box<Status>),
    /// The received bytes don't match the checksum.
    #[error("checksum mismatch: the snapshot was truncated or corrupted in transit")]
    Checksum,
}

/// Saves the stream from [`Client::snapshot`](crate::Client::snapshot) to a file, and returns the version reported by
/// the server. The file gets its final name only once it is complete and durable. Only its owner may read it, because
/// it contains every key and the password hashes.
///
/// # Errors
/// Fails with a [`SnapshotError`] if the file can't be written, the stream breaks, or the checksum doesn't match. No
/// partial file is left behind.
pub async fn store_snapshot(
    pieces: impl Stream<Item = Result<SnapshotResponse, Status>> + Unpin,
    file: &Path,
) -> Result<String, SnapshotError> {
    let part = file.with_added_extension("part");
    if let Ok(other) = File::open(&part) {
        if matches!(other.try_lock(), Err(TryLockError::WouldBlock)) {
            return Err(cannot_write(&part)(io::Error::other(
                "another command is already saving a snapshot to this file",
            )));
        }
        // Reusing a leftover file would keep its old permissions. If it can't be removed, the next step reports the
        // error.
        fs::remove_file(&part).ok();
    }
    let options = File::options().write(true).create_new(true).mode(0o600).open(&part);
    let out = options.map_err(cannot_write(&part))?;
    // This handle holds the lock until the file is renamed. Locking is best effort, because some file systems don't
    // support it.
    let held = out.try_clone().map_err(cannot_write(&part))?;
    held.lock().ok();
    let written = write(pieces, out, cannot_write(&part)).await;
    let renamed = written.and_then(|version| {
        fs::rename(&part, file).map_err(cannot_write(file))?;
        Ok(version)
    });
    let version = renamed.inspect_err(|_| {
        // A partial file is useless.
        fs::remove_file(&part).ok();
    })?;
    let directory = file.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    File::open(directory).and_then(|directory| directory.sync_all()).map_err(cannot_write(directory))?;
    Ok(version)
}

/// Returns a function that adds the path to an IO error.
fn cannot_write(path: &Path) -> impl Fn(io::Error) -> SnapshotError {
    move |reason| SnapshotError::File { path: path.to_owned(), reason }
}

async fn write(
    mut pieces: impl Stream<Item = Result<SnapshotResponse, Status>> + Unpin,
    file: File,
    unwritten: impl Fn(io::Error) -> SnapshotError,
) -> Result<String, SnapshotError> {
    let mut out = BufWriter::new(file);
    let mut digest = Context::new(&SHA256);
    let mut version = String::new();
    // Exclude the trailing bytes from the digest, because they are the checksum itself.
    let mut held = Vec::new();
    let mut unsynced = 0;
    while let Some(piece) = pieces.try_next().await.map_err(|status| SnapshotError::Stream(Box::new(status)))? {
        version = piece.version;
        out.write_all(&piece.blob).map_err(&unwritten)?;
        unsynced += piece.blob.len();
        if unsynced >= SYNC_BYTES {
            unsynced = 0;
            out.get_ref().sync_data().map_err(&unwritten)?;
        }
        held.extend_from_slice(&piece.blob);
        let database = held.len().saturating_sub(TRAILER_BYTES);
        digest.update(&held[..database]);
        held.drain(..database);
    }
    if held != digest.finish().as_ref() {
        return Err(SnapshotError::Checksum);
    }
    let file = out.into_inner().map_err(|error| unwritten(error.into_error()))?;
    file.sync_all().map_err(&unwritten)?;
    Ok(version)
}
