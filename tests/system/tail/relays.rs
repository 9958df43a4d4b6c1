//! Fanouts that follow other fanouts over the network: trees with failing nodes, cycles, and partial key ranges.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rand::RngExt;
use rand::rngs::StdRng;
use tailwater_fanout::{Fanout, FanoutConfig};
use tailwater_model::{KeyRange, MemberId, Position};
use tailwater_testkit::wait_until;
use tailwater_transport::{ClusterReport, NodeReport, RemoteSource, SourceView};
use tokio::runtime::Builder;

use super::support::worlds::{Reader, part, run_all};
use super::support::{World, config};
use super::{Node, PlainNode, READER, remote, remote_config, source_view};

/// A fanout, and the server through which others follow it.
struct Relay {
    address: SocketAddr,
    source: Arc<RemoteSource>,
    fanout: Fanout,
    /// Dropped before the other fields.
    node: Option<Node>,
}

/// Returns a free loopback address.
fn port() -> SocketAddr {
    ([127, 0, 0, 1], tailwater_testkit::free_port()).into()
}

fn url(address: SocketAddr) -> String {
    format!("http://{address}")
}

impl Relay {
    fn start(id: u64, address: SocketAddr, urls: Vec<String>, ranges: Vec<KeyRange>) -> Self {
        let mut remote = remote_config(urls, MemberId(id));
        remote.ranges.clone_from(&ranges);
        let source = Arc::new(RemoteSource::new(remote).unwrap());
        let memory = FanoutConfig { relay_bytes_max: 4000, window_bytes_max: 8000, ranges, ..config() };
        let fanout = Fanout::start(memory, source.clone());
        let (served, views) = (fanout.clone(), source.clone());
        let unheard = move || SourceView { path: vec![id], age: Duration::from_secs(1 << 30), ..Default::default() };
        let view = move || views.source_view().unwrap_or_else(unheard);
        let node = Node::serve(address, PlainNode::new(move || served.source(), view));
        Self { address, source, fanout, node: Some(node) }
    }

    fn url(&self) -> String {
        url(self.address)
    }

    fn path(&self) -> Vec<u64> {
        path(&self.source)
    }
}

fn path(source: &RemoteSource) -> Vec<u64> {
    source.source_view().map(|view| view.path).unwrap_or_default()
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.fanout.stop();
        self.node.take();
    }
}

/// Connects the reader through a chain of two relays. Each disturbance restarts a relay or the node at the root.
fn attach(world: &Arc<World>, config: FanoutConfig, scoped: bool) -> Reader {
    let ranges = if scoped { vec![part()] } else { Vec::new() };
    let addresses = [port(), port(), port()];
    let urls = addresses.map(url);
    let core = Node::start_at(addresses[0], world.clone(), source_view());
    let first = Relay::start(11, addresses[1], vec![urls[0].clone()], Vec::new());
    let second = Relay::start(12, addresses[2], vec![urls[1].clone(), urls[0].clone()], ranges.clone());
    let mut remote = remote_config(vec![urls[2].clone(), urls[1].clone()], READER);
    remote.ranges.clone_from(&ranges);
    let fanout =
        Fanout::start(FanoutConfig { ranges: ranges.clone(), ..config }, Arc::new(RemoteSource::new(remote).unwrap()));
    let world = world.clone();
    let (mut nodes, mut next_id) = ((Some(core), Some(first), Some(second)), 13);
    let disturb = move |rng: &mut StdRng| {
        let nodes = &mut nodes;
        next_id += 1;
        match rng.random_range(0..4) {
            0 => {
                nodes.0 = None;
                nodes.0 = Some(Node::start_at(addresses[0], world.clone(), source_view()));
            }
            1 => {
                nodes.1 = None;
                nodes.1 = Some(Relay::start(next_id, addresses[1], vec![urls[0].clone()], Vec::new()));
            }
            _ => {
                nodes.2 = None;
                let urls = vec![urls[1].clone(), urls[0].clone()];
                nodes.2 = Some(Relay::start(next_id, addresses[2], urls, ranges.clone()));
            }
        }
    };
    Reader { fanout, disturb: Box::new(disturb), scoped }
}

#[test]
fn watchers_behind_relays_get_what_etcd_guarantees() {
    run_all(super::seeds(12), |seed, world, config| attach(world, config, seed % 2 == 1));
}

#[test]
fn a_cycle_of_relays_never_feeds_itself() {
    let world = World::new();
    world.put("a", b"1");
    let (address, ports) = (port(), [port(), port(), port()]);
    let mut core = Some(Node::start_at(address, world.clone(), source_view()));
    let first = Relay::start(11, ports[0], vec![url(address), url(ports[2])], Vec::new());
    let second = Relay::start(12, ports[1], vec![url(ports[0])], Vec::new());
    let third = Relay::start(13, ports[2], vec![url(ports[1])], Vec::new());
    for relay in [&first, &second, &third] {
        world.settle(&relay.fanout);
    }
    wait_until("the core is heard", || third.path() == [1, 11, 12, 13]);
    drop(core.take());
    let since = Instant::now();
    while since.elapsed() < Duration::from_millis(1500) {
        assert_eq!((first.path(), second.path()), (vec![1, 11], vec![1, 11, 12]));
        std::thread::sleep(Duration::from_millis(5));
    }
    // Each relay adds the time since its last message from upstream.
    let age = |relay: &Relay| relay.source.source_view().unwrap().age;
    assert!(age(&first) > Duration::from_millis(1300) && age(&third) > Duration::from_millis(1200));
    core = Some(Node::start_at(address, world.clone(), source_view()));
    world.put("a", b"2");
    for relay in [&first, &second, &third] {
        world.settle(&relay.fanout);
    }
    wait_until("the core is heard again", || age(&third) < Duration::from_millis(300));
    drop((third, second, first, core));
}

#[test]
fn a_reader_skips_a_relay_that_lacks_its_range() {
    let world = World::new();
    for key in ["a", "b1", "b2", "c"] {
        world.put(key, b"v");
    }
    let core = Node::start(world.clone(), source_view());
    let ranges = vec![KeyRange::Span("c".into(), "d".into()), part()];
    let relay = Relay::start(11, port(), vec![core.url()], ranges);
    world.settle(&relay.fanout);
    assert_eq!(relay.fanout.load(0).keys, 3);
    let source = Arc::new(remote(vec![relay.url(), core.url()]));
    let all = Fanout::start(config(), source.clone());
    world.settle(&all);
    assert_eq!(all.load(0).keys, 4);
    wait_until("the core is heard", || path(&source) == [1, READER.0]);
    all.stop();
    let mut within = remote_config(vec![relay.url(), core.url()], READER);
    within.ranges = vec![part()];
    let source = Arc::new(RemoteSource::new(within).unwrap());
    let some = Fanout::start(FanoutConfig { ranges: vec![part()], ..config() }, source.clone());
    world.settle(&some);
    assert_eq!(some.load(0).keys, 2);
    wait_until("the relay is heard", || path(&source) == [1, 11, READER.0]);
    some.stop();
}

#[test]
fn a_fanout_leaves_a_lagging_source_when_reads_are_waiting() {
    let (stale, fresh) = (World::new(), World::new());
    for world in [&stale, &fresh] {
        world.put("a", b"1");
    }
    let nodes = [Node::start(stale.clone(), source_view()), Node::start(fresh.clone(), source_view())];
    let fanout = Fanout::start(config(), Arc::new(remote(nodes.iter().map(Node::url).collect())));
    stale.settle(&fanout);
    fresh.put("b", b"2");
    std::thread::sleep(Duration::from_millis(700));
    assert_eq!(fanout.snapshot().cursor.revision.0, stale.revision(), "while nobody waits it is good enough");
    let runtime = Builder::new_current_thread().enable_all().build().unwrap();
    let position = Position(fanout.snapshot().cursor.position.0 + 1);
    let reached = async { tokio::time::timeout(Duration::from_secs(10), fanout.reach(position)).await };
    runtime.block_on(reached).unwrap().unwrap();
    assert_eq!(fanout.snapshot().cursor.revision.0, fresh.revision());
    fanout.stop();
}

#[test]
fn a_follower_is_read_rather_than_the_leader() {
    let world = World::new();
    world.put("a", b"1");
    let node = |id: u64| {
        let node = NodeReport { id: MemberId(id), path: vec![id], ready: true, ..Default::default() };
        let description = ClusterReport { node, leader: Some(MemberId(1)), ..Default::default() };
        let (source, view) = (world.clone(), SourceView { path: vec![id], age: Duration::ZERO, ..Default::default() });
        let own = PlainNode::new(move || source.clone(), move || view.clone());
        own.describe_with(move || description.clone());
        Node::serve(port(), own)
    };
    let (leader, follower) = (node(1), node(2));
    let source = Arc::new(remote(vec![leader.url(), follower.url()]));
    let fanout = Fanout::start(config(), source.clone());
    world.settle(&fanout);
    wait_until("the follower is heard", || path(&source) == [2, READER.0]);
    drop(follower);
    world.put("a", b"2");
    world.settle(&fanout);
    wait_until("the leader is heard", || path(&source) == [1, READER.0]);
    fanout.stop();
}
