//! Tests the raft transport between members, with real sockets on loopback.

use std::io::Read as _;
use std::net::TcpListener;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Instant;

use futures_util::{Stream, StreamExt as _};
use tailwater_api::peer::peer_server::{Peer, PeerServer};
use tailwater_api::peer::{PeerAck, PeerBatch};
use tailwater_api::wire;
use tailwater_model::{Position, Term};
use tailwater_testkit::{PATIENCE, free_port, time_limit, until};
use tokio::io::AsyncWriteExt as _;
use tonic::{Request, Response, Streaming};

use super::*;
use crate::port::{PeerPort, PortInfo, PortServer};

mod level;
mod slow;

const CLUSTER: u64 = 0xc1;

/// Records incoming messages in arrival order.
#[derive(Default)]
struct Recorder {
    received: Mutex<Vec<Bytes>>,
    unreachable: Mutex<Vec<MemberId>>,
    /// Members that were removed before the local member started.
    gone: Mutex<Vec<MemberId>>,
    left_behind: Mutex<Vec<MemberId>>,
    is_told_removed: AtomicBool,
    is_learner: AtomicBool,
    /// Whether this member's log history has diverged from that of the other members.
    is_strange: AtomicBool,
    /// The cell's format level.
    level: AtomicU32,
}

impl PeerSink for Recorder {
    fn receive(&self, message: &[u8]) {
        self.received.lock().push(Bytes::copy_from_slice(message));
    }

    fn report_unreachable(&self, member: MemberId) {
        self.unreachable.lock().push(member);
    }

    fn is_removed(&self, member: MemberId) -> bool {
        self.gone.lock().contains(&member)
    }

    fn confirms_removals(&self) -> bool {
        !self.is_learner.load(Ordering::SeqCst)
    }

    fn report_removed(&self) {
        self.is_told_removed.store(true, Ordering::SeqCst);
    }

    fn has_left_behind(&self, member: MemberId) -> bool {
        self.left_behind.lock().contains(&member)
    }

    fn log_history(&self) -> LogHistory {
        LogHistory {
            committed: Position(7),
            term: Term(3),
            restored: Bytes::from_static(b"backup"),
            left_behind: vec![MemberId(9)],
            ..LogHistory::default()
        }
    }

    fn compare(&self, _from: MemberId, log_history: &LogHistory, is_refused: bool) -> bool {
        assert_eq!(log_history, &self.log_history(), "it comes over as it is");
        !is_refused && !self.is_strange.load(Ordering::SeqCst)
    }

    fn format_level(&self) -> u32 {
        self.level.load(Ordering::SeqCst)
    }
}

impl Recorder {
    fn of_kind(&self, kind: u8) -> Vec<u32> {
        let received = self.received.lock();
        received.iter().filter(|message| message[1] == kind).map(number).collect()
    }
}

struct Node {
    peers: Peers,
    sink: Arc<Recorder>,
    server: PortServer,
    member: Member,
}

fn free_listener() -> TcpListener {
    let listener = TcpListener::bind(("127.0.0.1", free_port())).expect("a free port");
    listener.set_nonblocking(true).expect("a socket");
    listener
}

fn member_at(id: u64, urls: &[String]) -> Member {
    Member { id: MemberId(id), name: String::new(), peer_urls: urls.to_vec(), client_urls: vec![], is_learner: false }
}

fn url(listener: &TcpListener) -> String {
    format!("http://{}", listener.local_addr().expect("bound"))
}

impl Node {
    fn start(id: u64, cluster_id: u64) -> Self {
        Self::start_on(id, cluster_id, free_listener(), |_| {})
    }

    fn start_on(id: u64, cluster_id: u64, listener: TcpListener, change: impl FnOnce(&mut PeersConfig)) -> Self {
        let mut config = PeersConfig::new(MemberId(id));
        config.ack_timeout = PATIENCE;
        change(&mut config);
        let directory = Arc::new(Directory::new(cluster_id));
        let peers = Peers::new(config, directory.clone(), Handle::current());
        let sink = Arc::new(Recorder::default());
        peers.attach(sink.clone());
        let member = member_at(id, &[url(&listener)]);
        let info = PortInfo { directory, version: Arc::new(|| "{}".into()) };
        let server = PeerPort::new(info).add_service(peers.service().into_server());
        let server = server.add_service(peers.comparison().into_server()).into_server();
        tokio::spawn(server.clone().serve(listener, tailwater_tls::Door::plain()));
        Self { peers, sink, server, member }
    }

    async fn stop(self) {
        self.peers.stop();
        self.server.stop(PATIENCE).await;
    }
}

fn introduce(nodes: &[&Node]) {
    let members: Vec<_> = nodes.iter().map(|node| node.member.clone()).collect();
    for node in nodes {
        node.peers.set_members(&members);
    }
}

pub(super) const APPEND: u8 = 3;
pub(super) const HEARTBEAT: u8 = 8;

/// Builds a message from a raft type prefix, a number and padding.
fn message(kind: u8, number: u32, len: usize) -> Bytes {
    let mut bytes = vec![0; len.max(6)];
    bytes[..2].copy_from_slice(&[8, kind]);
    bytes[2..6].copy_from_slice(&number.to_be_bytes());
    bytes.into()
}

/// Encodes a message as raft does. Entries of these sizes follow the entry at `index`.
pub(super) fn raft_message(kind: u8, index: u64, entries: &[usize]) -> Bytes {
    let mut bytes = Vec::new();
    for (field, value) in (1..).zip([kind.into(), 2, 1, u64::MAX, u64::MAX, index]) {
        wire::put_uint_field(&mut bytes, field, value);
    }
    for len in entries {
        wire::put_bytes_field(&mut bytes, 7, &vec![7; *len]);
    }
    wire::put_uint_field(&mut bytes, 8, index);
    bytes.into()
}

fn number(message: &Bytes) -> u32 {
    u32::from_be_bytes(message[2..6].try_into().expect("four bytes"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_members_exchange_messages_in_order() {
    let nodes = [Node::start(1, CLUSTER), Node::start(2, CLUSTER), Node::start(3, CLUSTER)];
    introduce(&[&nodes[0], &nodes[1], &nodes[2]]);
    for i in 0..2000 {
        for (from, to) in [(0, 2), (0, 3), (1, 1), (2, 1)] {
            let kind = if i % 4 == 0 { HEARTBEAT } else { APPEND };
            nodes[from].peers.send(MemberId(to), message(kind, i, 100));
        }
    }
    let appends: Vec<u32> = (0..2000).filter(|i| i % 4 != 0).collect();
    let heartbeats: Vec<u32> = (0..2000).filter(|i| i % 4 == 0).collect();
    for at in [1, 2] {
        until("all came", async || nodes[at].sink.received.lock().len() == 2000).await;
        assert_eq!(nodes[at].sink.of_kind(APPEND), appends);
        assert_eq!(nodes[at].sink.of_kind(HEARTBEAT), heartbeats);
    }
    until("both came", async || nodes[0].sink.received.lock().len() == 4000).await;
    assert_eq!(nodes[0].peers.active(), [MemberId(2), MemberId(3)]);
    until("all is acknowledged", async || nodes[0].peers.held_bytes(MemberId(2)) == 0).await;
    assert!(nodes.iter().all(|node| node.sink.unreachable.lock().is_empty()), "nothing was lost");
    for node in nodes {
        node.stop().await;
    }
}

/// Membership changes depend on how long members have been connected, and any member may become the leader.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_members_connect_to_all_peers() {
    let nodes = [Node::start(1, CLUSTER), Node::start(2, CLUSTER), Node::start(3, CLUSTER)];
    introduce(&[&nodes[0], &nodes[1], &nodes[2]]);
    for node in &nodes {
        until("both links are up", async || node.peers.active().len() == 2).await;
    }
    assert!(nodes[1].peers.connected_for(MemberId(3)).is_some());
    assert!(nodes.iter().all(|node| node.sink.received.lock().is_empty()));
    for node in nodes {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn timed_a_stalled_peer_uses_bounded_memory_and_does_not_block_others() {
    // This peer accepts connections but never reads from them.
    let deaf = free_listener();
    let deaf_member = member_at(3, &[url(&deaf)]);
    let held = tokio::net::TcpListener::from_std(deaf).expect("a listener");
    let holding = tokio::spawn(async move {
        let mut connections = Vec::new();
        while let Ok((connection, _)) = held.accept().await {
            connections.push(connection);
        }
    });
    let one = Node::start_on(1, CLUSTER, free_listener(), |config| config.append_bytes_max = 1 << 20);
    let two = Node::start(2, CLUSTER);
    one.peers.set_members(&[one.member.clone(), two.member.clone(), deaf_member]);
    let start = Instant::now();
    let mut last = 0;
    for i in 0..2000 {
        one.peers.send(MemberId(3), message(APPEND, i, 10_000));
        if i % 100 == 0 {
            last = i;
            one.peers.send(MemberId(2), message(APPEND, i, 10_000));
        }
    }
    assert!(start.elapsed() < time_limit(Duration::from_secs(5)), "sending waits for nobody");
    assert!(one.peers.held_bytes(MemberId(3)) <= (1 << 20) + 10_000, "20 MB were sent to it");
    until("the other peer has all of its own", async || two.sink.of_kind(APPEND).last() == Some(&last)).await;
    assert_eq!(two.sink.of_kind(APPEND).len(), 20);
    let unreachable = one.sink.unreachable.lock().clone();
    assert!(!unreachable.is_empty() && unreachable.iter().all(|member| *member == MemberId(3)));
    holding.abort();
    one.stop().await;
    two.stop().await;
}

/// Accepts a stream, then stops reading from it.
#[derive(Clone)]
struct Stuck;

#[tonic::async_trait]
impl Peer for Stuck {
    type ExchangeStream = Pin<Box<dyn Stream<Item = Result<PeerAck, Status>> + Send>>;

    async fn exchange(&self, request: Request<Streaming<PeerBatch>>) -> Result<Response<Self::ExchangeStream>, Status> {
        let mut batches = request.into_inner();
        batches.message().await?;
        let held = futures_util::stream::pending().chain(batches.map(|_| Ok(PeerAck::default())));
        Ok(Response::new(Box::pin(held)))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn in_flight_bytes_are_limited_and_a_stuck_peer_is_disconnected() {
    let listener = free_listener();
    let stuck = member_at(2, &[url(&listener)]);
    let directory = Arc::new(Directory::new(CLUSTER));
    let info = PortInfo { directory, version: Arc::new(|| "{}".into()) };
    let comparison = Node::start(2, CLUSTER).peers.comparison().into_server();
    let server = PeerPort::new(info).add_service(PeerServer::new(Stuck)).add_service(comparison).into_server();
    tokio::spawn(server.clone().serve(listener, tailwater_tls::Door::plain()));
    let one = Node::start_on(1, CLUSTER, free_listener(), |config| {
        config.append_bytes_max = 16 << 20;
        config.ack_timeout = Duration::from_secs(1);
    });
    one.peers.set_members(&[one.member.clone(), stuck]);
    one.peers.send(MemberId(2), message(APPEND, 0, 100));
    until("the link is up", async || one.peers.active() == [MemberId(2)]).await;
    // Much of the data ends up in HTTP/2 and socket buffers, but none is acknowledged.
    let mut refused = 0;
    for i in 0..300 {
        one.peers.send(MemberId(2), message(APPEND, i, 100_000));
        refused += usize::from(!one.sink.unreachable.lock().is_empty());
        if i % 10 == 0 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        assert!(one.peers.held_bytes(MemberId(2)) <= 16 << 20);
    }
    assert!(refused > 100, "30 MB were offered, 16 MiB may be on the way");
    until("it is cut off", async || one.peers.held_bytes(MemberId(2)) == 0).await;
    one.stop().await;
    // A leaked session would keep its connection open and delay this shutdown.
    let start = Instant::now();
    server.stop(PATIENCE).await;
    assert!(start.elapsed() < PATIENCE, "the connection is gone");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn heartbeats_pass_a_backlog_of_appends() {
    let one = Node::start(1, CLUSTER);
    let two = Node::start(2, CLUSTER);
    introduce(&[&one, &two]);
    for i in 0..100 {
        one.peers.send(MemberId(2), message(APPEND, i, 1 << 20));
    }
    one.peers.send(MemberId(2), message(HEARTBEAT, 7, 20));
    until("the heartbeat came", async || !two.sink.of_kind(HEARTBEAT).is_empty()).await;
    let before = two.sink.of_kind(APPEND).len();
    assert!(before < 100, "it overtook the appends");
    until("the appends came", async || two.sink.of_kind(APPEND).len() == 100).await;
    one.stop().await;
    two.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn timed_a_link_comes_back_after_its_peer_does() {
    let one = Node::start(1, CLUSTER);
    // Use a port below the ephemeral range, so that it isn't reassigned while the peer is down.
    let mut ports = (0..1000).map(|more| 15_000 + (std::process::id() + more) % 17_000);
    let open = |port| TcpListener::bind(("127.0.0.1", u16::try_from(port).ok()?)).ok();
    let listener = ports.find_map(open).expect("a free port");
    listener.set_nonblocking(true).expect("a socket");
    let two = Node::start_on(2, CLUSTER, listener, |_| {});
    introduce(&[&one, &two]);
    one.peers.send(MemberId(2), message(APPEND, 1, 100));
    until("the first came", async || two.sink.of_kind(APPEND) == [1]).await;
    let address = two.member.peer_urls[0].trim_start_matches("http://").to_owned();
    two.stop().await;
    until("the loss is told", async || one.sink.unreachable.lock().contains(&MemberId(2))).await;
    until("both lanes are down", async || one.peers.active().is_empty()).await;
    // While the peer is down, every message is dropped and reported as lost.
    one.peers.send(MemberId(2), message(APPEND, 2, 100));
    until("its loss is told", async || one.sink.unreachable.lock().len() >= 2).await;
    let listener = TcpListener::bind(address).expect("the port is free again");
    listener.set_nonblocking(true).expect("a socket");
    let two = Node::start_on(2, CLUSTER, listener, |_| {});
    introduce(&[&one, &two]);
    let start = Instant::now();
    let mut i = 3;
    while two.sink.received.lock().is_empty() {
        assert!(start.elapsed() < PATIENCE, "no link");
        one.peers.send(MemberId(2), message(APPEND, i, 100));
        i += 1;
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert!(start.elapsed() < time_limit(Duration::from_secs(5)), "the pause between attempts is bounded");
    one.stop().await;
    two.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn falls_back_to_the_second_url() {
    let one = Node::start(1, CLUSTER);
    let two = Node::start(2, CLUSTER);
    let nobody = url(&free_listener());
    let member = member_at(2, &[nobody, two.member.peer_urls[0].clone()]);
    one.peers.set_members(&[one.member.clone(), member]);
    let mut i = 0;
    until("one came", async || {
        i += 1;
        one.peers.send(MemberId(2), message(HEARTBEAT, i, 20));
        !two.sink.received.lock().is_empty()
    })
    .await;
    one.stop().await;
    two.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wrong_cluster_or_member_id_is_refused() {
    let two = Node::start(2, CLUSTER);
    let other_cluster = Node::start(1, 0xbad);
    let mistaken = Node::start(3, CLUSTER);
    other_cluster.peers.set_members(&[other_cluster.member.clone(), two.member.clone()]);
    mistaken.peers.set_members(&[mistaken.member.clone(), member_at(4, &two.member.peer_urls)]);
    let mut tries = 0;
    until("both were told", async || {
        tries += 1;
        other_cluster.peers.send(MemberId(2), message(HEARTBEAT, tries, 20));
        mistaken.peers.send(MemberId(4), message(HEARTBEAT, tries, 20));
        two.peers.inner.refusals.lock().len() == 2
            && other_cluster.sink.unreachable.lock().len() > 2
            && mistaken.sink.unreachable.lock().len() > 2
    })
    .await;
    let mut refusals = two.peers.inner.refusals.lock().clone();
    refusals.sort();
    let expected = [(1, "cluster ID mismatch".to_owned()), (3, "member ID mismatch".to_owned())];
    assert_eq!(refusals, expected, "each once, however often they try");
    assert!(two.sink.received.lock().is_empty());
    for node in [two, other_cluster, mistaken] {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn diverged_members_exchange_nothing() {
    let (one, two) = (Node::start(1, CLUSTER), Node::start(2, CLUSTER));
    // Only one of the members detects the difference.
    two.sink.is_strange.store(true, Ordering::SeqCst);
    introduce(&[&one, &two]);
    for i in 0..200 {
        one.peers.send(MemberId(2), message([APPEND, HEARTBEAT][i % 2], 1, 100));
        two.peers.send(MemberId(1), message([APPEND, HEARTBEAT][i % 2], 1, 100));
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    assert!(one.sink.received.lock().is_empty() && two.sink.received.lock().is_empty());
    two.sink.is_strange.store(false, Ordering::SeqCst);
    until("they have found that they agree", async || {
        one.peers.send(MemberId(2), message(HEARTBEAT, 2, 100));
        two.peers.send(MemberId(1), message(HEARTBEAT, 2, 100));
        !one.sink.received.lock().is_empty() && !two.sink.received.lock().is_empty()
    })
    .await;
    one.stop().await;
    two.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_was_left_behind_is_refused_but_not_told_that_it_was_removed() {
    is_refused_but_not_told(|peer| peer.left_behind.lock().push(MemberId(1))).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_learner_refuses_a_removed_member_but_does_not_stop_it() {
    is_refused_but_not_told(|peer| peer.is_learner.store(true, Ordering::SeqCst)).await;
}

async fn is_refused_but_not_told(prepare: impl Fn(&Recorder)) {
    let one = Node::start(1, CLUSTER);
    let two = Node::start(2, CLUSTER);
    two.sink.gone.lock().push(MemberId(1));
    prepare(&two.sink);
    introduce(&[&one, &two]);
    until("it is refused", async || {
        one.peers.send(MemberId(2), message(APPEND, 1, 100));
        one.sink.unreachable.lock().contains(&MemberId(2))
    })
    .await;
    assert!(!one.sink.is_told_removed.load(Ordering::SeqCst));
    assert!(two.sink.received.lock().is_empty());
    one.stop().await;
    two.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_member_learns_of_its_removal() {
    let one = Node::start(1, CLUSTER);
    let two = Node::start(2, CLUSTER);
    introduce(&[&one, &two]);
    one.peers.send(MemberId(2), message(APPEND, 1, 100));
    until("a member is heard", async || two.sink.of_kind(APPEND) == [1]).await;
    // Absence from the member list is not enough, because the list may be stale. Only a recorded removal counts.
    two.peers.set_members(std::slice::from_ref(&two.member));
    one.peers.send(MemberId(2), message(APPEND, 2, 100));
    until("it is still heard", async || two.sink.of_kind(APPEND) == [1, 2]).await;
    two.sink.gone.lock().push(MemberId(1));
    let mut i = 2;
    until("it is told, on the stream that it had", async || {
        i += 1;
        one.peers.send(MemberId(2), message(APPEND, i, 100));
        one.sink.is_told_removed.load(Ordering::SeqCst)
    })
    .await;
    assert_eq!(two.sink.of_kind(APPEND), [1, 2], "nothing of it is heard any more");
    until("the loss is reported", async || one.sink.unreachable.lock().contains(&MemberId(2))).await;
    until("the link to it has ended", async || !two.peers.links.read().by_id.contains_key(&MemberId(1))).await;
    // Only the replica knows about a member that was removed before this process started.
    let three = Node::start(3, CLUSTER);
    two.sink.gone.lock().push(MemberId(3));
    introduce(&[&two, &three]);
    until("it is told at the door", async || {
        three.peers.send(MemberId(2), message(HEARTBEAT, 1, 20));
        three.sink.is_told_removed.load(Ordering::SeqCst)
    })
    .await;
    assert_eq!(two.sink.received.lock().len(), 2);
    for node in [one, two, three] {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_responds_to_a_peer_missing_from_its_list() {
    let one = Node::start(1, CLUSTER);
    let two = Node::start(2, CLUSTER);
    one.peers.set_members(&[one.member.clone(), two.member.clone()]);
    // Member 2's log either doesn't list member 1 yet, or has its old address.
    two.peers.set_members(std::slice::from_ref(&two.member));
    one.peers.send(MemberId(2), message(APPEND, 1, 20));
    until("it is heard", async || two.sink.of_kind(APPEND) == [1]).await;
    two.peers.send(MemberId(1), message(HEARTBEAT, 2, 20));
    until("it is answered", async || one.sink.of_kind(HEARTBEAT) == [2]).await;
    let gone = member_at(1, &[url(&free_listener())]);
    two.peers.set_members(&[two.member.clone(), gone]);
    one.peers.stop();
    one.server.stop(PATIENCE).await;
    let one = Node::start(1, CLUSTER);
    one.peers.set_members(&[one.member.clone(), two.member.clone()]);
    let mut i = 2;
    until("it is answered at its new place", async || {
        i += 1;
        one.peers.send(MemberId(2), message(APPEND, i, 20));
        two.peers.send(MemberId(1), message(HEARTBEAT, i, 20));
        !one.sink.of_kind(HEARTBEAT).is_empty()
    })
    .await;
    one.stop().await;
    two.stop().await;
}

/// Two machines have new addresses after a reboot. The member list has the old ones, and updating it requires a leader.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_moved_member_announces_its_new_address() {
    let one = Node::start(1, CLUSTER);
    let two = Node::start(2, CLUSTER);
    let old = member_at(1, &[url(&free_listener())]);
    one.peers.directory().hear(MemberId(1), &one.member.peer_urls);
    for node in [&one, &two] {
        node.peers.set_members(&[old.clone(), two.member.clone()]);
    }
    let mut i = 0;
    until("it is reached", async || {
        i += 1;
        two.peers.send(MemberId(1), message(APPEND, i, 20));
        !one.sink.of_kind(APPEND).is_empty()
    })
    .await;
    one.stop().await;
    two.stop().await;
}

/// Once certificates have expired, every new connection is refused. So a new leader's connections must already be open.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_connections_are_open_before_anything_is_sent() {
    let one = Node::start(1, CLUSTER);
    let two = Node::start(2, CLUSTER);
    introduce(&[&one, &two]);
    for (from, to) in [(&one, MemberId(2)), (&two, MemberId(1))] {
        until("both lanes are open", async || from.peers.sessions(to) == 2).await;
        until("requests can share one", async || from.peers.directory().connection(to).is_some()).await;
    }
    one.stop().await;
    two.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_silent_peer_is_cut_off() {
    // This peer never responds, not even to the hello.
    let listener = free_listener();
    let silent = member_at(2, &[url(&listener)]);
    let reader = std::thread::spawn(move || {
        listener.set_nonblocking(false).expect("a socket");
        let (mut connection, _) = listener.accept().expect("a connection");
        let mut bytes = [0; 24];
        connection.read_exact(&mut bytes).expect("HTTP/2's preface");
        bytes
    });
    let one = Node::start_on(1, CLUSTER, free_listener(), |config| {
        config.ack_timeout = Duration::from_millis(300);
    });
    one.peers.set_members(&[one.member.clone(), silent]);
    one.peers.send(MemberId(2), message(HEARTBEAT, 1, 20));
    until("the loss is told", async || !one.sink.unreachable.lock().is_empty()).await;
    assert!(reader.join().expect("no panic").starts_with(b"PRI * HTTP/2.0"));
    one.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn garbage_input_does_not_affect_peers() {
    let one = Node::start(1, CLUSTER);
    let two = Node::start(2, CLUSTER);
    introduce(&[&one, &two]);
    let address = two.member.peer_urls[0].trim_start_matches("http://").to_owned();
    for seed in 0_u8..20 {
        let mut noise = tokio::net::TcpStream::connect(&address).await.expect("it listens");
        let mut bytes = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
        bytes.extend((0..2000_u32).map(|i| (i.wrapping_mul(2_654_435_761) >> 13).to_le_bytes()[0] ^ seed));
        // The server may close the connection before everything is written.
        drop(noise.write_all(&bytes).await);
    }
    one.peers.send(MemberId(2), message(APPEND, 1, 100));
    until("a member is heard", async || two.sink.of_kind(APPEND) == [1]).await;
    one.stop().await;
    two.stop().await;
}
