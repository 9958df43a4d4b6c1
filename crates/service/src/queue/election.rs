//! The Election service. Each candidate has a key in a queue (see [`crate::queue`]). The oldest key belongs to the
//! leader and holds the value that the leader proclaimed.

use tailwater_api::etcdserverpb as pb;
use tailwater_api::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest, ProclaimResponse,
    ResignRequest, ResignResponse,
};
use tailwater_rpc::methods::Method;
use tailwater_rpc::status::{Code, Fault};

use crate::caller::Caller;
use crate::queue::{Purpose, Queue, Waiter, delete, is_created_at, put, session};

mod observer;

pub(super) use observer::ObserveCall;

/// `Election.Campaign`: waits until the client is elected. If the client gives up first, it leaves the queue.
pub(super) async fn campaign(caller: &Caller, request: CampaignRequest) -> Result<CampaignResponse, Fault> {
    let lease = session(caller, request.lease).await?;
    let queue = Queue::new(caller, &request.name);
    let held = Waiter::new(queue, lease, Purpose::Campaign(request.value)).acquire().await?;
    let leader = LeaderKey { name: request.name, key: held.key, rev: held.create_revision, lease };
    Ok(CampaignResponse { header: held.header, leader: Some(leader) })
}

/// `Election.Proclaim`: sets the leader's value.
pub(super) async fn proclaim(caller: &Caller, request: ProclaimRequest) -> Result<ProclaimResponse, Fault> {
    let leader = request.leader.ok_or_else(missing_leader)?;
    let lease = session(caller, leader.lease).await?;
    let done = while_in_queue(caller, &leader, put(&leader.key, &request.value, lease)).await?;
    if done.succeeded { Ok(ProclaimResponse { header: done.header }) } else { Err(Fault::not_elected()) }
}

/// `Election.Leader`.
pub(super) async fn leader(caller: &Caller, request: &LeaderRequest) -> Result<LeaderResponse, Fault> {
    let found: pb::RangeResponse = caller.unary(Method::Range, &Queue::new(caller, &request.name).first()).await?;
    let no_leader = || Fault::Other(Code::Unknown, "election: no leader".to_owned());
    let kv = found.kvs.into_iter().next().ok_or_else(no_leader)?;
    Ok(LeaderResponse { header: found.header, kv: Some(kv) })
}

/// `Election.Resign`. Has no effect if the client is no longer the leader.
pub(super) async fn resign(caller: &Caller, request: ResignRequest) -> Result<ResignResponse, Fault> {
    let leader = request.leader.ok_or_else(missing_leader)?;
    session(caller, leader.lease).await?;
    Ok(ResignResponse { header: while_in_queue(caller, &leader, delete(&leader.key)).await?.header })
}

/// `Election.Observe`.
pub(super) fn observe(caller: &Caller, request: &LeaderRequest) -> ObserveCall {
    ObserveCall::new(Queue::new(caller, &request.name))
}

/// Makes a change unless the leader's key has been deleted.
async fn while_in_queue(caller: &Caller, leader: &LeaderKey, change: pb::RequestOp) -> Result<pb::TxnResponse, Fault> {
    let compare = vec![is_created_at(&leader.key, leader.rev)];
    caller.unary(Method::Txn, &pb::TxnRequest { compare, success: vec![change], failure: Vec::new() }).await
}

fn missing_leader() -> Fault {
    Fault::Other(Code::Unknown, "\"leader\" field must be provided".to_owned())
}
