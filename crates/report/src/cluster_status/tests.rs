use tailwater_testkit::time_limit;

use super::asker::named;
use super::table::{render, render_cells};
use super::*;

fn node(id: &str, path: &[&str], revision: i64) -> Node {
    Node {
        id: id.into(),
        name: format!("n{id}"),
        ready: true,
        revision,
        path: path.iter().map(|&id| id.to_owned()).collect(),
        client_urls: vec![format!("http://c:{id}")],
        cluster_id: "7".into(),
        ..Default::default()
    }
}

fn member(id: &str) -> MemberStatus {
    MemberStatus { id: id.into(), name: format!("n{id}"), ..Default::default() }
}

fn answers() -> BTreeMap<String, Status> {
    let members = vec![member("1"), member("2")];
    let status = |node: Node, readers: Vec<Node>, leader: &str, term| {
        let (members, leader) = (members.clone(), leader.into());
        (node.id.clone(), Status { node, readers, members, leader, term, ..Status::default() })
    };
    let slow = SlowStream {
        peer: "10.0.0.9:77".into(),
        range_start: "/a/".into(),
        range_end: "/a0".into(),
        backlog_revisions: 12,
        held_bytes: 2048,
    };
    let mut leaf = node("b", &["1", "a", "b"], 8);
    leaf.load = NodeLoad { held_bytes_max: 1 << 28, slowest: vec![slow], ..Default::default() };
    BTreeMap::from([
        // Node 1 has not seen the new term yet.
        status(node("1", &["1"], 9), vec![node("a", &[], 9)], "2", 3),
        status(node("a", &["1", "a"], 9), vec![node("b", &[], 8), node("c", &[], 5)], "1", 4),
        status(leaf, Vec::new(), "1", 4),
    ])
}

#[test]
fn nodes_are_listed_under_their_source() {
    let cluster_status = compose(&answers(), Vec::new(), Vec::new());
    let tree: Vec<(&str, usize, bool, i64)> = cluster_status
        .nodes
        .iter()
        .map(|listed_node| {
            (listed_node.node.id.as_str(), listed_node.depth, listed_node.answered, listed_node.lag_revisions)
        })
        .collect();
    // Member 2 and fanout c did not respond, but other nodes report them.
    let expected = [("1", 0, true, 0), ("a", 1, true, 0), ("b", 2, true, 1), ("c", 2, false, 4), ("2", 0, false, 9)];
    assert_eq!(tree, expected);
    assert_eq!((cluster_status.leader.as_str(), cluster_status.term, cluster_status.revision), ("1", 4, 9));
    assert!(cluster_status.nodes[0].is_leader && !cluster_status.nodes[4].is_leader);
}

#[test]
fn a_fanout_that_keeps_its_old_keys_does_not_describe_the_cluster() {
    let mut answers = answers();
    let keeping = answers.get_mut("b").expect("it has answered");
    let kept = Problem { kind: "empty-cluster".into(), ..Problem::default() };
    keeping.node = Node { problems: vec![kept.into()], ..node("b", &[], 70) };
    keeping.members.push(member("gone"));
    let cluster_status = compose(&answers, Vec::new(), Vec::new());
    assert_eq!(cluster_status.revision, 9);
    assert!(cluster_status.nodes.iter().all(|it| it.node.id != "gone" && it.lag_revisions >= 0));
    answers.retain(|id, _| id == "b");
    assert_eq!(compose(&answers, Vec::new(), Vec::new()).revision, 70, "no node knows better");
}

#[test]
fn the_table_names_the_kinds_of_nodes_and_json_their_roles() {
    for (roles, is_member, peer_urls, word) in [
        ("consensus,fanout,gateway", true, 1, "member"),
        ("consensus", true, 1, "member-without-clients"),
        ("fanout,gateway", false, 0, "fanout"),
        ("fanout,gateway", false, 1, "relay"),
        ("gateway", false, 0, "gateway"),
    ] {
        let roles: Vec<_> = roles.split(',').map(str::to_owned).collect();
        let node = Node { roles: roles.clone(), peer_urls: vec!["http://p:1".into(); peer_urls], ..node("1", &[], 1) };
        let nodes = vec![ListedNode { node, is_member, answered: true, ..ListedNode::default() }];
        let cluster_status = ClusterStatus { nodes, ..ClusterStatus::default() };
        assert_eq!(render(&cluster_status).lines().last().and_then(|row| row.split_whitespace().nth(2)), Some(word));
        assert_eq!(serde_json::json!(cluster_status)["nodes"][0]["node"]["roles"], serde_json::json!(roles));
    }
}

/// A gateway has no revision, so it can't lag.
#[test]
fn a_gateway_without_a_store_has_no_lag() {
    let mut answers = answers();
    let gateway = Node { roles: vec!["gateway".into()], ..node("g", &["g"], 0) };
    answers.insert("g".into(), Status { node: gateway, ..Default::default() });
    let cluster_status = compose(&answers, Vec::new(), Vec::new());
    let found = cluster_status.nodes.iter().find(|listed_node| listed_node.node.id == "g").expect("it answered");
    assert_eq!((found.state(), found.lag_revisions), ("ready", 0));
}

#[test]
fn reported_nodes_are_queried_at_their_preferred_urls() {
    let mut status = answers()["1"].clone();
    status.members[1].peer_urls = vec!["http://p:2".into()];
    status.members[1].client_urls = vec!["http://c:2".into()];
    let [client, peer] = [Door::Client("http://c:2".into()), Door::Peer("http://p:2".into())];
    let found: Vec<_> = named(&status, Reach::All, &asking(false)).collect();
    assert_eq!(found[0], ("a".into(), vec![Door::Client("http://c:a".into())]));
    assert_eq!(found[2], ("2".into(), vec![client.clone(), peer.clone()]));
    assert_eq!(named(&status, Reach::All, &asking(true)).nth(2), Some(("2".into(), vec![peer, client])));
}

fn asking(prefers_peers: bool) -> Asking {
    let link = LinkConfig::default();
    Asking {
        clients: link.clone(),
        peers: link,
        prefers_peers,
        patience: Duration::from_millis(100),
        patience_in_all: Duration::from_millis(300),
        nodes_max: 8,
    }
}

#[tokio::test]
async fn timed_unresponsive_node_times_out() {
    // This listener accepts connections but never responds.
    let silent = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
    let url = format!("http://{}", silent.local_addr().expect("bound"));
    let mut own = answers()["1"].clone();
    own.members[1].client_urls = vec![url; 8];
    let begun = Instant::now();
    let cluster_status = ask_all(Vec::new(), Some(own), Vec::new(), &asking(true)).await;
    assert!(begun.elapsed() < time_limit(Duration::from_millis(700)), "{:?}", begun.elapsed());
    let answered: Vec<_> =
        cluster_status.nodes.iter().map(|listed_node| (&*listed_node.node.id, listed_node.answered)).collect();
    assert_eq!(answered, [("1", true), ("a", false), ("2", false)]);
}

#[tokio::test]
async fn unreported_node_is_remembered_for_a_while() {
    let (mut lately, begun) = (Lately::default(), Instant::now());
    lately.note(&compose(&answers(), Vec::new(), Vec::new()), begun);
    // Every node reports the members, but a fanout is reported only by its source.
    let remembered = |lately: &Lately| lately.nodes().into_iter().map(|node| node.id).collect::<Vec<_>>();
    assert_eq!(remembered(&lately), ["a", "b", "c"]);
    // The source of b and c is gone.
    let left = BTreeMap::from([("1".to_owned(), Status { readers: Vec::new(), ..answers()["1"].clone() })]);
    let cluster_status = compose(&left, lately.nodes(), Vec::new());
    let shown: Vec<_> =
        cluster_status.nodes.iter().map(|listed_node| (&*listed_node.node.id, listed_node.state())).collect();
    let silent = "no answer";
    assert_eq!(shown, [("1", "ready"), ("a", silent), ("b", silent), ("2", silent), ("c", silent)]);
    // Appearing only as a remembered node doesn't extend a node's expiry.
    lately.note(&cluster_status, begun + LATELY / 2);
    assert_eq!(remembered(&lately).len(), 3);
    lately.note(&cluster_status, begun + LATELY);
    assert!(remembered(&lately).is_empty());
}

#[test]
fn watchers_of_a_prefix_are_summed_over_nodes() {
    let load = |prefix: &'static str, watchers| PrefixLoad { prefix: prefix.into(), watchers };
    let mut answers = answers();
    answers.get_mut("1").expect("a member").node.load.prefixes = vec![load("/a/", 5), load("/b/", 4)];
    answers.get_mut("b").expect("a leaf").node.load.prefixes = vec![load("/b/", 3), load("/c/", 1)];
    assert_eq!(compose(&answers, Vec::new(), Vec::new()).prefixes(2), [load("/b/", 7), load("/a/", 5)]);
}

#[test]
fn table_shows_when_the_leader_was_elected() {
    let mut cluster_status = compose(&answers(), Vec::new(), Vec::new());
    cluster_status.term = 1_790_000_000 << 20 | 77;
    assert!(render(&cluster_status).starts_with("cluster 7, leader n1 since 2026-09-21 14:13:20 UTC, revision 9\n"));
}

/// Builds responses from a cluster in which member 2 has diverged, with a higher term and revision, and has stopped
/// serving. Both members report the conflict.
fn answers_with_one_quarantined() -> BTreeMap<String, Status> {
    let mut answers = answers();
    let rejection = Rejected {
        id: "2".into(),
        name: "n2".into(),
        kind: crate::rejected::OTHER_DATA.into(),
        reason: "why\x1b[2J".into(),
        position: 50,
        other_id: "1".into(),
        other_name: "n1".into(),
        other_position: 9,
        other_goes_on: true,
        since: 1_790_000_000,
    };
    let quarantined =
        Status { node: node("2", &["2"], 70), term: 99, turned_away: vec![rejection.clone()], ..answers["1"].clone() };
    let quarantined = Status { readers: Vec::new(), leader: String::new(), ..quarantined };
    answers.insert("2".into(), quarantined);
    let later = Rejected { since: rejection.since + 1, ..rejection };
    answers.get_mut("1").expect("a member").turned_away = vec![later];
    answers
}

#[test]
fn a_quarantined_member_does_not_speak_for_the_cluster() {
    let cluster_status = compose(&answers_with_one_quarantined(), Vec::new(), Vec::new());
    assert_eq!((cluster_status.leader.as_str(), cluster_status.term, cluster_status.revision), ("1", 4, 9));
    let quarantined =
        cluster_status.nodes.iter().find(|listed_node| listed_node.node.id == "2").expect("it is a member");
    assert_eq!((quarantined.state(), quarantined.lag_revisions), ("aside", 0));
    let told: Vec<_> = cluster_status.turned_away.iter().map(|rejection| (&*rejection.name, rejection.since)).collect();
    assert_eq!(told, [("n2", 1_790_000_000)], "it is named once, as it was noticed first");
}

#[test]
fn the_table_begins_with_rejected_nodes() {
    let text = render(&compose(&answers_with_one_quarantined(), Vec::new(), Vec::new()));
    let lines: Vec<&str> = text.lines().collect();
    let sides = "It is at position 50, and n1 at 9. The side with n1 keeps serving. Since 2026-09-21 14:13:20 UTC.";
    assert_eq!(lines[2], format!("n2 (2): why\\u001b[2J. {sides}"), "text of other nodes can't steer the terminal");
    assert_eq!(lines[3], "  See \"A disk came back or was lost\" in the runbook");
    assert!(lines[5].starts_with("nc: this node doesn't answer") && lines[11].starts_with("NODE"), "{text}");
}

#[test]
fn the_table_shows_the_tree_and_slow_streams() {
    let errors = vec![Unanswered { endpoint: "http://c:c".into(), reason: "refused".into() }];
    let text = render(&compose(&answers(), Vec::new(), errors));
    let lines: Vec<&str> = text.lines().collect();
    assert_eq!(lines[0], "cluster 7, leader n1, term 4, revision 9");
    assert_eq!(lines[2], "n2: this member doesn't answer");
    assert!(lines[3].starts_with("  start it") && lines[3].ends_with("\"Replace a member\" in the runbook"), "{text}");
    assert_eq!(lines[5], "nc: this node doesn't answer");
    let lines = &lines[9..];
    assert!(lines[2].starts_with("NODE"), "{text}");
    assert!(lines[3].starts_with("n1 ") && lines[3].contains("leader"), "{text}");
    assert!(lines[4].starts_with("└ na"), "{text}");
    assert!(lines[5].starts_with("  └ nb") && lines[5].contains("0 B of 256 MiB"), "{text}");
    assert!(lines[6].starts_with("  └ nc") && lines[6].contains("no answer"), "{text}");
    let slow = lines.iter().position(|line| *line == "slowest watch streams").expect("there is one");
    assert_eq!(lines[slow + 2], "nb    10.0.0.9:77  /a/ /a0  12       2.0 KiB");
    assert_eq!(lines.last(), Some(&"no answer from http://c:c: refused"));
}

#[test]
fn the_table_has_no_figures_for_a_silent_node_and_seconds_for_old_data() {
    let mut answers = answers();
    answers.get_mut("1").expect("a member").node.core_age_ms = 15_635;
    answers.get_mut("a").expect("a relay").node.core_age_ms = 9_999;
    let text = render(&compose(&answers, Vec::new(), Vec::new()));
    let row = |name: &str| text.lines().find(|line| line.starts_with(name)).expect("a row");
    assert!(row("n1 ").contains(" 16s ") && row("└ na").contains(" 9999ms "), "{text}");
    let figures = row("n2 ").split_once("no answer").expect("its state").1;
    assert_eq!(figures.split_whitespace().collect::<Vec<_>>(), ["-"; 11], "{text}");
}

#[test]
fn problems_come_with_the_address_of_the_runbook() {
    let shown = render(&compose(&answers(), Vec::new(), Vec::new()));
    assert!(shown.contains("\nThe runbook is at http://c:") && shown.contains("/ui/runbook\n"), "{shown}");
}

#[test]
fn the_runbook_is_not_at_the_client_port_of_a_member_that_is_starting() {
    let mut answers = answers();
    for answer in answers.values_mut() {
        answer.node.problems.push(Problem { kind: "starting".into(), ..Problem::default() }.into());
    }
    let shown = |answers: &_| render(&compose(answers, Vec::new(), Vec::new()));
    assert!(shown(&answers).contains(" serves /ui/runbook on --listen-metrics-urls.\n"), "{}", shown(&answers));
    answers.get_mut("a").expect("a relay").node.problems.clear();
    assert!(shown(&answers).contains("\nThe runbook is at http://c:a/ui/runbook\n"), "{}", shown(&answers));
}

#[test]
fn silent_members_lead_to_the_section_for_their_number() {
    for (answering, leader, section) in [
        (2, "0", "Replace a member"),
        (2, "", "No leader"),
        (1, "", "Loss of a majority"),
        (0, "0", "Loss of a majority"),
    ] {
        let member = |at| ListedNode { is_member: true, answered: at < answering, ..ListedNode::default() };
        let nodes = (0..3).map(member).collect();
        let findings = ClusterStatus { nodes, leader: leader.into(), ..ClusterStatus::default() }.findings(true);
        assert_eq!(crate::runbook::split_reference(&findings[0].remedy).map(|(_, it)| it), Some(section));
    }
}

#[test]
fn cycle_in_stale_responses_omits_no_node() {
    let alone = |id: &str, path: &[&str]| (id.to_owned(), Status { node: node(id, path, 1), ..Default::default() });
    let ring = BTreeMap::from([alone("a", &["b", "a"]), alone("b", &["a", "b"])]);
    assert_eq!(compose(&ring, Vec::new(), Vec::new()).nodes.len(), 2);
}

fn cell(name: &str, cluster_id: &str, state: &str) -> CellStatus {
    CellStatus { name: name.into(), cluster_id: cluster_id.into(), state: state.into(), ..Default::default() }
}

#[test]
fn the_keys_of_cells_come_from_any_node_that_shows_them() {
    let mut answers = answers();
    answers.get_mut("b").expect("a leaf").cells = vec![cell("home", "7", "ready"), cell("x", "8", "ready")];
    let shown = |answers: &_| render_cells(&compose(answers, Vec::new(), Vec::new()).cells);
    assert!(shown(&answers).ends_with("ready  -         -     hidden\n"), "{}", shown(&answers));
    let ranges = vec![crate::status::Range::new(b"x", b"y")];
    answers.get_mut("1").expect("a member").cells =
        vec![cell("home", "7", ""), CellStatus { ranges, ..cell("x", "8", "") }];
    assert!(shown(&answers).ends_with("ready  -         -     x*\n"), "{}", shown(&answers));
}

#[test]
fn a_cell_without_client_urls_is_queried_through_its_fanouts() {
    let mut cell = CellStatus { peer_urls: vec!["http://p".into()], ..cell("x", "8", "ready") };
    assert_eq!(cells::doors(&cell), [[Door::Peer("http://p".into())]]);
    cell.replica_urls = vec!["http://f".into()];
    assert_eq!(cells::doors(&cell), [[Door::Client("http://f".into())]]);
}

#[test]
fn a_range_gets_its_keys_back_from_their_escapes() {
    let start: Vec<u8> = (0..=255).chain(*br"\n\\x41").collect();
    let keys = crate::status::Range::new(&start, &[0]).keys();
    assert_eq!(keys, Some(tailwater_model::KeyRange::From(start.into())));
}

#[tokio::test]
async fn an_asker_keeps_its_connections_until_it_is_dropped() {
    use std::io::{BufRead as _, BufReader, Write as _};

    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
    let door = Door::Client(format!("http://{}", listener.local_addr().expect("bound")));
    // Serves a single connection until it is closed, and returns the number of its requests.
    let serving = tokio::task::spawn_blocking(move || {
        let (stream, _) = listener.accept().expect("a connection");
        let body = crate::status::json(&Status { node: node("1", &["1"], 9), ..Status::default() });
        let ends = BufReader::new(&stream).lines().map_while(Result::ok).filter(String::is_empty);
        ends.take_while(|_| write!(&stream, "HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{body}", body.len()).is_ok())
            .count()
    });
    let patience = tailwater_testkit::PATIENCE;
    let asker = Asker::new(Asking { patience, patience_in_all: patience, ..asking(false) });
    for _ in 0..3 {
        assert!(asker.ask_all(Reach::All, vec![vec![door.clone()]], None, Vec::new()).await.nodes[0].answered);
    }
    drop(asker);
    assert_eq!(serving.await.expect("no panic"), 3);
}

#[test]
fn a_fanout_without_data_is_not_offered_as_the_last_copy() {
    let shown = |revision| {
        let status = Status { node: node("a", &[], revision), ..Status::default() };
        render(&compose(&BTreeMap::from([("a".to_owned(), status)]), Vec::new(), Vec::new()))
    };
    assert!(shown(9).contains("na is furthest ahead"), "{}", shown(9));
    assert!(!shown(0).contains("furthest ahead"), "{}", shown(0));
}

#[test]
fn the_page_says_that_a_fanout_has_the_last_copy() {
    let status =
        Status { node: node("a", &[], 9), members: vec![member("1")], leader: "1".into(), ..Status::default() };
    let findings = compose(&BTreeMap::from([("a".to_owned(), status)]), Vec::new(), Vec::new()).all_findings(false);
    assert!(findings.iter().any(|it| it.remedy.starts_with("Keep it running")), "{findings:?}");
}

#[test]
fn a_node_that_refuses_its_clients_is_not_called_silent() {
    let reason = format!("{}serve https", crate::health::REFUSES_CLIENTS);
    let errors = vec![Unanswered { endpoint: "http://c:9".into(), reason }];
    let text = render(&compose(&answers(), vec![node("9", &["1", "9"], 0)], errors));
    assert!(text.contains("n9: this node refuses its clients") && text.contains("serve https. "), "{text}");
    assert!(!text.contains("n9: this node doesn't answer"), "{text}");
}
