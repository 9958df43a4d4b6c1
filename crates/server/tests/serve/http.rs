//! Tests the HTTP endpoints for health, version and metrics.

use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use tailwater_api::etcdserverpb as pb;
use tailwater_testkit::{PATIENCE, free_port, left_out};

use crate::support::{Server, get, request};

const TEXT: &str = "text/plain; charset=utf-8";
const HEALTHY: &str = r#"{"health":"true","reason":""}"#;
const NOT_FOUND: &str = "404 page not found\n";
/// etcd's default.
const ETCDS_CORS: &str = "--cors=*";

#[test]
fn every_path_answers_what_etcd_answers() {
    let server = Server::start(&[ETCDS_CORS]);
    let version = r#"{"etcdserver":"3.7.3","etcdcluster":"3.7.0","storage":"3.7.0"}"#;
    let ready = "[+]data_corruption ok\n[+]serializable_read ok\n[+]linearizable_read ok\n[+]non_learner ok\nok\n";
    let cases = [
        ("/health", 200, TEXT, HEALTHY),
        ("/health?serializable=true", 200, TEXT, HEALTHY),
        ("/health?exclude=NOSPACE", 200, TEXT, HEALTHY),
        ("/livez", 200, TEXT, "ok\n"),
        ("/livez?verbose", 200, TEXT, "[+]serializable_read ok\nok\n"),
        ("/livez/serializable_read?verbose", 200, TEXT, "[+]serializable_read ok\nok\n"),
        ("/readyz", 200, TEXT, "ok\n"),
        // etcd prints the same lines, in any order.
        ("/readyz?verbose", 200, TEXT, ready),
        ("/readyz?exclude=data_corruption&exclude=non_learner&exclude=nope&verbose=1", 200, TEXT, {
            "[+]serializable_read ok\n[+]linearizable_read ok\nok\n"
        }),
        ("/readyz/linearizable_read", 200, TEXT, "ok\n"),
        ("/version", 200, "application/json", version),
        ("/", 404, TEXT, NOT_FOUND),
        ("/nope", 404, TEXT, NOT_FOUND),
        ("/health/", 404, TEXT, NOT_FOUND),
        ("/livez/nope", 404, TEXT, NOT_FOUND),
        ("/readyz/", 404, TEXT, NOT_FOUND),
    ];
    for (path, status, content_type, body) in cases {
        let answer = get(server.port, path);
        assert_eq!((answer.status, answer.body.as_str()), (status, body), "{path}");
        assert_eq!(answer.header("content-type"), Some(content_type), "{path}");
        assert_eq!(answer.header("access-control-allow-origin"), Some("*"), "{path}");
        // etcd's mux and probes set the nosniff header, but /health and /version do not.
        let is_sniffable = path.starts_with("/health?") || path == "/health" || path == "/version";
        assert_eq!(answer.header("x-content-type-options").is_none(), is_sniffable, "{path}");
    }
}

#[test]
fn browser_is_redirected_from_the_root_to_the_ui() {
    let server = Server::start(&[]);
    let accept = "Accept: text/html,application/xhtml+xml,*/*;q=0.8\r\n";
    for port in [server.port, server.metrics_port] {
        let answer = request(port, "GET", "/", accept);
        assert_eq!((answer.status, answer.header("location")), (302, Some("/ui")));
        assert_eq!(answer.header("vary"), Some("Accept"));
        assert_eq!(get(port, "/ui").status, 200);
        for (method, path, headers) in [("GET", "/", "Accept: */*\r\n"), ("POST", "/", accept), ("GET", "/x", accept)] {
            let answer = request(port, method, path, headers);
            assert_eq!((answer.status, answer.body.as_str()), (404, NOT_FOUND), "{method} {path} {headers}");
        }
    }
}

#[test]
fn other_http_methods_are_rejected_as_in_etcd() {
    let server = Server::start(&[ETCDS_CORS]);
    for method in ["POST", "PUT", "DELETE", "HEAD"] {
        for path in ["/health", "/livez", "/readyz", "/readyz/non_learner", "/version"] {
            let answer = request(server.port, method, path, "");
            assert_eq!((answer.status, answer.header("allow")), (405, Some("GET")), "{method} {path}");
            let body = if method == "HEAD" { "" } else { "Method Not Allowed\n" };
            assert_eq!(answer.body, body, "{method} {path}");
        }
        assert_eq!(request(server.port, method, "/metrics", "").status, 200, "{method} /metrics");
    }
    let preflight = request(server.port, "OPTIONS", "/v3/kv/range", "Origin: http://x\r\n");
    assert_eq!((preflight.status, preflight.body.as_str()), (200, ""));
    for (name, value) in [
        ("access-control-allow-headers", "accept, content-type, authorization"),
        ("access-control-allow-methods", "POST, GET, OPTIONS, PUT, DELETE"),
        ("access-control-allow-origin", "*"),
    ] {
        assert_eq!(preflight.header(name), Some(value));
    }
    // gRPC needs HTTP/2; over HTTP/1.1 there is no such page.
    let over_http1 = request(server.port, "POST", "/etcdserverpb.KV/Range", "Content-Type: application/grpc\r\n");
    assert_eq!((over_http1.status, over_http1.body.as_str()), (404, NOT_FOUND));
}

#[tokio::test]
async fn metrics_port_serves_only_metrics_and_health() {
    let server = Server::start(&[]);
    for path in ["/health", "/livez", "/readyz", "/metrics"] {
        let answer = get(server.metrics_port, path);
        assert_eq!((answer.status, answer.header("access-control-allow-origin")), (200, None), "{path}");
    }
    for path in ["/version", "/"] {
        assert_eq!(get(server.metrics_port, path).status, 404, "{path}");
    }
    let url = format!("http://127.0.0.1:{}", server.metrics_port);
    let mut kv = tailwater_api::etcdserverpb::kv_client::KvClient::connect(url).await.unwrap();
    let refused = kv.range(tailwater_api::etcdserverpb::RangeRequest::default()).await.unwrap_err();
    assert!(refused.message().contains("404 Not Found"), "{refused}");
}

/// Name and type of every single-member metric that the dashboards and alerts of etcd and Kubernetes use.
const READ_BY_DASHBOARDS: &[(&str, &str)] = &[
    ("etcd_cluster_version", "gauge"),
    ("etcd_debugging_mvcc_compact_revision", "gauge"),
    ("etcd_debugging_mvcc_current_revision", "gauge"),
    ("etcd_disk_backend_commit_duration_seconds", "histogram"),
    ("etcd_disk_wal_fsync_duration_seconds", "histogram"),
    ("etcd_mvcc_db_total_size_in_bytes", "gauge"),
    ("etcd_mvcc_db_total_size_in_use_in_bytes", "gauge"),
    ("etcd_network_client_grpc_received_bytes_total", "counter"),
    ("etcd_network_client_grpc_sent_bytes_total", "counter"),
    ("etcd_server_client_requests_total", "counter"),
    ("etcd_server_has_leader", "gauge"),
    ("etcd_server_health_failures", "counter"),
    ("etcd_server_health_success", "counter"),
    ("etcd_server_healthcheck", "gauge"),
    ("etcd_server_healthchecks_total", "counter"),
    ("etcd_server_id", "gauge"),
    ("etcd_server_is_leader", "gauge"),
    ("etcd_server_is_learner", "gauge"),
    ("etcd_server_leader_changes_seen_total", "counter"),
    ("etcd_server_proposals_applied_total", "gauge"),
    ("etcd_server_proposals_committed_total", "gauge"),
    ("etcd_server_proposals_failed_total", "counter"),
    ("etcd_server_proposals_pending", "gauge"),
    ("etcd_server_quota_backend_bytes", "gauge"),
    ("etcd_server_range_duration_seconds", "histogram"),
    ("etcd_server_version", "gauge"),
    ("grpc_server_handled_total", "counter"),
    ("grpc_server_msg_received_total", "counter"),
    ("grpc_server_msg_sent_total", "counter"),
    ("grpc_server_started_total", "counter"),
    ("os_fd_limit", "gauge"),
    ("os_fd_used", "gauge"),
    ("process_cpu_seconds_total", "counter"),
    ("process_max_fds", "gauge"),
    ("process_open_fds", "gauge"),
    ("process_resident_memory_bytes", "gauge"),
    ("process_start_time_seconds", "gauge"),
    ("process_virtual_memory_bytes", "gauge"),
];

#[tokio::test]
async fn metrics_parse_and_have_etcds_names() {
    let server = Server::start(&[]);
    let mut kv = server.kv().await;
    let put = tailwater_api::etcdserverpb::PutRequest { key: "k".into(), value: "v".into(), ..Default::default() };
    kv.put(put).await.unwrap();
    kv.range(tailwater_api::etcdserverpb::RangeRequest { key: "k".into(), ..Default::default() }).await.unwrap();
    assert_eq!(get(server.port, "/readyz").status, 200);
    // The write plane sets its gauges at each tick of 100 ms.
    for (name, kind) in READ_BY_DASHBOARDS {
        let line = format!("# TYPE {name} {kind}");
        let is_listed = || get(server.port, "/metrics").body.lines().any(|found| found == line);
        tailwater_testkit::wait_until(&format!("the metrics have {line:?}"), is_listed);
    }
    let answer = get(server.port, "/metrics");
    assert_eq!(answer.header("content-type"), Some("text/plain; version=0.0.4; charset=utf-8; escaping=underscores"));
    let mut names = std::collections::HashSet::new();
    for line in answer.body.lines().filter(|line| !line.is_empty()) {
        if let Some(kind) = line.strip_prefix("# TYPE ") {
            assert!(names.insert(kind.split(' ').next().unwrap()), "declared twice: {line}");
        } else if !line.starts_with('#') {
            let (series, value) = line.rsplit_once(' ').unwrap();
            assert!(value.parse::<f64>().is_ok(), "{line}");
            assert_eq!(series.contains('{'), series.ends_with('}'), "{line}");
        }
    }
    let labels =
        |method: &str| format!("grpc_method=\"{method}\",grpc_service=\"etcdserverpb.KV\",grpc_type=\"unary\"}}");
    for name in ["grpc_server_started_total", "grpc_server_msg_received_total", "grpc_server_msg_sent_total"] {
        assert_eq!(server.metric(&format!("{name}{{{}", labels("Put"))), 1.0, "{name}");
    }
    assert_eq!(server.metric(&format!("grpc_server_handled_total{{grpc_code=\"OK\",{}", labels("Range"))), 1.0);
    // Six bytes for the put and three for the range request.
    assert_eq!(server.metric("etcd_network_client_grpc_received_bytes_total "), 9.0);
    assert_eq!(server.metric("etcd_server_range_duration_seconds_count{success=\"true\"}"), 1.0);
    assert_eq!(server.metric("etcd_server_healthcheck{name=\"linearizable_read\",type=\"readyz\"}"), 1.0);
}

/// Returns the sample names in a metrics scrape.
fn sample_names(text: &str) -> BTreeSet<&str> {
    let samples = text.lines().filter(|line| !line.starts_with('#'));
    samples.filter_map(|line| line.split([' ', '{']).next()).collect()
}

/// A rule such as `increase(...)` needs an earlier sample, so it misses events that happen before the metric first
/// appears.
#[tokio::test]
async fn the_first_scrape_has_every_metric_with_its_help_in_order() {
    let server = Server::start(&["--metrics=extensive"]);
    let first = get(server.port, "/metrics").body;
    let names: Vec<&str> = first.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next()).collect();
    assert!(names.is_sorted(), "{names:?}");
    for name in &names {
        assert!(first.lines().any(|line| line.starts_with(&format!("# HELP {name} "))), "no help for {name}");
    }
    // Exercise nearly every metric that a member has.
    let mut kv = server.kv().await;
    let channel = server.channel().await;
    let mut maintenance = pb::maintenance_client::MaintenanceClient::new(channel.clone());
    let put = |key: &'static str| pb::PutRequest { key: key.into(), ..Default::default() };
    for key in ["a", "a"] {
        kv.put(put(key)).await.unwrap();
    }
    kv.delete_range(pb::DeleteRangeRequest { key: "a".into(), ..Default::default() }).await.unwrap();
    kv.put(put("b")).await.unwrap();
    kv.compact(pb::CompactionRequest { revision: 5, physical: true }).await.unwrap();
    maintenance.hash_kv(pb::HashKvRequest::default()).await.unwrap();
    maintenance.defragment(pb::DefragmentRequest {}).await.unwrap();
    let mut snapshot = maintenance.snapshot(pb::SnapshotRequest {}).await.unwrap().into_inner();
    while snapshot.message().await.unwrap().is_some() {}
    let mut leases = pb::lease_client::LeaseClient::new(channel);
    leases.lease_grant(pb::LeaseGrantRequest { ttl: 60, id: 7 }).await.unwrap();
    let mut renewals = leases.lease_keep_alive(tokio_stream::once(pb::LeaseKeepAliveRequest { id: 7 })).await.unwrap();
    assert_eq!(renewals.get_mut().message().await.unwrap().unwrap().ttl, 60);
    assert_eq!(get(server.port, "/health").status, 200);
    // Wait for the metrics that are updated once a second.
    tokio::time::sleep(Duration::from_millis(1200)).await;
    let later = get(server.port, "/metrics").body;
    let late: Vec<_> = sample_names(&later).difference(&sample_names(&first)).copied().collect();
    assert!(late.is_empty(), "the first scrape lacks {late:?}");
    // Both versions of the key, and its tombstone.
    assert_eq!(server.metric("etcd_debugging_mvcc_db_compaction_keys_total "), 3.0);
}

/// Sends the given bytes, and collects HTTP/2 frames as (type, flags, payload) until the connection closes, or goes
/// idle after it has answered this many `pings`.
fn frames(port: u16, sent: &[u8], pings: usize) -> Vec<(u8, u8, Vec<u8>)> {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    stream.write_all(sent).unwrap();
    let mut found = Vec::new();
    let mut head = [0; 9];
    while stream.read_exact(&mut head).is_ok() {
        let mut payload = vec![0; usize::from(head[1]) << 8 | usize::from(head[2])];
        stream.read_exact(&mut payload).unwrap();
        found.push((head[3], head[4], payload));
        if found.iter().filter(|(kind, flags, _)| (*kind, *flags) == (6, 1)).count() == pings {
            stream.set_read_timeout(Some(Duration::from_secs(2))).unwrap();
        }
    }
    found
}

/// The expected responses match what etcd sends for the same input.
#[test]
fn ping_rate_and_concurrent_streams_are_limited() {
    let server = Server::start(&["--max-concurrent-streams=7"]);
    let opening = [b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".as_slice(), &[0, 0, 0, 4, 0, 0, 0, 0, 0]].concat();
    let ping = [0, 0, 8, 6, 0, 0, 0, 0, 0, 1, 2, 3, 4, 5, 6, 7, 8];
    let few = frames(server.port, &[opening.clone(), ping.repeat(3)].concat(), 3);
    assert!(few.iter().all(|(kind, ..)| *kind != 7), "{few:?}");
    assert_eq!(few.iter().filter(|(kind, flags, _)| (*kind, *flags) == (6, 1)).count(), 3, "{few:?}");
    let (_, _, settings) = few.iter().find(|(kind, ..)| *kind == 4).unwrap();
    assert!(settings.chunks(6).any(|setting| setting == [0, 3, 0, 0, 0, 7]), "{settings:?}");
    let many = frames(server.port, &[opening.clone(), ping.repeat(9)].concat(), 9);
    let (kind, _, payload) = many.last().unwrap();
    assert_eq!((*kind, payload.as_slice()), (7, b"\0\0\0\0\0\0\0\x0btoo_many_pings".as_slice()), "{many:?}");
    let lenient = Server::start(&["--grpc-keepalive-min-time=0s"]);
    let all = frames(lenient.port, &[opening, ping.repeat(9)].concat(), 9);
    assert_eq!(all.iter().filter(|(kind, flags, _)| (*kind, *flags) == (6, 1)).count(), 9, "{all:?}");
}

/// Returns the status line and headers of the next response, and discards its body.
fn next_answer(stream: &mut BufReader<TcpStream>) -> Vec<String> {
    let mut lines = Vec::new();
    loop {
        let mut line = String::new();
        stream.read_line(&mut line).unwrap();
        if line.trim().is_empty() {
            break;
        }
        lines.push(line.trim().to_lowercase());
    }
    let length = lines.iter().find_map(|line| line.strip_prefix("content-length: ")).map_or(0, |n| n.parse().unwrap());
    stream.read_exact(&mut vec![0; length]).unwrap();
    lines
}

#[test]
fn connection_survives_requests_rejected_before_their_body_arrives() {
    let server = Server::start(&[]);
    for (method, path) in [("POST", "/v3/nope"), ("PUT", "/v3/kv/put"), ("POST", "/health"), ("GET", "/metrics/x")] {
        let mut stream = BufReader::new(TcpStream::connect(("127.0.0.1", server.port)).unwrap());
        let body = vec![b'x'; 300_000];
        write!(stream.get_mut(), "{method} {path} HTTP/1.1\r\nHost: x\r\nContent-Length: {}\r\n\r\n", body.len())
            .unwrap();
        assert!(!next_answer(&mut stream)[0].starts_with("http/1.1 2"), "{method} {path}");
        stream.get_mut().write_all(&body).unwrap();
        write!(stream.get_mut(), "GET /version HTTP/1.1\r\nHost: x\r\n\r\n").unwrap();
        assert_eq!(next_answer(&mut stream)[0], "http/1.1 200 ok", "after {method} {path}");
    }
    // This client waits for `100 Continue` and may never send its body.
    let mut stream = BufReader::new(TcpStream::connect(("127.0.0.1", server.port)).unwrap());
    let request = "POST /v3/nope HTTP/1.1\r\nHost: x\r\nExpect: 100-continue\r\nContent-Length: 9\r\n\r\n";
    stream.get_mut().write_all(request.as_bytes()).unwrap();
    assert!(next_answer(&mut stream).contains(&"connection: close".to_owned()));
}

#[test]
fn wildcard_address_includes_ipv6() {
    if std::net::TcpListener::bind("[::1]:0").is_err() {
        return left_out("a port for all addresses", "this machine has no IPv6");
    }
    for address in ["0.0.0.0", "[::]"] {
        let port = free_port();
        let server = Server::start(&[&format!("--listen-client-http-urls=http://{address}:{port}")]);
        for host in ["127.0.0.1", "::1"] {
            let mut stream = BufReader::new(TcpStream::connect((host, port)).unwrap());
            write!(stream.get_mut(), "GET /version HTTP/1.1\r\nHost: x\r\n\r\n").unwrap();
            assert_eq!(next_answer(&mut stream)[0], "http/1.1 200 ok", "{address}, {host}: {}", server.log());
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_page_watches_over_a_websocket() {
    use futures_util::{SinkExt as _, StreamExt as _};
    use tokio_tungstenite::tungstenite::Message;

    let server = Server::start(&["--cors=https://a.example"]);
    let open = async |path: &str, origin: &str| {
        let stream = tokio::net::TcpStream::connect(("127.0.0.1", server.port)).await.unwrap();
        let request = http::Request::get(format!("ws://127.0.0.1:{}{path}", server.port))
            .header("host", "localhost")
            .header("origin", origin)
            .header("connection", "Upgrade")
            .header("upgrade", "websocket")
            .header("sec-websocket-version", "13")
            .header("sec-websocket-key", "dGhlIHNhbXBsZSBub25jZQ==");
        tokio_tungstenite::client_async(request.body(()).unwrap(), stream).await.map(|(socket, _)| socket)
    };
    let mut watch = open("/v3/watch", "https://a.example").await.unwrap();
    watch.send(Message::text(r#"{"create_request":{"key":"aw=="}}"#)).await.unwrap();
    let created = watch.next().await.unwrap().unwrap().into_text().unwrap();
    assert!(created.contains("\"created\":true"), "{created}");
    for value in ["one", "two"] {
        let put = pb::PutRequest { key: "k".into(), value: value.into(), ..Default::default() };
        server.kv().await.put(put).await.unwrap();
        let seen = watch.next().await.unwrap().unwrap().into_text().unwrap();
        assert!(seen.starts_with("{\"result\":") && seen.contains("\"key\":\"aw==\""), "{seen}");
    }
    let mut range = open("/v3/kv/range", "https://a.example").await.unwrap();
    range.send(Message::text(r#"{"key":"aw=="}"#)).await.unwrap();
    let found = range.next().await.unwrap().unwrap().into_text().unwrap();
    assert!(found.contains("\"value\":\"dHdv\""), "{found}");
    assert!(range.next().await.unwrap().unwrap().is_close());
    assert!(open("/v3/watch", "https://b.example").await.is_err(), "browsers leave this to the server");
}

/// Load balancers that join paths can produce double slashes. The redirect matches Go's HTTP server.
#[test]
fn path_with_double_slashes_is_redirected() {
    let server = Server::start(&[]);
    for (path, place) in [("//health", "/health"), ("/v3//kv/range?a", "/v3/kv/range?a")] {
        let answer = get(server.port, path);
        assert_eq!((answer.status, answer.header("location")), (307, Some(place)));
    }
}

#[test]
fn idle_connection_stays_open() {
    let server = Server::start(&[]);
    let mut stream = BufReader::new(TcpStream::connect(("127.0.0.1", server.port)).unwrap());
    // By default, hyper closes a connection that has been idle for 30 s.
    for seconds in [0, 33] {
        std::thread::sleep(Duration::from_secs(seconds));
        stream.get_mut().write_all(b"GET /version HTTP/1.1\r\nHost: x\r\n\r\n").unwrap();
        let answer = next_answer(&mut stream);
        assert_eq!(answer.first().map(String::as_str), Some("http/1.1 200 ok"), "after {seconds} s");
    }
}

#[test]
fn metrics_of_public_dashboards_exist_from_the_start() {
    let server = Server::start(&[]);
    let text = get(server.port, "/metrics").body;
    for name in [
        "etcd_debugging_mvcc_db_compaction_keys_total",
        "etcd_debugging_snap_save_total_duration_seconds_sum",
        "etcd_server_heartbeat_send_failures_total",
        "etcd_server_slow_apply_total",
        "etcd_server_slow_read_indexes_total",
    ] {
        assert!(text.lines().any(|line| line.starts_with(name)), "no {name}");
    }
}

#[test]
fn oversized_body_is_drained_after_100_continue() {
    let server = Server::start(&[]);
    let mut stream = BufReader::new(TcpStream::connect(("127.0.0.1", server.port)).unwrap());
    let head = "POST /v3/kv/put HTTP/1.1\r\nHost: x\r\nExpect: 100-continue\r\nContent-Length: 12000000\r\n\r\n";
    stream.get_mut().write_all(head.as_bytes()).unwrap();
    assert_eq!(next_answer(&mut stream)[0], "http/1.1 100 continue");
    for _ in 0..12 {
        stream.get_mut().write_all(&vec![b' '; 1_000_000]).unwrap();
        std::thread::sleep(Duration::from_millis(50));
    }
    assert_eq!(next_answer(&mut stream)[0], "http/1.1 429 too many requests");
}

/// A ping that arrived at a closed socket would make the kernel discard the end of the response.
#[test]
fn a_websocket_stays_open_until_the_client_confirms_its_close() {
    let server = Server::start(&[]);
    let mut stream = BufReader::new(TcpStream::connect(("127.0.0.1", server.port)).unwrap());
    let upgrade = "GET /v3/maintenance/status HTTP/1.1\r\nHost: localhost\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\
                   Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n";
    stream.get_mut().write_all(upgrade.as_bytes()).unwrap();
    assert!(next_answer(&mut stream)[0].contains("101"));
    stream.get_mut().write_all(b"\x81\x82\0\0\0\0{}").unwrap();
    let mut read = Vec::new();
    while !read.ends_with(b"\x88\0") {
        assert_ne!(stream.read_until(0, &mut read).unwrap(), 0, "{read:?}");
    }
    stream.get_ref().set_read_timeout(Some(Duration::from_millis(200))).unwrap();
    stream.read(&mut [0]).expect_err("the socket is still open");
    stream.get_ref().set_read_timeout(Some(PATIENCE)).unwrap();
    stream.get_mut().write_all(b"\x88\x80\0\0\0\0").unwrap();
    assert_eq!(stream.read(&mut [0]).unwrap(), 0);
}

/// nginx would otherwise hold a watch's events back until its buffer is full.
#[test]
fn json_streams_tell_proxies_not_to_buffer() {
    let server = Server::start(&[]);
    for (path, body, is_stream) in [
        ("watch", r#"{"create_request":{"key":"YQ=="}}"#, true),
        ("lease/keepalive", r#"{"ID":1}"#, true),
        ("maintenance/status", "{}", false),
    ] {
        let mut stream = TcpStream::connect(("127.0.0.1", server.port)).unwrap();
        write!(stream, "POST /v3/{path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {}\r\n\r\n{body}", body.len())
            .unwrap();
        let mut head = BufReader::new(stream).lines().map(Result::unwrap).take_while(|line| !line.is_empty());
        assert_eq!(head.any(|line| line == "x-accel-buffering: no"), is_stream, "{path}");
    }
}
