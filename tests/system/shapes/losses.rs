//! While a node behind the client's own is lost, the answers still equal the leader's, apart from the exceptions.
//!
//! Each round runs all rows at once, and takes one node through the [`Stage`]s. Each row begins once at each stage
//! before the loss. So one call was served and its answer is lost, and another was never read.

use std::time::Duration;

use futures_util::future::join_all;
use tailwater_api::etcdserverpb as pb;
use tailwater_testkit::until;
use tailwater_tests::cluster::{Cluster, Link};
use tokio::sync::watch;
use tokio::time::sleep;

use super::answers::{Runner, difference};
use super::assert_none;
use super::exceptions::{Situation, is_about_a_loss, may_fail};
use super::nodes::{FANOUT, Members, Nodes, RELAY, Shape};
use super::rows::{Kind, Row, rows};
use super::run::{Run, Stage, decode, unary};
use super::transcript::{Conditions, Transcript};

/// How long a stage gives its calls to get as far as they can. No verdict depends on whether they do.
const STAGE: Duration = Duration::from_millis(250);
/// These rows make a gateway open its other connections to the leader. It sends nothing on a new one until the leader
/// has answered there, so such calls would never be under way.
const WARM_UP: [&str; 2] = ["KV/Put, large", "Tenants/Quotas, list"];

/// The node that is lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Victim {
    Leader,
    /// The follower that the fanouts follow.
    Source,
    Relay,
    /// A gateway's only fanout.
    Fanout,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Stop,
    Kill,
    Freeze,
}

/// One run of a round.
struct Case<'a> {
    row: &'a Row,
    leaders: &'a Transcript,
    shape: Shape,
    may_fail: bool,
    run: Run,
}

/// One loss of one node.
struct Round {
    victim: Victim,
    fault: Fault,
    members: Members,
    stage: watch::Sender<Stage>,
}

impl Victim {
    /// The shapes that have this node behind them.
    fn shapes(self) -> &'static [Shape] {
        match self {
            Self::Leader | Self::Source => &Shape::ALL,
            Self::Relay => &[Shape::BelowRelay, Shape::Gateway],
            Self::Fanout => &[Shape::Gateway],
        }
    }
}

impl Round {
    fn slot(&self) -> usize {
        match self.victim {
            Victim::Leader => self.members.leader,
            Victim::Source => self.members.source,
            Victim::Relay => RELAY,
            Victim::Fanout => FANOUT,
        }
    }

    async fn cases<'a>(&self, runner: &mut Runner<'_>, table: &'a [(Row, Transcript)]) -> Vec<Case<'a>> {
        let mut cases = Vec::new();
        for (row, leaders) in table {
            let early = (row.kind == Kind::Lasting).then_some(Stage::Well);
            for begins in early.into_iter().chain([Stage::Unheard, Stage::Paused]) {
                for &shape in self.victim.shapes() {
                    let clients = runner.clients(shape.slot(self.members), row.user).await;
                    let run = Run::new(row, clients, begins, self.stage.subscribe());
                    let may_fail = may_fail(row, Situation { shape, victim: self.victim });
                    cases.push(Case { row, leaders, shape, may_fail, run });
                }
            }
        }
        cases
    }

    /// Returns the differences that no exception allows.
    async fn play(&self, cluster: &mut Cluster, cases: &[Case<'_>]) -> Vec<String> {
        let judge_all = |may_fail| {
            let cases = cases.iter().filter(move |case| case.may_fail == may_fail);
            join_all(cases.map(async |case| self.judge(case, &case.run.play(case.row).await)))
        };
        let promised = async {
            let losing = async {
                until("all rows are prepared", async || cases.iter().all(|case| case.run.is_prepared.get())).await;
                self.lose(cluster).await;
            };
            let (differences, ()) = tokio::join!(judge_all(false), losing);
            // At a frozen node, the other calls could wait until their connections time out.
            self.kill(cluster);
            differences
        };
        let (promised, others) = tokio::join!(promised, judge_all(true));
        promised.into_iter().chain(others).flatten().collect()
    }

    async fn lose(&self, cluster: &mut Cluster) {
        self.set_links(cluster, Link::Held);
        self.stage.send_replace(Stage::Unheard);
        sleep(STAGE).await;
        cluster.pause(self.slot()).unwrap();
        self.stage.send_replace(Stage::Paused);
        sleep(STAGE).await;
        match self.fault {
            Fault::Stop => {
                cluster.links().open_all();
                cluster.resume(self.slot()).unwrap();
                cluster.stop(self.slot()).await.unwrap();
            }
            Fault::Kill => self.kill(cluster),
            Fault::Freeze => {}
        }
        self.stage.send_replace(Stage::Lost);
    }

    fn kill(&self, cluster: &mut Cluster) {
        cluster.kill(self.slot()).unwrap();
        self.set_links(cluster, Link::Cut);
    }

    /// Sets the links from the victim to all others, except between the leader and the source. These go on committing.
    fn set_links(&self, cluster: &Cluster, link: Link) {
        for to in (0..cluster.slots()).filter(|to| ![self.members.source, self.members.leader].contains(to)) {
            cluster.links().set(self.slot(), to, link);
        }
    }

    fn judge(&self, case: &Case<'_>, transcript: &Transcript) -> Option<String> {
        let Case { row, shape, .. } = case;
        let difference = difference(row, *shape, transcript, case.leaders, Conditions::Loss)?;
        let is_allowed = case.may_fail && transcript.failure().is_some_and(is_about_a_loss);
        let (fault, begins) = (self.fault, case.run.begins);
        (!is_allowed).then(|| format!("{}, {shape:?}, {fault:?} after a begin at {begins:?}: {difference}", row.name))
    }
}

/// Deletes the rows' keys, so that the next round's snapshots are as small as this one's.
async fn empty_the_store(nodes: &Nodes) {
    let mut runner = Runner::new(nodes).await;
    let root = runner.clients(runner.members().leader, "root").await.helper;
    let all = pb::DeleteRangeRequest { key: "a".into(), range_end: "b".into(), prev_kv: false };
    let deleted: pb::DeleteRangeResponse = decode(unary(&root, "KV/DeleteRange", &all).await.unwrap());
    let compaction = pb::CompactionRequest { revision: deleted.header.unwrap().revision, physical: false };
    unary(&root, "KV/Compact", &compaction).await.unwrap();
}

async fn lose(victim: Victim) {
    let mut nodes = Nodes::start().await;
    let mut differences = Vec::new();
    let mut runner = Runner::new(&nodes).await;
    let mut table = Vec::new();
    for row in rows().into_iter().filter(|row| row.kind != Kind::Alone) {
        let leaders = runner.reference(&row, &mut differences).await;
        table.push((row, leaders));
    }
    for fault in [Fault::Stop, Fault::Kill, Fault::Freeze] {
        nodes.start_members().await;
        empty_the_store(&nodes).await;
        nodes.start_front(victim != Victim::Fanout).await;
        let mut runner = Runner::new(&nodes).await;
        let round = Round { victim, fault, members: runner.members(), stage: watch::channel(Stage::Well).0 };
        for name in WARM_UP {
            let (row, _) = table.iter().find(|(row, _)| row.name == name).unwrap();
            Run::alone(row, runner.clients(Shape::Gateway.slot(round.members), row.user).await).await;
        }
        let cases = round.cases(&mut runner, &table).await;
        differences.extend(round.play(&mut nodes.cluster, &cases).await);
        nodes.kill_front();
        nodes.cluster.links().open_all();
    }
    assert_none(&differences);
    nodes.cluster.finish();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_leader_is_lost() {
    lose(Victim::Leader).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_source_of_the_fanouts_is_lost() {
    lose(Victim::Source).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_relay_is_lost() {
    lose(Victim::Relay).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_fanout_behind_a_gateway_is_lost() {
    lose(Victim::Fanout).await;
}
