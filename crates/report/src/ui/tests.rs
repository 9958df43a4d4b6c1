use std::sync::atomic::{AtomicUsize, Ordering};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http_body_util::BodyExt as _;
use sha2::{Digest as _, Sha256};
use tailwater_model::{NodeLoad, PrefixLoad, SlowStream};
use tailwater_testkit::{PATIENCE, until};

use super::*;
use crate::cluster_status::ListedNode;
use crate::status::{Node, Range};

const FAST: Duration = Duration::from_millis(20);

/// A single-node cluster with sensitive keys and client addresses.
fn cluster_status() -> ClusterStatus {
    let slow = SlowStream {
        peer: "10.9.9.9:7".into(),
        range_start: "/secret/key".into(),
        range_end: "".into(),
        backlog_revisions: 3,
        held_bytes: 4,
    };
    let prefixes = vec![PrefixLoad { prefix: "/secret/".into(), watchers: 5 }];
    let load = NodeLoad { watchers: 5, slowest: vec![slow], prefixes, ..Default::default() };
    let ranges = vec![Range { start: "/secret/".into(), end: "/secret0".into() }];
    let node = Node { id: "ab".into(), name: "one".into(), load, ranges, is_partial: true, ..Default::default() };
    ClusterStatus { nodes: vec![ListedNode { node, answered: true, ..Default::default() }], ..Default::default() }
}

/// Returns a UI and a counter of how often it has collected the cluster status.
fn ui(is_open: bool) -> (Ui, Arc<AtomicUsize>) {
    let queries = Arc::new(AtomicUsize::new(0));
    let counted = queries.clone();
    let querying = move || -> StatusQuery {
        counted.fetch_add(1, Ordering::SeqCst);
        Box::pin(async { cluster_status() })
    };
    let source = move || -> StatusSource { Box::new(querying.clone()) };
    (Ui::with_period("here".into(), source, move || is_open, Handle::current(), FAST), queries)
}

fn ask(ui: &Ui, path: &str, may_see_keys: bool) -> Response<Body> {
    let request = Request::get(path).body(Body::empty()).expect("a request");
    ui.serve(&request, may_see_keys).expect("a path of the page")
}

/// The next message to a viewer; `None` if its stream has ended.
async fn next(response: &mut Response<Body>) -> Option<String> {
    let frame = tokio::time::timeout(PATIENCE, response.body_mut().frame()).await.expect("something comes");
    let bytes = frame?.expect("it does not fail").into_data().expect("data");
    Some(String::from_utf8(bytes.into()).expect("text"))
}

/// Skips the `retry` line and returns the first frame.
async fn first_frame(response: &mut Response<Body>) -> String {
    assert_eq!(next(response).await.as_deref(), Some(RETRY));
    next(response).await.expect("a frame")
}

#[tokio::test]
async fn pages_are_small_self_contained_and_run_only_their_own_script() {
    let (ui, queries) = ui(true);
    for (path, bytes_max) in [(PAGE, 40_000), (KEYS, 60_000)] {
        let response = ask(&ui, path, true);
        let header = |name: HeaderName| response.headers()[name].to_str().expect("text").to_owned();
        assert_eq!(header(header::CONTENT_TYPE), "text/html; charset=utf-8");
        assert_eq!(header(header::CACHE_CONTROL), "no-store");
        assert_eq!(header(header::X_CONTENT_TYPE_OPTIONS), "nosniff");
        let policy = header(header::CONTENT_SECURITY_POLICY);
        assert!(
            policy.starts_with("default-src 'none'; script-src 'sha256-") && !policy.contains("unsafe"),
            "{policy}"
        );
        let html = response.into_body().collect().await.expect("a body").to_bytes();
        let html = std::str::from_utf8(&html).expect("text");
        assert!(html.len() < bytes_max, "{path} has {} bytes", html.len());
        // The policy contains the hash of each tag's contents.
        for tag in ["script", "style"] {
            let inside = html.split(&format!("<{tag}>")).nth(1).expect("it is there once");
            let inside = inside.split(&format!("</{tag}>")).next().expect("it ends");
            assert!(inside.len() > 1000 && policy.contains(&STANDARD.encode(Sha256::digest(inside))), "{path}: {tag}");
        }
        // The page loads no external resources. Its only URL is the SVG namespace.
        assert_eq!(html.matches("://").count(), 1, "{path}");
        assert!(html.contains("xmlns='http://www.w3.org/2000/svg'"));
        assert!(!html.contains("innerHTML") && !html.contains(" style=") && !html.contains(" onclick="), "{path}");
    }
    assert_eq!(queries.load(Ordering::SeqCst), 0, "the pages alone ask nobody");
}

#[tokio::test]
async fn each_frame_is_one_line_of_json() {
    let (ui, _) = ui(true);
    let mut response = ask(&ui, EVENTS, true);
    assert_eq!(response.headers()[header::CONTENT_TYPE], "text/event-stream");
    assert_eq!(response.headers()[header::CACHE_CONTROL], "no-store");
    let event = first_frame(&mut response).await;
    let json = event.strip_prefix("data: ").and_then(|rest| rest.strip_suffix("\n\n")).expect("one event");
    assert!(!json.contains('\n'));
    let frame: serde_json::Value = serde_json::from_str(json).expect("JSON");
    assert_eq!((&frame["served_by"], &frame["nodes"][0]["name"]), (&"here".into(), &"one".into()));
    assert_eq!(frame["prefixes"][0], serde_json::json!({ "prefix": "/secret/", "watchers": 5 }));
    assert_eq!(frame["slowest"][0]["range"], "/secret/key");
    assert_eq!(frame["turned_away"], serde_json::json!([]));
}

#[tokio::test]
async fn keys_and_clients_are_shown_only_where_they_can_be_read_anyway() {
    for (is_open, may_see_keys) in [(false, false), (false, true), (true, false), (true, true)] {
        let (ui, _) = ui(is_open);
        let event = first_frame(&mut ask(&ui, EVENTS, may_see_keys)).await;
        let is_shown = event.contains("secret") || event.contains("10.9.9.9");
        assert_eq!(is_shown, is_open && may_see_keys, "{event}");
        assert!(event.contains("\"watchers\":5") && event.contains("\"backlog_revisions\":3"), "{event}");
    }
}

#[tokio::test]
async fn sampler_is_shared_and_stops_after_the_last_viewer() {
    let (ui, queries) = ui(true);
    let mut viewers: Vec<_> = (0..STREAMS_MAX).map(|_| ask(&ui, EVENTS, true)).collect();
    for viewer in &mut viewers {
        first_frame(viewer).await;
    }
    let (begun, before) = (Instant::now(), queries.load(Ordering::SeqCst));
    for _ in 0..10 {
        for viewer in &mut viewers {
            next(viewer).await.expect("a frame");
        }
    }
    // The cluster status is collected once per period, regardless of the number of viewers.
    let most = begun.elapsed().as_millis() / FAST.as_millis() + 2;
    let made = queries.load(Ordering::SeqCst) - before;
    assert!((1..=most).contains(&(made as u128)), "{made} surveys where {most} were due");
    assert!(ui.shared.viewers.lock().sampler.is_some());
    drop(viewers);
    until("nobody is asked any more", async || ui.shared.viewers.lock().sampler.is_none()).await;
    let at_rest = queries.load(Ordering::SeqCst);
    tokio::time::sleep(FAST * 5).await;
    assert_eq!(queries.load(Ordering::SeqCst), at_rest);
    // The next viewer restarts the sampler.
    first_frame(&mut ask(&ui, EVENTS, true)).await;
    assert!(queries.load(Ordering::SeqCst) > at_rest);
}

#[tokio::test]
async fn viewers_are_bounded_and_make_room_when_they_leave() {
    let (ui, _) = ui(true);
    // These streams are never read, but the test ends before they fill up.
    let mut viewers: Vec<_> = (0..STREAMS_MAX).map(|_| ask(&ui, EVENTS, true)).collect();
    let refused = ask(&ui, EVENTS, true);
    assert_eq!(refused.status(), 503);
    assert_eq!(refused.headers()[header::RETRY_AFTER], "5");
    assert_eq!(ask(&ui, PAGE, true).status(), 200);
    viewers.pop();
    assert_eq!(ask(&ui, EVENTS, true).status(), 200);
}

#[tokio::test]
async fn viewer_that_stops_reading_is_disconnected() {
    let (ui, _) = ui(true);
    let mut slow = ask(&ui, EVENTS, true);
    let mut quick = ask(&ui, EVENTS, true);
    first_frame(&mut quick).await;
    for _ in 0..=FRAMES_WAITING_MAX {
        next(&mut quick).await.expect("it reads, so it stays");
    }
    assert_eq!(ui.shared.viewers.lock().open.len(), 1);
    // The slow viewer gets its few queued frames, and then the stream ends.
    let mut waiting = 0;
    while next(&mut slow).await.is_some() {
        waiting += 1;
    }
    assert!(waiting <= FRAMES_WAITING_MAX, "{waiting} frames were kept for it");
}

#[tokio::test]
async fn closing_a_connection_ends_only_its_streams() {
    let (ui, _) = ui(true);
    let peers: [SocketAddr; 2] = [([127, 0, 0, 1], 7).into(), ([127, 0, 0, 1], 8).into()];
    let [mut one, mut other] = peers.map(|peer| {
        let request = Request::get(EVENTS).extension(peer).body(Body::empty()).expect("a request");
        ui.serve(&request, true).expect("a path of the page")
    });
    first_frame(&mut one).await;
    first_frame(&mut other).await;
    ui.end_streams_of(peers[0]);
    while next(&mut one).await.is_some() {}
    next(&mut other).await.expect("another connection goes on");
}
