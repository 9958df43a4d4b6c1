use super::*;

const LEADER: MemberId = MemberId(1);
const SUCCESSOR: MemberId = MemberId(2);
const RELAY: MemberId = MemberId(9);
const STEP: Duration = Duration::from_millis(100);

/// Drives the core as a fanout does. A probe takes one step.
struct Fanout {
    health: RouteHealth,
    tail: TailView,
    now: Instant,
    /// Whether the leader confirms the tail.
    is_led: bool,
    unreachable: Vec<MemberId>,
    probes: usize,
    was_broken: bool,
}

impl Fanout {
    fn new(is_relay: bool) -> Self {
        Self {
            health: RouteHealth::new(Duration::from_secs(1), is_relay),
            tail: TailView { leader: Some((LEADER, Term(1))), ..TailView::default() },
            now: Instant::now(),
            is_led: true,
            unreachable: Vec::new(),
            probes: 0,
            was_broken: false,
        }
    }

    fn run(&mut self, seconds: u32) -> RouteVerdict {
        for _ in 0..10 * seconds {
            self.tail.confirmed_at = self.is_led.then_some(self.now).or(self.tail.confirmed_at);
            self.health.on_tail(self.tail);
            let began = self.now;
            self.now += STEP;
            for node in self.health.take_probes(began) {
                self.probes += 1;
                if self.unreachable.contains(&node) {
                    self.health.on_failed_probe(node, began, self.now);
                } else {
                    self.health.on_passed_probe(node);
                }
            }
            self.was_broken |= self.health.verdict(self.now).is_broken;
        }
        self.health.verdict(self.now)
    }

    /// Cuts a link, and lets a call fail on it.
    fn cut(&mut self, node: MemberId) {
        self.run(1);
        self.unreachable.push(node);
        self.health.on_failure(node);
    }
}

#[test]
fn a_healthy_fanout_never_probes_and_a_relay_once_for_each_leader() {
    for (is_relay, probes) in [(false, 0), (true, 2)] {
        let mut fanout = Fanout::new(is_relay);
        fanout.run(600);
        fanout.tail.leader = Some((SUCCESSOR, Term(2)));
        assert_eq!((fanout.run(600), fanout.probes), (RouteVerdict::default(), probes));
    }
}

#[test]
fn a_cut_from_a_living_leader_is_broken_until_a_probe_succeeds() {
    let mut fanout = Fanout::new(false);
    fanout.cut(LEADER);
    assert_eq!(fanout.run(1), RouteVerdict { is_failing: true, ..RouteVerdict::default() });
    assert_eq!(fanout.run(2), RouteVerdict { is_broken: true, is_failing: true, misses_leader: true });
    fanout.unreachable.clear();
    assert_eq!(fanout.run(2), RouteVerdict::default());
    assert!(fanout.health.is_settled());
}

#[test]
fn a_leader_that_dies_or_loses_its_quorum_breaks_no_route() {
    // A leader without a quorum goes on confirming until it steps down.
    for confirms_for in [0, 2] {
        let mut fanout = Fanout::new(true);
        fanout.cut(LEADER);
        fanout.run(confirms_for);
        fanout.is_led = false;
        fanout.run(60);
        fanout.tail.leader = None;
        fanout.run(60);
        (fanout.tail.leader, fanout.is_led) = (Some((SUCCESSOR, Term(2))), true);
        assert_eq!((fanout.run(5), fanout.was_broken), (RouteVerdict::default(), false));
    }
}

#[test]
fn a_route_is_broken_only_while_the_tail_is_fresh() {
    let mut fanout = Fanout::new(false);
    fanout.cut(LEADER);
    assert!(fanout.run(3).is_broken);
    fanout.is_led = false;
    assert!(!fanout.run(5).is_broken);
    fanout.is_led = true;
    assert!(!fanout.run(1).is_broken && fanout.run(2).is_broken);
}

#[test]
fn missing_the_members_from_below_a_relay_is_no_fault() {
    let mut fanout = Fanout::new(true);
    fanout.tail.relay = Some(RELAY);
    fanout.cut(LEADER);
    assert_eq!((fanout.run(60), fanout.probes), (RouteVerdict::default(), 0));
}

#[test]
fn a_reader_shares_the_broken_route_of_its_relay() {
    let mut fanout = Fanout::new(false);
    (fanout.tail.relay, fanout.tail.is_relay_broken) = (Some(RELAY), true);
    assert_eq!(fanout.run(1), RouteVerdict { is_broken: true, is_failing: true, misses_leader: false });
    fanout.tail.is_relay_broken = false;
    fanout.cut(RELAY);
    assert!(!fanout.run(1).is_broken && fanout.run(2).is_broken);
}

/// Otherwise it would return to a member after each election, and fail its calls again.
#[test]
fn a_fanout_that_has_moved_to_a_relay_misses_the_leader_until_it_reaches_one() {
    let mut fanout = Fanout::new(false);
    fanout.cut(LEADER);
    fanout.run(3);
    fanout.tail.relay = Some(RELAY);
    let below_relay = RouteVerdict { misses_leader: true, ..RouteVerdict::default() };
    assert_eq!(fanout.run(60), below_relay);
    fanout.tail.leader = Some((LEADER, Term(2)));
    assert_eq!(fanout.run(1), below_relay);
    fanout.tail.leader = Some((SUCCESSOR, Term(3)));
    assert_eq!(fanout.run(1), RouteVerdict::default());
}

#[test]
fn a_probe_that_fails_after_a_call_was_answered_is_ignored() {
    let mut fanout = Fanout::new(false);
    fanout.run(1);
    fanout.health.on_doubt(LEADER);
    assert_eq!(fanout.health.take_probes(fanout.now), [LEADER]);
    fanout.health.on_answer(LEADER);
    fanout.health.on_failed_probe(LEADER, fanout.now, fanout.now + STEP);
    assert!(fanout.health.is_settled());
}

#[test]
fn answers_between_lost_connections_do_not_mend_a_link() {
    let mut fanout = Fanout::new(false);
    fanout.cut(LEADER);
    for _ in 0..3 {
        fanout.run(1);
        fanout.health.on_answer(LEADER);
    }
    assert!(fanout.health.verdict(fanout.now).is_broken);
}
