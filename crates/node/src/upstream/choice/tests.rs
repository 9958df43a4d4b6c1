use tailwater_model::MemberId;

use super::*;

const ONE: u64 = 1;
const OTHER: u64 = 2;

fn url(host: &str) -> String {
    format!("http://{host}:2380")
}

fn silent() -> Answer {
    Err("refused".to_owned())
}

/// Builds the response of a member whose cluster has members at `hosts`.
fn member(cluster_id: u64, hosts: &[&str]) -> Answer {
    let at = |host: &&str| Member { id: MemberId(9), peer_urls: vec![url(host)], ..Default::default() };
    let node = NodeReport { cluster_id, roles: vec!["consensus".into()], ready: true, ..Default::default() };
    Ok(ClusterReport { node, members: hosts.iter().map(at).collect(), ..Default::default() })
}

/// A relay's answer.
fn relay(cluster_id: u64, hosts: &[&str], ready: bool) -> Answer {
    let mut answer = member(cluster_id, hosts);
    if let Ok(answer) = &mut answer {
        (answer.node.roles, answer.node.ready) = (vec!["fanout".into()], ready);
    }
    answer
}

/// Returns the cluster to follow for these responses from `hosts`, or `None` if it is still undecided.
fn followed(hosts: &[&str], answers: &[Answer]) -> Option<u64> {
    let urls: Vec<_> = hosts.iter().map(|host| url(host)).collect();
    match judge(&urls, answers, &Places::new()).expect("one cluster") {
        Verdict::Clear(found) => Some(found.cluster_id),
        Verdict::Silent | Verdict::Doubtful(_) => None,
    }
}

#[test]
fn waits_while_no_upstream_answers() {
    assert_eq!(judge(&[url("a")], &[silent()], &Places::new()), Ok(Verdict::Silent));
}

#[test]
fn a_single_address_is_followed_whatever_the_cluster_lists() {
    assert_eq!(followed(&["service"], &[member(ONE, &["a", "b", "c"])]), Some(ONE));
    assert_eq!(followed(&["service"], &[relay(ONE, &[], false)]), Some(ONE));
}

#[test]
fn one_running_member_is_enough_for_a_list_of_all_members() {
    let members = ["a", "b", "c"];
    assert_eq!(followed(&members, &[silent(), member(ONE, &members), silent()]), Some(ONE));
}

/// No matter which nodes are running at each start, a fanout with the same flags never serves both clusters.
#[test]
fn only_one_of_two_clusters_is_ever_followed() {
    for (ones, others) in [(vec!["a"], vec!["x"]), (vec!["a", "b"], vec!["x"]), (vec!["a", "b"], vec!["x", "y"])] {
        for are_ones_first in [true, false] {
            let named = if are_ones_first { [&ones[..], &others[..]] } else { [&others[..], &ones[..]] }.concat();
            let mut seen = BTreeSet::new();
            for running in 1..1_u32 << named.len() {
                let answer = |(at, host): (usize, &&str)| match ((running >> at) & 1 == 1, ones.contains(host)) {
                    (false, _) => silent(),
                    (true, true) => member(ONE, &ones),
                    (true, false) => member(OTHER, &others),
                };
                let answers: Vec<_> = named.iter().enumerate().map(answer).collect();
                let urls: Vec<_> = named.iter().map(|host| url(host)).collect();
                match judge(&urls, &answers, &Places::new()) {
                    Ok(Verdict::Clear(found)) => _ = seen.insert(found.cluster_id),
                    Ok(Verdict::Doubtful(found)) => assert!(!found.unknown.is_empty()),
                    Ok(Verdict::Silent) => panic!("somebody answers"),
                    Err(_) => {}
                }
            }
            let wanted = if ones.len() > others.len() || !are_ones_first { ONE } else { OTHER };
            assert_eq!(seen, BTreeSet::from([wanted]), "{named:?}");
        }
    }
}

#[test]
fn a_fanout_below_a_relay_and_a_member_starts_with_either() {
    assert_eq!(followed(&["relay", "a"], &[silent(), member(ONE, &["a", "b", "c"])]), Some(ONE));
    assert_eq!(followed(&["relay", "a"], &[relay(ONE, &["a", "b", "c"], true), silent()]), Some(ONE));
}

#[test]
fn a_relay_that_reads_from_a_member_is_known() {
    let mut answer = member(ONE, &["a"]);
    let relay = NodeReport { peer_urls: vec![url("relay")], ..Default::default() };
    answer.as_mut().expect("an answer").readers.push(relay);
    assert_eq!(followed(&["a", "relay"], &[answer, silent()]), Some(ONE));
}

/// `--upstream` may still list the original members after they have been replaced or permanently lost.
#[test]
fn a_list_that_is_older_than_the_members_works() {
    let mut answer = member(ONE, &["a", "new", "newer"]);
    assert_eq!(followed(&["a", "b", "c"], &[answer.clone(), silent(), silent()]), None);
    answer.as_mut().expect("an answer").first_peer_urls = ["a", "b", "c"].map(url).to_vec();
    assert_eq!(followed(&["a", "b", "c"], &[answer, silent(), silent()]), Some(ONE));
}

#[test]
fn names_and_addresses_of_one_node_are_the_same() {
    let (urls, answers) = ([url("Name"), url("x")], [silent(), member(ONE, &["10.0.0.1"])]);
    let judged = |places: &Places| match judge(&urls, &answers, places) {
        Ok(Verdict::Clear(found)) => found.unknown,
        judged => panic!("{judged:?}"),
    };
    assert_eq!(judged(&Places::new()), [url("Name")]);
    let address: SocketAddr = "10.0.0.1:2380".parse().expect("an address");
    let places = ["name:2380", "10.0.0.1:2380"].map(|place| (place.to_owned(), vec![address]));
    assert_eq!(judged(&Places::from(places)), [""; 0]);
}

#[test]
fn two_responding_clusters_are_rejected_with_their_ids() {
    let answers = [silent(), member(7, &["b"]), member(8, &["c"])];
    let error = judge(&["a", "b", "c"].map(url), &answers, &Places::new()).expect_err("two clusters");
    let text = "--upstream: http://b:2380 is part of cluster 7, but http://c:2380 is part of cluster 8; \
                all addresses must belong to the same cluster. Stop the wrong cluster, or remove its addresses";
    assert_eq!(error.to_string(), text);
}

/// After a restore with a new cluster ID, relays need a few seconds to switch to the new cluster.
#[test]
fn stale_relay_does_not_count_as_a_second_cluster() {
    let members = ["a", "b"];
    let answers = [relay(ONE, &members, false), member(OTHER, &members), silent()];
    assert_eq!(followed(&["relay", "a", "b"], &answers), Some(OTHER));
}

#[test]
fn ready_nodes_come_first_and_unresponsive_nodes_last() {
    let hosts = ["silent", "leader", "unready", "a", "b"];
    let answer = |id: u64, ready| {
        let mut answer = member(ONE, &hosts);
        if let Ok(answer) = &mut answer {
            (answer.node.id, answer.node.ready, answer.leader) = (MemberId(id), ready, Some(MemberId(1)));
        }
        answer
    };
    let answers = [silent(), answer(1, true), answer(2, false), answer(3, true), answer(4, true)];
    let Ok(Verdict::Clear(found)) = judge(&hosts.map(url), &answers, &Places::new()) else { panic!("one cluster") };
    assert_eq!(found.urls, ["leader", "a", "b", "unready", "silent"].map(url));
    assert_eq!(found.reports.len(), 4);
    assert_eq!((found.members.len(), found.is_complete), (5, false));
}
