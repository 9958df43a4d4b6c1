//! Errors that interrupt the mirror's work with an etcd.

use tailwater_model::HistoryError;
use tailwater_plane::ProposeError;
use tailwater_snapshot::SnapshotError;
use tokio::runtime::{Handle, RuntimeFlavor};

use crate::CallError;

/// An error that interrupts the mirror's work with an etcd until it is retried.
#[derive(Debug, thiserror::Error)]
pub enum Trouble {
    /// A call to the etcd failed.
    #[error(transparent)]
    Call(#[from] CallError),
    /// None of the etcd's endpoints is usable. Holds the reason for each.
    #[error("{0}")]
    Unreachable(String),
    /// The etcd is running, but can't be used. The message says how to fix that.
    #[error("{0}")]
    Unsuitable(String),
    /// The etcd's history is not a continuation of ours, or vice versa.
    #[error("{0}")]
    OtherHistory(String),
    /// The etcd has newer revisions, but its watch is not delivering them.
    #[error("the watch has stopped delivering changes")]
    Hanging,
    /// The local cell didn't apply a proposed step.
    #[error("this cluster: {0}")]
    Cell(#[from] ProposeError),
    /// The local history can't be read.
    #[error("this member's history: {0}")]
    History(#[from] HistoryError),
    /// The etcd's snapshot can't be read.
    #[error("the snapshot: {0}")]
    Snapshot(#[from] SnapshotError),
    /// An operation on a temporary file failed.
    #[error("can't use a temporary file for the copy: {0}")]
    File(#[from] std::io::Error),
}

/// Runs `work` on a thread that may block. A single-threaded runtime runs it inline, so that the order of events there
/// stays deterministic.
pub(crate) async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, Trouble> {
    if Handle::current().runtime_flavor() == RuntimeFlavor::CurrentThread {
        return Ok(work());
    }
    match tokio::task::spawn_blocking(work).await {
        Ok(done) => Ok(done),
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        Err(_) => Err(ProposeError::Stopped.into()),
    }
}
