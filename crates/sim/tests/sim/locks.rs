//! Two calls with the same lease wait behind a holder, each at a node of its own. The tests choose the order in which
//! their reads and writes reach a real replica, which runs on the test's thread.

use std::sync::Arc;
use std::time::{Duration, Instant};

use http_body_util::BodyExt as _;
use parking_lot::Mutex;
use prost::Message;
use tailwater_api::etcdserverpb as pb;
use tailwater_api::v3electionpb::{CampaignRequest, CampaignResponse};
use tailwater_api::v3lockpb::{LockRequest, LockResponse};
use tailwater_api::write::command::Command;
use tailwater_consensus::{Chosen, Consensus, ConsensusConfig, NoPeers, Parts};
use tailwater_fanout::{Fanout, FanoutConfig, FanoutParts};
use tailwater_gateway::Entry;
use tailwater_model::{ForwardingSecret, Member, MemberId};
use tailwater_plane::{self as plane, ConsensusStatus, Plane, Proposal, Reply};
use tailwater_raft_log::{SimDisk, SyncMode};
use tailwater_rpc::cors::AccessControl;
use tailwater_rpc::origin::Origin;
use tailwater_service::auth::AuthConfig;
use tailwater_service::config::{ApiServerConfig, AutoCompaction};
use tailwater_service::server::{NoMembers, ServerParts};
use tailwater_state::Applied;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use self::Action::{Cancel, Step, Unlock};

const LEASE: i64 = 7;

/// The write plane of a frozen node. Each request waits until the test lets it pass.
struct Frozen {
    replica: Consensus,
    waiting: Mutex<Vec<oneshot::Sender<()>>>,
}

impl Frozen {
    async fn wait(&self) {
        let (pass, passed) = oneshot::channel();
        self.waiting.lock().push(pass);
        passed.await.unwrap();
    }

    fn has_request(&self) -> bool {
        let mut waiting = self.waiting.lock();
        waiting.retain(|pass| !pass.is_closed());
        !waiting.is_empty()
    }
}

impl Plane for Frozen {
    fn propose<'a>(&'a self, proposal: Proposal<'a>) -> Reply<'a, Applied> {
        Box::pin(async {
            self.wait().await;
            Plane::propose(&self.replica, proposal).await
        })
    }

    fn ask_leader(&self, request: plane::Request) -> Reply<'_, plane::Response> {
        Box::pin(async {
            self.wait().await;
            self.replica.ask_leader(request).await
        })
    }

    fn alarm_instead_of(&self, _: &Command) -> Option<Command> {
        None
    }

    fn status(&self) -> ConsensusStatus {
        self.replica.status()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    /// The next request of this call reaches the replica.
    Step(usize),
    Cancel(usize),
    /// The holder leaves.
    Unlock,
}

struct World {
    replica: Parts,
    fanout: FanoutParts,
    reads: Fanout,
    direct: Entry,
    nodes: [(Arc<Frozen>, Entry); 2],
    calls: Vec<JoinHandle<Option<i64>>>,
    _dir: tempfile::TempDir,
}

fn config() -> ApiServerConfig {
    ApiServerConfig {
        cluster_id: 1,
        member_id: 1,
        request_bytes_max: 1 << 20,
        txn_ops_max: 128,
        request_timeout: Duration::from_secs(10),
        election_timeout: Duration::from_secs(1),
        slow_request: Duration::from_secs(1),
        reported_version: "3.6.0".into(),
        quota_bytes: 0,
        access: AccessControl::default(),
        json_gateway: false,
        extensive_metrics: false,
        auto_compaction: AutoCompaction::Off,
        auth: AuthConfig::default(),
    }
}

/// Returns `None` if the call fails.
async fn unary<A: Message + Default>(node: Entry, path: &str, request: impl Message) -> Option<A> {
    let mut body = Vec::new();
    tailwater_api::grpc::put_prefix(&mut body, request.encoded_len());
    request.encode(&mut body).unwrap();
    let call = http::Request::post(path).version(http::Version::HTTP_2).header("content-type", "application/grpc");
    let response = node.serve(Origin::default().peer, call.body(body.into()).unwrap()).await;
    let framed = response.into_body().collect().await.unwrap().to_bytes();
    Some(A::decode(framed.get(5..)?).unwrap())
}

#[derive(Clone, Copy)]
enum Purpose {
    Lock,
    Campaign,
}

/// Returns a revision at which the granted key existed.
async fn acquire(node: Entry, purpose: Purpose) -> Option<i64> {
    Some(match purpose {
        Purpose::Lock => {
            let request = LockRequest { name: "job".into(), lease: LEASE };
            unary::<LockResponse>(node, "/v3lockpb.Lock/Lock", request).await?.header?.revision
        }
        Purpose::Campaign => {
            let request = CampaignRequest { name: "job".into(), lease: LEASE, value: "value".into() };
            unary::<CampaignResponse>(node, "/v3electionpb.Election/Campaign", request).await?.leader?.rev
        }
    })
}

fn step(replica: &mut Parts) {
    replica.step_replica(false).unwrap();
    while replica.step_log().unwrap() || replica.step_apply().unwrap() {
        replica.step_replica(false).unwrap();
    }
}

impl World {
    async fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let members = vec![Member { id: MemberId(1), ..Default::default() }];
        let settings = ConsensusConfig::new(dir.path().to_owned(), MemberId(1), 1, members);
        let chosen = Chosen { salt: 1, proposer_id: 1, history_id: 1, seed: 1 };
        let (consensus, mut replica, source) = tailwater_consensus::assemble(
            settings,
            Arc::new(SimDisk::new(SyncMode::Honest)),
            Arc::new(NoPeers),
            chosen,
            0,
        )
        .unwrap();
        step(&mut replica);
        let source = Arc::new(source.poll().unwrap());
        let (reads, fanout) = tailwater_fanout::assemble(FanoutConfig::default(), source, Box::new(Instant::now));
        let node = |write_plane: Arc<dyn Plane>| {
            let parts = ServerParts {
                write_plane,
                fanout: reads.clone(),
                storage: None,
                members: Box::new(NoMembers),
                config: config(),
                forwarding_secret: ForwardingSecret::default(),
                render_metrics: Box::new(String::new),
            };
            Entry::new(parts, None, None)
        };
        let planes = [(); 2].map(|()| Arc::new(Frozen { replica: consensus.clone(), waiting: Mutex::default() }));
        let nodes = planes.map(|plane| (plane.clone(), node(plane)));
        let mut world =
            Self { replica, fanout, direct: node(Arc::new(consensus)), reads, nodes, calls: Vec::new(), _dir: dir };
        world.settle().await;
        let _: pb::LeaseGrantResponse =
            world.call("/etcdserverpb.Lease/LeaseGrant", pb::LeaseGrantRequest { id: LEASE, ttl: 60 }).await;
        world
    }

    /// Runs until nothing moves. Paused time passes only once all tasks are waiting.
    async fn settle(&mut self) {
        for _ in 0..4 {
            step(&mut self.replica);
            self.fanout.step_tail(Duration::ZERO);
            self.fanout.step_deliver();
            while self.fanout.step_history() {}
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    async fn call<A: Message + Default + 'static>(&mut self, path: &'static str, request: impl Message + 'static) -> A {
        let call = tokio::spawn(unary(self.direct.clone(), path, request));
        self.settle().await;
        call.await.unwrap().unwrap()
    }

    async fn delete(&mut self, key: &'static str) {
        let request = pb::DeleteRangeRequest { key: key.into(), ..Default::default() };
        self.call::<pb::DeleteRangeResponse>("/etcdserverpb.KV/DeleteRange", request).await;
    }

    /// Returns the create revision of the calls' key.
    async fn key(&mut self) -> Option<i64> {
        let request = pb::RangeRequest { key: "job/7".into(), ..Default::default() };
        let found: pb::RangeResponse = self.call("/etcdserverpb.KV/Range", request).await;
        found.kvs.first().map(|key| key.create_revision)
    }

    async fn begin(&mut self, purpose: Purpose) {
        self.delete("job/7").await;
        let holder = pb::PutRequest { key: "job/holder".into(), ..Default::default() };
        self.call::<pb::PutResponse>("/etcdserverpb.KV/Put", holder).await;
        self.calls = self.nodes.iter().map(|(_, node)| tokio::spawn(acquire(node.clone(), purpose))).collect();
        self.settle().await;
    }

    async fn act(&mut self, action: Action) {
        match action {
            Step(call) => self.nodes[call].0.waiting.lock().pop().unwrap().send(()).unwrap(),
            Cancel(call) => self.calls[call].abort(),
            Unlock => self.delete("job/holder").await,
        }
        self.settle().await;
    }

    /// Takes each action. A step is repeated until its call waits or has ended.
    async fn play(&mut self, actions: &[Action]) {
        for &action in actions {
            self.act(action).await;
            while matches!(action, Step(_)) && self.allows(action, &[]) {
                self.act(action).await;
            }
        }
    }

    fn allows(&self, action: Action, done: &[Action]) -> bool {
        match action {
            Step(call) => self.nodes[call].0.has_request(),
            Cancel(call) => !self.calls[call].is_finished(),
            Unlock => !done.contains(&Unlock),
        }
    }

    /// Returns the result of [`acquire`].
    async fn held(&mut self, call: usize) -> Option<i64> {
        assert!(self.calls[call].is_finished());
        (&mut self.calls[call]).await.ok()?
    }
}

fn purposes() -> [Purpose; 2] {
    [Purpose::Lock, Purpose::Campaign]
}

#[tokio::test(start_paused = true)]
async fn a_key_that_was_granted_stays_in_every_order() {
    let mut world = World::new().await;
    for purpose in purposes() {
        let mut untried = vec![Vec::new()];
        let mut granted_beside_a_clean_up = 0;
        while let Some(mut order) = untried.pop() {
            world.begin(purpose).await;
            for action in &order {
                world.act(*action).await;
            }
            loop {
                let mut next = vec![Step(0), Step(1), Cancel(0), Unlock];
                next.retain(|action| world.allows(*action, &order));
                assert!(order.contains(&Unlock) || !world.calls[1].is_finished(), "{order:?}");
                let Some(action) = next.pop() else { break };
                untried.extend(next.into_iter().map(|other| [&order[..], &[other]].concat()));
                order.push(action);
                world.act(action).await;
            }
            let key = world.key().await;
            for held in [world.held(0).await, world.held(1).await].into_iter().flatten() {
                assert!(key.is_some_and(|created| created <= held), "{order:?}");
                granted_beside_a_clean_up += usize::from(order.contains(&Cancel(0)));
            }
        }
        assert!(granted_beside_a_clean_up > 500, "{granted_beside_a_clean_up}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_abandoned_call_costs_the_repeated_one_neither_its_place_nor_the_lock() {
    let mut world = World::new().await;
    for purpose in purposes() {
        for arrived in [&[Step(0), Step(1)][..], &[Step(1)]] {
            world.begin(purpose).await;
            world.play(arrived).await;
            let place = world.key().await.unwrap();
            world.play(&[Cancel(0), Step(0), Unlock, Step(1)]).await;
            assert!(world.held(1).await.is_some(), "{arrived:?}");
            assert_eq!(world.key().await, Some(place), "{arrived:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_key_leaves_the_queue_once_both_calls_are_abandoned() {
    let mut world = World::new().await;
    for purpose in purposes() {
        for arrived in [&[][..], &[Unlock], &[Step(0)], &[Step(0), Step(1)], &[Step(1), Step(0)]] {
            world.begin(purpose).await;
            world.play(arrived).await;
            world.play(&[Cancel(0), Cancel(1), Step(0), Step(1)]).await;
            assert_eq!(world.key().await, None, "{arrived:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_call_whose_key_was_deleted_fails_even_if_the_key_is_back() {
    let mut world = World::new().await;
    for purpose in purposes() {
        world.begin(purpose).await;
        world.play(&[Step(0)]).await;
        world.delete("job/7").await;
        world.play(&[Step(1), Unlock, Step(0), Step(1)]).await;
        assert_eq!([world.held(0).await.is_some(), world.held(1).await.is_some()], [false, true]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_call_outlives_its_watch_unless_the_node_drains() {
    let mut world = World::new().await;
    world.begin(Purpose::Lock).await;
    world.play(&[Step(0), Step(1)]).await;
    world.nodes[0].1.server().drain();
    world.reads.end_streams();
    world.settle().await;
    assert_eq!(world.held(0).await, None);
    world.play(&[Step(0), Unlock, Step(1)]).await;
    assert!(world.held(1).await.is_some());
}
