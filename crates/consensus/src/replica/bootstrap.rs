//! The command with which a cell's first leader begins its history.

use bytes::Bytes;
use prost::Message as _;
use tailwater_api::write::{self, command::Command};
use tailwater_model::HistoryId;
use tailwater_state::machine::member_message;
use tailwater_state::revision_clock::PendingRaise;

use crate::ConsensusConfig;

/// What this member proposes if it has to bootstrap the cell.
pub(crate) struct Bootstrap {
    request: write::Bootstrap,
    raise: Option<PendingRaise>,
    /// The wall-clock time, in Unix milliseconds.
    pub(super) now_ms: u64,
}

impl Bootstrap {
    /// The command carries the random history ID and the raised revision, because the machine must be deterministic.
    pub(crate) fn new(config: &ConsensusConfig, history_id: u64, restored: Bytes, raise: Option<PendingRaise>) -> Self {
        let is_empty = restored.is_empty() && config.source_urls.is_empty();
        let request = write::Bootstrap {
            history_id: if is_empty { HistoryId(history_id).into_founded_empty().0 } else { history_id },
            cluster_id: config.cluster_id,
            members: config.initial_members.iter().map(member_message).collect(),
            restored,
            source_urls: config.source_urls.clone(),
            revision: 0,
        };
        // A mirror gets its revisions from etcd.
        Self { request, raise: raise.filter(|_| config.source_urls.is_empty()), now_ms: 0 }
    }

    /// Returns the encoded command.
    pub(super) fn command(&self) -> Bytes {
        let revision = self.raise.map_or(0, |raise| raise.revision_at(self.now_ms).0);
        if revision > 0 {
            tracing::info!(revision, "raising the revision of the restored cluster");
        }
        let command = Command::Bootstrap(write::Bootstrap { revision, ..self.request.clone() });
        write::Command { command: Some(command), ..Default::default() }.encode_to_vec().into()
    }
}
