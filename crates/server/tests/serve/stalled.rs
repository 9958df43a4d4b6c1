//! Tests the server's memory use when watch clients never read their events.

use std::time::{Duration, Instant};

use bytes::Bytes;
use tailwater_api::etcdserverpb as pb;
use tailwater_api::etcdserverpb::watch_request::RequestUnion;
use tokio_stream::StreamExt;
use tonic::transport::Endpoint;

use crate::support::Server;

const STREAMS: u64 = 32;
const VALUE_BYTES: usize = 256 << 10;
const EVENTS: usize = 800;
const WINDOW_BYTES: u64 = 8 << 20;
const CHUNK_BYTES: u64 = 64 << 10;

/// Writes 200 MB of events for many streams that accept nothing beyond their HTTP/2 window. Each stream has its own
/// connection.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_streams_hold_one_chunk_each() {
    let window = format!("--window-bytes={WINDOW_BYTES}");
    let mut server = Server::start(&[&window, &format!("--stream-chunk-bytes={CHUNK_BYTES}")]);
    let mut kv = server.kv().await;
    let mut write = async |count: usize| {
        for index in 0..count {
            let value = Bytes::from(vec![u8::try_from(index % 251).unwrap(); VALUE_BYTES]);
            kv.put(pb::PutRequest { key: "k".into(), value, ..Default::default() }).await.unwrap();
        }
    };
    // Fill the buffers of the write path (memtables, the in-memory tail, the window) before measuring the baseline.
    write(EVENTS).await;
    let before = server.memory_bytes("VmHWM");
    let mut streams = Vec::new();
    for _ in 0..STREAMS {
        let endpoint = Endpoint::from_shared(format!("http://127.0.0.1:{}", server.port)).unwrap();
        let channel = endpoint.initial_stream_window_size(1 << 16).connect().await.unwrap();
        let create = pb::WatchCreateRequest { key: "k".into(), ..Default::default() };
        let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let requests = tokio_stream::iter([request]).chain(tokio_stream::pending());
        let mut watch = pb::watch_client::WatchClient::new(channel).max_decoding_message_size(1 << 30);
        let mut stream = watch.watch(requests).await.unwrap().into_inner();
        assert!(stream.message().await.unwrap().unwrap().created);
        streams.push(stream);
    }
    write(EVENTS).await;
    let grown = server.memory_bytes("VmHWM").saturating_sub(before);
    // Each stream holds one chunk and the event that the chunk is cut from. The rest allows for the variation in peak
    // memory under the same writes without any streams.
    let bound = STREAMS * (CHUNK_BYTES + VALUE_BYTES as u64) + (40 << 20);
    assert!(grown <= bound, "{} MiB higher after 200 MB; the bound is {} MiB", grown >> 20, bound >> 20);

    // A stream that resumes reading gets every event in order.
    let mut stream = streams.pop().unwrap();
    let (mut seen, mut last, begun) = (0, 1 + i64::try_from(EVENTS).unwrap(), Instant::now());
    while seen < EVENTS {
        let next = tokio::time::timeout(Duration::from_secs(30), stream.message()).await;
        let response = next.unwrap_or_else(|_| panic!("stuck after {seen} events")).unwrap().unwrap();
        for event in response.events {
            let revision = event.kv.unwrap().mod_revision;
            assert_eq!(revision, last + 1, "event {seen}");
            last = revision;
            seen += 1;
        }
    }
    assert!(begun.elapsed() < Duration::from_secs(120));

    // The other streams are still stalled, but must not delay shutdown beyond the grace period.
    let begun = Instant::now();
    server.signal("TERM");
    assert_eq!(server.wait().code(), Some(0), "{}", server.log());
    assert!(begun.elapsed() < Duration::from_secs(15), "it took {:?}", begun.elapsed());
}

/// An operator who saw this time under `rest` would look for the fault in the store.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_wait_for_a_slow_client_is_a_stage_of_its_own() {
    let server = Server::start(&["--warning-unary-request-duration=1s"]);
    let value = Bytes::from(vec![7; 1 << 20]);
    server.kv().await.put(pb::PutRequest { key: "k".into(), value, ..Default::default() }).await.unwrap();
    let endpoint = Endpoint::from_shared(format!("http://127.0.0.1:{}", server.port)).unwrap();
    let mut client = tonic::client::Grpc::new(endpoint.initial_stream_window_size(1 << 16).connect().await.unwrap());
    client.ready().await.unwrap();
    // As a stream, the call returns before its response is read.
    let request = tonic::Request::new(pb::RangeRequest { key: "k".into(), ..Default::default() });
    let codec = tonic_prost::ProstCodec::<_, pb::RangeResponse>::default();
    let response = client.server_streaming(request, "/etcdserverpb.KV/Range".parse().unwrap(), codec).await.unwrap();
    tokio::time::sleep(Duration::from_millis(1500)).await;
    assert_eq!(response.into_inner().message().await.unwrap().unwrap().kvs.len(), 1);
    let stages_of_range = || Some(server.log().lines().find(|line| line.contains("walk="))?.to_owned());
    tailwater_testkit::wait_until("the range is logged", || stages_of_range().is_some());
    let line = stages_of_range().unwrap();
    let seconds_of = |stage: &str| line.split_once(stage)?.1.split_once('s')?.0.parse::<f64>().ok();
    assert!(seconds_of("sent=").is_some_and(|seconds| seconds >= 1.0), "{line}");
    assert_eq!(seconds_of("rest="), None, "it takes less than a second: {line}");
}
