//! A fanout that follows over the network must behave like one inside a member's process. These tests reuse the fanout
//! crate's random worlds and oracles, while sources are restarted, stalled and switched.
//!
//! `SEEDS=n` sets the number of worlds. `SEED=n` replays one world.
#![allow(clippy::unwrap_used, missing_docs, unreachable_pub, reason = "tests")]

#[path = "../../../crates/fanout/tests/support/mod.rs"]
mod support;

#[path = "../../../crates/transport/src/tail/tests/plain_node.rs"]
mod plain_node;
mod relays;

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use plain_node::PlainNode;
use rand::RngExt;
use rand::rngs::StdRng;
use support::worlds::{Reader, run_all};
use support::{Client, World, config, watch};
use tailwater_fanout::{Fanout, FanoutConfig, RangeQuery};
use tailwater_model::{Fact, KeyRange, MemberId, Revision, Source};
use tailwater_testkit::{free_port, number, wait_until};
use tailwater_transport::{
    Answering, ClusterReport, HashFailed, Neighbors, OldPeers, OwnNode, RemoteSource, RemoteSourceConfig,
    SnapshotMessages, SourceView, TailService, TailServiceConfig,
};
use tokio::runtime::{Builder, Runtime};

const SEEDS: u64 = 40;
const READER: MemberId = MemberId(99);

/// A server for a source, standing in for a process. Dropping it breaks all its connections.
struct Node {
    address: SocketAddr,
    service: TailService,
    runtime: Option<Runtime>,
}

impl Node {
    fn start(source: Arc<dyn Source>, view: SourceView) -> Self {
        Self::start_at(([127, 0, 0, 1], free_port()).into(), source, view)
    }

    /// Starts the node at `address`, once that port is free.
    fn start_at(address: SocketAddr, source: Arc<dyn Source>, view: SourceView) -> Self {
        Self::serve(address, PlainNode::new(move || source.clone(), move || view.clone()))
    }

    fn serve(address: SocketAddr, own: PlainNode) -> Self {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let service = TailService::new(
            TailServiceConfig { heartbeat_interval: Duration::from_millis(20), ..TailServiceConfig::default() },
            Arc::new(own),
            None,
        );
        let mut listener = None;
        wait_until("the port is free", || {
            listener = runtime.block_on(tokio::net::TcpListener::bind(address)).ok();
            listener.is_some()
        });
        let listener = listener.unwrap();
        let address = listener.local_addr().unwrap();
        let router = tonic::transport::Server::builder().add_service(service.clone().into_grpc());
        let incoming = tokio_stream::wrappers::TcpListenerStream::new(listener);
        runtime.spawn(router.serve_with_incoming(incoming));
        Self { address, service, runtime: Some(runtime) }
    }

    fn url(&self) -> String {
        format!("http://{}", self.address)
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.service.stop();
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
        wait_until("the streams have ended", || self.service.streams() == 0);
    }
}

fn source_view() -> SourceView {
    SourceView { path: vec![1], age: Duration::ZERO, ..Default::default() }
}

fn remote(urls: Vec<String>) -> RemoteSource {
    RemoteSource::new(remote_config(urls, READER)).unwrap()
}

fn remote_config(urls: Vec<String>, reader: MemberId) -> RemoteSourceConfig {
    let mut config = RemoteSourceConfig::new(urls, reader);
    config.silence_max = Duration::from_millis(500);
    config.core_age_max = Duration::from_millis(300);
    config.link.backoff = (Duration::from_millis(1), Duration::from_millis(20));
    config
}

/// Serves the world from two nodes. Each disturbance restarts one of them.
fn attach(world: &Arc<World>, config: FanoutConfig) -> Reader {
    let nodes: Vec<Node> = (0..2).map(|_| Node::start(world.clone(), source_view())).collect();
    let source = remote(nodes.iter().map(Node::url).collect());
    let fanout = Fanout::start(config, Arc::new(source));
    let world = world.clone();
    let nodes = Mutex::new(nodes);
    let disturb = move |rng: &mut StdRng| {
        let nodes = &mut *nodes.lock().unwrap();
        let at = rng.random_range(0..nodes.len());
        let node = nodes.swap_remove(at);
        let address = node.address;
        drop(node);
        nodes.push(Node::start_at(address, world.clone(), source_view()));
    };
    Reader { fanout, disturb: Box::new(disturb), scoped: false }
}

/// Returns the seeds that `SEED` or `SEEDS` selects, or else the first `count`.
fn seeds(count: u64) -> std::ops::Range<u64> {
    match number("SEED") {
        Some(seed) => seed..seed + 1,
        None => 0..number("SEEDS").unwrap_or(count),
    }
}

#[test]
fn watchers_behind_a_remote_source_get_what_etcd_guarantees() {
    run_all(seeds(SEEDS), |_, world, config| attach(world, config));
}

#[test]
fn a_fanout_resumes_after_its_only_source_restarts() {
    let world = World::new();
    let node = Node::start(world.clone(), source_view());
    let address = node.address;
    let fanout = Fanout::start(config(), Arc::new(remote(vec![node.url()])));
    world.put("a", b"1");
    world.settle(&fanout);
    let mut client = Client::new(&world, &fanout);
    client.create(watch(KeyRange::all(), 0));
    client.poll_until("it watches", |client| !client.watchers.is_empty());
    drop(node);
    for _ in 0..50 {
        world.put("b", b"2");
    }
    std::thread::sleep(Duration::from_millis(700));
    assert!(fanout.snapshot().cursor.revision.0 < world.revision(), "nothing came meanwhile, and nothing ended");
    let _node = Node::start_at(address, world.clone(), source_view());
    client.poll_until("everything came", |client| client.is_complete());
    assert_eq!(client.watchers[&0].received, 50);
    fanout.stop();
}

/// A fanout leaves a source that is cut off from the cell, or that follows the fanout itself, if it has an alternative.
#[test]
fn a_fanout_leaves_a_source_that_is_cut_off_or_downstream() {
    let (stale, fresh) = (World::new(), World::new());
    for world in [&stale, &fresh] {
        world.put("a", b"1");
    }
    // Both worlds share their early history, so a reader can continue on `fresh`, which is ahead.
    fresh.tell(vec![]);
    fresh.put("c", b"1");
    let old = SourceView { path: vec![1], age: Duration::from_secs(9), ..Default::default() };
    let circle = SourceView { path: vec![1, READER.0, 3], age: Duration::ZERO, ..Default::default() };
    for view in [old, circle] {
        let (behind, good) = (Node::start(stale.clone(), view), Node::start(fresh.clone(), source_view()));
        let fanout = Fanout::start(config(), Arc::new(remote(vec![behind.url(), good.url()])));
        fresh.settle(&fanout);
        fanout.stop();
    }
    // A source that stays without a leader is also abandoned.
    let (behind, good) = (Node::start(stale.clone(), source_view()), Node::start(fresh.clone(), source_view()));
    let fanout = Fanout::start(config(), Arc::new(remote(vec![behind.url(), good.url()])));
    stale.settle(&fanout);
    assert_eq!(fanout.snapshot().cursor.revision.0, stale.revision(), "so far it is good enough");
    stale.tell(vec![Fact::Leader(None, tailwater_model::Term(3))]);
    wait_until("it is left", || fanout.snapshot().cursor.revision.0 == fresh.revision());
    fanout.stop();
}

#[test]
fn remote_and_local_fanouts_agree_at_every_revision() {
    let world = World::new();
    for n in 0..300 {
        let key = format!("key/{:02}", n * 7 % 40);
        if n % 5 == 0 {
            world.delete(&key)
        } else {
            world.put(&key, &vec![b'v'; n * 13 % 900])
        };
    }
    world.compact(60);
    let node = Node::start(world.clone(), source_view());
    // Use a small window, so that most reads need the source's history.
    let small = FanoutConfig { window_bytes_max: 2000, ..config() };
    let near = Fanout::start(small.clone(), world.clone());
    let far = Fanout::start(small, Arc::new(remote(vec![node.url()])));
    world.settle(&near);
    world.settle(&far);
    for n in 0..100 {
        world.put(&format!("key/{:02}", n % 50), b"newer");
    }
    world.settle(&near);
    world.settle(&far);
    let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    for revision in (60..=world.revision()).step_by(9) {
        let query = RangeQuery::first(KeyRange::all(), Some(Revision(revision)), if revision % 2 == 0 { 0 } else { 7 });
        let read = |fanout: &Fanout| runtime.block_on(fanout.range(query.clone())).unwrap();
        let (near, far) = (read(&near), read(&far));
        assert_eq!(far.events, near.events, "at {revision}");
        assert_eq!((far.count, far.more, far.header_revision), (near.count, near.more, near.header_revision));
    }
    near.stop();
    far.stop();
}
