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

fn is_undecided(node: &Server) -> bool {
    node.command("put refused 1").is_err_and(|error| error.contains("--upstream now leads to another cluster"))
}

#[test]
fn a_node_whose_upstreams_name_another_cluster_refuses_calls_while_its_own_runs() {
    let mut members = Members::start(5);
    let two_upstreams = format!("{},{}", members.url(0), members.url(1));
    let mut staying = fanout(members.home.path(), "staying", &two_upstreams, &[]);
    let [mut undecided, mut restarted] =
        ["undecided", "restarted"].map(|name| fanout(members.home.path(), name, &members.url(1), &[]));
    [&mut staying, &mut undecided, &mut restarted].into_iter().for_each(Server::wait_ready);
    let gateway =
        Server::start_bare(&["--roles=gateway", &format!("--upstream={}", members.url(1)), TIMES[0], TIMES[1]]);
    let of_all =
        Server::start_bare(&["--roles=gateway", &format!("--upstream={}", members.urls()), TIMES[0], TIMES[1]]);
    members.kill(0);
    members.kill(1);
    for node in [&staying, &undecided, &restarted] {
        wait_until("it falls back", || node.log().contains("no upstream answers") && node.command("put old 1").is_ok());
    }
    let has_old_key = |node: &Server| node.command("get old").is_ok_and(|found| found == "old\n1\n");
    let other =
        Members { home: tempfile::tempdir().unwrap(), peer_ports: vec![members.peer_ports[1]], servers: Vec::new() };
    let other_member = other.spawn(0, &[]);
    for node in [&undecided, &restarted, &gateway] {
        wait_until("it refuses calls", || is_undecided(node));
        assert_eq!(get(node.port, "/readyz").status, 503);
        assert!(get(node.port, "/status").body.contains("other-cluster"));
    }
    // One of two addresses doesn't decide anything.
    staying.wait_for("another cluster answers at some");
    wait_until("it serves its own cluster", || has_old_key(&staying));

    // A gateway that gives up does so after two checks.
    std::thread::sleep(Duration::from_secs(5));
    restarted.signal("TERM");
    restarted.wait();
    let restarted = restarted.again(members.home.path().join("again.log"));
    wait_until("a restart follows --upstream", || restarted.command("get old").is_ok_and(|found| found.is_empty()));
    assert_eq!(restarted.command("get refused").unwrap(), "");
    drop((restarted, other_member));
    for node in [&undecided, &gateway] {
        wait_until("it serves its own cluster again", || has_old_key(node));
    }
    wait_until("a gateway that names all members has stayed", || has_old_key(&of_all));
}
