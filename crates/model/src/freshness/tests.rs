//! Each test tells a node's story in whole seconds.

use super::*;

struct Node {
    freshness: Freshness,
    now: Instant,
}

fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

/// The report of a source that is up to date.
fn fresh(position: u64) -> FreshnessReport {
    let position = Position(position);
    FreshnessReport { position, age: Some(Duration::ZERO), committed: position, ..FreshnessReport::default() }
}

fn leaderless(position: u64) -> FreshnessReport {
    FreshnessReport { age: None, is_leaderless: true, ..fresh(position) }
}

impl Node {
    /// A node that is up to date at position 1.
    fn new() -> Self {
        let now = Instant::now();
        let mut node = Self { freshness: Freshness::new(seconds(15), now), now };
        node.apply(1);
        node.hear(1, fresh(1));
        node
    }

    /// Hears the same report once a second.
    fn hear(&mut self, times: u64, report: FreshnessReport) {
        for _ in 0..times {
            self.now += seconds(1);
            self.freshness.on_report(report, self.now);
        }
    }

    fn apply(&mut self, position: u64) {
        self.freshness.on_applied(Position(position), self.now);
    }

    fn report(&self) -> FreshnessReport {
        self.freshness.report(self.now)
    }

    /// The age, and whether the node is stuck.
    fn state(&self) -> (Option<u64>, bool) {
        (self.report().age.map(|age| age.as_secs()), self.freshness.is_stuck(self.now))
    }
}

#[test]
fn an_idle_cluster_keeps_a_node_fresh() {
    let mut node = Node::new();
    node.hear(100, fresh(1));
    assert_eq!(node.state(), (Some(0), false));
}

#[test]
fn reports_without_entries_make_a_node_stuck_until_the_entries_come() {
    let mut node = Node::new();
    node.hear(14, fresh(2));
    assert_eq!(node.state(), (Some(14), false));
    node.hear(1, fresh(2));
    assert_eq!(node.state(), (Some(15), true));
    node.apply(2);
    assert_eq!(node.state(), (Some(0), false));
}

#[test]
fn a_node_without_reports_is_stuck() {
    let mut node = Node::new();
    node.now += seconds(15);
    assert_eq!(node.state(), (Some(15), true));
}

#[test]
fn a_node_that_receives_a_large_entry_ages_and_is_not_stuck() {
    let mut node = Node::new();
    for _ in 0..10 {
        node.freshness.on_progress(node.now);
        node.hear(10, fresh(2));
    }
    assert_eq!(node.state(), (Some(100), false));
}

#[test]
fn a_node_that_never_catches_up_is_as_old_as_its_lag() {
    for lag in [3, 1000] {
        let mut node = Node::new();
        for position in 2..10_000_u64 {
            node.hear(1, fresh(position));
            node.apply(position.saturating_sub(lag).max(1));
            assert!(node.freshness.pending.len() < 400);
        }
        let (age, is_stuck) = node.state();
        assert!(age.is_some_and(|age| (lag..=lag + lag / 50).contains(&age)) && !is_stuck, "{age:?}");
    }
}

#[test]
fn a_node_keeps_serving_if_the_leader_is_lost_with_the_last_entry() {
    let mut node = Node::new();
    node.hear(2, fresh(2));
    for _ in 0..100 {
        node.hear(1, leaderless(1));
        assert!(!node.state().1);
    }
    node.hear(1, fresh(3));
    assert_eq!(node.state(), (Some(103), false));
}

#[test]
fn a_visit_to_a_source_that_is_cut_off_does_not_end_a_stall() {
    let mut node = Node::new();
    for _ in 0..3 {
        node.hear(2, fresh(2));
        node.hear(3, leaderless(1));
    }
    assert_eq!(node.state(), (Some(15), true));
}

#[test]
fn the_readers_of_a_hung_relay_look_elsewhere_and_then_are_stuck_with_it() {
    let (mut relay, mut reader) = (Node::new(), Node::new());
    for second in 1..=15 {
        relay.now += seconds(1);
        reader.hear(1, relay.report());
        assert_eq!(reader.freshness.has_stale_source(), second >= 3);
        assert_eq!(reader.state(), (Some(second), second == 15));
    }
    let mut visitor = Node::new();
    visitor.hear(1, relay.report());
    assert_eq!(visitor.state(), (Some(1), false));
}

#[test]
fn another_history_makes_the_age_unknown() {
    let mut node = Node::new();
    node.apply(9);
    node.freshness.forget_positions();
    node.apply(3);
    node.hear(1, fresh(4));
    assert_eq!(node.state(), (None, false));
}
