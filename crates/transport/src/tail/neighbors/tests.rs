use super::*;

/// A node that asks one other for settings each second.
struct Node {
    neighbors: Neighbors,
    offers: NeighborOffers,
    source: Neighbors,
}

impl Node {
    fn new(neighbors: Neighbors, source: &Neighbors) -> Self {
        Self { offers: NeighborOffers::new(neighbors.clone()), neighbors, source: source.clone() }
    }

    fn fanout(group: &str, url: &str, source: &Neighbors) -> Self {
        Self::new(Neighbors::of(group, url.to_owned()), source)
    }

    fn sorted_urls(&self) -> Vec<String> {
        let mut urls = self.neighbors.urls();
        urls.sort();
        urls
    }
}

/// Returns how many questions and answers named any neighbor.
fn run(nodes: &[Node], opened_at: Instant, seconds: std::ops::Range<u64>) -> usize {
    let mut count = 0;
    for second in seconds {
        for (at, node) in (0..).zip(nodes) {
            let now = opened_at + Duration::from_secs(second) + Duration::from_millis(at);
            let offered = node.offers.offer("source", opened_at, now);
            let answer = node.source.exchange(&offered, now);
            node.offers.on_answer((!offered.is_empty()).then_some("source"), &answer, now);
            count += usize::from(!offered.is_empty() || !answer.is_empty());
        }
    }
    count
}

#[test]
fn nodes_at_different_members_find_their_group_within_seconds_and_then_rarely_say_more() {
    let (start, members) = (Instant::now(), [Neighbors::default(), Neighbors::default()]);
    let nodes = [
        Node::fanout("main", "a", &members[0]),
        Node::fanout("main", "b", &members[1]),
        Node::fanout("other", "c", &members[1]),
        Node::new(members[0].clone(), &members[1]),
        Node::new(members[1].clone(), &members[0]),
    ];
    run(&nodes, start, 0..2);
    assert_eq!(
        nodes[..3].iter().map(Node::sorted_urls).collect::<Vec<_>>(),
        [vec!["a", "b"], vec!["a", "b"], vec!["c"]]
    );
    run(&nodes, start, 2..10);
    assert_eq!(run(&nodes, start, 10..610), nodes.len() * 20);
}

#[test]
fn a_large_fleet_has_short_lists_and_no_news() {
    let (start, member) = (Instant::now(), Neighbors::default());
    let nodes: Vec<_> = (0..100).map(|at| Node::fanout("main", &at.to_string(), &member)).collect();
    run(&nodes, start, 0..10);
    assert_eq!(run(&nodes, start, 10..70), nodes.len() * 2);
    assert!(nodes.iter().all(|node| node.neighbors.urls().len() == GROUP_NODES_MAX));
}

#[test]
fn a_node_that_is_gone_is_forgotten_but_not_by_one_that_is_cut_off() {
    let (start, member) = (Instant::now(), Neighbors::default());
    let nodes = ["a", "b", "c"].map(|url| Node::fanout("main", url, &member));
    run(&nodes, start, 0..2);
    run(&nodes[..1], start, 2..400);
    assert_eq!([nodes[0].sorted_urls(), nodes[1].sorted_urls()], [vec!["a"], vec!["a", "b", "c"]]);
}

#[test]
fn the_table_is_bounded_and_keeps_the_own_group() {
    let (now, neighbors) = (Instant::now(), Neighbors::of("main", "a".into()));
    let named = |group, client_url: &str| wire::Neighbor { group, client_url: client_url.into(), age_ms: 0 };
    let own = crc32c::crc32c(b"main");
    neighbors.merge(&[named(own, "b"), named(own, &"x".repeat(URL_BYTES_MAX + 1))], now);
    neighbors.merge(&(0..1000).map(|group| named(group, "c")).collect::<Vec<_>>(), now + NEW_FOR);
    assert_eq!((neighbors.urls(), neighbors.0.lock().groups.len()), (vec!["b".to_owned()], GROUPS_MAX));
}

#[test]
fn a_long_offer_is_cut_and_keeps_its_first_entry() {
    let named = |group| wire::Neighbor { group, client_url: "x".repeat(100), age_ms: 0 };
    let mut headers = MetadataMap::new();
    put_offer(&mut headers, Vec::new());
    assert!(headers.is_empty());
    put_offer(&mut headers, (1..=100).map(named).collect());
    let read = read_offer(&headers);
    assert_eq!((read.len(), &read[0]), (OFFER_BYTES_MAX / named(1).encoded_len(), &named(1)));
}
