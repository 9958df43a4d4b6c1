//! A fanout that is copying the state keeps its clients' backoff short.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use tailwater_testkit::wait_until;
use tower::ServiceExt as _;

use super::*;

const EMPTY_SETTINGS: [u8; 9] = [0, 0, 0, 4, 0, 0, 0, 0, 0];
const GOAWAY: u8 = 7;

/// Connects as a gRPC client does, and returns the first two frame heads that it gets. `None` means that it was closed.
fn handshake(node: &Server) -> Option<[u8; 18]> {
    let mut stream = TcpStream::connect(("127.0.0.1", node.port)).unwrap();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    stream.write_all(&[&b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..], &EMPTY_SETTINGS].concat()).ok()?;
    let mut heads = [0; 18];
    stream.read_exact(&mut heads).ok().map(|()| heads)
}

async fn probe_over_http2(node: &Server) -> u16 {
    let request = http::Request::get("/livez").body(tonic::body::Body::empty()).unwrap();
    node.channel().await.oneshot(request).await.unwrap().status().as_u16()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copying_fanout_ends_the_backoff_of_waiting_clients_and_sends_others_on() {
    let member = Server::start(&["--transfer-rate-bytes=1MiB"]);
    let mut kv = member.kv().await;
    for number in 0..60 {
        kv.put(put(&number.to_string(), &"v".repeat(1 << 20))).await.unwrap();
    }
    let home = tempfile::tempdir().unwrap();
    let mut node = fanout(home.path(), "copying", &member.arguments[4].replace("--listen-peer-urls=", ""), &[]);
    node.wait_for("transferring the state");
    let is_sent_away = |heads: [u8; 18]| heads[..9] == EMPTY_SETTINGS && heads[12] == GOAWAY;
    wait_until("a client gets SETTINGS and GOAWAY", || handshake(&node).is_some_and(is_sent_away));
    wait_until("a client is closed, and so tries its next endpoint", || handshake(&node).is_none());
    assert_eq!([get(node.port, "/livez").status, get(node.port, "/readyz").status], [200, 503]);
    assert_eq!(probe_over_http2(&node).await, 200);
    let refused = node.kv().await.range(range("0")).await.unwrap_err();
    assert!(std::error::Error::source(&refused).is_some(), "the connection must fail, not only the call: {refused}");
}
