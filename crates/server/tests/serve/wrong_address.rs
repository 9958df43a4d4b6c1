//! An advertised URL leads to someone else, as `localhost` does on another machine.

use tailwater_testkit::{free_port, wait_until};

use crate::support::{Server, get};

fn url(server: &Server) -> String {
    format!("http://127.0.0.1:{}", server.port)
}

fn peer(member: &Server) -> &str {
    member.arguments.iter().rev().find_map(|flag| flag.strip_prefix("--listen-peer-urls=")).unwrap()
}

fn follower(member: &Server, flags: &[&str]) -> Server {
    Server::start_bare(&[&[&*format!("--upstream={}", peer(member))], flags].concat())
}

#[test]
fn nothing_goes_to_another_cluster_at_a_client_url() {
    let other = Server::start(&[]);
    let member = Server::start(&[&format!("--advertise-client-urls={}", url(&other))]);
    let fanout = follower(&member, &["--roles=fanout"]);
    let mut gateway = follower(&member, &["--roles=gateway"]);
    let problem = format!("another cluster answers at {}", url(&other));
    gateway.wait_for(&problem);
    gateway.command("put key 1").unwrap();
    assert_eq!([&member, &other].map(|it| it.command("get key").unwrap()), ["key\n1\n", ""]);
    assert!(gateway.command("status").unwrap().contains(&problem));
    let status = fanout.command("status").unwrap();
    assert!(status.contains("another cluster answers at its client URL") && !status.contains("no answer"), "{status}");
    fanout.command("defrag --cluster --command-timeout=1m").unwrap();
    assert_eq!([&member, &other].map(|it| it.log().contains("finished defragment")), [true, false]);
}

/// URLs are tried in sorted order, so 127.0.0.2 comes last.
#[test]
fn a_gateway_uses_the_client_url_that_leads_to_the_replica() {
    let (other, closed) = (Server::start(&[]), free_port());
    let own = format!("http://127.0.0.2:{}", free_port());
    let member = Server::start(&[
        &format!("--listen-client-urls={own}"),
        &format!("--advertise-client-urls={own},{},http://127.0.0.1:{closed}", url(&other)),
    ]);
    let gateway = follower(&member, &["--roles=gateway"]);
    gateway.command("put key 1").unwrap();
    assert_eq!([&gateway, &other].map(|it| it.command("get key").unwrap()), ["key\n1\n", ""]);
    assert!(!get(gateway.port, "/status").body.contains("answers at"));
}

#[test]
fn a_node_never_forwards_to_itself() {
    for (kind, who) in [("--roles=gateway", "a gateway"), ("--prefixes=other", "this node itself")] {
        let port = free_port();
        let [listens, advertises] =
            ["listen", "advertise"].map(|it| format!("--{it}-client-urls=http://127.0.0.1:{port}"));
        let member = Server::start(&[&advertises]);
        let _fanout = follower(&member, &["--roles=fanout"]);
        let mut node = follower(&member, &["--roles=fanout", kind, &listens, &advertises]);
        node.port = port;
        node.wait_for(&format!("{who} answers at {}", url(&node)));
        node.command("put key 1").unwrap();
        assert_eq!(node.command("get key").unwrap(), "key\n1\n");
    }
}

/// Both members have the same flags, and so the same IDs. 127.0.0.2 stands for the machine of the right one, and
/// another port of 127.0.0.1 for a tunnel to it.
#[test]
fn nothing_goes_to_a_cluster_with_the_same_ids_and_urls() {
    for host in ["127.0.0.2", "127.0.0.1"] {
        beside_a_twin(host);
    }
}

fn beside_a_twin(host: &str) {
    let twin = Server::start(&[]);
    twin.signal("STOP");
    let member = Server::start(&[
        &format!("--advertise-client-urls={}", url(&twin)),
        &format!("--initial-advertise-peer-urls={}", peer(&twin)),
        &format!("--listen-peer-urls=http://{host}:{}", free_port()),
    ]);
    twin.signal("CONT");
    let fanout = follower(&member, &["--roles=fanout"]);
    let mut gateway = follower(&member, &["--roles=gateway"]);
    gateway.wait_for("another cluster answers at");
    fanout.command("put a 1").unwrap();
    gateway.command("put b 1").unwrap();
    assert_eq!([&member, &twin].map(|it| it.command("get a z").unwrap()), ["a\n1\nb\n1\n", ""]);
    assert!(get(fanout.port, "/status").body.contains(&format!("advertises the peer URL {}", peer(&twin))));
    assert!(member.command("status").unwrap().contains("another cluster with the same IDs"));
    for line in ["user add root:secret", "auth enable"] {
        twin.command(line).unwrap();
    }
    member.command("defrag --cluster --command-timeout=1m").unwrap();
    assert_eq!([&member, &twin].map(|it| it.log().contains("finished defragment")), [true, false]);
}

#[test]
fn replicas_may_share_one_address() {
    let member = Server::start(&["--roles=consensus"]);
    let first = follower(&member, &["--roles=fanout"]);
    let _second = follower(&member, &["--roles=fanout", &format!("--advertise-client-urls={}", url(&first))]);
    let gateway = follower(&member, &["--roles=gateway"]);
    wait_until("both are used", || gateway.metric("tailwater_gateway_replicas{state=\"ready\"}") == 2.0);
    gateway.command("put key 1").unwrap();
    assert!(!gateway.command("status").unwrap().contains("answers at"));
}
