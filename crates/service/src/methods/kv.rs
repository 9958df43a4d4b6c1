//! The write methods of the KV service.

use prost::Message;
use tailwater_api::etcdserverpb as pb;
use tailwater_api::write::command::Command;
use tailwater_rpc::checks;
use tailwater_rpc::status::Fault;
use tailwater_state::Answer as Applied;

use crate::answer::Answer;
use crate::auth::Credentials;
use crate::server::ApiServer;
use crate::txn;

impl ApiServer {
    /// `KV.Put`.
    pub(crate) async fn put(
        &self,
        credentials: &Credentials,
        request: pb::PutRequest,
    ) -> Result<pb::PutResponse, Fault> {
        checks::put(&request)?;
        match self.run_command(credentials, request.encoded_len(), Command::Put(request)).await? {
            Applied::Put(mut response) => {
                response.header = self.complete(response.header);
                Ok(response)
            }
            other => mismatched("put", &other),
        }
    }

    /// `KV.DeleteRange`.
    pub(crate) async fn delete_range(
        &self,
        credentials: &Credentials,
        request: pb::DeleteRangeRequest,
    ) -> Result<Answer, Fault> {
        checks::delete_range(&request)?;
        let request_bytes = request.encoded_len();
        let command = Command::DeleteRange(request);
        if let Some(refusal) = self.refusal_over_cells(&command) {
            return Box::pin(self.authorize_command(credentials, &command)).await.and(Err(refusal));
        }
        let lists = self.admit_lists(credentials, &command).await?;
        match self.run_command(credentials, request_bytes, command).await? {
            Applied::DeleteRange(mut response) => {
                response.header = self.complete(response.header);
                Answer::with_lists(&response, lists)
            }
            other => mismatched("delete", &other),
        }
    }

    /// `KV.Txn`. Read-only txns bypass the raft log.
    pub(crate) async fn txn(&self, credentials: &Credentials, request: pb::TxnRequest) -> Result<Answer, Fault> {
        checks::txn(&request, self.config().txn_ops_max())?;
        if txn::is_read_only(&request) {
            return Box::pin(self.read_txn(credentials, &request)).await;
        }
        let request_bytes = request.encoded_len();
        let command = Command::Txn(request);
        if let Some(refusal) = self.refusal_over_cells(&command) {
            return Box::pin(self.authorize_command(credentials, &command)).await.and(Err(refusal));
        }
        let lists = self.admit_lists(credentials, &command).await?;
        match self.run_command(credentials, request_bytes, command).await? {
            Applied::Txn(mut response) => {
                response.header = self.complete(response.header);
                Answer::with_lists(&response, lists)
            }
            other => mismatched("txn", &other),
        }
    }

    /// `KV.Compact`. Returns once the compaction is applied, at which point it affects every reader. A physical
    /// compaction also waits until the store has merged its log below the compacted revision into the base.
    pub(crate) async fn compact(
        &self,
        credentials: &Credentials,
        request: pb::CompactionRequest,
    ) -> Result<pb::CompactionResponse, Fault> {
        match self.run_command(credentials, request.encoded_len(), Command::Compact(request)).await? {
            Applied::Compact(mut response) => {
                response.header = self.complete(response.header);
                Ok(response)
            }
            other => mismatched("compaction", &other),
        }
    }
}

/// Panics because the write plane's response doesn't match the proposed command, which breaks an invariant.
pub(crate) fn mismatched(command: &str, answer: &Applied) -> ! {
    panic!("the write plane answered a {command} with {answer:?}")
}
