//! Tests that a server can read back, replicate and back up everything that it accepts.

use std::net::TcpListener;
use std::time::{Duration, Instant};

use base64::Engine as _;
use tailwater_api::etcdserverpb as pb;
use tailwater_api::etcdserverpb::request_op::Request;
use tokio_stream::StreamExt;
use tonic::{Code, Status};

use crate::cluster::{Cluster, kill};
use crate::support::{Server, request};

const TOO_DEEP: &str = "tailwater: txns may be nested at most 40 levels deep";

/// Builds nested transactions. The innermost one puts `key`. If `key` is `None`, that transaction is empty, so there
/// are no key permissions to check.
fn nested(levels: usize, key: Option<&str>) -> pb::TxnRequest {
    let op = |request| vec![pb::RequestOp { request: Some(request) }];
    let put = |key: &str| Request::RequestPut(pb::PutRequest { key: key.to_owned().into(), ..Default::default() });
    let innermost = pb::TxnRequest { success: key.map(|key| op(put(key))).unwrap_or_default(), ..Default::default() };
    (1..levels)
        .fold(innermost, |inner, _| pb::TxnRequest { success: op(Request::RequestTxn(inner)), ..Default::default() })
}

/// Sends nested txns as JSON and returns the response body.
fn nested_json(server: &Server, levels: usize, key: &str) -> String {
    let key = base64::engine::general_purpose::STANDARD.encode(key);
    let put = format!(r#"{{"success":[{{"request_put":{{"key":"{key}"}}}}]}}"#);
    let txn = (1..levels).fold(put, |inner, _| format!(r#"{{"success":[{{"request_txn":{inner}}}]}}"#));
    request(server.port, "POST", "/v3/kv/txn", &format!("Content-Length: {}\r\n\r\n{txn}", txn.len())).body
}

fn assert_too_deep(status: &Status) {
    assert_eq!((status.code(), status.message()), (Code::InvalidArgument, TOO_DEEP));
}

#[tokio::test]
async fn a_deeply_nested_txn_is_applied_or_refused_and_the_server_starts_again() {
    let home = tempfile::tempdir().unwrap();
    let mut server = Server::start_in(home.path(), &[]);
    let mut kv = server.kv().await;
    kv.txn(nested(40, Some("grpc"))).await.unwrap();
    for levels in [41, 49, 50, 51, 52, 100, 200] {
        assert_too_deep(&kv.txn(nested(levels, Some("deep"))).await.unwrap_err());
        assert_too_deep(&kv.txn(nested(levels, None)).await.unwrap_err());
    }
    assert!(nested_json(&server, 40, "json").contains("\"succeeded\":true"));
    for levels in [41, 42, 43, 50, 100] {
        let refused = nested_json(&server, levels, "deep");
        assert!(refused.contains(TOO_DEEP), "{levels} levels: {refused}");
    }
    server.signal("KILL");
    server.wait();
    let server = Server::start_in(home.path(), &[]);
    let all = pb::RangeRequest { key: vec![0].into(), range_end: vec![0].into(), ..Default::default() };
    let kvs = server.kv().await.range(all).await.unwrap().into_inner().kvs;
    assert_eq!(kvs.iter().map(|kv| kv.key.as_ref()).collect::<Vec<_>>(), [&b"grpc"[..], b"json"]);
}

#[tokio::test]
async fn a_name_that_no_snapshot_can_hold_is_refused() {
    let server = Server::start(&[]);
    let mut auth = pb::auth_client::AuthClient::new(server.channel().await);
    let options = Some(tailwater_api::authpb::UserAddOptions { no_password: true });
    for (bytes, fits) in [(32_768, true), (32_769, false)] {
        let name = "n".repeat(bytes);
        let user = pb::AuthUserAddRequest { name: name.clone(), options, ..Default::default() };
        let role = pb::AuthRoleAddRequest { name };
        let answers = [auth.user_add(user).await.map(drop), auth.role_add(role).await.map(drop)];
        for answer in answers {
            assert_eq!(answer.map_err(|status| status.code()), if fits { Ok(()) } else { Err(Code::InvalidArgument) });
        }
    }
    let mut maintenance = pb::maintenance_client::MaintenanceClient::new(server.channel().await);
    let mut pieces = maintenance.snapshot(pb::SnapshotRequest {}).await.unwrap().into_inner();
    while let Some(piece) = pieces.next().await {
        piece.unwrap();
    }
}

#[test]
fn silent_peer_urls_delay_startup_by_one_timeout() {
    let silent: Vec<_> = (0..6).map(|_| TcpListener::bind("127.0.0.1:0").unwrap()).collect();
    let urls: Vec<_> = silent.iter().map(|listener| format!("http://{}", listener.local_addr().unwrap())).collect();
    let home = tempfile::tempdir().unwrap();
    let mut server = Server::start_in(home.path(), &[]);
    let add = serde_json::json!({ "peerURLs": urls, "isLearner": true }).to_string();
    let rest = format!("Content-Length: {}\r\n\r\n{add}", add.len());
    let added = request(server.port, "POST", "/v3/cluster/member/add", &rest);
    assert_eq!(added.status, 200, "{}", added.body);
    kill(&mut server);
    let begun = Instant::now();
    server.again(home.path().join("log2")).wait_ready();
    // Each URL times out after 5 s, so trying them in turn would take 30 s.
    assert!(begun.elapsed() < Duration::from_secs(20), "startup took {:?}", begun.elapsed());
}

#[tokio::test]
#[ignore = "needs a release build; `make acceptance` runs it"]
async fn three_members_store_a_value_of_100_mib() {
    let mut cluster = Cluster::new();
    let mut members = [0, 1, 2].map(|at| cluster.start(at, &["--max-request-bytes=209715200"]));
    members.iter_mut().for_each(Server::wait_ready);
    let put = pb::PutRequest { key: "big".into(), value: vec![0; 100 << 20].into(), ..Default::default() };
    let mut terms = Vec::new();
    for member in &members {
        terms.push(member.kv().await.put(put.clone()).await.unwrap().into_inner().header.unwrap().raft_term);
    }
    assert_eq!(terms, [terms[0]; 3], "the value caused an election");
}
