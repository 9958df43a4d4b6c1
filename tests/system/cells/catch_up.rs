//! Fanouts that were paused through a move read its deletes from the log, in frames that come before the last one.

use std::time::Duration;

use futures_util::future::{join, join_all};
use tailwater_api::etcdserverpb as pb;
use tailwater_model::{Cursor, Fact, KeyRange, MemberId, Source};
use tailwater_testkit::{PATIENCE, until, wait_until};
use tailwater_tests::Kind;
use tailwater_tests::cells::steer;
use tailwater_tests::cluster::{Cluster, Fanout, Setup};
use tailwater_transport::{RemoteSource, RemoteSourceConfig};
use tokio::task::block_in_place;

use crate::gateway::support::client::{Client, Stream, key, range};

const MOVED_KEYS: usize = 50;
/// A frame from the log holds two such values, and a member keeps four in memory.
const VALUE_BYTES: usize = 512 << 10;
const PUTS_BEFORE: usize = 4;
const PUTS_AFTER: usize = 10;

/// A client of one fanout, with a stream that watches the keys that move, and one that watches a key that stays.
struct Watching {
    client: Client,
    moved: Stream,
    staying: Stream,
}

impl Watching {
    async fn start(url: &str) -> Self {
        let client = Client::new(url);
        Self { moved: client.watch(range("m", "n")).await, staying: client.watch(key("k")).await, client }
    }

    /// Checks what the fanout serves from the moment that it resumes.
    async fn check(mut self) {
        let staying = async {
            let mut events = 0;
            while events < PUTS_BEFORE + PUTS_AFTER {
                let response = self.staying.response().await;
                assert!(!response.canceled, "{response:?}");
                events += response.events.len();
            }
        };
        let moved = async {
            while let Ok(response) = self.moved.next::<pb::WatchResponse>().await {
                assert_eq!(response.events, []);
                if response.canceled {
                    assert!(response.compact_revision > 0, "{response:?}");
                    break;
                }
            }
        };
        let listing = async {
            loop {
                check_list(&self.client).await;
            }
        };
        tokio::select! {
            ended = tokio::time::timeout(PATIENCE, join(staying, moved)) => ended.expect("the fanout catches up"),
            never = listing => never,
        };
        until("the fanout lists the moved keys", async || check_list(&self.client).await).await;
    }
}

/// Lists the moved keys without waiting for the newest state. Returns whether that succeeded.
async fn check_list(client: &Client) -> bool {
    let list = pb::RangeRequest { key: "m".into(), range_end: "n".into(), serializable: true, ..Default::default() };
    let Ok(listed) = client.call::<pb::RangeResponse>("KV/Range", &list).await else { return false };
    assert_eq!(listed.kvs.len(), MOVED_KEYS, "{:?}", listed.header);
    true
}

/// Connects a reader of the keys that move to a peer URL. Also returns the source's current cursor.
fn begin_reading(url: String) -> (RemoteSource, Cursor) {
    let mut config = RemoteSourceConfig::new(vec![url], MemberId(50));
    config.ranges = vec![KeyRange::Span("m".into(), "n".into())];
    let source = RemoteSource::new(config).unwrap();
    let mut begin = None;
    wait_until("the source responds", || {
        begin = source.transfer_begin().ok();
        begin.is_some()
    });
    (source, begin.unwrap().0)
}

/// Checks that the deletes come in frames from the log, which keep the reader's position, and that each such frame has
/// the table, even if it has none of the reader's keys.
fn check_frames(source: &RemoteSource, begin: Cursor) {
    let mut cursor = begin;
    let mut frames = Vec::new();
    wait_until("the reader has caught up", || {
        for frame in source.follow(cursor, 1 << 20, Duration::from_millis(50)).unwrap() {
            cursor = cursor.after(&frame);
            frames.push(frame);
        }
        cursor.position > begin.position
    });
    frames.retain(|frame| frame.position == begin.position && frame.revision > begin.revision);
    assert!(frames.len() >= PUTS_AFTER / 2, "{} frames", frames.len());
    assert_eq!(frames.iter().map(|frame| frame.events.len()).sum::<usize>(), MOVED_KEYS);
    for frame in frames {
        assert!(matches!(&frame.facts[..], [Fact::Cells(table)] if table.has_moves()), "{:?}", frame.facts);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fanouts_that_were_paused_through_a_move_show_none_of_its_deletes() -> anyhow::Result<()> {
    let mut home = Cluster::start(Setup::new(Kind::Tailwater, 1)).await?;
    let cell = Cluster::start(Setup::new(Kind::Tailwater, 1)).await?;
    home.links().admit_strangers();
    cell.links().admit_strangers();
    steer(home.url(0), &["init"])?;
    steer(home.url(0), &["add", "b", "--cell", cell.url(0), "--prefix", "z"])?;
    let keys: Vec<_> = (0..MOVED_KEYS).map(|number| format!("m{number}")).collect();
    Client::new(home.url(0)).put_all(&keys, 1).await;
    // A fanout ends its watches after three election timeouts without a source.
    let following = |slot| Fanout::following([slot]).with(&["--election-timeout=40000"]);
    let relay = home.start_fanout(following(0).as_relay()).await?;
    let partial = home.start_fanout(following(0).holding(&["k", "m"])).await?;
    let leaf = home.start_fanout(following(relay)).await?;
    let mut clients = Vec::new();
    for slot in [relay, partial, leaf] {
        clients.push(Watching::start(home.url(slot)).await);
        home.pause(slot)?;
    }
    let (reader, cursor) = block_in_place(|| begin_reading(home.peer_url(0)));

    // Otherwise the frames of the move would wait in the fanouts' sockets.
    home.restart(0).await?;
    let writer = Client::new(home.url(0));
    for _ in 0..PUTS_BEFORE {
        writer.put("k", VALUE_BYTES).await?;
    }
    steer(home.url(0), &["move", "--prefix", "m", "--to", "b"])?;
    for _ in 0..PUTS_AFTER {
        writer.put("k", VALUE_BYTES).await?;
    }
    for slot in [leaf, partial, relay] {
        home.resume(slot)?;
    }
    join_all(clients.into_iter().map(Watching::check)).await;
    block_in_place(|| check_frames(&reader, cursor));
    home.finish();
    cell.finish();
    Ok(())
}
