//! Clients of a fanout need to know nothing about the members behind it.

use serde_json::{Value, json};
use tailwater_testkit::wait_until;

use super::*;
use crate::support::request;

fn call(node: &Server, path: &str) -> Value {
    let body = request(node.port, "POST", &format!("/v3/{path}"), "").body;
    serde_json::from_str(body.lines().find(|line| line.starts_with('{')).unwrap()).unwrap()
}

#[test]
fn the_member_list_has_a_url_that_serves_and_the_status_has_the_members_quota() {
    // This member advertises a client port, which refuses all calls.
    let member = Server::start(&["--roles=consensus", "--quota-backend-bytes=8589934592"]);
    let upstream = member.arguments[4].replace("listen-peer-urls", "upstream");
    let peer = format!("http://127.0.0.1:{}", free_port());
    let relay = Server::start_bare(&["--roles=fanout", &upstream, &format!("--listen-peer-urls={peer}")]);
    let leaf = Server::start_bare(&["--roles=fanout", &format!("--upstream={peer}")]);
    let gateway = Server::start_bare(&["--roles=gateway", &upstream]);
    for node in [&relay, &leaf, &gateway] {
        let own = format!("http://127.0.0.1:{}", node.port);
        assert_eq!(call(node, "cluster/member/list")["members"][0]["clientURLs"], json!([own]));
        assert!(!node.command("member list").unwrap().contains(&own));
        assert_eq!(call(node, "maintenance/status")["dbSizeQuota"], "8589934592");
    }
    assert_eq!(leaf.metric("etcd_server_quota_backend_bytes"), 8_589_934_592.0);
}

#[test]
fn a_fanout_follows_another_member_until_its_upstream_is_back() {
    let mut members = Members::start(3);
    let mut node = fanout(members.home.path(), "fanout", &members.url(0), &[]);
    node.wait_ready();
    let source = || serde_json::from_str::<Value>(&get(node.port, "/status").body).unwrap()["node"]["path"].clone();
    let source = || source().as_array().unwrap().iter().nth_back(1).cloned();
    let upstream = source();
    members.kill(0);
    wait_until("it serves from another member", || source() != upstream && node.command("put key 1").is_ok());
    assert_eq!(node.command("get key").unwrap(), "key\n1\n");
    assert!(node.log().contains("no upstream answers"));
    members.restart(0, &[]);
    wait_until("it returns", || source() == upstream);
}

#[test]
fn a_fanout_that_has_fallen_back_leaves_only_if_most_upstreams_name_another_cluster() {
    let mut members = Members::start(5);
    let two_upstreams = format!("{},{}", members.url(0), members.url(1));
    let mut staying = fanout(members.home.path(), "staying", &two_upstreams, &[]);
    let mut leaving = fanout(members.home.path(), "leaving", &members.url(1), &[]);
    staying.wait_ready();
    leaving.wait_ready();
    members.kill(0);
    members.kill(1);
    for node in [&staying, &leaving] {
        wait_until("it falls back", || node.log().contains("no upstream answers") && node.command("put old 1").is_ok());
    }
    let other =
        Members { home: tempfile::tempdir().unwrap(), peer_ports: vec![members.peer_ports[1]], servers: Vec::new() };
    let _other = other.spawn(0, &[]);
    wait_until("it follows the other cluster", || leaving.command("get old").is_ok_and(|found| found.is_empty()));
    staying.wait_for("another cluster answers at some");
    wait_until("it serves its own cluster", || staying.command("get old").is_ok_and(|found| found == "old\n1\n"));
}
