#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use tailwater_rpc::origin::Origin;

use super::connections::Purpose;
use super::unanswered::Unanswered;
use super::*;

fn info(id: u64, ranges: &[(&'static str, &'static str)]) -> ReplicaInfo {
    ReplicaInfo {
        id,
        url: format!("http://127.0.0.1:{}", 40000 + id),
        ranges: ranges.iter().map(|&(start, end)| KeyRange::Span(start.into(), end.into())).collect(),
        is_ready: true,
        ..Default::default()
    }
}

fn key(key: &'static str) -> KeyRange {
    KeyRange::Key(key.into())
}

fn picked(forwarder: &Forwarder, ranges: &[KeyRange]) -> Option<u64> {
    forwarder.pick(ranges, &[]).map(|replica| replica.id())
}

/// Connections are opened lazily, but creating them already requires a runtime.
#[tokio::test]
async fn the_least_loaded_replica_that_holds_the_ranges_is_chosen() {
    let forwarder = Forwarder::new(1 << 20, None);
    assert_eq!(picked(&forwarder, &[]), None);
    let member = ReplicaInfo { is_member: true, ..info(1, &[]) };
    let busy = ReplicaInfo { streams: 9, ..info(2, &[]) };
    let away = ReplicaInfo { is_ready: false, ..info(3, &[]) };
    forwarder.update(vec![member.clone(), busy.clone(), away.clone(), info(4, &[("a", "b")])]);
    assert_eq!(picked(&forwarder, &[key("a")]), Some(4));
    assert_eq!(picked(&forwarder, &[key("a"), key("c")]), Some(2));
    assert_eq!(picked(&forwarder, &[KeyRange::all()]), Some(2));
    assert_eq!(forwarder.pick(&[key("c")], &[2]).map(|replica| replica.id()), Some(1));
    assert!(forwarder.pick(&[key("c")], &[1, 2]).is_none());
    forwarder.update(vec![member, ReplicaInfo { streams: 1, ..away }, busy]);
    assert_eq!(picked(&forwarder, &[key("a")]), Some(2));
    forwarder.drain();
    assert!(!forwarder.is_ready());
}

#[tokio::test]
async fn equal_replicas_take_turns_and_connections_survive_updates() {
    let forwarder = Forwarder::new(1 << 20, None);
    forwarder.update(vec![info(1, &[]), info(2, &[]), info(3, &[])]);
    let mut chosen: Vec<_> = (0..3).filter_map(|_| picked(&forwarder, &[])).collect();
    chosen.sort_unstable();
    assert_eq!(chosen, [1, 2, 3]);
    let before = forwarder.pick(&[], &[1, 2]).unwrap();
    forwarder.update(vec![info(3, &[]), info(4, &[])]);
    assert!(Arc::ptr_eq(&before, &forwarder.pick(&[], &[4]).unwrap()));
    // A replica that returns with a different scope counts as a new replica.
    forwarder.update(vec![info(3, &[("a", "b")])]);
    assert!(!before.covers(&[]) || !Arc::ptr_eq(&before, &forwarder.pick(&[], &[]).unwrap()));
    assert_eq!(picked(&forwarder, &[key("c")]), None);
}

#[tokio::test]
async fn an_unreachable_replica_is_marked_not_ready() {
    let forwarder = Forwarder::new(1 << 20, None);
    forwarder.update(vec![ReplicaInfo { url: "http://127.0.0.1:1".into(), ..info(1, &[]) }]);
    let mut request = Request::new(Body::from(with_prefix(&[])));
    *request.method_mut() = http::Method::POST;
    *request.uri_mut() = http::Uri::from_static("/etcdserverpb.KV/Put");
    let answer = forwarder.clone().call(Origin::default().peer, request).await;
    assert_eq!(answer.headers()["grpc-status"], "14");
    assert!(!forwarder.is_ready());
}

async fn put_through(forwarder: &Forwarder) -> Response<Body> {
    let request = Request::post("/etcdserverpb.KV/Put").body(Body::from(with_prefix(&[])));
    forwarder.clone().call(Origin::default().peer, request.unwrap()).await
}

/// Adds a replica that is only chosen after the others, and counts its calls.
fn add_spare(forwarder: &Forwarder) -> Arc<AtomicUsize> {
    let calls = Arc::new(AtomicUsize::new(0));
    let counted = calls.clone();
    forwarder.add_served(9, move |_| {
        counted.fetch_add(1, Ordering::Relaxed);
        Box::pin(async { Response::new(Body::empty()) })
    });
    forwarder.shared.replicas.read().last().unwrap().refresh(&ReplicaInfo { is_member: true, ..info(9, &[]) });
    calls
}

#[tokio::test]
async fn a_write_goes_elsewhere_if_no_connection_could_be_made() {
    let closed = tokio::net::TcpSocket::new_v4().unwrap();
    closed.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let forwarder = Forwarder::new(1 << 20, None);
    forwarder.update(vec![ReplicaInfo { url: format!("http://{}", closed.local_addr().unwrap()), ..info(1, &[]) }]);
    let calls = add_spare(&forwarder);
    assert_eq!(picked(&forwarder, &[]), Some(1));
    assert_eq!(put_through(&forwarder).await.headers().get("grpc-status"), None);
    assert_eq!((calls.load(Ordering::Relaxed), picked(&forwarder, &[])), (1, Some(9)));
}

/// The first replica may have applied it.
#[tokio::test]
async fn a_write_is_not_sent_again_after_its_connection_broke() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let forwarder = Forwarder::new(1 << 20, None);
    forwarder.update(vec![ReplicaInfo { url: format!("http://{}", listener.local_addr().unwrap()), ..info(1, &[]) }]);
    let calls = add_spare(&forwarder);
    let receive_and_close = async {
        let mut connection = h2::server::handshake(listener.accept().await.unwrap().0).await.unwrap();
        let (request, _respond) = connection.accept().await.unwrap().unwrap();
        let mut body = request.into_body();
        tokio::select! {
            _ = body.data() => {}
            _ = connection.accept() => {}
        }
    };
    let (answer, ()) = tokio::join!(put_through(&forwarder), receive_and_close);
    assert_eq!(answer.headers()["grpc-status"], "14");
    assert_eq!(calls.load(Ordering::Relaxed), 0);
}

#[tokio::test]
async fn a_replica_stays_in_use_after_a_reset_or_late_call() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let forwarder = Forwarder::new(1 << 20, None);
    forwarder.update(vec![ReplicaInfo { url: format!("http://{}", listener.local_addr().unwrap()), ..info(1, &[]) }]);
    tokio::spawn(async move {
        let mut connection = h2::server::handshake(listener.accept().await.unwrap().0).await.unwrap();
        // Dropping a call resets it. The next connection is never served.
        while connection.accept().await.is_some() {}
    });
    for (timeout, expected) in [("1H", Unanswered::BrokenOff), ("1m", Unanswered::Late)] {
        let request = Request::post(Method::Watch.path()).header("grpc-timeout", timeout).body(Body::empty()).unwrap();
        assert_eq!(
            forwarder.pick(&[], &[]).unwrap().call(Method::Watch, Purpose::Calls, request).await.err(),
            Some(expected)
        );
        assert!(forwarder.is_ready());
    }
}

/// Serves connections that allow this many streams. `answer` gets each call, and returns the response headers.
fn serve_with(
    listener: tokio::net::TcpListener,
    streams_max: u32,
    answer: impl Fn(&str) -> Response<()> + Clone + Send + 'static,
) {
    tokio::spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            let answer = answer.clone();
            tokio::spawn(async move {
                let mut connection = h2::server::Builder::new()
                    .max_concurrent_streams(streams_max)
                    .handshake::<_, Bytes>(socket)
                    .await
                    .ok()?;
                let mut open = Vec::new();
                while let Some(Ok((request, mut respond))) = connection.accept().await {
                    let response = answer(request.uri().path());
                    let is_whole = response.status() != 200 || response.headers().contains_key("grpc-status");
                    let stream = respond.send_response(response, is_whole).ok()?;
                    open.push((request, stream));
                }
                Some(())
            });
        }
    });
}

async fn forwarder_before(
    streams_max: u32,
    answer: impl Fn(&str) -> Response<()> + Clone + Send + 'static,
) -> Forwarder {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let forwarder = Forwarder::new(1 << 20, None);
    forwarder.update(vec![ReplicaInfo { url: format!("http://{}", listener.local_addr().unwrap()), ..info(1, &[]) }]);
    serve_with(listener, streams_max, answer);
    forwarder
}

#[tokio::test]
async fn streams_beyond_the_limit_of_a_connection_get_another() {
    for streams_max in [1, 2, 5] {
        let forwarder = forwarder_before(streams_max, |_| Response::new(())).await;
        let replica = forwarder.pick(&[], &[]).unwrap();
        let open = |_| replica.call(Method::Watch, Purpose::Streams, call_of(Method::Watch.path(), Body::empty()));
        let calls = tokio::time::timeout(Duration::from_secs(60), join_all((0..40).map(open))).await.unwrap();
        assert!(calls.iter().all(Result::is_ok));
    }
}

#[tokio::test]
async fn a_replica_that_takes_no_call_is_not_ready_and_says_why() {
    let page = |_: &str| Response::builder().status(503).body(()).unwrap();
    for (streams_max, cause) in [(100, "a proxy answered with HTTP 503"), (0, "--max-concurrent-streams")] {
        let forwarder = forwarder_before(streams_max, page).await;
        forwarder.pick(&[], &[]).unwrap().run_probe().await;
        let problem = forwarder.connection_problem().unwrap();
        assert!(
            !forwarder.is_ready() && problem.contains("failed its health check") && problem.contains(cause),
            "{problem}"
        );
    }
}

#[tokio::test]
async fn a_write_is_not_sent_again_after_a_proxys_answer() {
    let envoy = || refusal(&Fault::Other(Code::Unavailable, "upstream connect error".into())).map(drop);
    let nginx = || Response::builder().status(502).body(()).unwrap();
    for answer in [envoy, nginx] as [fn() -> Response<()>; 2] {
        let calls = Arc::new(AtomicUsize::new(0));
        let counted = calls.clone();
        let forwarder = forwarder_before(100, move |_| {
            counted.fetch_add(1, Ordering::Relaxed);
            answer()
        });
        let forwarder = forwarder.await;
        let spare = add_spare(&forwarder);
        assert_eq!(put_through(&forwarder).await.headers()["grpc-status"], "14");
        assert_eq!((calls.load(Ordering::Relaxed), spare.load(Ordering::Relaxed)), (1, 0));
        assert_eq!(picked(&forwarder, &[]), Some(9), "the other replica comes first now");
    }
}

#[tokio::test]
async fn a_gateway_without_any_ready_replica_does_not_blame_the_range() {
    let forwarder = Forwarder::new(1 << 20, None);
    assert_eq!(forwarder.explain(no_replica()).status().1, NONE_READY);
    forwarder.update(vec![info(1, &[("a", "b")])]);
    assert_eq!(forwarder.explain(no_replica()), no_replica());
}

#[test]
fn connection_headers_are_not_forwarded() {
    let mut headers = HeaderMap::new();
    for (name, value) in [("host", "h"), ("hasleader", "true"), ("grpc-timeout", "5S"), ("te", "x"), ("token", "t")] {
        headers.insert(name, HeaderValue::from_static(value));
    }
    let kept = call_headers(&headers);
    assert_eq!((kept.get("host"), kept["te"].as_bytes(), kept.len()), (None, &b"trailers"[..], 4));
}
