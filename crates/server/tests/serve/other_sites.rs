//! A page of another site has no effect at any kind of node or port, unless `--cors` allows that site.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;

use tailwater_api::etcdserverpb as pb;
use tailwater_testkit::{PATIENCE, free_port};

use crate::support::Server;

const PUT: &str = "POST /v3/kv/put";
const FOREIGN: &str = "Host: localhost\r\nOrigin: https://other.example\r\nContent-Type: text/plain";
const WEBSOCKET: &str = "Connection: upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\
                         Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==";
/// What a browser sends for a site that has pointed its name at the node.
const REBOUND: &str = "Host: other.example\r\nAccept-Language: en";
const REBOUND_ORIGIN: &str = "Origin: http://other.example";

/// Returns a member, a relay, a fanout and a gateway, and the peer ports of the first two.
fn start() -> ([Server; 4], [u16; 2]) {
    let peer_ports = [free_port(), free_port()];
    let [of_member, of_relay] = peer_ports.map(|port| format!("http://127.0.0.1:{port}"));
    let listen = |url| format!("--listen-peer-urls={url}");
    let advertise = format!("--initial-advertise-peer-urls={of_member}");
    let member = Server::start(&[&listen(&of_member), &advertise]);
    let below = |url, own: &[&str]| Server::start_bare(&[&[&*format!("--upstream={url}")], own].concat());
    let relay = below(&of_member, &["--roles=fanout", &listen(&of_relay)]);
    ([member, relay, below(&of_relay, &["--roles=fanout"]), below(&of_relay, &["--roles=gateway"])], peer_ports)
}

/// Returns the response's status. A POST request names the key `k`.
fn status(port: u16, start: &str, headers: &[&str]) -> u16 {
    let body = if start.starts_with("POST") { r#"{"key":"aw=="}"# } else { "" };
    let mut stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    let request =
        format!("{start} HTTP/1.1\r\n{}\r\nContent-Length: {}\r\n\r\n{body}", headers.join("\r\n"), body.len());
    stream.write_all(request.as_bytes()).unwrap();
    let line = BufReader::new(stream).lines().next().unwrap().unwrap();
    line.split(' ').nth(1).unwrap().parse().unwrap()
}

async fn grpc_put(node: &Server, origin: &str) -> Result<(), tonic::Code> {
    let mut call = tonic::Request::new(pb::PutRequest { key: "k".into(), ..Default::default() });
    call.metadata_mut().insert("origin", origin.parse().unwrap());
    node.kv().await.put(call).await.map(drop).map_err(|status| status.code())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_site_is_refused_by_default() {
    let (nodes, peer_ports) = start();
    for node in &nodes {
        for headers in [&[FOREIGN][..], &["Host: localhost", "Origin: null"], &[REBOUND, REBOUND_ORIGIN]] {
            assert_eq!(status(node.port, PUT, headers), 403, "{headers:?}");
            assert_eq!(status(node.port, "GET /v3/watch", &[headers, &[WEBSOCKET]].concat()), 403, "{headers:?}");
        }
        assert_eq!(grpc_put(node, "https://other.example").await, Err(tonic::Code::PermissionDenied));
        for start in ["GET /status", "GET /status/members/1", "GET /ui/events", "GET /metrics"] {
            for port in [node.port, node.metrics_port] {
                assert_eq!([FOREIGN, REBOUND].map(|headers| status(port, start, &[headers])), [403; 2], "{start}");
            }
        }
    }
    for port in peer_ports {
        assert_eq!(status(port, "POST /tailwater.write.v1.WritePlane/Exchange", &[FOREIGN]), 403);
        assert_eq!(status(port, "GET /members", &[REBOUND]), 403);
    }
    assert_eq!(nodes[0].command("get k").unwrap(), "");
}

#[test]
fn own_pages_and_programs_need_no_flag() {
    let (nodes, _) = start();
    for node in &nodes {
        for headers in [
            ["Host: localhost:1", "Origin: http://localhost:1\r\nAccept-Language: en"],
            ["Host: upstream", "Origin: https://proxy.example\r\nSec-Fetch-Site: same-origin"],
            ["Host: any.example", "User-Agent: curl"],
        ] {
            assert_eq!([PUT, "GET /status"].map(|start| status(node.port, start, &headers)), [200; 2], "{headers:?}");
        }
        let of_library = ["Host: any.example:1", "Origin: http://any.example:1", WEBSOCKET];
        assert_eq!(status(node.port, "GET /v3/watch", &of_library), 101);
    }
    let named = Server::start(&["--advertise-client-urls=http://other.example:2379"]);
    assert_eq!(status(named.port, PUT, &[REBOUND, REBOUND_ORIGIN]), 200);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_node_that_a_page_calls_needs_the_flag() {
    let member = Server::start(&[]);
    let upstream = member.arguments[4].replace("listen-peer-urls", "upstream");
    for cors in ["--cors=*", "--cors=https://other.example"] {
        let gateway = Server::start_bare(&["--roles=gateway", &upstream, cors]);
        assert_eq!(status(gateway.port, PUT, &[FOREIGN]), 200);
        assert_eq!(status(gateway.port, "GET /v3/watch", &[FOREIGN, WEBSOCKET]), 101);
        assert_eq!(grpc_put(&gateway, "https://other.example").await, Ok(()));
    }
}
