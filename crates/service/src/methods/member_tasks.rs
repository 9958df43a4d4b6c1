//! Per-member maintenance: status, hashing and defragmentation.
//!
//! A member might not have a client port. In that case, a client calls any other node and specifies the member in the
//! `tailwater-member` metadata. That node checks the client's permissions as it would for its own store, and forwards
//! the request to the member's peer port.

use std::time::Instant;

use http::HeaderMap;
use metrics::{gauge, histogram};
use tailwater_api::etcdserverpb as pb;
use tailwater_api::grpc::MEMBER;
use tailwater_api::tail::MaintainResponse;
use tailwater_api::tail::maintain_request::Task;
use tailwater_eventlog::{EventLog, HashError, StoreHash};
use tailwater_model::{MemberId, Revision};
use tailwater_plane::ConsensusStatus;
use tailwater_rpc::status::{Code, Fault};

use crate::config::{ApiServerConfig, storage_version};
use crate::metrics::{DEFRAG_INFLIGHT, DEFRAG_SECONDS, HASH_SECONDS};
use crate::server::ApiServer;

/// Runs a task on this member.
///
/// # Errors
/// Fails on a storage error, or if a hash is requested for a revision that the store doesn't have.
pub async fn maintain(
    storage: EventLog,
    status: impl FnOnce() -> ConsensusStatus,
    config: &ApiServerConfig,
    task: Option<Task>,
) -> Result<MaintainResponse, Fault> {
    let mut hash = None;
    match task {
        Some(Task::Defragment(_)) => defragment(storage.clone()).await?,
        Some(Task::HashKv(request)) => hash = Some(hash_of(storage.clone(), revision_of(&request)).await?),
        None => {}
    }
    let status = status();
    let header = pb::ResponseHeader {
        cluster_id: config.cluster_id,
        member_id: config.member_id,
        revision: storage.state().revision.0,
        raft_term: status.term.0,
    };
    let hash_kv = hash.map(|hash| hash_response(header, hash));
    Ok(MaintainResponse {
        status: Some(status_response(header, &status, &config.reported_version, config.quota_bytes)),
        hash_kv,
    })
}

/// Returns the member that a call specifies, if any.
pub(crate) fn named_member(headers: &HeaderMap) -> Result<Option<MemberId>, Fault> {
    let Some(named) = headers.get(MEMBER) else { return Ok(None) };
    let id = named.to_str().ok().and_then(|hex| u64::from_str_radix(hex, 16).ok());
    let malformed = || Fault::Other(Code::InvalidArgument, format!("tailwater: {MEMBER} must be a member ID in hex"));
    Ok(Some(MemberId(id.ok_or_else(malformed)?)))
}

impl ApiServer {
    /// Runs a task on a member of this cell. The response headers carry that member's ID.
    pub(crate) async fn ask_member(&self, member: MemberId, task: Option<Task>) -> Result<MaintainResponse, Fault> {
        if self.fanout().peek().members.iter().all(|known| known.id != member) {
            return Err(Fault::MemberNotFound);
        }
        let mut answer = self.members().maintain(member, task).await?;
        // In a multi-cell cluster, clients only see the home cell's ID.
        let cluster_id = self.current_header().cluster_id;
        let headers =
            answer.status.iter_mut().map(|it| &mut it.header).chain(answer.hash_kv.iter_mut().map(|it| &mut it.header));
        for header in headers.flatten() {
            header.cluster_id = cluster_id;
        }
        Ok(answer)
    }

    /// Defragments the members one at a time. Like a single member's defragmentation, this continues even if the client
    /// stops waiting.
    pub(crate) async fn defragment_members(&self) -> Result<(), Fault> {
        let server = self.clone();
        let members = self.fanout().snapshot().members.clone();
        let all = tokio::spawn(async move {
            let mut failures = Vec::new();
            // A member that has never started has no name, and no store.
            for member in members.iter().filter(|member| !member.name.is_empty()) {
                if let Err(fault) = server.ask_member(member.id, Some(Task::Defragment(pb::DefragmentRequest {}))).await
                {
                    failures.push(format!("{}: {}", member.name, fault.status().1));
                }
            }
            failures.join("; ")
        });
        match all.await.map_err(|_| Fault::Stopped)?.as_str() {
            "" => Ok(()),
            failures => {
                Err(Fault::Other(Code::Unknown, format!("tailwater: not every member was defragmented: {failures}")))
            }
        }
    }
}

/// Returns the node-specific part of a status response.
pub(crate) fn status_response(
    header: pb::ResponseHeader,
    status: &ConsensusStatus,
    version: &str,
    quota_bytes: u64,
) -> pb::StatusResponse {
    let to_i64 = |bytes: u64| i64::try_from(bytes).unwrap_or(i64::MAX);
    pb::StatusResponse {
        header: Some(header),
        version: version.to_owned(),
        db_size: to_i64(status.disk_bytes),
        leader: status.leader.0,
        // The two indexes aren't read atomically. Every applied entry is committed, so use the higher one.
        raft_index: status.committed.max(status.applied.0),
        raft_term: status.term.0,
        raft_applied_index: status.applied.0,
        db_size_in_use: to_i64(status.disk_bytes_in_use),
        is_learner: status.is_learner,
        storage_version: storage_version(version),
        db_size_quota: to_i64(quota_bytes),
        ..Default::default()
    }
}

/// Returns the revision to hash. `None` means the latest revision.
pub(crate) fn revision_of(request: &pb::HashKvRequest) -> Option<Revision> {
    Some(Revision(request.revision)).filter(|at| *at > Revision(0))
}

pub(crate) fn hash_response(header: pb::ResponseHeader, hash: StoreHash) -> pb::HashKvResponse {
    // etcd reports -1 before the first compaction.
    let compact_revision = if hash.compacted == Revision(0) { -1 } else { hash.compacted.0 };
    pb::HashKvResponse { header: Some(header), hash: hash.hash, compact_revision, hash_revision: hash.revision.0 }
}

pub(crate) async fn hash_of(storage: EventLog, at: Option<Revision>) -> Result<StoreHash, Fault> {
    let begin = Instant::now();
    let hashed = tokio::task::spawn_blocking(move || storage.hash_kv(at)).await;
    histogram!(HASH_SECONDS).record(begin.elapsed());
    hashed.map_err(|_| Fault::Stopped)?.map_err(|error| match error {
        HashError::Compacted(_) => Fault::Compacted,
        HashError::Future(_) => Fault::FutureRevision,
        HashError::Storage(error) => Fault::Other(Code::Unknown, error.to_string()),
    })
}

pub(crate) async fn defragment(storage: EventLog) -> Result<(), Fault> {
    tracing::info!("starting defragment");
    let begin = Instant::now();
    gauge!(DEFRAG_INFLIGHT).increment(1.0);
    let done = tokio::task::spawn_blocking(move || {
        let done = storage.defragment();
        gauge!(DEFRAG_INFLIGHT).decrement(1.0);
        done
    });
    done.await.map_err(|_| Fault::Stopped)?.map_err(|error| {
        tracing::warn!(%error, "failed to defragment");
        Fault::Other(Code::Unknown, error.to_string())
    })?;
    histogram!(DEFRAG_SECONDS).record(begin.elapsed());
    tracing::info!(took = ?begin.elapsed(), "finished defragment");
    Ok(())
}
