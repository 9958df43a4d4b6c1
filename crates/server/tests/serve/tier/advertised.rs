//! With `--advertise-tier`, or if the members serve no clients, clients that take their endpoints from the member list stay on the fanouts or gateways.

use std::collections::BTreeSet;

use serde_json::Value;
use tailwater_testkit::wait_until;

use super::*;
use crate::support::request;

const FLAG: &str = "--advertise-tier";

/// Asks on a new connection, as a new client does. Returns `None` if the node refuses.
fn try_listed(node: &Server) -> Option<BTreeSet<String>> {
    let body = request(node.port, "POST", "/v3/cluster/member/list", "").body;
    let list: Value = serde_json::from_str(body.lines().find(|line| line.starts_with('{')).unwrap()).unwrap();
    let urls = list["members"].as_array()?.iter().filter_map(|member| member["clientURLs"].as_array()).flatten();
    Some(urls.map(|url| url.as_str().unwrap().to_owned()).collect())
}

fn listed(node: &Server) -> BTreeSet<String> {
    try_listed(node).unwrap()
}

fn urls<'a>(nodes: impl IntoIterator<Item = &'a Server>) -> BTreeSet<String> {
    nodes.into_iter().map(|node| format!("http://127.0.0.1:{}", node.port)).collect()
}

fn below(member: &Server, flags: &[&str]) -> Server {
    Server::start_bare(&[&[&*member.arguments[4].replace("listen-peer-urls", "upstream")], flags].concat())
}

#[test]
fn a_node_lists_only_ready_nodes_with_its_roles_its_prefixes_and_the_flag() {
    let member = Server::start(&[]);
    let pair = |flags: &[&str]| [below(&member, flags), below(&member, flags)];
    let mut whole = pair(&["--roles=fanout", FLAG]);
    let partial = pair(&["--roles=fanout", "--prefixes=/a/", FLAG]);
    let gateways = pair(&["--roles=gateway", FLAG]);
    let plain = below(&member, &["--roles=fanout"]);
    for tier in [&whole, &partial, &gateways] {
        wait_until("both list each other", || tier.iter().all(|node| listed(node) == urls(tier)));
        assert!(tier[0].command("member list").unwrap().contains(&format!(":{}", member.port)));
    }
    assert_eq!(listed(&plain), urls([&member]));
    assert_eq!(listed(&member), urls([&member]));

    whole[1].signal("STOP");
    wait_until("the frozen fanout isn't listed", || listed(&whole[0]) == urls([&whole[0]]));
    assert!(whole[0].log().contains(&format!("{}: ", whole[1].port)), "the reason is logged");
    whole[1].signal("CONT");
    wait_until("it is listed again", || listed(&whole[0]) == urls(&whole));

    // Its neighbors still remember the address.
    whole[1].signal("KILL");
    whole[1].wait();
    whole[1].arguments.push("--prefixes=/a/".into());
    let home = tempfile::tempdir().unwrap();
    whole[1] = whole[1].again(home.path().join("log"));
    whole[1].wait_ready();
    wait_until("it has changed its tier", || listed(&partial[0]).len() == 3);
    wait_until("its old tier doesn't list it", || listed(&whole[0]) == urls([&whole[0]]));
}

#[test]
fn the_list_is_short_and_varies_by_client() {
    let member = Server::start(&["--roles=consensus"]);
    let fanouts: Vec<_> = (0..5).map(|_| below(&member, &["--roles=fanout", FLAG])).collect();
    let mut seen = BTreeSet::new();
    wait_until("each fanout was in some client's list", || {
        let list = listed(&fanouts[0]);
        assert!(list.len() <= 3 && list.is_superset(&urls([&fanouts[0]])), "{list:?}");
        seen.extend(list);
        seen == urls(&fanouts)
    });
}

/// `etcdctl endpoint health --cluster` asks each URL in the list, and must not call a dead member healthy.
#[test]
fn members_without_clients_share_the_tiers_urls_while_they_run() {
    const NOWHERE: &str = "http://255.255.255.255:2379";
    let mut members = Members::start(3);
    let upstream = format!("--upstream={}", members.urls());
    let tiers =
        ["--roles=fanout", "--roles=gateway"].map(|role| [(); 2].map(|()| Server::start_bare(&[role, &upstream])));
    let all_list = |more: &[&str]| {
        tiers.iter().all(|tier| {
            let expected: BTreeSet<_> = urls(tier).into_iter().chain(more.iter().map(|&url| url.to_owned())).collect();
            tier.iter().all(|node| try_listed(node).as_ref() == Some(&expected))
        })
    };
    wait_until("each node lists its tier", || all_list(&[]));
    members.kill(2);
    wait_until("the dead member leads nowhere", || all_list(&[NOWHERE]));
    members.restart(2, &[]);
    wait_until("it has a share again", || all_list(&[]));
}

#[test]
fn neighbors_get_the_first_url_in_the_flag_and_no_client_gets_a_unix_socket() {
    const BALANCER: &str = "http://127.0.0.1:1";
    let (member, home) = (Server::start(&[]), tempfile::tempdir().unwrap());
    let fanouts = ["a", "b"].map(|name| {
        let mut node = below(&member, &["--roles=fanout", FLAG]);
        node.signal("KILL");
        node.wait();
        node.arguments.push(format!("--advertise-client-urls=unix:///s,http://127.0.0.1:{},{BALANCER}", node.port));
        let mut node = node.again(home.path().join(name));
        node.wait_ready();
        node
    });
    let expected = urls(&fanouts).into_iter().chain([BALANCER.to_owned()]).collect();
    wait_until("both list each other", || fanouts.iter().all(|node| listed(node) == expected));
}

#[test]
fn the_flag_is_refused_on_a_member_and_with_an_unspecified_address() {
    let fanout = "--roles=fanout --upstream=http://127.0.0.1:1 --advertise-client-urls=http://0.0.0.0:1";
    for (flags, reason) in
        [("--roles=member", "is for fanouts and gateways only"), (fanout, "would give http://0.0.0.0:1")]
    {
        let (code, log) = outcome(tailwater(&[&["serve", FLAG], &flags.split(' ').collect::<Vec<_>>()[..]].concat()));
        assert!(code != Some(0) && log.contains(reason), "{log}");
    }
}
