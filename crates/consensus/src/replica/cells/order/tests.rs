#![allow(clippy::unwrap_used)]

use tailwater_api::cells::{Cell, Table};

use super::*;

const TIMEOUT: Duration = Duration::from_secs(1);

/// The leader of a cell. The cell in slot N has the cluster ID N + 1.
struct Leader {
    order: Order,
    now: Instant,
}

fn table(cells: u64) -> Table {
    let cells = (1..=cells).map(|cluster_id| Cell { cluster_id, ..Cell::default() }).collect();
    Table { cells, id: 7, ..Table::default() }
}

impl Leader {
    fn new(slot: u64, term: u64) -> Self {
        let mut leader = Self { order: Order::new(slot + 1, TIMEOUT), now: Instant::now() };
        leader.follow(table(2));
        leader.order.lead(Term(term), leader.now);
        leader
    }

    fn follow(&mut self, table: Table) {
        self.order.on_applied(&Arc::new(CellTable::new(table).unwrap()), Revision(1));
    }

    fn admit(&mut self) -> Option<i64> {
        self.order.admit(self.order.term(), Revision(0), self.now).map(|floor| floor.0)
    }

    /// Proposes a batch, and returns its bound.
    fn write(&mut self, writes: usize) -> Revision {
        for _ in 0..writes {
            self.admit().unwrap();
        }
        assert!(self.order.on_batch(true));
        self.order.bound
    }

    fn tick(&mut self, ticks: u32) {
        for _ in 0..ticks {
            self.now += TIMEOUT / TIMEOUT_TICKS;
            self.order.tick(self.now);
        }
    }

    /// Delivers the only request that is due, and its response.
    fn tell(&mut self, other: &mut Self) {
        let [request] = &self.order.take_requests()[..] else { panic!("one request must be due") };
        let outcome = other.order.answer(&request.message).map_or(Outcome::Failed, Outcome::Answered);
        self.order.on_outcome(request, outcome);
    }

    fn may_answer(&self, revision: Revision) -> bool {
        self.order.noted() >= Some(revision)
    }
}

fn two() -> (Leader, Leader) {
    let (mut home, mut other) = (Leader::new(0, 1), Leader::new(1, 1));
    home.tell(&mut other);
    other.tell(&mut home);
    (home, other)
}

#[test]
fn a_batch_is_answered_once_the_other_leader_has_noted_its_exact_bound() {
    let (mut home, mut other) = two();
    assert!(home.order.take_requests().is_empty());
    let bound = home.write(3);
    assert_eq!(bound, Revision(192));
    assert!(!home.may_answer(bound));
    home.tell(&mut other);
    assert!(home.may_answer(bound));
    assert_eq!(other.write(1), Revision(193));
}

#[test]
fn a_busy_leader_sends_one_request_for_several_batches() {
    let (mut home, mut other) = two();
    for _ in 0..3 {
        home.admit().unwrap();
        assert!(!home.order.on_batch(false) && home.order.take_requests().is_empty());
    }
    home.admit().unwrap();
    assert!(home.order.cover(Revision(64)));
    home.tell(&mut other);
    assert!(home.may_answer(Revision(256)), "it also covers the write that waits for its batch");
}

#[test]
fn a_write_above_the_expected_bound_needs_another_request() {
    let (mut home, mut other) = two();
    home.write(1);
    home.tell(&mut other);
    assert!(home.order.cover(Revision(128)) && !home.may_answer(Revision(128)));
    home.tell(&mut other);
    assert!(home.may_answer(Revision(128)));
}

#[test]
fn a_new_leader_asks_first_and_then_only_its_own_floor_counts() {
    let (mut home, mut deposed) = two();
    let first = home.write(1);
    home.tell(&mut deposed);
    let mut successor = Leader::new(1, 2);
    assert_eq!(successor.admit(), None);
    successor.tell(&mut home);
    assert_eq!(successor.admit(), Some(first.0));

    let second = home.write(1);
    home.tell(&mut deposed);
    assert!(!home.may_answer(second));
    assert!(home.order.take_requests().is_empty(), "a deposed leader is asked only once in a tick");
    home.tick(1);
    home.tell(&mut successor);
    assert!(home.may_answer(second));
}

#[test]
fn an_answer_from_an_earlier_term_does_not_count_as_the_first() {
    let (mut home, mut other) = (Leader::new(0, 1), Leader::new(1, 1));
    let request = home.order.take_requests().remove(0);
    home.order.lead(Term(2), home.now);
    assert_eq!(home.order.take_requests().len(), 1);
    home.order.on_outcome(&request, Outcome::Answered(other.order.answer(&request.message).unwrap()));
    assert_eq!(home.admit(), None);
}

#[test]
fn a_silent_cell_is_given_up_after_an_election_timeout_and_waited_for_once_it_speaks() {
    let (mut home, _) = two();
    let bound = home.write(1);
    home.tick(TIMEOUT_TICKS - 1);
    assert!(!home.may_answer(bound));
    home.tick(1);
    assert!(home.may_answer(bound));
    assert_eq!(home.order.unordered(), Slots::of(Slot(1)));

    let mut successor = Leader::new(1, 2);
    successor.tell(&mut home);
    assert_eq!(successor.admit(), Some(bound.0));
    let bound = home.write(1);
    assert!(!home.may_answer(bound));
}

#[test]
fn a_new_leader_waits_an_election_timeout_for_a_lost_cell() {
    let mut home = Leader::new(0, 1);
    home.tick(TIMEOUT_TICKS - 1);
    assert_eq!(home.admit(), None);
    home.tick(1);
    let bound = home.write(1);
    assert!(home.may_answer(bound));
}

#[test]
fn a_leader_that_was_paused_asks_again() {
    let (mut home, mut other) = two();
    home.tick(TIMEOUT_TICKS);
    let unnoted = home.write(1);
    other.now += TIMEOUT;
    assert_eq!(other.admit(), None);
    other.tick(1);
    assert_eq!(other.admit(), None);
    other.tell(&mut home);
    assert_eq!(other.admit(), Some(unnoted.0));
}

#[test]
fn a_leader_that_declines_is_not_waited_for_unless_its_successor_has_spoken() {
    for has_successor in [false, true] {
        let (mut home, _) = two();
        let bound = home.write(1);
        let request = home.order.take_requests().remove(0);
        if has_successor {
            Leader::new(1, 2).tell(&mut home);
        }
        home.order.on_outcome(&request, Outcome::Declined);
        assert_eq!(home.may_answer(bound), !has_successor);
    }
}

#[test]
fn a_replaced_cell_is_a_stranger_and_its_replacement_is_asked_first() {
    let (mut home, mut replaced) = two();
    let mut next = table(2);
    next.cells[1].since = 1000;
    home.follow(next);
    assert_eq!(home.admit(), None);
    replaced.write(1);
    assert_eq!(home.order.answer(&replaced.order.take_requests()[0].message), None);
}

#[test]
fn a_bound_that_no_command_could_reach_is_ignored() {
    let (mut home, other) = two();
    home.order.answer(&Bound { bound: i64::MAX, ..other.order.message().unwrap() });
    assert_eq!(home.admit(), Some(1));
}

#[test]
fn the_weaker_order_sends_nothing_and_waits_for_nothing() {
    let mut home = Leader::new(0, 1);
    home.follow(Table { order: cells::Order::PerNode.into(), ..table(2) });
    assert!(!home.order.is_on() && home.order.take_requests().is_empty());
    assert!(home.admit().is_some() && home.may_answer(Revision(64)));
}
