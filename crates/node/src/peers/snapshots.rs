//! Serves snapshots of a member's store to other nodes, and fetches them for nodes that have no store.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use tailwater_api::cells::Table;
use tailwater_api::etcdserverpb::SnapshotResponse;
use tailwater_api::origin::is_unanswered;
use tailwater_eventlog::EventLog;
use tailwater_model::Position;
use tailwater_plane::{Plane, Request};
use tailwater_rpc::status::{Code, Fault};
use tailwater_service::snapshot::{SnapshotChunks, Snapshots, unconfirmed};
use tailwater_transport::{
    ClusterReport, Directory, HashFailed, LinkConfig, SnapshotMessages, fetch_report, fetch_snapshot,
};
use tokio::sync::mpsc;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::peers::in_turn;

/// How long a node may take to start the stream before the next node is tried.
const BEGIN_MAX: Duration = Duration::from_secs(30);
/// How long the members may take to catch up to the position that the leader has confirmed.
const CATCH_UP_MAX: Duration = Duration::from_secs(3);
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of messages buffered while forwarding.
const PIECES_MAX: usize = 4;

/// Converts a snapshot, or the reason that there is none, for another node.
pub(crate) fn for_node(opened: Result<SnapshotChunks, Fault>) -> Result<SnapshotMessages, Status> {
    opened.map(messages).map_err(|fault| status(&fault))
}

/// Starts a snapshot of a store in this process.
///
/// # Errors
/// Fails if its thread can't be started.
pub fn of_store(log: EventLog, table: Option<Table>) -> anyhow::Result<SnapshotMessages> {
    Snapshots::new(log).open(table).map(messages).map_err(|fault| anyhow::anyhow!("{}", fault.status().1))
}

/// Starts a snapshot of some keys.
///
/// # Errors
/// Fails if no thread can be started.
pub fn of_part(part: tailwater_service::snapshot::Part) -> anyhow::Result<SnapshotMessages> {
    part.open().map(messages).map_err(|fault| anyhow::anyhow!("{}", fault.status().1))
}

/// Fetches snapshots from the other nodes in the directory.
#[derive(Clone)]
pub(crate) struct Elsewhere {
    pub(crate) directory: Arc<Directory>,
    pub(crate) link: LinkConfig,
    pub(crate) write_plane: Arc<dyn Plane>,
}

impl Elsewhere {
    /// Returns a snapshot that includes every write acknowledged before this call.
    pub(crate) async fn current(self) -> Result<SnapshotChunks, Fault> {
        let confirmed = self.write_plane.ask_leader(Request::Barrier).await.and_then(Position::try_from);
        let confirmed = confirmed.map_err(|error| unconfirmed(Fault::from(error).status().1))?;
        let this = &self;
        let question = |url: String| async move {
            let ClusterReport { node, turned_away: rejected, .. } =
                this.report(&url).await.ok_or(HashFailed::Silent)?;
            if !node.ready
                || node.reached.position < confirmed
                || rejected.iter().any(|rejection| rejection.id == node.id)
            {
                return Err(HashFailed::NotReached(format!("{} lacks the newest writes", node.name)));
            }
            this.fetch(&url).await
        };
        let deadline = Instant::now() + CATCH_UP_MAX;
        loop {
            match in_turn::ask(&self.directory, &self.link, question, |_| false).await {
                Ok(messages) => return Ok(pieces(messages)),
                Err(failed) if matches!(failed, HashFailed::Failed(_)) || Instant::now() > deadline => {
                    return Err(no_snapshot(failed));
                }
                Err(_) => tokio::time::sleep(CATCH_UP_MAX / 30).await,
            }
        }
    }

    /// Returns a snapshot from the most up-to-date member. Works without a leader.
    pub(crate) async fn stale(self) -> Result<SnapshotChunks, Fault> {
        let urls: Vec<_> = self.directory.members().into_iter().flat_map(|node| node.peer_urls).collect();
        let reports = join_all(urls.iter().map(|url| self.report(url))).await;
        let is_member = |report: &ClusterReport| report.members.iter().any(|member| member.id == report.node.id);
        let members = reports.into_iter().zip(&urls).filter_map(|(report, url)| Some((report.filter(is_member)?, url)));
        let furthest = members.max_by_key(|(report, _)| (report.node.reached.term, report.node.reached.position));
        let (_, url) = furthest.ok_or_else(|| no_snapshot(HashFailed::Silent))?;
        self.fetch(url).await.map(pieces).map_err(no_snapshot)
    }

    async fn report(&self, url: &str) -> Option<ClusterReport> {
        fetch_report(url, self.directory.cluster_id(), REPORT_TIMEOUT, &self.link).await.ok()
    }

    async fn fetch(&self, url: &str) -> Result<tonic::Streaming<SnapshotResponse>, HashFailed> {
        let asked = fetch_snapshot(url, self.directory.cluster_id(), &self.link);
        tokio::time::timeout(BEGIN_MAX, asked).await.unwrap_or(Err(HashFailed::Silent))
    }
}

fn no_snapshot(failed: HashFailed) -> Fault {
    match failed {
        HashFailed::Failed(status) => fault(&status),
        failed => Fault::Other(Code::Unavailable, format!("tailwater: no member provided a snapshot: {failed}")),
    }
}

/// Spawns a task that forwards the messages until either side closes.
fn pieces(mut messages: tonic::Streaming<SnapshotResponse>) -> SnapshotChunks {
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

fn messages(pieces: SnapshotChunks) -> SnapshotMessages {
    Box::pin(ReceiverStream::new(pieces).map(|piece| piece.map_err(|fault| status(&fault))))
}

pub(crate) fn status(fault: &Fault) -> Status {
    let (code, text) = fault.status();
    Status::new(tonic::Code::from_i32(code as i32), text)
}

/// Converts another node's error into the error returned to clients.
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
