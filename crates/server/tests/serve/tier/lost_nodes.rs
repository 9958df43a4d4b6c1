//! A write outlives every node but the client's own, and is applied exactly once.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use pb::request_op::Request;
use tailwater_testkit::{free_url, scaled, until};
use tokio::task::JoinHandle;

use super::*;
use crate::cluster::kill;

const WRITERS: usize = 8;
/// An election at the time of a loss would be a second fault, and may fail a write.
const NO_ELECTIONS: &str = "--election-timeout=2000";
const ROUTED: &str = "tailwater_write_routed_requests_total";

/// Clients that keep writing at one node. Each write must succeed, and makes a revision.
struct Writers {
    node: pb::kv_client::KvClient<Channel>,
    first_revision: i64,
    progress: Arc<Progress>,
    tasks: Vec<JoinHandle<Vec<i64>>>,
}

#[derive(Default)]
struct Progress {
    rounds: [AtomicUsize; WRITERS],
    is_done: AtomicBool,
}

impl Writers {
    async fn start(node: &Server) -> Self {
        let (mut node, progress) = (node.kv().await, Arc::<Progress>::default());
        let first_revision = revision_at(&mut node).await + 1;
        let tasks = (0..WRITERS).map(|writer| tokio::spawn(write(node.clone(), writer, progress.clone()))).collect();
        Self { node, first_revision, progress, tasks }
    }

    /// Waits until each writer has finished the round that it is in, or has failed.
    async fn go_on(&self) {
        for (rounds, task) in self.progress.rounds.iter().zip(&self.tasks) {
            let before = rounds.load(Ordering::SeqCst);
            until("a writer goes on", async || rounds.load(Ordering::SeqCst) > before || task.is_finished()).await;
        }
    }

    /// Asserts that the history has no revision besides those of the answers.
    async fn finish(mut self) {
        self.progress.is_done.store(true, Ordering::SeqCst);
        let mut revisions = Vec::new();
        for task in self.tasks {
            revisions.extend(task.await.unwrap());
        }
        revisions.sort_unstable();
        assert_eq!(revisions, Vec::from_iter(self.first_revision..=revision_at(&mut self.node).await));
    }
}

async fn revision_at(node: &mut pb::kv_client::KvClient<Channel>) -> i64 {
    node.range(range("none")).await.unwrap().into_inner().header.unwrap().revision
}

/// Creates, updates and deletes a key as Kubernetes does, and then without txns. Returns the revisions.
async fn write(mut node: pb::kv_client::KvClient<Channel>, writer: usize, progress: Arc<Progress>) -> Vec<i64> {
    let key = format!("key-{writer}");
    let (put, delete) = (put(&key, "value"), pb::DeleteRangeRequest { key: key.clone().into(), ..Default::default() });
    let mut revisions = Vec::new();
    while !progress.is_done.load(Ordering::SeqCst) {
        let mut seen = 0;
        for request in [Request::RequestPut(put.clone()), Request::RequestPut(put.clone())]
            .into_iter()
            .chain([Request::RequestDeleteRange(delete.clone())])
        {
            let answer = node.txn(unless_changed(&key, seen, request)).await.unwrap().into_inner();
            assert!(answer.succeeded, "{answer:?}");
            seen = answer.header.unwrap().revision;
            revisions.push(seen);
        }
        revisions.push(node.put(put.clone()).await.unwrap().into_inner().header.unwrap().revision);
        let deleted = node.delete_range(delete.clone()).await.unwrap().into_inner();
        assert_eq!(deleted.deleted, 1);
        revisions.push(deleted.header.unwrap().revision);
        progress.rounds[writer].fetch_add(1, Ordering::SeqCst);
    }
    revisions
}

fn unless_changed(key: &str, seen: i64, request: Request) -> pb::TxnRequest {
    let compare = pb::Compare {
        key: key.to_owned().into(),
        target: pb::compare::CompareTarget::Mod.into(),
        target_union: Some(pb::compare::TargetUnion::ModRevision(seen)),
        ..Default::default()
    };
    let branch = |request| vec![pb::RequestOp { request: Some(request) }];
    pb::TxnRequest {
        compare: vec![compare],
        success: branch(request),
        failure: branch(Request::RequestRange(range(key))),
    }
}

/// Kills `node` while it carries writes. In the first round, it freezes instead, and wakes once they are settled.
async fn lose(node: &mut Server, writers: &Writers, round: u64) {
    let before = node.metric(ROUTED);
    until("the node carries writes", async || node.metric(ROUTED) > before + 20.0).await;
    if round == 0 {
        node.signal("STOP");
        writers.go_on().await;
        writers.go_on().await;
        node.signal("CONT");
        until("the node is back", async || get(node.port, "/readyz").status == 200).await;
    }
    kill(node);
    writers.go_on().await;
}

fn settled_at(node: &Server) -> f64 {
    let count = |outcome| node.metric(&format!("tailwater_write_settled_total{{outcome=\"{outcome}\"}}"));
    count("applied") + count("no_effect")
}

fn fanout_of(upstream: &str, flags: &[&str]) -> Server {
    Server::start_bare(&[&["--roles=fanout", &format!("--upstream={upstream}")], flags].concat())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_relay_fails_no_write() {
    let members = Members::start_with(3, &[NO_ELECTIONS]);
    let mut settled = 0.0;
    for round in 0..=scaled(2, 200) {
        // A fanout would avoid a relay that keeps crashing.
        let relay_url = free_url();
        let mut relay = fanout_of(&members.urls(), &[&format!("--listen-peer-urls={relay_url}")]);
        let fanout = fanout_of(&relay_url, &[]);
        let writers = Writers::start(&fanout).await;
        lose(&mut relay, &writers, round).await;
        writers.finish().await;
        settled += settled_at(&fanout);
    }
    assert!(settled > 0.0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_fanout_behind_a_gateway_fails_no_write() {
    let members = Members::start_with(3, &[NO_ELECTIONS]);
    let mut older = fanout_of(&members.urls(), &[]);
    let gateway = Server::start_bare(&["--roles=gateway", &format!("--upstream={}", members.urls())]);
    let writers = Writers::start(&gateway).await;
    for round in 0..=scaled(2, 200) {
        let newer = fanout_of(&members.urls(), &[]);
        until("the gateway uses both fanouts", async || newer.metric(ROUTED) > 20.0).await;
        lose(&mut older, &writers, round).await;
        older = newer;
    }
    writers.finish().await;
    assert!(settled_at(&gateway) > 0.0);
}
