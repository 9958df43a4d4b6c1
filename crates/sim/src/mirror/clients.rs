//! The clients: writers and readers that use the mirror, a lease holder, a compactor, and writers that connect directly
//! to an etcd.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tailwater_api::etcdserverpb::{self as pb, request_op::Request};
use tailwater_api::write::{Caller, command::Command};
use tailwater_mirror::{CallError, Connection as _, Mirror};
use tailwater_model::LeaseId;
use tailwater_plane::{Plane as _, ProposeError};
use tailwater_state::Answer;
use tokio::time::{Instant, sleep};

use super::World;
use super::etcd::seconds;
use super::network::Link;
use super::oracle::{Outcome, Write};
use crate::violation::{Guarantee, check};

pub(super) const LEASE_TTL: i64 = 4;
const KEYS: usize = 12;
/// gRPC's "unavailable" code. A mirror returns it for a write that it never forwarded.
const UNAVAILABLE: i32 = 14;

pub(super) fn start(world: &Arc<World>) {
    for _ in 0..3 {
        world.executor.spawn(None, writer(world.clone()));
        world.executor.spawn(None, reader(world.clone()));
        world.executor.spawn(None, bypasser(world.clone()));
    }
    world.executor.spawn(None, lessee(world.clone()));
    world.executor.spawn(None, compactor(world.clone()));
}

impl World {
    /// Runs a request on a member that considers itself the leader.
    async fn at_leader<T, F>(&self, request: impl FnOnce(Mirror) -> F) -> Result<(usize, T), ProposeError>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, ProposeError>> + Send + 'static,
    {
        let (index, mirror) = self.any_leader().ok_or(ProposeError::NoLeader)?;
        let answer = self.executor.ask(index, request(mirror)).await.ok_or(ProposeError::LeaderChanged)?;
        Ok((index, answer?))
    }

    async fn send(&self, command: Command) -> Result<Answer, ProposeError> {
        let proposal = tailwater_plane::Proposal {
            caller: Some(Caller::default()),
            ..tailwater_plane::Proposal::internal(command)
        };
        let propose = |mirror: Mirror| async move { mirror.propose(proposal).await };
        Ok(self.at_leader(propose).await?.1.answer)
    }

    /// Returns a put of a new value, a txn of two such puts, or a delete.
    fn draw(&self, lease: i64) -> (Command, Write) {
        let key = |number: usize| Bytes::from(format!("k{number}"));
        let first = self.index(KEYS);
        let value = Bytes::from(format!("v{:x}", self.random.lock().any()));
        let put = |number, value| pb::PutRequest { key: key(number), value, lease, ..Default::default() };
        let op = |put| pb::RequestOp { request: Some(Request::RequestPut(put)) };
        let command = match self.index(4) {
            0 if lease == 0 => {
                let delete = pb::DeleteRangeRequest { key: key(first), ..Default::default() };
                return (Command::DeleteRange(delete), Write { key: key(first), value: None });
            }
            1 => {
                let success = vec![op(put(first, value.clone())), op(put((first + 1) % KEYS, Bytes::new()))];
                Command::Txn(pb::TxnRequest { success, ..Default::default() })
            }
            _ => Command::Put(put(first, value.clone())),
        };
        (command, Write { key: key(first), value: Some(value) })
    }

    async fn write(&self, lease: i64) {
        let (command, write) = self.draw(lease);
        let outcome = match self.send(command).await {
            Ok(answer) => {
                self.oracle.lock().served = Some(Instant::now());
                outcome_of(&answer)
            }
            Err(ProposeError::NoLeader | ProposeError::Refused(_)) => Outcome::Refused,
            Err(ProposeError::Mirror { code, text }) if code != UNAVAILABLE || text.starts_with("tailwater: ") => {
                Outcome::Refused
            }
            Err(_) => Outcome::Unknown,
        };
        self.oracle.lock().note(write, outcome);
    }
}

fn outcome_of(answer: &Answer) -> Outcome {
    let header = match answer {
        Answer::Put(response) => response.header,
        Answer::Txn(response) => response.header,
        Answer::DeleteRange(response) if response.deleted > 0 => response.header,
        _ => None,
    };
    header.map_or(Outcome::Unknown, |header| Outcome::At(header.revision))
}

async fn writer(world: Arc<World>) {
    while world.is_busy() {
        world.write(0).await;
        sleep(world.millis(20, 200)).await;
    }
}

/// Writes directly to any etcd that has ever been the source.
async fn bypasser(world: Arc<World>) {
    while world.is_busy() {
        sleep(world.millis(5, 200)).await;
        let sources = world.oracle.lock().sources();
        let etcd = sources[world.index(sources.len())];
        let Ok(link) = Link::open(&world, etcd) else { continue };
        let (command, write) = world.draw(0);
        let answer = match command {
            Command::Put(put) => call(&link, "/Put", &put).await.map(Answer::Put),
            Command::Txn(txn) => call(&link, "/Txn", &txn).await.map(Answer::Txn),
            Command::DeleteRange(delete) => call(&link, "/DeleteRange", &delete).await.map(Answer::DeleteRange),
            _ => unreachable!("not drawn"),
        };
        let outcome = match answer {
            Ok(_) if world.etcds.lock()[etcd].was_disarmed => Outcome::Unknown,
            Ok(answer) => outcome_of(&answer),
            Err(CallError::Unanswered(_)) => Outcome::Unknown,
            Err(_) => Outcome::Refused,
        };
        world.oracle.lock().note(write, outcome);
    }
}

async fn call<A: prost::Message + Default>(
    link: &Link,
    path: &'static str,
    request: &impl prost::Message,
) -> Result<A, CallError> {
    Ok(A::decode(link.unary(path, request.encode_to_vec().into()).await?).expect("the etcd has encoded it"))
}

/// A linearizable read must see every write that was acknowledged before it began.
async fn reader(world: Arc<World>) {
    while world.is_busy() {
        sleep(world.millis(20, 300)).await;
        let (must, restores) = world.oracle.lock().acknowledged();
        let Ok((index, tailwater_plane::Response::Barrier(position))) =
            world.at_leader(|mirror| async move { mirror.ask_leader(tailwater_plane::Request::Barrier).await }).await
        else {
            continue;
        };
        let shown = world.members.lock()[index]
            .running
            .as_ref()
            .and_then(|running| Some(*running.shown.range(position..).next()?.1));
        let Some((_, revision)) = shown else { continue };
        let is_fine = revision.0 >= must || world.oracle.lock().acknowledged().1 != restores;
        world.judge(check(is_fine, Guarantee::Linearizable, || {
            format!("member {index} read at {revision} after {must} was acknowledged")
        }));
    }
}

/// Grants a lease, renews it for a while, and lets it expire.
async fn lessee(world: Arc<World>) {
    for id in 1.. {
        sleep(world.millis(100, 500)).await;
        if !world.is_stormy() {
            return;
        }
        let mut renewed = Instant::now();
        let restores = world.oracle.lock().acknowledged().1;
        if world.send(Command::LeaseGrant(pb::LeaseGrantRequest { id, ttl: LEASE_TTL })).await.is_err() {
            continue;
        }
        world.write(id).await;
        for _ in 0..world.index(5) {
            // After the longer of these waits, the lease has less time left than the standby's renewals may lag by.
            sleep(world.millis(500, 3800)).await;
            let asked = Instant::now();
            let renew = |mirror: Mirror| async move {
                let response = mirror.ask_leader(tailwater_plane::Request::KeepAlive(vec![LeaseId(id)])).await?;
                Ok(Vec::<Option<i64>>::try_from(response)?[0])
            };
            match world.at_leader(renew).await {
                Ok((_, Some(_))) => renewed = asked,
                Ok((_, None)) => {
                    let is_due =
                        renewed.elapsed() >= seconds(LEASE_TTL) || world.oracle.lock().acknowledged().1 != restores;
                    world.judge(check(is_due, Guarantee::Lease, || {
                        format!("lease {id:x} ended after {:?}", renewed.elapsed())
                    }));
                    break;
                }
                Err(_) => {}
            }
            if !world.is_stormy() {
                return;
            }
        }
    }
}

/// Compacts at the revision from a few seconds ago, as an API server does.
async fn compactor(world: Arc<World>) {
    sleep(Duration::from_millis(250)).await;
    {
        let source = &mut world.etcds.lock()[0];
        source.compacted = source.revision() * i64::from(world.chance(700));
    }
    while world.is_stormy() {
        let revision = world.oracle.lock().acknowledged().0;
        sleep(world.millis(4000, 12_000)).await;
        world.send(Command::Compact(pb::CompactionRequest { revision, physical: false })).await.ok();
    }
}
