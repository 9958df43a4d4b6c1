//! Tests a connection to a replica over a simulated link. The clock is simulated too.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::sync::atomic::AtomicBool;

use h2::server::SendResponse;
use http::HeaderMap;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, ReadHalf, WriteHalf, duplex, split};
use tokio::sync::mpsc;
use tokio::time::sleep;

use super::window::{BYTES_MAX, BYTES_MIN};
use super::*;
use crate::route::connections::Connections;

const ROUND_TRIP: Duration = Duration::from_millis(200);
const MINUTE: Duration = Duration::from_secs(60);
const BOUND: usize = 32 << 20;
const LIST_BYTES: usize = 8 << 20;

struct Link {
    connection: Connection,
    calls: mpsc::Receiver<SendResponse<Bytes>>,
    /// The number of bytes that have reached the gateway.
    carried: Arc<AtomicUsize>,
    replica: JoinSet<()>,
    /// Cleared to act like a proxy whose server is silent: pings are answered, but no call is.
    answers_checks: Arc<AtomicBool>,
    checked: Arc<Notify>,
}

/// Delays one direction, in which each packet of up to 1,000 bytes takes `gap`. Its queue is practically unlimited.
fn carry(mut from: ReadHalf<DuplexStream>, mut to: WriteHalf<DuplexStream>, gap: Duration) -> Arc<AtomicUsize> {
    let (sender, mut in_flight) = mpsc::channel(1 << 20);
    let carried = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&carried);
    tokio::spawn(async move {
        let (mut packet, mut free_at) = ([0; 1000], Instant::now());
        while let Ok(len @ 1..) = from.read(&mut packet).await {
            free_at = free_at.max(Instant::now()) + gap;
            sender.send((free_at + ROUND_TRIP / 2, packet[..len].to_vec())).await.unwrap();
        }
        // The other side is never told.
        std::future::pending::<()>().await;
    });
    tokio::spawn(async move {
        while let Some((due, packet)) = in_flight.recv().await {
            sleep_until(due).await;
            counted.fetch_add(packet.len(), Ordering::Relaxed);
            to.write_all(&packet).await.ok();
        }
    });
    carried
}

impl Link {
    async fn new(gap: Duration) -> Self {
        let ((server, near), (socket, far)) = (duplex(1 << 16), duplex(1 << 16));
        let (near, far) = (split(near), split(far));
        carry(near.0, far.1, gap);
        let carried = carry(far.0, near.1, gap);
        let ((sender, calls), mut replica) = (mpsc::channel(1), JoinSet::new());
        let answers_checks = Arc::new(AtomicBool::new(true));
        let is_answering = Arc::clone(&answers_checks);
        let checked = Arc::new(Notify::new());
        let on_check = Arc::clone(&checked);
        replica.spawn(async move {
            let mut connection = h2::server::handshake(socket).await.unwrap();
            let mut unanswered = Vec::new();
            while let Some(Ok((request, mut respond))) = connection.accept().await {
                if request.uri().path() != Method::HealthCheck.path() {
                    sender.send(respond).await.unwrap();
                } else if is_answering.load(Ordering::Relaxed) {
                    respond.send_response(Response::new(()), true).unwrap();
                    on_check.notify_waiters();
                } else {
                    unanswered.push(respond);
                }
            }
        });
        let memory = Arc::new(SocketShare::standalone(BOUND).into());
        let connection = Connection::open(server, Uri::from_static("http://replica"), memory, || {}).await.unwrap();
        Self { connection, calls, carried, replica, answers_checks, checked }
    }

    /// Opens a call, to which the replica sends this many bytes.
    async fn call(&mut self, bytes: usize) -> (Body, SendStream<Bytes>) {
        let call = self.connection.open_call().send(Request::post("/").body("request".into()).unwrap(), Pace::Client);
        let answer = async { self.calls.recv().await.unwrap().send_response(Response::new(()), false).unwrap() };
        let (response, mut stream) = tokio::join!(call, answer);
        stream.send_data(data(bytes), false).unwrap();
        (response.unwrap().into_body(), stream)
    }

    /// Takes the whole budget, if no call holds any of it.
    fn take_all_memory(&self) -> Option<SocketShare> {
        let mut share = self.connection.shared.memory.get().unwrap().sibling();
        share.resize_urgently(BOUND / 2).then_some(share)
    }
}

fn data(bytes: usize) -> Bytes {
    Bytes::from((0..251).collect::<Vec<u8>>().repeat(bytes.div_ceil(251))).slice(..bytes)
}

/// Reads at least this many bytes.
async fn read(body: &mut Body, bytes: usize) -> Vec<u8> {
    let mut read = Vec::new();
    while read.len() < bytes {
        read.extend_from_slice(body.frame().await.unwrap().unwrap().data_ref().unwrap());
    }
    read
}

/// nginx with TLS does that.
#[tokio::test(start_paused = true)]
async fn a_stream_opens_soon_if_a_proxy_holds_its_headers_until_another_answer() {
    let (mut link, begun) = (Link::new(Duration::ZERO).await, Instant::now());
    let requests = Body::from_stream(futures_util::stream::pending::<io::Result<Bytes>>());
    let call = link.connection.open_call().send(Request::post("/").body(requests).unwrap(), Pace::Client);
    let answer = async {
        let mut respond = link.calls.recv().await.unwrap();
        link.checked.notified().await;
        respond.send_response(Response::new(()), false).unwrap()
    };
    let (response, _stream) = tokio::join!(call, answer);
    assert!(response.is_ok() && begun.elapsed() < 3 * ROUND_TRIP, "{:?}", begun.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_client_that_keeps_up_needs_few_round_trips() {
    let (mut link, begun) = (Link::new(Duration::ZERO).await, Instant::now());
    let bytes = 2 * ENFORCED_WINDOW_BYTES as usize;
    let (body, mut stream) = link.call(bytes).await;
    stream.send_trailers(HeaderMap::new()).unwrap();
    let collected = body.collect().await.unwrap();
    assert!(collected.trailers().is_some() && collected.to_bytes() == data(bytes));
    assert!(begun.elapsed() < 20 * ROUND_TRIP, "the smallest window takes 512");
}

#[tokio::test(start_paused = true)]
async fn a_slow_client_keeps_the_smallest_window() {
    let mut link = Link::new(Duration::ZERO).await;
    let (mut body, _stream) = link.call(LIST_BYTES).await;
    for _ in 0..50 {
        read(&mut body, 16 << 10).await;
        sleep(3 * ROUND_TRIP).await;
        assert!(link.take_all_memory().is_some());
    }
}

#[tokio::test(start_paused = true)]
async fn clients_that_stall_stay_within_the_bound_and_block_nobody() {
    let (mut link, mut stalled) = (Link::new(Duration::ZERO).await, Vec::new());
    for _ in 0..10 {
        let (mut body, stream) = link.call(LIST_BYTES).await;
        stalled.push((read(&mut body, 2 << 20).await, body, stream));
        sleep(MINUTE).await;
    }
    let held = link.carried.load(Ordering::Relaxed) - stalled.iter().map(|call| call.0.len()).sum::<usize>();
    assert!((BYTES_MAX..BOUND / 2 + stalled.len() * BYTES_MIN).contains(&held), "{held}");
    // The others vanish.
    let (first, mut body, _stream) = stalled.into_iter().next().unwrap();
    assert!(read(&mut body, LIST_BYTES - first.len()).await == data(LIST_BYTES)[first.len()..]);
    sleep(MINUTE).await;
    assert!(link.take_all_memory().is_some());
}

#[tokio::test(start_paused = true)]
async fn a_watch_that_caught_up_and_stalls_later_ends_only_if_memory_is_short() {
    for is_short in [false, true] {
        let mut link = Link::new(Duration::ZERO).await;
        let (mut body, mut stream) = link.call(LIST_BYTES).await;
        read(&mut body, LIST_BYTES).await;
        sleep(MINUTE).await;
        let _others = is_short.then_some(link.take_all_memory().unwrap());
        let events = data(BYTES_MAX);
        events.chunks(300).for_each(|event| stream.send_data(events.slice_ref(event), false).unwrap());
        sleep(MINUTE).await;
        if is_short {
            assert!(body.frame().await.unwrap().is_err());
            assert_eq!(poll_fn(|cx| stream.poll_reset(cx)).await.unwrap(), Reason::CANCEL);
        } else {
            assert!(link.take_all_memory().is_none());
            assert!(read(&mut body, events.len()).await == events);
        }
    }
}

/// At 8 kbit/s, a single frame takes longer than a ping may.
#[tokio::test(start_paused = true)]
async fn a_connection_lives_while_bytes_arrive_and_ends_when_the_replica_is_silent() {
    let mut link = Link::new(Duration::from_secs(1)).await;
    let (mut body, _stream) = link.call(200_000).await;
    read(&mut body, 200_000).await;
    assert!(timeout(MINUTE, body.frame()).await.is_err());
    link.replica.abort_all();
    assert!(timeout(2 * KEEPALIVE_INTERVAL, body.frame()).await.unwrap().unwrap().is_err());
}

#[tokio::test(start_paused = true)]
async fn a_connection_ends_if_pings_get_through_but_calls_do_not() {
    let mut link = Link::new(Duration::ZERO).await;
    let (mut body, _stream) = link.call(1).await;
    read(&mut body, 1).await;
    link.answers_checks.store(false, Ordering::Relaxed);
    assert!(timeout(2 * KEEPALIVE_INTERVAL, body.frame()).await.unwrap().unwrap().is_err());
}

#[tokio::test(start_paused = true)]
async fn an_urgent_check_ends_only_a_connection_that_a_proxy_has_stopped() {
    let mut link = Link::new(Duration::ZERO).await;
    let (mut body, _stream) = link.call(1).await;
    read(&mut body, 1).await;
    link.connection.check_now();
    assert!(timeout(Duration::from_secs(2), body.frame()).await.is_err());
    link.answers_checks.store(false, Ordering::Relaxed);
    link.connection.check_now();
    assert!(timeout(Duration::from_secs(2), body.frame()).await.unwrap().unwrap().is_err());
}

#[tokio::test(start_paused = true)]
async fn a_connection_is_checked_only_during_calls() {
    let mut link = Link::new(Duration::ZERO).await;
    drop(link.call(1).await);
    link.replica.abort_all();
    sleep(MINUTE).await;
    let begun = Instant::now();
    let call = link.connection.open_call().send(Request::post("/").body(Body::empty()).unwrap(), Pace::Client);
    assert_eq!(call.await.unwrap_err(), Unanswered::Unreached);
    assert_eq!(begun.elapsed(), KEEPALIVE_TIMEOUT);
}

/// Otherwise writes fail whenever the leader is restarted.
#[tokio::test]
async fn a_write_stays_unsent_if_a_stopping_replica_closes_the_new_connection() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let probe = Probe::new(0, vec![crate::route::probe::Address::of(&url).unwrap()], None, Arc::default());
    let connections = Connections::new(probe.into(), Memory::default());
    let closing = async { listener.accept().await.unwrap().0.read_u8().await.unwrap() };
    let (connection, _) = tokio::join!(connections.for_batches(), closing);
    assert!(matches!(connection, Err(Unanswered::Unsent)));
}
