//! Tests a gateway that has no store and forwards calls to replicas. Each replica holds all keys or only some.

mod audit;
mod batches;
mod hosted;
mod locks;
mod new_fanouts;
mod rebalancing;
mod settling;
mod shared;
mod tenants;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use tailwater_api::etcdserverpb as pb;
use tailwater_api::etcdserverpb::watch_request::RequestUnion;
use tailwater_testkit::free_port;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming};

use crate::support::{Answer, Server, get, request};

/// Keeps password hashing fast, since it is not under test here.
const CHEAP_HASHES: &str = "--bcrypt-cost=4";

/// A member, fanouts and a gateway in front of them.
struct Tier {
    member: Server,
    fanouts: Vec<Server>,
    gateway: Server,
}

impl Tier {
    /// Starts a member, a gateway, and one fanout for each entry in `scopes`.
    fn start(scopes: &[&str]) -> Self {
        Self::with_flags(&scopes.iter().map(|scope| format!("--prefixes={scope}")).collect::<Vec<_>>())
    }

    /// Like `start`, with any flags for each fanout, separated by spaces.
    fn with_flags(flags: &[String]) -> Self {
        let peer = format!("http://127.0.0.1:{}", free_port());
        let listen = [format!("--listen-peer-urls={peer}"), format!("--initial-advertise-peer-urls={peer}")];
        let member = Server::start(&[&listen[0], &listen[1], CHEAP_HASHES]);
        let upstream = format!("--upstream={peer}");
        let fanout = |flags: &String| {
            let common = ["--roles=fanout,gateway", &upstream, CHEAP_HASHES];
            Server::start_bare(&common.into_iter().chain(flags.split(' ')).collect::<Vec<_>>())
        };
        let fanouts: Vec<_> = flags.iter().map(fanout).collect();
        let gateway = Server::start_bare(&["--roles=gateway", &upstream]);
        let tier = Self { member, fanouts, gateway };
        #[expect(clippy::cast_precision_loss, reason = "a few")]
        tier.until_ready(1.0 + flags.len() as f64);
        tier
    }

    fn until_ready(&self, replicas: f64) {
        let begun = Instant::now();
        while self.gateway.metric("tailwater_gateway_replicas{state=\"ready\"}") != replicas {
            assert!(begun.elapsed() < Duration::from_secs(60), "the replicas are not found: {}", self.gateway.log());
            std::thread::sleep(Duration::from_millis(50));
        }
    }
}

async fn id_of(server: &Server) -> u64 {
    let mut maintenance = pb::maintenance_client::MaintenanceClient::new(server.channel().await);
    let status = maintenance.status(pb::StatusRequest::default()).await.unwrap().into_inner();
    status.header.unwrap().member_id
}

fn put(key: &str, value: &str) -> pb::PutRequest {
    pb::PutRequest { key: key.to_owned().into(), value: value.to_owned().into(), ..Default::default() }
}

fn prefix(prefix: &str) -> pb::RangeRequest {
    let mut end = prefix.as_bytes().to_vec();
    *end.last_mut().unwrap() += 1;
    pb::RangeRequest { key: prefix.to_owned().into(), range_end: end.into(), ..Default::default() }
}

/// An empty token is not sent.
fn by<T>(token: &str, message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    if !token.is_empty() {
        request.metadata_mut().insert("token", token.parse().unwrap());
    }
    request
}

fn read_op(range: pb::RangeRequest) -> pb::RequestOp {
    pb::RequestOp { request: Some(pb::request_op::Request::RequestRange(range)) }
}

/// A watch stream.
struct Watch {
    requests: mpsc::Sender<pb::WatchRequest>,
    responses: Streaming<pb::WatchResponse>,
}

impl Watch {
    async fn open(server: &Server) -> Self {
        Self::on(server.channel().await, "").await
    }

    async fn on(channel: tonic::transport::Channel, token: &str) -> Self {
        let mut client = pb::watch_client::WatchClient::new(channel).max_decoding_message_size(1 << 30);
        let (requests, receiver) = mpsc::channel(16);
        let responses = client.watch(by(token, ReceiverStream::new(receiver))).await.unwrap().into_inner();
        Self { requests, responses }
    }

    async fn send(&self, request: RequestUnion) {
        self.requests.send(pb::WatchRequest { request_union: Some(request) }).await.unwrap();
    }

    async fn create(&self, range: pb::RangeRequest, watch_id: i64) {
        let pb::RangeRequest { key, range_end, .. } = range;
        let create = pb::WatchCreateRequest { key, range_end, watch_id, prev_kv: true, ..Default::default() };
        self.send(RequestUnion::CreateRequest(create)).await;
    }

    fn ask_for_progress(&self) {
        let request = RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
        // If the channel is full, the progress requests already in it are enough.
        drop(self.requests.try_send(pb::WatchRequest { request_union: Some(request) }));
    }

    async fn try_next(&mut self) -> Result<pb::WatchResponse, Status> {
        let next = tokio::time::timeout(Duration::from_secs(60), self.responses.message()).await;
        next.expect("a response comes")?.ok_or_else(|| Status::ok("ended"))
    }

    /// Returns the next response that isn't a progress notification.
    async fn next(&mut self) -> pb::WatchResponse {
        loop {
            let response = self.try_next().await.unwrap();
            if response.created || response.canceled || !response.events.is_empty() {
                return response;
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_go_to_a_replica_that_covers_the_range() {
    let mut tier = Tier::start(&["/a/", "/b/"]);
    let (member, a, b) = (id_of(&tier.member).await, id_of(&tier.fanouts[0]).await, id_of(&tier.fanouts[1]).await);
    let mut kv = tier.gateway.kv().await;
    for key in ["/a/1", "/a/2", "/b/1", "/c/1"] {
        kv.put(put(key, "v")).await.unwrap();
    }
    for (range, expected, keys) in [
        (prefix("/a/"), a, 2),
        (prefix("/b/"), b, 1),
        (pb::RangeRequest { key: "/a/1".into(), ..Default::default() }, a, 1),
        (prefix("/c/"), member, 1),
        (prefix("/"), member, 4),
        (pb::RangeRequest { serializable: true, ..prefix("/a/") }, a, 2),
    ] {
        let answer = kv.range(range.clone()).await.unwrap().into_inner();
        assert_eq!((answer.header.unwrap().member_id, answer.kvs.len()), (expected, keys), "{range:?}");
    }
    let mut stream = kv.range_stream(prefix("/b/")).await.unwrap().into_inner();
    let last = stream.message().await.unwrap().unwrap().range_response.unwrap();
    assert_eq!((last.header.unwrap().member_id, last.count), (b, 1));
    for (ranges, expected) in [(vec!["/a/1", "/a/2"], a), (vec!["/a/1", "/b/1"], member)] {
        let success = ranges.iter().map(|key| read_op(pb::RangeRequest { key: (*key).into(), ..Default::default() }));
        let txn = pb::TxnRequest { success: success.collect(), ..Default::default() };
        assert_eq!(kv.txn(txn).await.unwrap().into_inner().header.unwrap().member_id, expected);
    }
    // Errors from the replica are passed through.
    let refused = kv.range(pb::RangeRequest { revision: 999, ..prefix("/a/") }).await.unwrap_err();
    assert_eq!(refused.message(), "etcdserver: mvcc: required revision is a future revision");
    let refused = kv.range(pb::RangeRequest::default()).await.unwrap_err();
    assert_eq!((refused.code(), refused.message()), (Code::InvalidArgument, "etcdserver: key is not provided"));
    // A lease keepalive stream is forwarded as a whole.
    let mut leases = pb::lease_client::LeaseClient::new(tier.gateway.channel().await);
    let lease = leases.lease_grant(pb::LeaseGrantRequest { ttl: 60, id: 0 }).await.unwrap().into_inner();
    let keep = tokio_stream::iter([pb::LeaseKeepAliveRequest { id: lease.id }]);
    let kept = leases.lease_keep_alive(keep).await.unwrap().into_inner().message().await.unwrap().unwrap();
    assert_eq!((kept.id, kept.ttl), (lease.id, 60));
    // When a replica dies, the gateway switches to another one that holds the range.
    tier.fanouts[0].signal("KILL");
    tier.fanouts[0].wait();
    let answer = kv.range(prefix("/a/")).await.unwrap().into_inner();
    assert_eq!((answer.header.unwrap().member_id, answer.kvs.len()), (member, 2));
}

/// Requests the lock "l" through the JSON API. The client doesn't enforce the deadline, so any timeout comes from the
/// servers.
fn lock(server: &Server, lease: i64, headers: &str) -> Answer {
    let body = format!("{{\"name\":\"bA==\",\"lease\":\"{lease}\"}}");
    // The CRLF that `request` appends counts as part of the body.
    let length = body.len() + 2;
    request(server.port, "POST", "/v3/lock/lock", &format!("{headers}Content-Length: {length}\r\n\r\n{body}"))
}

/// A client waits for a lock until its deadline. The only replica must keep serving other calls.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deadline_affects_only_its_own_call() {
    let tier = Tier::start(&[]);
    let mut leases = pb::lease_client::LeaseClient::new(tier.gateway.channel().await);
    let mut ids = Vec::new();
    for _ in 0..2 {
        let lease = leases.lease_grant(pb::LeaseGrantRequest { ttl: 600, id: 0 }).await.unwrap().into_inner();
        ids.push(lease.id);
    }
    assert_eq!(lock(&tier.gateway, ids[0], "").status, 200);
    let mut kv = tier.gateway.kv().await;
    for _ in 0..3 {
        let late = lock(&tier.gateway, ids[1], "Grpc-Timeout: 200m\r\n");
        assert!(late.body.contains("context deadline exceeded"), "{}", late.body);
        kv.range(prefix("/a/")).await.unwrap();
    }
}

/// Queries the gateway in the same way as other nodes do.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gateway_reports_its_role_and_cluster() {
    let tier = Tier::start(&["/a/"]);
    assert!(get(tier.gateway.port, "/version").body.contains("etcdserver"));
    let answer = get(tier.gateway.port, "/status");
    assert_eq!(answer.status, 200, "{}", answer.body);
    let status: serde_json::Value = serde_json::from_str(&answer.body).unwrap();
    assert_eq!(status["node"]["roles"], serde_json::json!(["gateway"]));
    assert_eq!((&status["node"]["ready"], status["members"].as_array().unwrap().len()), (&true.into(), 1));
    let member: serde_json::Value = serde_json::from_str(&get(tier.member.port, "/status").body).unwrap();
    assert_eq!(status["leader"], member["node"]["id"]);
    assert_eq!(status["node"]["cluster_id"], member["node"]["cluster_id"]);
}

/// etcd's Go client doesn't read while it sends. The cancel requests here exceed the server's window, and their
/// responses exceed the client's.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_may_cancel_all_its_watchers_before_it_reads() {
    use pb::watch_request::RequestUnion::{CancelRequest, CreateRequest};
    let tier = Tier::start(&["/a/"]);
    let ids: Vec<i64> = (0..30_000).map(|nth| (1 << 40) + nth).collect();
    for server in [&tier.member, &tier.gateway] {
        let endpoint = tonic::transport::Endpoint::from_shared(format!("http://127.0.0.1:{}", server.port)).unwrap();
        let channel = endpoint.initial_stream_window_size(1 << 16).connect().await.unwrap();
        let (requests, sent) = mpsc::channel(500);
        let send = async |request| {
            let request = pb::WatchRequest { request_union: Some(request) };
            requests.send_timeout(request, tailwater_testkit::PATIENCE).await.expect("the server reads");
        };
        let mut client = pb::watch_client::WatchClient::new(channel);
        let mut responses = client.watch(ReceiverStream::new(sent)).await.unwrap().into_inner();
        for batch in ids.chunks(500) {
            for &watch_id in batch {
                let key = format!("/a/{watch_id}").into();
                send(CreateRequest(pb::WatchCreateRequest { key, watch_id, ..Default::default() })).await;
            }
            for _ in batch {
                assert!(responses.message().await.unwrap().unwrap().created);
            }
        }
        for &watch_id in &ids {
            send(CancelRequest(pb::WatchCancelRequest { watch_id })).await;
        }
        for _ in &ids {
            assert!(responses.message().await.unwrap().unwrap().canceled);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_watch_stream_is_served_by_several_replicas() {
    let mut tier = Tier::start(&["/a/", "/b/"]);
    let mut kv = tier.gateway.kv().await;
    let mut watch = Watch::open(&tier.gateway).await;
    for range in ["/a/", "/b/", "/c/"] {
        watch.create(prefix(range), 0).await;
    }
    for expected in 0..3 {
        let created = watch.next().await;
        assert_eq!((created.created, created.canceled, created.watch_id), (true, false, expected));
    }
    // Client-chosen IDs, one of them a duplicate, followed by an empty range.
    watch.create(prefix("/b/"), 7).await;
    watch.create(prefix("/a/"), 1).await;
    watch.create(pb::RangeRequest { key: "b".into(), range_end: "a".into(), ..Default::default() }, 0).await;
    watch.create(prefix("/a/"), 0).await;
    let answers = [watch.next().await, watch.next().await, watch.next().await, watch.next().await];
    let seen = answers.each_ref().map(|answer| (answer.watch_id, answer.canceled, answer.cancel_reason.as_str()));
    let taken = "mvcc: duplicate watch ID provided on the WatchStream";
    assert_eq!(seen, [(7, false, ""), (-1, true, taken), (-1, true, "mvcc: watcher range is empty"), (3, false, "")]);

    let mut last = 0;
    for round in 0..30 {
        for key in ["/a/k", "/b/k", "/c/k"] {
            last = kv.put(put(key, &round.to_string())).await.unwrap().into_inner().header.unwrap().revision;
        }
    }
    let mut events: BTreeMap<i64, Vec<i64>> = BTreeMap::new();
    while events.values().map(Vec::len).sum::<usize>() < 5 * 30 {
        let response = watch.next().await;
        for event in response.events {
            let kv = event.kv.unwrap();
            assert_eq!(event.prev_kv.is_some(), kv.version > 1);
            events.entry(response.watch_id).or_default().push(kv.mod_revision);
        }
    }
    let (a, b) = (events[&0].clone(), events[&1].clone());
    assert!(events.values().all(|seen| seen.len() == 30 && seen.is_sorted()));
    assert_eq!((&events[&3], &events[&7]), (&a, &b));
    assert_eq!(events[&2].last(), Some(&last));
    // Once every replica has reached the last write, a single progress response covers all watchers.
    watch.ask_for_progress();
    loop {
        let progress = watch.try_next().await.unwrap();
        assert_eq!((progress.events.len(), progress.canceled), (0, false));
        let revision = progress.header.unwrap().revision;
        assert!(revision <= last, "progress to {revision} before it was written");
        if progress.watch_id == -1 {
            assert_eq!(revision, last);
            break;
        }
        // A replica was still behind, so the watchers were notified individually.
        if progress.watch_id == 0 {
            watch.ask_for_progress();
        }
    }
    watch.send(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id: 1 })).await;
    let canceled = watch.next().await;
    assert_eq!((canceled.watch_id, canceled.canceled), (1, true));
    kv.put(put("/b/k", "end")).await.unwrap();
    assert_eq!(watch.next().await.watch_id, 7);
    watch.create(prefix("/c/"), 1).await;
    assert_eq!(watch.next().await.watch_id, 1);
    // Losing a replica ends the stream with an error that makes clients resume.
    tier.fanouts[1].signal("KILL");
    tier.fanouts[1].wait();
    let end = watch.try_next().await.unwrap_err();
    assert_eq!(end.code(), Code::Unavailable, "{end:?}");
    let mut watch = Watch::open(&tier.gateway).await;
    watch.create(prefix("/b/"), 0).await;
    assert!(watch.next().await.created);
    // So does stopping the gateway.
    tier.gateway.signal("TERM");
    let end = watch.try_next().await.unwrap_err();
    assert_eq!(end.code(), Code::Unavailable, "{end:?}");
    assert_eq!(tier.gateway.wait().code(), Some(0));
}

/// Progress notifications keep arriving while several replicas send events continuously, and never report a revision
/// below an event that the watcher has received.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn progress_keeps_up_with_the_events_of_every_replica() {
    const TOLD: usize = 20;
    let tier = Tier::start(&["/a/", "/b/"]);
    let mut watch = Watch::open(&tier.gateway).await;
    for range in ["/a/", "/b/", "/c/"] {
        watch.create(prefix(range), 0).await;
        assert!(watch.next().await.created);
    }
    let mut writers = tokio::task::JoinSet::new();
    for key in ["/a/k", "/b/k", "/c/k"] {
        let mut kv = tier.member.kv().await;
        writers.spawn(async move {
            loop {
                kv.put(put(key, "v")).await.unwrap();
            }
        });
    }
    let (mut reached, mut told) = ([0; 3], [0; 3]);
    while told.iter().any(|told| *told < TOLD) {
        watch.ask_for_progress();
        let response = watch.try_next().await.unwrap();
        let revision = response.header.unwrap().revision;
        let ids = if response.watch_id == -1 { 0..3 } else { watcher(&response)..watcher(&response) + 1 };
        for id in ids {
            if let Some(event) = response.events.last() {
                let (first, last) = (&response.events[0], event);
                assert!(reached[id] < revision_of(first), "watch {id} gets {first:?} after {}", reached[id]);
                reached[id] = revision_of(last);
            } else {
                assert!(reached[id] <= revision, "watch {id} is told of {revision} after {}", reached[id]);
                (reached[id], told[id]) = (revision, told[id] + 1);
            }
        }
    }
}

fn watcher(response: &pb::WatchResponse) -> usize {
    usize::try_from(response.watch_id).unwrap()
}

fn revision_of(event: &tailwater_api::mvccpb::Event) -> i64 {
    event.kv.as_ref().unwrap().mod_revision
}

/// Clients that stop reading stall only their own streams. The gateway's memory stays bounded, and no events are lost.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_clients_hold_a_response_each() {
    const STREAMS: u64 = 16;
    const VALUE_BYTES: usize = 256 << 10;
    const EVENTS: usize = 200;
    let tier = Tier::start(&["/"]);
    let mut streams = Vec::new();
    for _ in 0..STREAMS {
        let mut watch = Watch::open(&tier.gateway).await;
        watch.create(prefix("/k"), 0).await;
        assert!(watch.next().await.created);
        streams.push(watch);
    }
    let before = tier.gateway.memory_bytes("VmHWM");
    let mut kv = tier.member.kv().await;
    for index in 0..EVENTS {
        let value = vec![u8::try_from(index % 251).unwrap(); VALUE_BYTES];
        kv.put(pb::PutRequest { key: "/k".into(), value: value.into(), ..Default::default() }).await.unwrap();
    }
    let grown = tier.gateway.memory_bytes("VmHWM").saturating_sub(before);
    // Per stream: one flow control window from the replica, one response with its previous value, and the data in
    // flight to the client.
    let bound = STREAMS * (4 * VALUE_BYTES as u64 + (256 << 10)) + (16 << 20);
    assert!(grown <= bound, "{} MiB higher; the bound is {} MiB", grown >> 20, bound >> 20);
    let mut seen = 0;
    let watch = streams.last_mut().unwrap();
    while seen < EVENTS {
        for event in watch.next().await.events {
            assert_eq!(event.kv.unwrap().value[0], u8::try_from(seen % 251).unwrap(), "event {seen}");
            seen += 1;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fanout_forwards_requests_outside_its_prefixes() {
    let tier = Tier::start(&["/a/", "/b/"]);
    let (member, a, b) = (id_of(&tier.member).await, id_of(&tier.fanouts[0]).await, id_of(&tier.fanouts[1]).await);
    let mut kv = tier.fanouts[0].kv().await;
    let mut last = 0;
    for key in ["/a/1", "/b/1", "/c/1"] {
        last = kv.put(put(key, "v")).await.unwrap().into_inner().header.unwrap().revision;
    }
    let begun = Instant::now();
    while !kv.range(prefix("/b/")).await.is_ok_and(|answer| answer.get_ref().header.unwrap().member_id == b) {
        assert!(begun.elapsed() < Duration::from_secs(60), "the other fanout is not found");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    for (range, expected) in [("/a/", a), ("/b/", b), ("/c/", member), ("/", member)] {
        // Whichever replica answers, the read must include the writes made through this fanout.
        let range = pb::RangeRequest { serializable: true, ..prefix(range) };
        let header = kv.range(range).await.unwrap().into_inner().header.unwrap();
        assert_eq!(header.member_id, expected);
        assert!(header.revision >= last);
    }
    let mut watch = Watch::open(&tier.fanouts[0]).await;
    for range in ["/a/", "/b/", "/"] {
        watch.create(prefix(range), 0).await;
        assert!(watch.next().await.created);
    }
    let written = kv.put(put("/b/1", "w")).await.unwrap().into_inner().header.unwrap().revision;
    let mut seen = [watch.next().await, watch.next().await];
    seen.sort_by_key(|response| response.watch_id);
    let seen: Vec<_> =
        seen.iter().map(|seen| (seen.watch_id, seen.events[0].kv.clone().unwrap().mod_revision)).collect();
    assert_eq!(seen, [(1, written), (2, written)]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_reads_its_own_writes_at_every_replica() {
    let tier = Tier::start(&["/", "/", "/"]);
    let mut kv = tier.gateway.kv().await;
    let mut watch = Watch::open(&tier.gateway).await;
    for round in 0..100 {
        let written = kv.put(put("/k", &round.to_string())).await.unwrap().into_inner().header.unwrap().revision;
        for _ in 0..3 {
            let range = pb::RangeRequest { serializable: true, ..prefix("/k") };
            let answer = kv.range(range).await.unwrap().into_inner();
            assert!(answer.header.unwrap().revision >= written, "a read goes behind what was written");
            assert_eq!(answer.kvs[0].mod_revision, written);
        }
        // A watch from the current revision must not deliver earlier writes.
        watch.create(prefix("/k"), 1).await;
        let created = watch.next().await;
        assert!(created.created && created.header.unwrap().revision >= written, "{created:?}");
        watch.send(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id: 1 })).await;
        let canceled = watch.next().await;
        assert!(canceled.canceled && canceled.events.is_empty(), "{canceled:?}");
    }
}

/// Enables auth with `root` and a user `u` who may read and write the prefix `/a/`. Returns the token of `u`.
pub(crate) async fn with_auth(server: &Server) -> String {
    let mut auth = pb::auth_client::AuthClient::new(server.channel().await);
    for name in ["root", "u"].map(str::to_owned) {
        let password = "word".to_owned();
        auth.user_add(pb::AuthUserAddRequest { name, password, ..Default::default() }).await.unwrap();
    }
    auth.role_add(pb::AuthRoleAddRequest { name: "r".into() }).await.unwrap();
    let perm_type = tailwater_api::authpb::permission::Type::Readwrite as i32;
    let perm = tailwater_api::authpb::Permission { perm_type, key: "/a/".into(), range_end: "/a0".into() };
    let grant = pb::AuthRoleGrantPermissionRequest { name: "r".into(), perm: Some(perm) };
    auth.role_grant_permission(grant).await.unwrap();
    for (user, role) in [("root", "root"), ("u", "r")] {
        let (user, role) = (user.to_owned(), role.to_owned());
        auth.user_grant_role(pb::AuthUserGrantRoleRequest { user, role }).await.unwrap();
    }
    auth.auth_enable(pb::AuthEnableRequest {}).await.unwrap();
    let request = pb::AuthenticateRequest { name: "u".into(), password: "word".into() };
    auth.authenticate(request).await.unwrap().into_inner().token
}

/// The replica that answers checks the credentials that the client sent to the forwarding node.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn credentials_are_forwarded() {
    let tier = Tier::start(&["/a/", "/b/"]);
    let token = with_auth(&tier.gateway).await;
    for server in [&tier.gateway, &tier.fanouts[0], &tier.fanouts[1]] {
        let by = |range: &str, token: Option<&str>| {
            let mut request = tonic::Request::new(prefix(range));
            if let Some(token) = token {
                request.metadata_mut().insert("authorization", format!("Bearer {token}").parse().unwrap());
            }
            request
        };
        let mut kv = server.kv().await;
        kv.range(by("/a/", Some(&token))).await.unwrap();
        let denied = kv.range(by("/b/", Some(&token))).await.unwrap_err();
        assert_eq!((denied.code(), denied.message()), (Code::PermissionDenied, "etcdserver: permission denied"));
        let nobody = kv.range(by("/a/", None)).await.unwrap_err();
        assert_eq!((nobody.code(), nobody.message()), (Code::InvalidArgument, "etcdserver: user name is empty"));
        let forged = kv.range(by("/a/", Some("tw1.AAAA.AAAA"))).await.unwrap_err();
        assert_eq!((forged.code(), forged.message()), (Code::Unauthenticated, "etcdserver: invalid auth token"));

        let mut client = pb::watch_client::WatchClient::new(server.channel().await);
        let (requests, receiver) = mpsc::channel(16);
        let mut request = tonic::Request::new(ReceiverStream::new(receiver));
        request.metadata_mut().insert("token", token.parse().unwrap());
        let responses = client.watch(request);
        let ranges = ["/a/", "/b/"].map(|range| {
            let pb::RangeRequest { key, range_end, .. } = prefix(range);
            pb::WatchCreateRequest { key, range_end, ..Default::default() }
        });
        for create in ranges {
            let request_union = Some(RequestUnion::CreateRequest(create));
            requests.send(pb::WatchRequest { request_union }).await.unwrap();
        }
        let mut watch = Watch { requests, responses: responses.await.unwrap().into_inner() };
        assert!(!watch.next().await.canceled);
        let refused = watch.next().await;
        let reason = "rpc error: code = PermissionDenied desc = etcdserver: permission denied";
        assert_eq!((refused.canceled, refused.cancel_reason.as_str()), (true, reason));
    }
}

#[tokio::test]
async fn a_bare_gateway_applies_the_http_rules_of_a_member() {
    let peer = format!("http://127.0.0.1:{}", free_port());
    let listen = [format!("--listen-peer-urls={peer}"), format!("--initial-advertise-peer-urls={peer}")];
    let (cors, upstream) = ("--cors=https://a.example", format!("--upstream={peer}"));
    let member = Server::start(&[&listen[0], &listen[1], cors]);
    let gateway = Server::start_bare(&["--roles=gateway", &upstream, cors]);
    assert_eq!(gateway.metric("tailwater_gateway_calls_total{outcome=\"refused\"}"), 0.0);
    for server in [&member, &gateway] {
        let foreign = "Upgrade: websocket\r\nOrigin: https://b.example\r\n";
        assert_eq!(request(server.port, "GET", "/v3/watch", foreign).status, 403);
        for (path, status) in [("//health", 307), ("/v3//kv/range", 307), ("/version", 200), ("/nope", 404)] {
            let answer = request(server.port, "GET", path, "Origin: https://a.example\r\n");
            assert_eq!(answer.status, status, "{path}");
            assert_eq!(answer.header("access-control-allow-origin"), Some("https://a.example"), "{path}");
        }
        let mut call = tonic::Request::new(prefix("a"));
        call.metadata_mut().insert("grpc-encoding", "identity".parse().unwrap());
        let answer = server.kv().await.range(call).await.unwrap();
        assert_eq!(answer.metadata().get("grpc-accept-encoding").unwrap(), "identity,gzip");
    }
    let strict = Server::start_bare(&[
        "--roles=gateway",
        &upstream,
        "--host-whitelist=a.example",
        "--enable-grpc-gateway=false",
    ]);
    for path in ["/version", "/metrics"] {
        assert_eq!(get(strict.port, path).status, 421, "{path}");
    }
}

/// Oversized headers would make a replica close its connection to the gateway, which all of the gateway's clients
/// share.
#[test]
fn oversized_headers_are_not_forwarded() {
    let tier = Tier::start(&[]);
    let call = |token: String| {
        request(tier.gateway.port, "POST", "/v3/maintenance/status", &format!("Authorization: {token}\r\n"))
    };
    // The second token only exceeds the limit once it is encoded.
    for token in ["X".repeat(200_000), "é".repeat(20_000)] {
        let refused = call(token);
        assert!(refused.status == 400 && refused.body.contains("at most 64512 bytes"), "{}", refused.body);
        assert_eq!(call("X".repeat(64_000)).status, 200);
    }
}

/// The member reports the fanout as ready, but the gateway has no way to the URL that it advertises.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_gateway_avoids_a_fanout_until_it_can_connect() {
    let (peer, advertised) = (format!("http://127.0.0.1:{}", free_port()), format!("127.0.0.1:{}", free_port()));
    let listen = [format!("--listen-peer-urls={peer}"), format!("--initial-advertise-peer-urls={peer}")];
    let member = Server::start(&[&listen[0], &listen[1]]);
    let (upstream, advertise) = (format!("--upstream={peer}"), format!("--advertise-client-urls=http://{advertised}"));
    let fanout = Server::start_bare(&["--roles=fanout,gateway", &upstream, &advertise]);
    let gateway = Server::start_bare(&["--roles=gateway", &upstream]);
    let mut tier = Tier { member, fanouts: vec![fanout], gateway };
    tier.gateway.wait_for("failed to open a connection to a replica");
    let mut kv = tier.gateway.kv().await;
    for _ in 0..20 {
        kv.put(put("a", "b")).await.unwrap();
    }
    tier.until_ready(1.0);
    assert_eq!(id_of(&tier.gateway).await, id_of(&tier.member).await);

    let (listener, port) = (tokio::net::TcpListener::bind(&advertised).await.unwrap(), tier.fanouts[0].port);
    tokio::spawn(async move {
        while let Ok((mut gateway, _)) = listener.accept().await {
            let mut fanout = tokio::net::TcpStream::connect(("127.0.0.1", port)).await.unwrap();
            tokio::spawn(async move { tokio::io::copy_bidirectional(&mut gateway, &mut fanout).await });
        }
    });
    tier.until_ready(2.0);
    assert_eq!(id_of(&tier.gateway).await, id_of(&tier.fanouts[0]).await);
}
