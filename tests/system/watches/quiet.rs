//! Watches that begin below the compacted revision.

use std::process::Stdio;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde_json::{Value, json};
use tailwater_api::etcdserverpb::{self as pb, watch_request::RequestUnion};
use tailwater_testkit::{async_command, left_out, tool, until};
use tailwater_tests::{RawClient, metric};
use tokio::io::{AsyncBufRead, AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use crate::auth::client::enable;
use crate::cells::support::three_cells;
use crate::gateway::support::client::{Client, LIMIT, create, key, put, range, starting_at};
use crate::gateway::support::node::{Node, Tier};

const WATCHERS: usize = 1000;
/// The first watchers miss a put, a delete and the end of a lease.
const CHANGED: usize = 3;

pub(crate) fn prefix(folder: &str) -> pb::WatchCreateRequest {
    range(&format!("{folder}/"), &format!("{folder}0"))
}

/// Whether a watch from `start` goes on, rather than being cancelled as compacted.
pub(crate) async fn resumes(client: &Client, start: i64, request: pb::WatchCreateRequest) -> bool {
    let mut stream = client.watch(starting_at(start, request)).await;
    stream.send(&pb::WatchRequest { request_union: Some(RequestUnion::ProgressRequest(pb::WatchProgressRequest {})) });
    let response = stream.response().await;
    assert!(response.events.is_empty() && response.canceled == (response.compact_revision > start), "{response:?}");
    !response.canceled
}

pub(crate) async fn delete(client: &Client, key: &str) {
    let request = pb::DeleteRangeRequest { key: key.to_owned().into(), ..Default::default() };
    assert_eq!(client.call::<pb::DeleteRangeResponse>("KV/DeleteRange", &request).await.unwrap().deleted, 1);
}

/// Writes elsewhere, and drops all history before that from the disk.
pub(crate) async fn compact(client: &Client) {
    client.put("other", 1).await.unwrap();
    let request = pb::CompactionRequest { revision: client.put("other", 1).await.unwrap(), physical: true };
    client.call::<pb::CompactionResponse>("KV/Compact", &request).await.unwrap();
}

/// Makes changes for [`assert_only_quiet_watches_resume`], and compacts them. Returns the revision of the first.
pub(crate) async fn change_and_compact(client: &Client) -> i64 {
    client.put_all(&["b/quiet/a", "b/quiet/gone", "b/put/a", "b/deleted/a", "b/late/a"], 1).await;
    delete(client, "b/quiet/gone").await;
    let start = client.put("b/put/a", 1).await.unwrap();
    delete(client, "b/deleted/a").await;
    client.put("b/brief/a", 1).await.unwrap();
    delete(client, "b/brief/a").await;
    compact(client).await;
    client.put("b/late/a", 1).await.unwrap();
    start
}

pub(crate) async fn assert_only_quiet_watches_resume(client: &Client, start: i64) {
    client.get("b/late/a").await.unwrap();
    for quiet in [prefix("b/quiet"), prefix("b/empty"), key("b/quiet/a"), key("b/quiet/gone"), range("a", "b/b")] {
        assert!(resumes(client, start, quiet.clone()).await, "{quiet:?}");
        assert!(!resumes(client, 1, quiet.clone()).await, "{quiet:?}");
    }
    let folders = ["b/put", "b/deleted", "b/brief", "b/late"].map(prefix);
    for changed in folders.into_iter().chain([key("b/put/a"), key("b/deleted/a"), range("a", "b/e")]) {
        assert!(!resumes(client, start, changed.clone()).await, "{changed:?}");
    }
}

#[tokio::test]
async fn each_kind_of_node_resumes_exactly_the_quiet_watches() {
    let mut tier = Tier::start(&[], &[]).await;
    let start = change_and_compact(&tier.member.client()).await;
    for node in [&tier.member, &tier.fanout, &tier.gateway] {
        assert_only_quiet_watches_resume(&node.client(), start).await;
    }
    tier.member.stop().await;
    tier.member.start().await;
    let late = Node::fanout(&tier.member).with(&["--prefixes=a,b"]).started().await;
    assert_only_quiet_watches_resume(&tier.member.client(), start).await;
    assert!(resumes(&late.client(), start, prefix("b/quiet")).await);
    assert!(!resumes(&late.client(), start, prefix("b/brief")).await);
    for outcome in ["resumed", "changed"] {
        let name = format!("tailwater_fanout_compacted_starts_total{{outcome=\"{outcome}\"}}");
        until("the watch is counted", async || metric(&late.url, &name).await.ok() == Some(1.0)).await;
    }
}

#[tokio::test]
async fn each_cell_judges_its_part_of_a_watch() {
    let cells = three_cells().await;
    let client = Client::new(cells[0].url());
    let start = change_and_compact(&client).await;
    assert_only_quiet_watches_resume(&client, start).await;
}

#[tokio::test]
async fn the_flag_gives_the_answer_of_etcd() {
    let member = Node::member().with(&["--resume-quiet-watches=false"]).started().await;
    let start = change_and_compact(&member.client()).await;
    assert!(!resumes(&member.client(), start, prefix("b/quiet")).await);
}

#[tokio::test]
async fn a_client_without_the_right_learns_nothing_about_a_range() {
    let member = Node::member().started().await;
    let start = change_and_compact(&member.client()).await;
    enable(&RawClient::new(&member.url).unwrap()).await;
    let mut answers = Vec::new();
    for folder in ["b/quiet", "b/put"] {
        let request = create(starting_at(start, prefix(folder)));
        answers.push(member.client().open("Watch/Watch", &request).await.unwrap().response().await);
    }
    assert!(answers[0].canceled && answers[0] == answers[1], "{answers:?}");
}

async fn next_line(lines: &mut Lines<impl AsyncBufRead + Unpin>) -> String {
    timeout(LIMIT, lines.next_line()).await.unwrap().unwrap().expect("another line")
}

fn folder(watcher: usize) -> String {
    format!("w/{watcher:04}")
}

/// Watches of all folders over JSON, by their numbers plus one.
struct JsonWatchers(Lines<BufReader<TcpStream>>);

impl JsonWatchers {
    async fn open(node: &Node, start: i64) -> Self {
        let create = |watcher| {
            let pb::WatchCreateRequest { key, range_end, .. } = prefix(&folder(watcher));
            let (key, range_end) = (BASE64.encode(key), BASE64.encode(range_end));
            let create = json!({"key": key, "range_end": range_end, "start_revision": start, "watch_id": watcher + 1});
            json!({"create_request": create}).to_string()
        };
        let body: String = (0..WATCHERS).map(create).collect();
        let mut socket = TcpStream::connect(node.url.trim_start_matches("http://")).await.unwrap();
        let head = format!("POST /v3/watch HTTP/1.1\r\nHost: localhost\r\nContent-Length: {}\r\n\r\n", body.len());
        socket.write_all((head + &body).as_bytes()).await.unwrap();
        Self(BufReader::new(socket).lines())
    }

    /// Reads `count` responses, and returns the watchers whose response has `field`.
    async fn having(&mut self, count: usize, field: &str) -> Vec<usize> {
        let (mut found, mut text) = (Vec::new(), String::new());
        for _ in 0..count {
            // Skips the headers, and the lengths of chunks.
            while !text.starts_with('{') {
                text = next_line(&mut self.0).await;
            }
            let response: Value = serde_json::from_str(&std::mem::take(&mut text)).unwrap();
            let id: usize = response["result"]["watch_id"].as_str().unwrap().parse().unwrap();
            found.extend(response["result"].get(field).map(|_| id - 1));
        }
        found.sort_unstable();
        found
    }
}

async fn keep_alive(client: &Client, id: i64) -> ! {
    loop {
        client.open("Lease/LeaseKeepAlive", &pb::LeaseKeepAliveRequest { id }).await.unwrap();
        sleep(Duration::from_millis(200)).await;
    }
}

async fn put_in_all_folders(client: &Client, name: &str) -> i64 {
    let keys: Vec<_> = (0..WATCHERS).map(|watcher| format!("{}/{name}", folder(watcher))).collect();
    client.put_all(&keys, 1).await
}

async fn survive_a_killed_fanout(next_starts_late: bool) {
    let Ok(program) = tool("quiet-client") else { return left_out("quiet watchers", "run `make reference`") };
    let member = Node::member().with(&["--max-txn-ops=1000"]).started().await;
    let (writer, mut first, mut next) = (member.client(), Node::fanout(&member).started().await, Node::fanout(&member));
    put_in_all_folders(&writer, "old").await;
    let grant = pb::LeaseGrantRequest { ttl: 3, id: 7 };
    writer.call::<pb::LeaseGrantResponse>("Lease/LeaseGrant", &grant).await.unwrap();
    let leased = pb::PutRequest { lease: grant.id, ..put("w/0002/leased", 1) };
    let start = writer.call::<pb::PutResponse>("KV/Put", &leased).await.unwrap().header.unwrap().revision + 1;

    let mut command = async_command(program);
    command.args([&WATCHERS.to_string(), &start.to_string(), &first.url, &next.url]);
    let mut go = command.stdout(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
    let mut said = BufReader::new(go.stdout.take().unwrap()).lines();
    let watching = async {
        assert_eq!(next_line(&mut said).await, "ready");
        let mut json = JsonWatchers::open(&first, start).await;
        assert_eq!(json.having(WATCHERS, "created").await.len(), WATCHERS);
        json
    };
    let _first_json = tokio::select! { json = watching => json, _ = keep_alive(&writer, grant.id) => unreachable!() };

    // The paused fanout keeps its clients, and tells them nothing more.
    first.signal("STOP");
    if !next_starts_late {
        next.start().await;
    }
    writer.put("w/0000/old", 1).await.unwrap();
    delete(&writer, "w/0001/old").await;
    until("the lease expires", async || writer.get("w/0002/leased").await.unwrap().kvs.is_empty()).await;
    compact(&writer).await;
    if next_starts_late {
        next.start().await;
    }
    next.client().get("other").await.unwrap();
    first.kill();

    let mut json = JsonWatchers::open(&next, start).await;
    assert_eq!(json.having(WATCHERS + CHANGED, "compact_revision").await, [0, 1, 2]);
    let resumed = "tailwater_fanout_compacted_starts_total{outcome=\"resumed\"}";
    let quiet = f64::from(u32::try_from(WATCHERS - CHANGED).unwrap());
    until("both clients have resumed", async || metric(&next.url, resumed).await.ok() == Some(2.0 * quiet)).await;
    put_in_all_folders(&writer, "new").await;
    assert_eq!(json.having(WATCHERS - CHANGED, "events").await, Vec::from_iter(CHANGED..WATCHERS));
    for watcher in 0..WATCHERS {
        let wanted = if watcher < CHANGED { "compacted".to_owned() } else { format!("{}/new", folder(watcher)) };
        assert_eq!(next_line(&mut said).await, wanted);
    }
}

#[tokio::test]
async fn a_thousand_quiet_watchers_survive_a_compaction_and_the_loss_of_their_fanout() {
    survive_a_killed_fanout(false).await;
}

#[tokio::test]
async fn a_thousand_quiet_watchers_resume_on_a_fanout_that_started_after_the_compaction() {
    survive_a_killed_fanout(true).await;
}
