//! Tests a server that gets more connections than its limit on open files allows.

use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use socket2::{Domain, Socket, Type};
use tailwater_api::etcdserverpb as pb;
use tailwater_testkit::{free_port, wait_until};

use crate::support::{Server, get, limited, outcome, request, serve_flags, tailwater};

const PATIENCE: Duration = Duration::from_secs(60);
/// A hard limit that leaves room for about 80 clients.
const FEW_FILES: &str = "ulimit -n 256";

fn member(home: &Path, limit: &str) -> Server {
    let port = free_port();
    let mut server = Server::spawn_limited(limit, port, home.join("log"), &serve_flags(port, &home.join("data")));
    server.wait_ready();
    server
}

/// Connects without sending anything.
fn connect(port: u16) -> TcpStream {
    let stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    stream
}

/// Whether the server closes this connection without an answer.
fn is_refused(mut stream: &TcpStream) -> bool {
    match stream.read(&mut [0]) {
        Ok(count) => count == 0,
        Err(error) => error.kind() == ErrorKind::ConnectionReset,
    }
}

#[test]
fn a_server_raises_its_soft_limit_of_open_files() {
    let home = tempfile::tempdir().unwrap();
    let server = member(home.path(), "ulimit -S -n 200; ulimit -H -n 2000");
    let clients: Vec<TcpStream> = (0..300).map(|_| connect(server.port)).collect();
    assert_eq!(get(server.port, "/health").status, 200);
    for name in ["os_fd_limit ", "process_max_fds "] {
        assert_eq!(server.metric(name), 2000.0, "{name}");
    }
    assert!(server.metric("process_open_fds ") > 300.0);
    assert_eq!(server.metric("tailwater_connections_refused_total{port=\"client\"}"), 0.0);
    drop(clients);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_clients_leave_file_descriptors_for_storage_and_probes() {
    let home = tempfile::tempdir().unwrap();
    let server = member(home.path(), FEW_FILES);
    let mut kv = server.kv().await;
    let idle: Vec<TcpStream> = (0..240).map(|_| connect(server.port)).collect();

    // A gRPC client treats the closed connection as UNAVAILABLE and tries its next endpoint.
    let mut client = connect(server.port);
    client.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").unwrap();
    assert!(is_refused(&client));
    let refusal = request(server.port, "POST", "/v3/kv/range", "");
    assert_eq!((refusal.status, refusal.header("connection")), (503, Some("close")));
    assert!(refusal.body.contains("no room for another connection"), "{}", refusal.body);
    for path in ["/health", "/livez", "/readyz"] {
        assert_eq!(get(server.port, path).status, 200, "{path}");
        assert_eq!(get(server.metrics_port, path).status, 200, "{path} on the port for metrics");
    }
    assert!(server.metric("tailwater_connections_refused_total{port=\"client\"}") > 100.0);
    assert_eq!(server.log().matches("refusing connections").count(), 1, "{}", server.log());

    // Write enough for many flushes and a new raft log segment. The new files take the lowest reserved descriptors.
    for index in 0..160_u8 {
        let put = pb::PutRequest { key: "k".into(), value: Bytes::from(vec![index; 1 << 20]), ..Default::default() };
        kv.put(put).await.unwrap();
    }
    for port in [server.port, server.metrics_port] {
        assert_eq!(get(port, "/livez").status, 200, "storage must not crowd out probes");
    }
    drop(idle);
    wait_until("clients get in again", || get(server.port, "/version").status == 200);
}

#[test]
fn a_client_that_leaks_connections_leaves_room_for_other_addresses() {
    let home = tempfile::tempdir().unwrap();
    let server = member(home.path(), FEW_FILES);
    let leaked: Vec<TcpStream> = (0..100).map(|_| connect(server.port)).collect();
    assert_eq!(get(server.port, "/version").status, 503);
    wait_until("another address gets in", || {
        let mut other = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        other.bind(&SocketAddr::from(([127, 0, 0, 2], 0)).into()).unwrap();
        other.connect(&SocketAddr::from(([127, 0, 0, 1], server.port)).into()).unwrap();
        let mut answer = [0; 12];
        let asked = other.write_all(b"GET /version HTTP/1.1\r\nHost: localhost\r\n\r\n");
        asked.and_then(|()| other.read_exact(&mut answer)).is_ok() && answer == *b"HTTP/1.1 200"
    });
    assert_eq!(get(server.port, "/version").status, 503);
    drop(leaked);
}

#[test]
fn a_fanout_full_of_clients_finds_its_upstream_again() {
    let home = tempfile::tempdir().unwrap();
    let (port, member_port) = (free_port(), free_port());
    let arguments = serve_flags(member_port, &home.path().join("data"));
    let mut member = Server::spawn(member_port, home.path().join("log"), &arguments);
    member.wait_ready();
    let upstream = arguments.iter().find_map(|flag| flag.strip_prefix("--listen-peer-urls=")).unwrap();
    let url = format!("http://127.0.0.1:{port}");
    let arguments = [
        "serve".to_owned(),
        "--roles=fanout,gateway".to_owned(),
        format!("--upstream={upstream}"),
        format!("--listen-client-urls={url}"),
        format!("--advertise-client-urls={url}"),
    ];
    let mut fanout = Server::spawn_limited(FEW_FILES, port, home.path().join("fanout.log"), &arguments);
    fanout.wait_ready();
    let clients: Vec<TcpStream> = (0..240).map(|_| connect(port)).collect();
    member.signal("KILL");
    member.wait();
    wait_until("the fanout notices", || get(port, "/readyz").status == 503);
    let mut member = member.again(home.path().join("again.log"));
    member.wait_ready();
    wait_until("the fanout is ready again", || get(port, "/readyz").status == 200);
    drop(clients);
}

#[test]
fn low_open_file_limit_is_reported() {
    let home = tempfile::tempdir().unwrap();
    let flags = serve_flags(free_port(), home.path());
    let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
    let (code, errors) = outcome(limited("ulimit -n 100", &tailwater(&flags)));
    assert_eq!(code, Some(1), "{errors}");
    assert!(errors.contains("may open only 100 files") && errors.contains("LimitNOFILE"), "{errors}");
}
