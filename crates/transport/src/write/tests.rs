//! Tests routers against leaders, with real sockets on loopback.

mod codec;
mod passing_on;

use std::net::TcpListener;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::join_all;
use parking_lot::Mutex;
use tailwater_api::etcdserverpb as etcd;
use tailwater_api::write::command::Command;
use tailwater_consensus::{Consensus, ConsensusConfig, NoPeers};
use tailwater_model::{LeaseId, Member, MemberId, Position};
use tailwater_plane::{ConsensusStatus, LeaseInfo, Plane, Proposal, ProposeError, Reply, Request, Response};
use tailwater_state::{Answer, Applied, ApplyError};
use tailwater_testkit::{PATIENCE, free_port, time_limit, until};
use tokio::runtime::Handle;
use tokio::sync::watch;

use super::{Router, RouterConfig, WriteService, WriteServiceConfig};
use crate::endpoint::connect;
use crate::port::{PeerPort, PortInfo, PortServer};
use crate::{Directory, Greeter, LinkConfig};

const CLUSTER: u64 = 0xc1;
const GATEWAY: MemberId = MemberId(1);

/// A mock replica that records its calls.
#[derive(Default)]
struct Replica {
    leader: AtomicU64,
    proposals: Mutex<Vec<Bytes>>,
    barriers: AtomicUsize,
    /// While set, all responses are held back.
    holds: watch::Sender<bool>,
    /// While set, requests fail with `NoLeader`, regardless of `leader`.
    refuses: AtomicBool,
    /// Simulates full storage.
    is_full: AtomicBool,
}

impl Replica {
    fn with_leader(id: u64) -> Arc<Self> {
        let replica = Self::default();
        replica.leader.store(id, Ordering::SeqCst);
        Arc::new(replica)
    }

    fn set_leader(&self, id: u64) {
        self.leader.store(id, Ordering::SeqCst);
    }

    fn keys(&self) -> Vec<Bytes> {
        self.proposals.lock().clone()
    }

    async fn answer<T>(&self, value: T) -> Result<T, ProposeError> {
        if self.refuses.load(Ordering::SeqCst) {
            return Err(ProposeError::NoLeader);
        }
        let mut holds = self.holds.subscribe();
        drop(holds.wait_for(|holds| !*holds).await);
        Ok(value)
    }
}

impl Plane for Replica {
    fn propose<'a>(&'a self, proposal: Proposal<'a>) -> Reply<'a, Applied> {
        let mut count = 0;
        if let Command::Put(put) = proposal.command.into_owned()
            && !self.refuses.load(Ordering::SeqCst)
        {
            let mut proposals = self.proposals.lock();
            proposals.push(put.key);
            count = proposals.len() as u64;
        }
        Box::pin(self.answer(Applied { position: Position(count), answer: Answer::Done }))
    }

    fn alarm_instead_of(&self, command: &Command) -> Option<Command> {
        let is_put = matches!(command, Command::Put(_));
        (is_put && self.is_full.load(Ordering::SeqCst)).then(|| Command::Alarm(no_space(GATEWAY)))
    }

    fn ask_leader(&self, request: Request) -> Reply<'_, Response> {
        let response = match request {
            Request::Barrier => Response::Barrier(Position(self.barriers.fetch_add(1, Ordering::SeqCst) as u64 + 1)),
            Request::Leases => Response::Leases(vec![LeaseId(5)]),
            Request::MoveLeader(_) => Response::MoveLeader,
            other => panic!("no test sends {other:?} to this replica"),
        };
        Box::pin(self.answer(response))
    }

    fn status(&self) -> ConsensusStatus {
        ConsensusStatus { leader: MemberId(self.leader.load(Ordering::SeqCst)), ..Default::default() }
    }
}

fn no_space(member: MemberId) -> etcd::AlarmRequest {
    let (action, alarm) = (etcd::alarm_request::AlarmAction::Activate, etcd::AlarmType::Nospace);
    etcd::AlarmRequest { action: action as i32, member_id: member.0, alarm: alarm as i32 }
}

fn member_at(id: u64, url: String) -> Member {
    Member { id: MemberId(id), peer_urls: vec![url], ..Default::default() }
}

/// A member that serves the write plane.
struct Served {
    service: WriteService,
    server: PortServer,
    member: Member,
}

impl Served {
    fn start(id: u64, replica: Arc<dyn Plane>) -> Self {
        Self::start_in(CLUSTER, id, replica)
    }

    fn start_in(cluster_id: u64, id: u64, replica: Arc<dyn Plane>) -> Self {
        Self::serve(cluster_id, id, |greeter| WriteService::new(replica, None, greeter, WriteServiceConfig::default()))
    }

    fn serve(cluster_id: u64, id: u64, service: impl FnOnce(Greeter) -> WriteService) -> Self {
        let listener = TcpListener::bind(("127.0.0.1", free_port())).expect("a free port");
        listener.set_nonblocking(true).expect("a socket");
        let member = member_at(id, format!("http://{}", listener.local_addr().expect("bound")));
        let directory = Arc::new(Directory::new(cluster_id));
        let greeter = Greeter::new(MemberId(id), directory.clone());
        let service = service(greeter);
        let info = PortInfo { directory, version: Arc::new(|| "{}".into()) };
        let server = PeerPort::new(info).add_service(service.clone().into_server()).into_server();
        tokio::spawn(server.clone().serve(listener, tailwater_tls::Door::plain()));
        Self { service, server, member }
    }

    /// Starts a relay, which forwards all requests.
    fn relay(id: u64, router: Router) -> Self {
        Self::serve(CLUSTER, id, |greeter| WriteService::forwarding(router, greeter, WriteServiceConfig::default()))
    }

    async fn stop(self) {
        self.service.stop();
        self.server.stop(PATIENCE).await;
    }
}

fn router(replica: Option<Arc<Replica>>, members: &[&Served], change: impl FnOnce(&mut RouterConfig)) -> Router {
    let directory = Arc::new(Directory::new(CLUSTER));
    let members: Vec<_> = members.iter().map(|served| served.member.clone()).collect();
    directory.set_members(&members);
    let mut config = RouterConfig::new(PATIENCE);
    change(&mut config);
    let replica = replica.map(|replica| -> Arc<dyn Plane> { replica });
    Router::new(replica, Greeter::new(GATEWAY, directory), config, Handle::current())
}

fn put(key: impl Into<Bytes>) -> Command {
    Command::Put(etcd::PutRequest { key: key.into(), value: "v".into(), ..Default::default() })
}

async fn ask<T: TryFrom<Response, Error = ProposeError>>(router: &Router, request: Request) -> Result<T, ProposeError> {
    router.ask_leader(request).await?.try_into()
}

async fn barrier(router: &Router) -> Result<Position, ProposeError> {
    ask(router, Request::Barrier).await
}

async fn renew(router: &Router, ids: Vec<LeaseId>) -> Result<Vec<Option<i64>>, ProposeError> {
    ask(router, Request::KeepAlive(ids)).await
}

async fn time_to_live(router: &Router, id: LeaseId) -> Result<Option<LeaseInfo>, ProposeError> {
    ask(router, Request::TimeToLive { id, keys: true }).await
}

fn group_of_one(dir: &Path, id: u64) -> Consensus {
    let members = vec![Member { id: MemberId(id), ..Default::default() }];
    let config = ConsensusConfig {
        heartbeat_interval: Duration::from_millis(20),
        request_timeout: Duration::from_secs(10),
        lease_ttl_min: 1,
        ..ConsensusConfig::new(dir.to_owned(), MemberId(id), CLUSTER, members)
    };
    let (consensus, source) = Consensus::start(config, Arc::new(NoPeers)).expect("a replica");
    drop(source.wait().expect("a group of one founds its history"));
    consensus
}

fn revision(applied: &Applied) -> i64 {
    match &applied.answer {
        Answer::Put(response) => response.header.as_ref().expect("a header").revision,
        other => panic!("a put is answered with {other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_remote_leader_handles_writes_barriers_and_leases() {
    let dir = tempfile::tempdir().expect("a directory");
    let consensus = group_of_one(dir.path(), 2);
    let leader = Served::start(2, Arc::new(consensus.clone()));
    let router = router(Some(Replica::with_leader(2)), &[&leader], |_| {});

    let first = router.propose(Proposal::internal(put("a"))).await.expect("answered");
    assert_eq!(revision(&first), 2);
    assert!(barrier(&router).await.expect("passed") >= first.position);
    let grant = Command::LeaseGrant(etcd::LeaseGrantRequest { ttl: 60, id: 77 });
    router.propose(Proposal::internal(grant.clone())).await.expect("granted");
    let exists = router.propose(Proposal::internal(grant)).await.expect_err("it exists");
    assert!(matches!(exists, ProposeError::Refused(ApplyError::LeaseExists)), "{exists:?}");
    assert_eq!(renew(&router, vec![LeaseId(77)]).await.expect("renewed"), [Some(60)]);
    assert_eq!(renew(&router, vec![LeaseId(78)]).await.expect("answered"), [None]);
    let ids = || (0..100).map(|at| LeaseId(77 + at % 2)).collect::<Vec<_>>();
    let renewed: Vec<_> = (0..100).map(|at| (at % 2 == 0).then_some(60)).collect();
    assert_eq!(renew(&router, ids()).await.expect("answered"), renewed, "in order");
    assert_eq!(consensus.lease_keep_alive_all(ids()).await.expect("answered"), renewed);
    let with_lease = etcd::PutRequest { key: "b".into(), lease: 77, ..Default::default() };
    let second = router.propose(Proposal::internal(Command::Put(with_lease))).await.expect("answered");
    assert_eq!(revision(&second), 3);
    let lease = time_to_live(&router, LeaseId(77)).await.expect("answered").expect("it exists");
    assert_eq!((lease.granted_ttl, lease.keys), (60, vec![Bytes::from("b")]));
    assert_eq!(time_to_live(&router, LeaseId(78)).await.expect("answered"), None);
    let large = etcd::PutRequest { key: "c".into(), value: vec![0; 2 << 20].into(), ..Default::default() };
    let large = router.propose(Proposal::internal(Command::Put(large))).await.expect_err("too large");
    assert!(matches!(large, ProposeError::TooLarge), "{large:?}");

    leader.stop().await;
    tokio::task::spawn_blocking(move || consensus.stop()).await.expect("stopped");
}

/// A member's quota may be smaller than the leader's.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_whose_storage_is_full_refuses_writes_and_raises_the_alarm_at_the_leader() {
    let dir = tempfile::tempdir().expect("a directory");
    let consensus = group_of_one(dir.path(), 2);
    let leader = Served::start(2, Arc::new(consensus.clone()));
    let full = Replica::with_leader(2);
    let router = router(Some(full.clone()), &[&leader], |_| {});
    router.propose(Proposal::internal(put("a"))).await.expect("answered");
    full.is_full.store(true, Ordering::SeqCst);
    let refused = router.propose(Proposal::internal(put("b"))).await.expect_err("full");
    assert!(matches!(refused, ProposeError::Refused(ApplyError::NoSpace)), "{refused:?}");
    let get = etcd::AlarmRequest { action: etcd::alarm_request::AlarmAction::Get as i32, ..Default::default() };
    let Answer::Alarm(raised) = router.propose(Proposal::internal(Command::Alarm(get))).await.expect("answered").answer
    else {
        panic!("an alarm is answered with alarms")
    };
    assert_eq!(raised.alarms.iter().map(|alarm| alarm.member_id).collect::<Vec<_>>(), [GATEWAY.0]);
    leader.stop().await;
    tokio::task::spawn_blocking(move || consensus.stop()).await.expect("stopped");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_relay_forwards_each_command_exactly_once() {
    let replica = Replica::with_leader(2);
    let leader = Served::start(2, replica.clone());
    let successor = Replica::with_leader(3);
    let other = Served::start(3, successor.clone());
    let relay = Served::relay(50, router(None, &[&leader, &other], |_| {}));
    let router = router(None, &[&relay], |_| {});
    router.set_leader(MemberId(50));
    for key in ["a", "b", "c"] {
        router.propose(Proposal::internal(put(key))).await.expect("answered");
    }
    assert_eq!(replica.keys(), ["a", "b", "c"]);
    assert!(barrier(&router).await.expect("passed") >= Position(1));
    assert_eq!(ask::<Vec<LeaseId>>(&router, Request::Leases).await.expect("answered"), [LeaseId(5)]);
    // The relay is responsible for finding the new leader.
    replica.set_leader(3);
    router.propose(Proposal::internal(put("d"))).await.expect("answered");
    assert_eq!((replica.keys().len(), successor.keys()), (3, vec![Bytes::from("d")]));
    for served in [leader, other, relay] {
        served.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_under_way_finish_on_their_old_route_and_later_ones_take_the_new() {
    let replica = Replica::with_leader(2);
    let leader = Served::start(2, replica.clone());
    let relays_routers = [router(None, &[&leader], |_| {}), router(None, &[&leader], |_| {})];
    let [old, new] = [Served::relay(50, relays_routers[0].clone()), Served::relay(51, relays_routers[1].clone())];
    let router = router(None, &[&old, &new], |_| {});
    router.set_leader(MemberId(50));
    replica.holds.send_replace(true);
    let slow = tokio::spawn({
        let router = router.clone();
        async move { router.propose(Proposal::internal(put("slow"))).await }
    });
    until("it was sent", async || replica.keys().len() == 1).await;
    router.redirect(MemberId(51));
    // A former leader would have had a second to answer.
    tokio::time::sleep(Duration::from_millis(1500)).await;
    replica.holds.send_replace(false);
    slow.await.expect("no panic").expect("answered");
    router.propose(Proposal::internal(put("later"))).await.expect("answered");
    assert_eq!(replica.keys(), ["slow", "later"]);
    assert_eq!(relays_routers.map(|router| router.batches_sent()), [1, 1]);
    for served in [leader, old, new] {
        served.stop().await;
    }
}

/// Runs on one thread, so that batching does not depend on the relative speed of the sender and the proposers.
#[tokio::test]
async fn a_thousand_proposals_share_few_messages_and_each_is_applied_once() {
    let dir = tempfile::tempdir().expect("a directory");
    let consensus = group_of_one(dir.path(), 2);
    let leader = Served::start(2, Arc::new(consensus.clone()));
    let router = router(Some(Replica::with_leader(2)), &[&leader], |_| {});
    router.propose(Proposal::internal(put("first"))).await.expect("answered");
    let before = router.batches_sent();
    let proposals = (0..1000).map(|i| router.propose(Proposal::internal(put(format!("key-{i}")))));
    let mut revisions: Vec<_> =
        join_all(proposals).await.into_iter().map(|applied| revision(&applied.expect("answered"))).collect();
    revisions.sort_unstable();
    let each_once: Vec<i64> = (3..1003).collect();
    assert_eq!(revisions, each_once);
    let batches = router.batches_sent() - before;
    assert!(batches <= 100, "1000 proposals in {batches} messages");
    let last = router.propose(Proposal::internal(put("last"))).await.expect("answered");
    assert_eq!(revision(&last), 1003, "nothing was proposed twice");
    leader.stop().await;
    tokio::task::spawn_blocking(move || consensus.stop()).await.expect("stopped");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_broken_stream_fails_what_was_sent_and_nothing_else() {
    let (two, three) = (Replica::with_leader(2), Replica::with_leader(3));
    two.holds.send_replace(true);
    let served = [Served::start(2, two.clone()), Served::start(3, three.clone())];
    let local = Replica::with_leader(2);
    let router = router(Some(local.clone()), &[&served[0], &served[1]], |_| {});
    let [first, second] = served;

    let propose = |key: String| {
        let router = router.clone();
        tokio::spawn(async move { router.propose(Proposal::internal(put(key))).await })
    };
    let sent: Vec<_> = (0..10).map(|i| propose(format!("sent-{i}"))).collect();
    until("the leader has them all", async || two.keys().len() == 10).await;
    // A barrier can be retried, so it does not fail along with the proposals.
    let barrier = tokio::spawn({
        let router = router.clone();
        async move { barrier(&router).await }
    });
    until("it was asked", async || two.barriers.load(Ordering::SeqCst) == 1).await;
    first.stop().await;
    for outcome in join_all(sent).await {
        let error = outcome.expect("no panic").expect_err("its outcome is unknown");
        assert!(matches!(error, ProposeError::LeaderChanged), "{error:?}");
    }
    // The leader is down, so these proposals are not sent and wait for the next leader.
    let unsent: Vec<_> = (0..10).map(|i| propose(format!("unsent-{i}"))).collect();
    tokio::time::sleep(Duration::from_millis(200)).await;
    assert!(unsent.iter().all(|proposal| !proposal.is_finished()));
    local.set_leader(3);
    for outcome in join_all(unsent).await {
        outcome.expect("no panic").expect("answered by the next leader");
    }
    barrier.await.expect("no panic").expect("passed by the next leader");
    let mut keys = three.keys();
    keys.sort();
    let expected: Vec<_> = (0..10).map(|i| Bytes::from(format!("unsent-{i}"))).collect();
    assert_eq!(keys, expected, "each once, and none of those that were sent before");
    assert_eq!(two.keys().len(), 10);
    second.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn timed_unsent_requests_go_to_the_next_leader() {
    // This leader accepts connections but never answers the hello, so no request is sent.
    let deaf = TcpListener::bind(("127.0.0.1", free_port())).expect("a free port");
    let url = format!("http://{}", deaf.local_addr().expect("bound"));
    let three = Replica::with_leader(3);
    let served = Served::start(3, three.clone());
    let local = Replica::with_leader(2);
    let router = router(Some(local.clone()), &[&served], |_| {});
    router.greeter().directory().set_members(&[member_at(2, url), served.member.clone()]);
    let proposals: Vec<_> = (0..5)
        .map(|i| {
            let router = router.clone();
            tokio::spawn(async move { router.propose(Proposal::internal(put(format!("{i}")))).await })
        })
        .collect();
    tokio::time::sleep(Duration::from_millis(100)).await;
    let start = Instant::now();
    local.set_leader(3);
    for outcome in join_all(proposals).await {
        outcome.expect("no panic").expect("answered by the next leader");
    }
    assert!(start.elapsed() < time_limit(Duration::from_secs(2)), "as soon as it is known");
    assert_eq!(three.keys().len(), 5);
    served.stop().await;
}

/// Once the certificates between members have expired, every new connection is refused.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn falls_back_to_an_open_connection_if_the_leader_refuses_new_ones() {
    let two = Replica::with_leader(2);
    let served = Served::start(2, two.clone());
    let router = router(Some(Replica::with_leader(2)), &[&served], |_| {});
    let directory = router.greeter().directory();
    let open = connect(&served.member.peer_urls[0], &LinkConfig::default()).await.expect("a connection");
    let nobody = std::net::SocketAddr::from(([127, 0, 0, 1], free_port()));
    directory.set_members(&[member_at(2, format!("http://{nobody}"))]);
    let shared = directory.share(MemberId(2), open.clone());
    router.propose(Proposal::internal(put("a"))).await.expect("answered");
    barrier(&router).await.expect("passed");
    assert_eq!(two.keys(), ["a"]);
    // A new connection is shared before the old one is released.
    let next = directory.share(MemberId(2), open);
    drop(shared);
    assert!(directory.connection(MemberId(2)).is_some());
    drop(next);
    assert!(directory.connection(MemberId(2)).is_none());
    drop(router);
    served.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_non_leader_rejects_requests_without_effect() {
    let (two, three) = (Replica::with_leader(3), Replica::with_leader(3));
    let served = [Served::start(2, two.clone()), Served::start(3, three.clone())];
    // The gateway's replica is stale and still considers member 2 the leader.
    let local = Replica::with_leader(2);
    let with_replica = router(Some(local.clone()), &[&served[0], &served[1]], |_| {});
    let proposal = tokio::spawn({
        let router = with_replica.clone();
        async move { router.propose(Proposal::internal(put("a"))).await }
    });
    tokio::time::sleep(Duration::from_millis(150)).await;
    assert!(!proposal.is_finished());
    local.set_leader(3);
    proposal.await.expect("no panic").expect("answered");
    // Without a replica, the router learns the leader from the rejection.
    let without = router(None, &[&served[0], &served[1]], |_| {});
    without.propose(Proposal::internal(put("b"))).await.expect("answered");
    assert_eq!(without.status().leader, MemberId(3));
    assert_eq!(ask::<Vec<LeaseId>>(&without, Request::Leases).await.expect("answered"), [LeaseId(5)]);
    without.ask_leader(Request::MoveLeader(MemberId(2))).await.expect("answered");
    assert!(two.keys().is_empty());
    assert_eq!(three.keys(), ["a", "b"]);
    for served in served {
        served.stop().await;
    }
}

/// The router must wait for each member's response before trying the next member. The test runs on one thread, so
/// nothing is sent until the router waits.
#[tokio::test]
async fn members_are_tried_in_turn_while_no_leader_is_known() {
    let (two, three) = (Replica::with_leader(0), Replica::with_leader(3));
    let served = [Served::start(2, two.clone()), Served::start(3, three.clone())];
    let router = router(None, &[&served[0], &served[1]], |_| {});
    router.propose(Proposal::internal(put("a"))).await.expect("answered");
    assert_eq!(three.keys(), ["a"]);
    assert!(router.turns() <= 2, "asked {} times", router.turns());
    // Once the leader is forgotten, both members are tried again.
    router.set_leader(MemberId(0));
    three.set_leader(0);
    two.set_leader(2);
    router.propose(Proposal::internal(put("b"))).await.expect("answered");
    assert_eq!(two.keys(), ["b"]);
    assert!(router.turns() <= 5, "asked {} times", router.turns());
    for served in served {
        served.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_local_replica_is_asked_while_it_leads() {
    let (local, three) = (Replica::with_leader(1), Replica::with_leader(3));
    let served = Served::start(3, three.clone());
    let router = router(Some(local.clone()), &[&served], |_| {});
    router.propose(Proposal::internal(put("a"))).await.expect("answered");
    barrier(&router).await.expect("passed");
    assert_eq!((local.keys().len(), local.barriers.load(Ordering::SeqCst)), (1, 1));
    // The replica has lost leadership but doesn't report that yet. Requests that it rejects go to the new leader.
    local.refuses.store(true, Ordering::SeqCst);
    let proposal = tokio::spawn({
        let router = router.clone();
        async move { router.propose(Proposal::internal(put("b"))).await }
    });
    tokio::time::sleep(Duration::from_millis(100)).await;
    local.set_leader(3);
    proposal.await.expect("no panic").expect("answered");
    assert_eq!(three.keys(), ["b"]);
    assert_eq!(local.keys(), ["a"]);
    served.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_leader_requests_wait_and_then_fail() {
    let local = Replica::with_leader(0);
    let router = router(Some(local), &[], |config| config.request_timeout = Duration::from_millis(200));
    let start = Instant::now();
    let (proposal, barrier) = tokio::join!(router.propose(Proposal::internal(put("a"))), barrier(&router));
    assert!(matches!(proposal, Err(ProposeError::NoLeader)), "{proposal:?}");
    assert!(matches!(barrier, Err(ProposeError::NoLeader)), "{barrier:?}");
    assert!(start.elapsed() >= Duration::from_millis(200));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_to_an_unresponsive_leader_time_out() {
    let two = Replica::with_leader(2);
    two.holds.send_replace(true);
    let served = Served::start(2, two.clone());
    let router = router(Some(Replica::with_leader(2)), &[&served], |config| {
        config.request_timeout = Duration::from_millis(500);
        config.requests_max = 8;
    });
    let outcomes = join_all((0..10).map(|i| router.propose(Proposal::internal(put(format!("{i}")))))).await;
    let count =
        |is: fn(&ProposeError) -> bool| outcomes.iter().filter(|outcome| outcome.as_ref().is_err_and(is)).count();
    assert_eq!(count(|error| matches!(error, ProposeError::TooManyRequests)), 2, "eight may wait: {outcomes:?}");
    assert_eq!(count(|error| matches!(error, ProposeError::Timeout)), 8, "{outcomes:?}");
    assert_eq!(two.keys().len(), 8);
    served.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_to_a_former_leader_fail_before_the_timeout() {
    let two = Replica::with_leader(2);
    two.holds.send_replace(true);
    let served = Served::start(2, two.clone());
    let local = Replica::with_leader(2);
    let router = router(Some(local.clone()), &[&served], |_| {});
    let proposal = tokio::spawn({
        let router = router.clone();
        async move { router.propose(Proposal::internal(put("a"))).await }
    });
    until("it was sent", async || two.keys().len() == 1).await;
    // Until there is a new leader, the old one may still respond.
    local.set_leader(0);
    tokio::time::sleep(Duration::from_millis(1200)).await;
    assert!(!proposal.is_finished());
    local.set_leader(3);
    // The old leader stays connected but never responds.
    let start = Instant::now();
    let error = proposal.await.expect("no panic").expect_err("its outcome is unknown");
    assert!(matches!(error, ProposeError::LeaderChanged), "{error:?}");
    assert!(start.elapsed() < PATIENCE / 2);
    served.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn barriers_share_requests_but_never_join_one_in_flight() {
    let two = Replica::with_leader(2);
    let served = Served::start(2, two.clone());
    let router = router(Some(Replica::with_leader(2)), &[&served], |_| {});
    two.holds.send_replace(true);
    let barrier = || {
        let router = router.clone();
        tokio::spawn(async move { barrier(&router).await })
    };
    let first = barrier();
    until("the first is asked", async || two.barriers.load(Ordering::SeqCst) == 1).await;
    let rest: Vec<_> = (0..1000).map(|_| barrier()).collect();
    tokio::time::sleep(Duration::from_millis(200)).await;
    assert_eq!(two.barriers.load(Ordering::SeqCst), 1, "one question at a time");
    two.holds.send_replace(false);
    assert_eq!(first.await.expect("no panic").expect("passed"), Position(1));
    for passed in join_all(rest).await {
        assert_eq!(passed.expect("no panic").expect("passed"), Position(2), "one question for all who came meanwhile");
    }
    served.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_of_another_cluster_is_never_asked() {
    let two = Replica::with_leader(2);
    let served = Served::start_in(0xbad, 2, two.clone());
    let router = router(Some(Replica::with_leader(2)), &[&served], |config| {
        config.request_timeout = Duration::from_millis(400);
    });
    let outcome = router.propose(Proposal::internal(put("a"))).await.expect_err("refused");
    assert!(matches!(outcome, ProposeError::NoLeader | ProposeError::Timeout), "{outcome:?}");
    assert!(two.keys().is_empty());
    served.stop().await;
}
