//! Forwards clients' maintenance calls to members, over their peer ports.

use std::sync::Arc;

use tailwater_api::origin::is_unanswered;
use tailwater_api::tail::maintain_request::Task;
use tailwater_api::tail::{MaintainRequest, MaintainResponse};
use tailwater_consensus::Consensus;
use tailwater_fanout::Fanout;
use tailwater_model::MemberId;
use tailwater_rpc::status::{Code, Fault};
use tailwater_service::config::ApiServerConfig;
use tailwater_service::methods::maintain;
use tailwater_service::server::Asking;
use tailwater_transport::{Directory, HashFailed, LinkConfig, Maintainer, ask_maintenance};
use tonic::Status;

use crate::peers::{in_turn, snapshots};

/// Runs the maintenance tasks that other nodes send to this member.
pub(crate) fn own(consensus: Consensus, config: ApiServerConfig) -> Maintainer {
    let member = Arc::new((consensus, config));
    Box::new(move |request| {
        let member = member.clone();
        Box::pin(async move {
            let (consensus, config) = &*member;
            if request.member_id != config.member_id {
                return Err(Status::unavailable(format!(
                    "a different member, {:x}, answers at its peer URL",
                    config.member_id
                )));
            }
            let done = maintain(consensus.event_log(), || consensus.status(), config, request.task).await;
            done.map_err(|fault| snapshots::status(&fault))
        })
    })
}

/// Converts the answer to a client's task.
pub(crate) fn for_client(
    asked: impl Future<Output = Result<MaintainResponse, Status>> + Send + 'static,
) -> Asking<MaintainResponse> {
    Box::pin(async { asked.await.map_err(|status| fault(&status)) })
}

/// Sends maintenance tasks to the members.
#[derive(Clone)]
pub(crate) struct Sender {
    pub(crate) directory: Arc<Directory>,
    pub(crate) fanout: Fanout,
    pub(crate) link: LinkConfig,
}

impl Sender {
    pub(crate) fn request(&self, member: MemberId, task: Option<Task>) -> MaintainRequest {
        MaintainRequest { cluster_id: self.directory.cluster_id(), member_id: member.0, task, ..Default::default() }
    }

    pub(crate) async fn send(self, request: MaintainRequest) -> Result<MaintainResponse, Status> {
        let members = self.fanout.snapshot().members.clone();
        let mut nodes = self.directory.members();
        // If this node follows a relay, the relay is listed last. It may be the only reachable node.
        nodes.retain(|node| node.id.0 == request.member_id || members.iter().all(|member| member.id != node.id));
        nodes.reverse();
        let link = &self.link;
        let question = |url: String| async move { ask_maintenance(&url, request, link).await };
        let is_answer = |failed: &HashFailed| matches!(failed, HashFailed::Failed(status) if !is_of_node(status));
        let asked = in_turn::ask_among(nodes, self.directory.cluster_id(), link, question, is_answer).await;
        let member = request.member_id;
        asked.map_err(|failed| match failed {
            HashFailed::Failed(status) if !is_of_node(&status) => status,
            HashFailed::Failed(status) => unreached(member, status.message()),
            failed => unreached(member, &failed.to_string()),
        })
    }
}

/// Whether an error concerns the queried node rather than the task.
fn is_of_node(status: &Status) -> bool {
    is_unanswered(status) || matches!(status.code(), tonic::Code::Unavailable | tonic::Code::Unimplemented)
}

/// Returns the error for an unreachable member. It avoids the code UNAVAILABLE, which would make gateways and clients
/// switch away from the node they called.
fn unreached(member: u64, reason: &str) -> Status {
    Status::failed_precondition(format!("tailwater: member {member:x} doesn't answer: {reason}"))
}

fn fault(status: &Status) -> Fault {
    let code = match status.code() {
        tonic::Code::OutOfRange => Code::OutOfRange,
        tonic::Code::FailedPrecondition => Code::FailedPrecondition,
        _ => Code::Unknown,
    };
    Fault::Other(code, status.message().to_owned())
}
