//! Serves snapshots of a member's store to other nodes, and fetches them for nodes that have no store.

use std::sync::Arc;
use std::time::Duration;

use tailwater_api::origin::is_unanswered;
use tailwater_eventlog::EventLog;
use tailwater_gateway::{Code, Fault, SnapshotPieces, Snapshots};
use tailwater_transport::{Directory, HashFailed, LinkConfig, SnapshotMessages, SnapshotOpener, fetch_snapshot};
use tokio::sync::mpsc;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::peers::in_turn;

/// How long a node may take to start the stream before the next node is tried.
const BEGIN_MAX: Duration = Duration::from_secs(30);
/// Maximum number of messages buffered while forwarding.
const PIECES_MAX: usize = 4;

/// Serves snapshots of this member's store.
pub(crate) fn own(snapshots: Snapshots) -> SnapshotOpener {
    Box::new(move || {
        let opened = snapshots.open().map(messages).map_err(|fault| status(&fault));
        Box::pin(std::future::ready(opened))
    })
}

/// Starts a snapshot of a store in this process.
///
/// # Errors
/// Fails if its thread can't be started.
pub(crate) fn of_store(log: EventLog) -> anyhow::Result<SnapshotMessages> {
    Snapshots::new(log).open().map(messages).map_err(|fault| anyhow::anyhow!("{}", fault.status().1))
}

/// Serves snapshots by fetching them from another node in the directory.
pub(crate) fn elsewhere(directory: Arc<Directory>, link: LinkConfig) -> SnapshotOpener {
    Box::new(move || {
        let asked = ask(directory.clone(), link.clone());
        Box::pin(async { asked.await.map(messages).map_err(|fault| status(&fault)) })
    })
}

/// Returns a snapshot stream from the first node that provides one.
///
/// # Errors
/// Fails if no node provides a snapshot. The last failure is returned as an error for the client.
pub(crate) async fn ask(directory: Arc<Directory>, link: LinkConfig) -> Result<SnapshotPieces, Fault> {
    let (directory, link) = (directory.as_ref(), &link);
    let question = |url: String| async move {
        let asked = fetch_snapshot(&url, directory.cluster_id(), link);
        tokio::time::timeout(BEGIN_MAX, asked).await.unwrap_or(Err(HashFailed::Silent))
    };
    match in_turn::ask(directory, link, question, |_| false).await {
        Ok(messages) => Ok(pieces(messages)),
        Err(HashFailed::Failed(status)) => Err(fault(&status)),
        Err(failed) => {
            Err(Fault::Other(Code::Unavailable, format!("tailwater: no member gave its snapshot: {failed}")))
        }
    }
}

/// Spawns a task that forwards the messages until either side closes.
fn pieces(mut messages: tonic::Streaming<tailwater_api::etcdserverpb::SnapshotResponse>) -> SnapshotPieces {
    let (sender, receiver) = mpsc::channel(PIECES_MAX);
    tokio::spawn(async move {
        while let Some(message) = messages.next().await {
            if sender.send(message.map_err(|status| fault(&status))).await.is_err() {
                return;
            }
        }
    });
    receiver
}

fn messages(pieces: SnapshotPieces) -> SnapshotMessages {
    Box::pin(ReceiverStream::new(pieces).map(|piece| piece.map_err(|fault| status(&fault))))
}

pub(crate) fn status(fault: &Fault) -> Status {
    let (code, text) = fault.status();
    Status::new(tonic::Code::from_i32(code as i32), text)
}

/// Converts another node's error into the one that clients get.
pub(crate) fn fault(status: &Status) -> Fault {
    if is_unanswered(status) {
        return Fault::Other(Code::Unavailable, format!("tailwater: a member didn't answer: {}", status.message()));
    }
    let code = match status.code() {
        tonic::Code::Unavailable => Code::Unavailable,
        tonic::Code::ResourceExhausted => Code::ResourceExhausted,
        _ => Code::Unknown,
    };
    Fault::Other(code, status.message().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peers::hashes;

    #[test]
    fn a_proxys_answer_reaches_clients_as_this_nodes_own_error() {
        let of_proxy = Status::unavailable("no healthy upstream");
        let expected = (Code::Unavailable, "tailwater: a member didn't answer: no healthy upstream");
        assert_eq!(fault(&of_proxy).status(), expected);
        assert_eq!(hashes::fault(HashFailed::Failed(of_proxy)).status(), expected);
        let of_member = Status::unavailable(tailwater_api::errors::STOPPED);
        assert_eq!(fault(&of_member).status(), (Code::Unavailable, tailwater_api::errors::STOPPED));
    }
}
