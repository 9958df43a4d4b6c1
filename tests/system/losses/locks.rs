//! Clients that repeat failed calls share a lock and an election, while their nodes freeze and die.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use futures_util::future::join_all;
use rand::seq::IndexedRandom as _;
use tailwater_api::etcdserverpb::{self as pb, kv_client::KvClient, lease_client::LeaseClient};
use tailwater_api::v3electionpb::{CampaignRequest, ResignRequest, election_client::ElectionClient};
use tailwater_api::v3lockpb::{LockRequest, lock_client::LockClient};
use tailwater_testkit::{eventually, scaled, until};
use tailwater_tests::cluster::Fanout;
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;
use tonic::{Response, Status};

use super::{start, start_gateway};

/// A client gives a call up after this long. Most freezes last longer.
const CALL_MAX: Duration = Duration::from_millis(500);
const QUEUES: usize = 8;
const CLIENTS_PER_QUEUE: usize = 3;

#[derive(Default)]
struct Clients {
    nodes: Vec<Channel>,
    is_held: [AtomicBool; QUEUES],
    grants: AtomicUsize,
    failures: AtomicUsize,
    is_over: AtomicBool,
}

impl Clients {
    /// Makes a call at random nodes until it succeeds.
    async fn repeat<A>(&self, call: impl AsyncFn(Channel) -> Result<Response<A>, Status>) -> A {
        let attempt = async || {
            let node = self.nodes.choose(&mut rand::rng()).unwrap().clone();
            let answer = timeout(CALL_MAX, call(node)).await.ok().and_then(Result::ok);
            self.failures.fetch_add(usize::from(answer.is_none()), SeqCst);
            answer
        };
        eventually("a call succeeds", attempt).await.into_inner()
    }

    async fn contend(&self, queue: usize) {
        let name = format!("queue{queue}").into_bytes();
        let grant = pb::LeaseGrantRequest { id: 0, ttl: 3600 };
        while !self.is_over.load(SeqCst) {
            let lease = self.repeat(async |node| LeaseClient::new(node).lease_grant(grant).await).await.id;
            if queue.is_multiple_of(2) {
                let request = LockRequest { name: name.clone(), lease };
                let held = self.repeat(async |node| LockClient::new(node).lock(request.clone()).await).await;
                self.hold(queue, held.key).await;
            } else {
                let request = CampaignRequest { name: name.clone(), lease, value: b"value".to_vec() };
                let won = self.repeat(async |node| ElectionClient::new(node).campaign(request.clone()).await).await;
                self.hold(queue, won.leader.clone().unwrap().key).await;
                let request = ResignRequest { leader: won.leader };
                self.repeat(async |node| ElectionClient::new(node).resign(request.clone()).await).await;
            }
            // A call that is still at a frozen node could otherwise join the queue again.
            let revoke =
                async |node| match LeaseClient::new(node).lease_revoke(pb::LeaseRevokeRequest { id: lease }).await {
                    Err(status) if status.code() != tonic::Code::NotFound => Err(status),
                    _ => Ok(Response::new(())),
                };
            self.repeat(revoke).await;
        }
    }

    async fn hold(&self, queue: usize, key: Vec<u8>) {
        assert!(!self.is_held[queue].swap(true, SeqCst), "queue {queue} has two holders");
        sleep(Duration::from_millis(rand::random_range(0..400))).await;
        let request = pb::RangeRequest { key: key.into(), ..Default::default() };
        let found = self.repeat(async |node| KvClient::new(node).range(request.clone()).await).await;
        assert_eq!(found.count, 1, "the holder of queue {queue} has lost its key");
        self.is_held[queue].store(false, SeqCst);
        self.grants.fetch_add(1, SeqCst);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_two_clients_hold_at_once() {
    let mut cluster = start(3, &[]).await;
    cluster.start_fanout(Fanout::following(0..3)).await.unwrap();
    start_gateway(&mut cluster).await;
    let nodes = (0..cluster.slots()).map(|slot| cluster.channel(slot).unwrap()).collect();
    let clients = Clients { nodes, ..Clients::default() };
    let faults = scaled(10, 200);
    let trouble = async {
        for fault in 0..faults {
            let slot = fault % cluster.slots();
            if fault % 3 == 2 {
                cluster.kill(slot).unwrap();
                cluster.restart(slot).await.unwrap();
            } else {
                cluster.pause(slot).unwrap();
                sleep(Duration::from_millis(rand::random_range(400..2000))).await;
                cluster.resume(slot).unwrap();
            }
            let wanted = clients.grants.load(SeqCst) + QUEUES;
            until("the locks change hands", async || clients.grants.load(SeqCst) >= wanted).await;
        }
        clients.is_over.store(true, SeqCst);
    };
    tokio::join!(trouble, join_all((0..QUEUES * CLIENTS_PER_QUEUE).map(|client| clients.contend(client % QUEUES))));
    eprintln!("{faults} faults, {:?} grants, {:?} failed calls", clients.grants, clients.failures);
    assert!(clients.failures.load(SeqCst) >= faults);
    cluster.finish();
}
