//! Kills, cuts and pauses behind gateways leave each acknowledged write in the history once, and each failed one at most
//! once. Clusters run side by side. `ACCEPTANCE=1` gives them 300 faults under all kinds of writes, and 100 kills under
//! txns.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use futures_util::future::join_all;
use tailwater_api::etcdserverpb::{self as pb, request_op::Request};
use tailwater_testkit::{eventually, scaled, until};
use tailwater_tests::Kind;
use tailwater_tests::cluster::{Cluster, Fanout, Gate, Link, Setup};
use tokio::time::sleep;

use super::ledger::{Ledger, WriteKind};
use super::until_it_uses;
use crate::gateway::support::client::{Client, commit};
use crate::gateway::support::proxy::{ErrorPage, Proxy, Settings};
use crate::upgrade::last_release;

const MEMBERS: usize = 3;
const FANOUT: usize = MEMBERS;
const REPLICAS: usize = MEMBERS + 1;
/// Around each fault, each gateway gets this many writes of each kind. They start at random times within the span.
const WRITES: usize = 4;
const SPAN_MILLIS: u64 = 200;
/// The delay between the gateways and the replicas, so that a fault finds requests and answers under way.
const DISTANCE: Link = Link::Delayed(Duration::from_millis(20));

struct Shape {
    name: &'static str,
    /// The slots that run the last release. The two gateways follow the replicas.
    released: &'static [usize],
    /// Set if each replica is behind an HTTP/2 proxy.
    proxy: Option<ErrorPage>,
}

const SHAPES: [Shape; 4] = [
    Shape { name: "new replicas, a new and a released gateway", released: &[5], proxy: None },
    Shape { name: "new nodes, with proxies", released: &[], proxy: Some(ErrorPage::Envoy) },
    Shape { name: "released replicas, new gateways", released: &[0, 1, 2, 3], proxy: None },
    Shape { name: "mixed replicas and gateways, with proxies", released: &[0, 3, 5], proxy: Some(ErrorPage::Nginx) },
];

const NEW_NODES: Shape = Shape { name: "new nodes", released: &[], proxy: None };

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Fault {
    Kill,
    /// The node hears no member before it is killed. A leader leaves entries that only the next one can commit.
    KillDeaf,
    Pause,
    CutFromMembers,
    CutFromGateways,
    /// The gateways' bytes are held without an error, and then arrive late.
    HoldFromGateways,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Target {
    Leader,
    Follower,
    Fanout,
}

/// In the short run, each cluster gets another four of these.
const FAULTS: [(Fault, Target); 16] = [
    (Fault::KillDeaf, Target::Leader),
    (Fault::CutFromGateways, Target::Fanout),
    (Fault::Pause, Target::Follower),
    (Fault::HoldFromGateways, Target::Leader),
    (Fault::CutFromGateways, Target::Leader),
    (Fault::Kill, Target::Fanout),
    (Fault::Pause, Target::Leader),
    (Fault::CutFromMembers, Target::Follower),
    (Fault::Kill, Target::Leader),
    (Fault::CutFromMembers, Target::Fanout),
    (Fault::CutFromGateways, Target::Leader),
    (Fault::HoldFromGateways, Target::Fanout),
    (Fault::CutFromMembers, Target::Leader),
    (Fault::Pause, Target::Fanout),
    (Fault::Kill, Target::Follower),
    (Fault::KillDeaf, Target::Leader),
];

const KILLS: [(Fault, Target); 4] = [
    (Fault::Kill, Target::Leader),
    (Fault::Kill, Target::Follower),
    (Fault::KillDeaf, Target::Leader),
    (Fault::Kill, Target::Fanout),
];

struct World {
    cluster: Cluster,
    /// The gateways reach each replica through its proxy, if there is one, and then through its gate.
    gates: Vec<Gate>,
    _proxies: Vec<Proxy>,
}

impl World {
    async fn start(shape: &Shape, release: Option<&PathBuf>, flags: &[&str]) -> anyhow::Result<Self> {
        let flags = ["--heartbeat-interval=50", "--election-timeout=500"]
            .iter()
            .chain(flags)
            .map(|&flag| flag.to_owned())
            .collect();
        let mut cluster = Cluster::new(Setup { flags, ..Setup::new(Kind::Tailwater, MEMBERS) }).await?;
        for roles in [&[][..], &["--roles=gateway"], &["--roles=gateway"]] {
            cluster.add_fanout(Fanout::following(0..MEMBERS).with(roles)).await?;
        }
        let mut gates = Vec::new();
        let mut proxies = Vec::new();
        for slot in 0..REPLICAS {
            gates.push(Gate::start(cluster.url(slot)).await?);
            let mut url = gates[slot].url();
            if let Some(error_page) = shape.proxy {
                proxies.push(Proxy::start(url, Settings { error_page, ..Settings::default() }).await);
                url = &proxies[slot].url;
            }
            cluster.advertise(slot, url);
        }
        for &slot in shape.released {
            cluster.set_program(slot, release.cloned());
        }
        let mut world = Self { cluster, gates, _proxies: proxies };
        world.heal().await?;
        Ok(world)
    }

    async fn heal(&mut self) -> anyhow::Result<()> {
        for gate in &self.gates {
            gate.set(DISTANCE);
        }
        self.cluster.heal().await?;
        for gateway in REPLICAS..self.cluster.slots() {
            until_it_uses(&self.cluster, gateway, REPLICAS).await;
        }
        Ok(())
    }

    async fn slot_of(&mut self, target: Target) -> anyhow::Result<usize> {
        let leader = self.cluster.leader().await?;
        Ok(match target {
            Target::Leader => leader,
            Target::Follower => (leader + rand::random_range(1..MEMBERS)) % MEMBERS,
            Target::Fanout => FANOUT,
        })
    }

    /// Injects a fault in the middle of the span of writes. Some faults end before an election, and most after it.
    async fn suffer(&mut self, fault: Fault, slot: usize) -> anyhow::Result<()> {
        if fault == Fault::KillDeaf {
            self.cluster.set_inbound(slot, Link::Held);
        }
        sleep(Duration::from_millis(SPAN_MILLIS / 2)).await;
        match fault {
            Fault::Kill | Fault::KillDeaf => self.cluster.kill(slot)?,
            Fault::Pause => self.cluster.pause(slot)?,
            Fault::CutFromMembers => self.cluster.isolate(slot, Link::Cut),
            Fault::CutFromGateways => self.gates[slot].set(Link::Cut),
            Fault::HoldFromGateways => self.gates[slot].set(Link::Held),
        }
        sleep(Duration::from_millis(rand::random_range(100..2500))).await;
        self.heal().await
    }
}

/// Sends the writes through each gateway, and records their answers.
async fn write(ledger: &mut Ledger, gateways: &[Client], kinds: &[WriteKind]) {
    let mut calls = Vec::new();
    for gateway in gateways {
        calls.extend(kinds.iter().filter_map(|&kind| ledger.plan(kind)).map(|write| async move {
            sleep(Duration::from_millis(rand::random_range(0..SPAN_MILLIS))).await;
            (write, write.send(gateway).await)
        }));
    }
    for (write, answer) in join_all(calls).await {
        ledger.record(write, answer);
    }
}

async fn run(
    shape: &Shape,
    release: Option<&PathBuf>,
    kinds: &[WriteKind],
    faults: impl Iterator<Item = (Fault, Target)>,
) {
    let mut world = World::start(shape, release, &[]).await.unwrap();
    let gateways: Vec<_> = world.cluster.urls()[REPLICAS..].iter().map(|url| Client::new(url)).collect();
    let mut ledger = Ledger::default();
    let mut counts = BTreeMap::<_, usize>::new();
    write(&mut ledger, &gateways, kinds).await;
    for (fault, target) in faults {
        let slot = world.slot_of(target).await.unwrap();
        let (suffered, ()) = tokio::join!(world.suffer(fault, slot), write(&mut ledger, &gateways, kinds));
        suffered.unwrap();
        *counts.entry((fault, target)).or_default() += 1;
    }
    write(&mut ledger, &gateways, kinds).await;
    eprintln!("{}: {} faults\n  {counts:?}\n{ledger}", shape.name, counts.values().sum::<usize>());
    let reader = Client::new(world.cluster.url(0));
    let problems = eventually("a member lists its keys and leases", async || ledger.problems(&reader).await.ok()).await;
    assert!(problems.is_empty(), "{}: {problems:#?}", shape.name);
    assert!(kinds.iter().all(|&kind| ledger.count(kind).0 > 0), "{}: some kind never succeeded", shape.name);
    world.cluster.finish();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_write_through_a_gateway_is_applied_once() {
    let release = last_release();
    let each = scaled(FAULTS.len(), 300) / SHAPES.len();
    let shapes = SHAPES.iter().enumerate().filter(|(_, shape)| release.is_some() || shape.released.is_empty());
    let faults = |at: usize| FAULTS.into_iter().cycle().skip(at * each).take(each);
    // One grant more than revocations leaves leases to check.
    let kinds = [WriteKind::ALL.repeat(WRITES), vec![WriteKind::Grant]].concat();
    join_all(shapes.map(|(at, shape)| Box::pin(run(shape, release.as_ref(), &kinds, faults(at))))).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kills_leave_each_acknowledged_txn_in_the_history_once() {
    let shapes = [&NEW_NODES, &SHAPES[1]];
    let each = scaled(KILLS.len(), 100) / shapes.len();
    let kills = |at: usize| KILLS.into_iter().cycle().skip(at * each).take(each);
    let kinds = [WriteKind::Txn; 5 * WRITES];
    join_all(shapes.iter().enumerate().map(|(at, shape)| Box::pin(run(shape, None, &kinds, kills(at))))).await;
}

/// Each txn reads its own key, so it takes the branch without writes once it has been applied.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_gateway_settles_a_txn_whatever_its_branch_without_writes_reads() {
    let operation = |request| vec![pb::RequestOp { request: Some(request) }];
    let list = pb::RangeRequest { key: "list/".into(), range_end: "list0".into(), ..Default::default() };
    let txns = [
        ("keys", commit("keys", &["keys", "absent"])),
        ("list", pb::TxnRequest { failure: operation(Request::RequestRange(list)), ..commit("list", &["list"]) }),
        (
            "inner",
            pb::TxnRequest {
                success: operation(Request::RequestTxn(commit("inner", &["inner"]))),
                ..Default::default()
            },
        ),
    ];
    let mut world = World::start(&NEW_NODES, None, &["--list-memory-bytes=1048576"]).await.unwrap();
    let leader = world.cluster.leader().await.unwrap();
    let [member, gateway] = [leader, REPLICAS].map(|slot| Client::new(world.cluster.url(slot)));
    // No txn may return a list of this size.
    for key in ["list/1", "list/2"] {
        gateway.put(key, 1 << 20).await.unwrap();
    }
    // The answers are lost on their way back, from the leader or from the fanout.
    let set_gates = |link| [leader, FANOUT].map(|slot| world.gates[slot].set(link));
    set_gates(Link::Delayed(Duration::from_millis(400)));
    let lose_answers = async {
        for (key, _) in &txns {
            until("the txn is applied", async || member.get(key).await.unwrap().count == 1).await;
        }
        set_gates(Link::Cut);
    };
    let calls = join_all(txns.iter().map(|(_, txn)| gateway.call::<pb::TxnResponse>("KV/Txn", txn)));
    let (answers, ()) = tokio::join!(calls, lose_answers);
    for ((key, _), answer) in txns.iter().zip(answers) {
        let answer = answer.expect(key);
        let written = member.get(key).await.unwrap().kvs[0].mod_revision;
        assert_eq!((answer.succeeded, answer.header.unwrap().revision), (true, written), "{key}");
    }
    world.cluster.finish();
}
