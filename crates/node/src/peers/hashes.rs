//! Fetches a member's store hash on behalf of nodes that have no storage.

use std::sync::Arc;
use std::time::Duration;

use tailwater_api::origin::is_unanswered;
use tailwater_eventlog::StoreHash;
use tailwater_model::Revision;
use tailwater_rpc::status::{Code, Fault};
use tailwater_transport::{Directory, HashFailed, LinkConfig, fetch_hash_kv};

use crate::peers::{in_turn, snapshots};

/// How long a member may take to read its whole store.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the store hash from the first node that provides one.
///
/// # Errors
/// Fails if no node provides a hash, or the revision is compacted. A compacted revision is not retried on other nodes,
/// because all nodes compact the same revisions.
pub(crate) async fn ask(directory: Arc<Directory>, link: LinkConfig, at: Revision) -> Result<StoreHash, HashFailed> {
    let directory = directory.as_ref();
    let link = &link;
    let question = |url: String| async move { fetch_hash_kv(&url, directory.cluster_id(), at, TIMEOUT, link).await };
    in_turn::ask(directory, link, question, |failed| matches!(failed, HashFailed::Compacted(_))).await
}

/// Converts a failure into the error returned to clients.
pub(crate) fn fault(failed: HashFailed) -> Fault {
    match failed {
        HashFailed::Compacted(_) => Fault::Compacted,
        HashFailed::NotReached(_) => Fault::FutureRevision,
        HashFailed::Connect(_) | HashFailed::Silent => {
            Fault::Other(Code::Unavailable, format!("tailwater: no member returned a hash: {failed}"))
        }
        HashFailed::Failed(status) if is_unanswered(&status) => snapshots::fault(&status),
        HashFailed::Failed(status) => Fault::Other(Code::Unknown, status.message().to_owned()),
    }
}
