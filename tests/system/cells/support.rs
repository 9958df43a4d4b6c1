//! Clusters and calls that the tests share.

use tailwater_api::etcdserverpb::{self as pb, kv_client::KvClient, watch_client::WatchClient};
use tailwater_api::mvccpb::KeyValue;
use tailwater_testkit::{PATIENCE, eventually};
use tailwater_tests::cells::steer;
use tailwater_tests::cluster::connect;
use tailwater_tests::{Options, Server};
use tokio_stream::StreamExt as _;
use tonic::transport::Channel;
use tonic::{Status, Streaming};

pub(crate) async fn server() -> Server {
    let flags = vec!["--bcrypt-cost=4".into(), "--resume-quiet-watches=true".into()];
    Server::tailwater(&Options { flags, ..Options::default() }).await.unwrap()
}

/// Gives the keys that begin with `prefix` to the cell at `url`, which is named after the prefix.
pub(crate) fn add(home: &str, url: &str, prefix: &str) -> anyhow::Result<String> {
    steer(home, &["init"])?;
    steer(home, &["add", prefix, "--cell", url, "--prefix", prefix])
}

/// Returns the home, and the cells "b" and "c".
pub(crate) async fn three_cells() -> [Server; 3] {
    let cells = [server().await, server().await, server().await];
    add(cells[0].url(), cells[1].url(), "b").unwrap();
    add(cells[0].url(), cells[2].url(), "c").unwrap();
    cells
}

pub(crate) fn kv(url: &str) -> KvClient<Channel> {
    KvClient::new(connect(url).unwrap())
}

/// Returns the write's revision.
pub(crate) async fn try_put(url: &str, key: &str, lease: i64) -> Result<i64, Status> {
    let put = pb::PutRequest { key: key.to_owned().into(), value: "v".into(), lease, ..Default::default() };
    Ok(kv(url).put(put).await?.into_inner().header.unwrap().revision)
}

/// Like [`try_put`], but waits for elections and for nodes that haven't found a cell yet.
pub(crate) async fn put(url: &str, key: &str) -> i64 {
    eventually("a put succeeds", async || try_put(url, key, 0).await.ok()).await
}

pub(crate) fn everything() -> pb::RangeRequest {
    pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() }
}

pub(crate) async fn list(url: &str) -> Vec<KeyValue> {
    eventually("a list succeeds", async || kv(url).range(everything()).await.ok()).await.into_inner().kvs
}

pub(crate) fn keys(kvs: &[KeyValue]) -> Vec<&str> {
    kvs.iter().map(|kv| std::str::from_utf8(&kv.key).unwrap()).collect()
}

/// Watches all keys, and returns once the watcher is created.
pub(crate) async fn watch(url: &str, start_revision: i64) -> Streaming<pb::WatchResponse> {
    let create =
        pb::WatchCreateRequest { key: "\0".into(), range_end: "\0".into(), start_revision, ..Default::default() };
    let create = pb::WatchRequest { request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)) };
    let requests = tokio_stream::once(create).chain(tokio_stream::pending());
    let mut stream = WatchClient::new(connect(url).unwrap()).watch(requests).await.unwrap().into_inner();
    assert!(stream.message().await.unwrap().unwrap().created);
    stream
}

/// Returns the keys of the next `count` events.
pub(crate) async fn events(stream: &mut Streaming<pb::WatchResponse>, count: usize) -> Vec<KeyValue> {
    let mut kvs = Vec::new();
    while kvs.len() < count {
        let response = tokio::time::timeout(PATIENCE, stream.message()).await.unwrap().unwrap().unwrap();
        assert!(!response.canceled, "{response:?}");
        kvs.extend(response.events.into_iter().filter_map(|event| event.kv));
    }
    kvs
}
