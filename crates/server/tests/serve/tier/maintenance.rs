//! Tests maintenance of members that have no client port.

use super::*;

fn statuses(server: &Server) -> Vec<serde_json::Value> {
    let all = server.command("endpoint status --cluster -w json").unwrap();
    let all: Vec<serde_json::Value> = serde_json::from_str(&all).unwrap();
    all.into_iter().map(|one| one["Status"].clone()).collect()
}

fn defragmentations(members: &Members) -> Vec<usize> {
    members.servers.iter().map(|member| member.log().matches("finished defragment").count()).collect()
}

#[test]
fn maintenance_reaches_each_member_through_a_gateway_and_a_relay() {
    let mut members = Members::start(3);
    let peer = format!("http://127.0.0.1:{}", free_port());
    let listens = [format!("--listen-peer-urls={peer}"), format!("--initial-advertise-peer-urls={peer}")];
    let mut relay = members.fanout("relay", &[&listens[0], &listens[1]]);
    relay.wait_ready();
    let mut behind = fanout(members.home.path(), "behind", &peer, &[]);
    behind.wait_ready();
    let gateway = Server::start_bare(&["--roles=gateway", &format!("--upstream={}", members.urls())]);
    let revision = relay.revision_of("put key value");
    for (round, node) in [&relay, &behind, &gateway].into_iter().enumerate() {
        node.command("defrag --command-timeout=1m").unwrap();
        let said = node.command("defrag --cluster --command-timeout=1m").unwrap();
        assert!((0..3).all(|at| said.contains(&format!("member[{}]", members.url(at)))), "{said}");
        assert_eq!(defragmentations(&members), [2 * round + 2; 3]);

        let hashes = node.command(&format!("endpoint hashkv --cluster --rev={revision}")).unwrap();
        let hashes: Vec<_> = hashes.lines().map(|line| line.split_once(", ").unwrap().1).collect();
        assert_eq!(hashes, [hashes[0]; 3]);
        node.command("endpoint health --cluster").unwrap();

        let before = statuses(node);
        let id = |status: &serde_json::Value| status["header"]["member_id"].as_u64().unwrap();
        let follower = before.iter().find(|status| status["leader"] != id(status)).map(id).unwrap();
        node.command(&format!("move-leader {follower:x}")).unwrap();
        tailwater_testkit::wait_until("it leads", || statuses(node).iter().all(|status| status["leader"] == follower));
    }

    let all = relay.command("endpoint status --cluster").unwrap();
    let follower = all.lines().find(|line| !line.contains("true")).unwrap();
    let lost = (0..3).find(|at| follower.starts_with(&format!("{},", members.url(*at)))).unwrap();
    members.kill(lost);
    for line in ["defrag --command-timeout=1m", "defrag --cluster --command-timeout=1m", "endpoint status --cluster"] {
        let said = eventually_fails(&relay, line);
        assert!(said.contains("doesn't answer") && said.contains(&members.url(lost)), "{line}: {said}");
    }
}

/// The node may have followed the lost member, and be unready for a moment.
fn eventually_fails(node: &Server, line: &str) -> String {
    tailwater_testkit::wait_until("the node serves", || node.command("get key").is_ok());
    node.command(line).unwrap_err()
}
