//! Every kind of read and watch stays within the memory that docs/operating/sizing.md allows, wherever the values are.
//!
//! Each test is one place of the values, and tries all kinds there in turn, each with a crowd that doesn't read.

use bytes::Bytes;
use futures_util::future::join_all;
use http_body_util::{BodyExt, Full};
use pb::range_request::{SortOrder, SortTarget};
use pb::request_op::Request;
use prost::Message;
use tonic::body::Body;
use tonic::transport::Endpoint;
use tower::ServiceExt;

use super::*;

const MIB: usize = 1 << 20;
const KEYS: usize = 48;
const VALUE_BYTES: usize = 256 << 10;
const ALL_BYTES: usize = KEYS * VALUE_BYTES;
const CONNECTIONS: usize = 16;
const LIMITS: [&str; 2] = ["--watch-memory-bytes=16MiB", "--list-memory-bytes=16MiB"];
/// What readers may add by the sizing page: both limits, shared history, and the buffers of pages and connections.
const READERS_BYTES: usize = (16 + 16 + 16 + 8) * MIB + CONNECTIONS * (256 << 10);
const CACHE_BYTES: usize = 32 * MIB;

/// One kind of call.
struct Kind {
    name: &'static str,
    path: &'static str,
    body: Bytes,
    clients: usize,
    /// A client that reads gets at least this many bytes.
    answer_bytes: usize,
}

impl Kind {
    fn grpc(name: &'static str, path: &'static str, request: &impl Message, answer_bytes: usize) -> Self {
        let mut body = vec![0];
        body.extend(u32::try_from(request.encoded_len()).unwrap().to_be_bytes());
        body.extend(request.encode_to_vec());
        Self { name, path, body: body.into(), clients: 32, answer_bytes }
    }

    fn json(name: &'static str, path: &'static str, request: &serde_json::Value) -> Self {
        Self { name, path, body: request.to_string().into(), clients: 32, answer_bytes: ALL_BYTES }
    }

    /// Makes the call, and returns the answer unread.
    async fn begin(&self, channel: Channel) -> Option<Body> {
        let content_type = if self.path.starts_with("/v3/") { "application/json" } else { "application/grpc" };
        let request = http::Request::post(self.path).header("content-type", content_type).header("te", "trailers");
        let request = request.body(Body::new(Full::new(self.body.clone()))).unwrap();
        let response = channel.oneshot(request).await.ok()?;
        let is_refused = !response.status().is_success() || response.headers().contains_key("grpc-status");
        (!is_refused).then(|| response.into_body())
    }

    async fn read(&self, server: &Server) -> Option<()> {
        let mut answer = self.begin(server.channel().await).await?;
        let mut bytes = 0;
        while bytes < self.answer_bytes {
            bytes += answer.frame().await?.ok()?.into_data().ok()?.len();
        }
        Some(())
    }
}

/// Returns the reads at revision `at`, and the watches from revision `start`.
fn kinds(at: i64, start: i64) -> Vec<Kind> {
    let list = pb::RangeRequest { key: "k".into(), range_end: "l".into(), revision: at, ..Default::default() };
    let sorted = |target: SortTarget, limit, keys_only| pb::RangeRequest {
        sort_target: target.into(),
        sort_order: SortOrder::Descend.into(),
        limit,
        keys_only,
        ..list.clone()
    };
    let range = |name, request: pb::RangeRequest, bytes| Kind::grpc(name, "/etcdserverpb.KV/Range", &request, bytes);
    let txn = |name, requests: Vec<Request>, bytes| {
        let success = requests.into_iter().map(|request| pb::RequestOp { request: Some(request) }).collect();
        Kind::grpc(name, "/etcdserverpb.KV/Txn", &pb::TxnRequest { success, ..Default::default() }, bytes)
    };
    let watch = |name, prev_kv| {
        let (key, range_end) = ("k".into(), "l".into());
        let create = pb::WatchCreateRequest { key, range_end, start_revision: start, prev_kv, ..Default::default() };
        let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        Kind { clients: 256, ..Kind::grpc(name, "/etcdserverpb.Watch/Watch", &request, ALL_BYTES) }
    };
    let (read, write) = (Request::RequestRange, Request::RequestPut(put("other", "")));
    // These are "k" and "l" in base64.
    let json_list = serde_json::json!({"key": "aw==", "range_end": "bA==", "revision": at});
    let json_watch =
        serde_json::json!({"create_request": {"key": "aw==", "range_end": "bA==", "start_revision": start}});
    vec![
        range("list", list.clone(), ALL_BYTES),
        range("keys", pb::RangeRequest { keys_only: true, ..list.clone() }, KEYS),
        range("newest key", sorted(SortTarget::Mod, 1, false), VALUE_BYTES),
        range("last keys", sorted(SortTarget::Key, 2, false), 2 * VALUE_BYTES),
        range("first key by value", sorted(SortTarget::Value, 1, true), 1),
        range("all keys by value", sorted(SortTarget::Value, 0, true), KEYS),
        Kind::grpc("stream", "/etcdserverpb.KV/RangeStream", &list, ALL_BYTES),
        txn("list in a txn", vec![read(list.clone())], ALL_BYTES),
        txn("newest key and a put", vec![read(sorted(SortTarget::Create, 1, false)), write], VALUE_BYTES),
        Kind::json("JSON list", "/v3/kv/range", &json_list),
        watch("watch", false),
        watch("watch with previous values", true),
        Kind::json("JSON watch", "/v3/watch", &json_watch),
    ]
}

/// Changes a byte of every key's value, so that the old values pack well. Returns the last revision.
async fn write_all(server: &Server, values: &mut [Vec<u8>]) -> i64 {
    let (mut kv, mut revision) = (server.kv().await, 0);
    for (number, value) in values.iter_mut().enumerate() {
        value[100] = value[100].wrapping_add(1);
        let request = pb::PutRequest { value: value.clone().into(), ..put(&format!("k{number:02}"), "") };
        revision = kv.put(request).await.unwrap().into_inner().header.unwrap().revision;
        // Packing has a low priority, and the tail doesn't wait for it.
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    revision
}

/// Writes all keys three times, and returns the last revisions of the first and the second time.
async fn fill(server: &Server) -> [i64; 2] {
    let mut values = vec![vec![0; VALUE_BYTES]; KEYS];
    for value in &mut values {
        rand::fill(&mut value[..]);
    }
    let revisions = [write_all(server, &mut values).await, write_all(server, &mut values).await];
    write_all(server, &mut values).await;
    revisions
}

/// Tries each kind at `server`, whose resident memory may grow by `allowed` bytes and the allocator's quarter.
async fn check(server: &Server, kinds: Vec<Kind>, allowed: usize) {
    let bound = server.memory_bytes("VmRSS") + (allowed + allowed / 4) as u64;
    let endpoint = Endpoint::from_shared(format!("http://127.0.0.1:{}", server.port)).unwrap();
    let endpoint = endpoint.initial_stream_window_size(1 << 16);
    let mut too_large = Vec::new();
    for kind in kinds {
        server.forget_peak_memory();
        let channels = join_all((0..CONNECTIONS).map(|_| endpoint.connect())).await;
        let channels = channels.iter().map(|channel| channel.as_ref().unwrap().clone()).cycle().take(kind.clients);
        // Lists that don't fit would wait for their turn.
        let calls = channels.map(|channel| tokio::time::timeout(Duration::from_secs(1), kind.begin(channel)));
        let unread = join_all(calls).await;
        // Nothing tells a client that the node has stopped making copies for it.
        tokio::time::sleep(Duration::from_millis(300)).await;
        drop(unread);
        eventually(&format!("a client gets the {}", kind.name), async || kind.read(server).await).await;
        let excess = server.memory_bytes("VmHWM").saturating_sub(bound);
        if excess > 0 {
            too_large.push(format!("{}: {} MiB too much", kind.name, excess >> 20));
        }
    }
    assert!(too_large.is_empty(), "{too_large:#?}");
}

/// Starts a member and a fanout with a window of this size, and writes through the fanout.
async fn filled_fanout(window: &str) -> (Members, Server, [i64; 2]) {
    let members = Members::start(1);
    let mut node = members.fanout("memory", &[LIMITS[0], LIMITS[1], &format!("--window-bytes={window}")]);
    node.wait_ready();
    let revisions = fill(&node).await;
    (members, node, revisions)
}

fn oldest_in_window(node: &Server) -> i64 {
    node.metric("tailwater_fanout_window_oldest_revision").to_string().parse().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn live_values() {
    let (_members, node, [_, second]) = filled_fanout("128MiB").await;
    check(&node, kinds(0, second + 1), READERS_BYTES).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn values_in_the_window() {
    let (_members, node, [first, _]) = filled_fanout("128MiB").await;
    check(&node, kinds(first, first + 1), READERS_BYTES).await;
    assert!(oldest_in_window(&node) <= first);
}

/// On a busy machine the window would lose these values before they are packed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn timed_packed_values() {
    let (_members, node, [first, _]) = filled_fanout("20MiB").await;
    check(&node, kinds(first, first + 1), READERS_BYTES).await;
    assert!(oldest_in_window(&node) <= first, "the later writes fit into the window only if they are packed");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn values_below_the_window() {
    let (_members, node, [first, second]) = filled_fanout("1MiB").await;
    check(&node, kinds(first, first + 1), READERS_BYTES).await;
    assert!(oldest_in_window(&node) > second);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn values_on_a_members_disk() {
    let cache = format!("--cache-bytes={CACHE_BYTES}");
    let member = Server::start(&[LIMITS[0], LIMITS[1], &cache, "--window-bytes=1MiB", "--soft-memory-bytes=1MiB"]);
    let [first, _] = fill(&member).await;
    check(&member, kinds(0, first + 1), READERS_BYTES + CACHE_BYTES).await;
}
