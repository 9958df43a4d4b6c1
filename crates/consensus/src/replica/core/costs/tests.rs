//! Tests the turns of clients whose commands cost more than their bytes.

use super::*;

const TICK: Duration = Duration::from_millis(100);
const RANGE: Work = Work { weight: RANGE_WEIGHT, revokes: None };
const PUT: Work = Work { weight: 1, revokes: None };
/// An update as Kubernetes sends it.
const UPDATE: Work = Work { weight: 5, revokes: None };

#[derive(Default)]
struct Leader {
    costs: Costs,
    queue: FairQueue<Pending>,
    proposals: u64,
    index: u64,
}

fn flow(client: &str) -> Flow {
    Flow::new(client.as_bytes(), 7)
}

impl Leader {
    /// Returns how many of the commands needed no turn.
    fn send(&mut self, client: &str, work: Work, count: usize) -> usize {
        let passed = (0..count).filter_map(|_| {
            self.proposals += 1;
            let pending = Pending { proposal_id: self.proposals, command: "command".into(), ..Pending::default() };
            self.costs.hold(flow(client), work, pending)
        });
        passed.count()
    }

    /// Proposes the commands whose turn has come, and returns their number.
    fn propose(&mut self) -> usize {
        self.costs.release(&mut self.queue);
        let batch = self.queue.take(usize::MAX);
        self.index += 1;
        self.costs.on_proposed(&batch, self.index);
        batch.len()
    }

    /// Proposes and applies the noisy client's next ranges, and returns their number.
    fn apply_ranges(&mut self, time: Duration) -> usize {
        let count = self.propose();
        for _ in 0..count {
            self.costs.charge(Charge { client: flow("noisy").client(), weight: RANGE_WEIGHT, time });
        }
        self.costs.on_applied(self.index);
        count
    }
}

#[test]
fn a_client_has_one_expensive_command_open_and_many_cheap_ones() {
    let mut leader = Leader::default();
    assert_eq!(leader.send("noisy", RANGE, 1000), 0);
    assert_eq!([leader.propose(), leader.propose()], [1, 0]);
    assert_eq!([leader.send("noisy", PUT, 9), leader.send("noisy", UPDATE, 9)], [9, 9]);
    leader.send("quiet", RANGE, 1);
    assert_eq!(leader.propose(), 1, "another client has its own turn");
    leader.costs.on_applied(leader.index);
    let cheap = [(); 5].map(|()| leader.apply_ranges(Duration::from_micros(10)));
    assert_eq!(cheap, [1, 2, 8, 64, 64]);
    leader.apply_ranges(Duration::from_micros(500));
    assert_eq!(leader.apply_ranges(Duration::ZERO), 20);
}

#[test]
fn a_noisy_client_gets_half_of_the_time_beside_others_and_all_of_it_alone() {
    const EACH: Duration = Duration::from_millis(25);
    for (has_rival, expected) in [(true, 200..=204), (false, 400..=400)] {
        let (mut leader, mut applied) = (Leader::default(), 0);
        leader.send("noisy", RANGE, 1000);
        for _ in 0..100 {
            leader.send("quiet", PUT, usize::from(has_rival));
            applied += (0..4).map(|_| leader.apply_ranges(EACH)).sum::<usize>();
            leader.costs.tick(TICK);
        }
        assert!(expected.contains(&applied), "{applied}");
    }
}

#[test]
fn a_debt_holds_back_all_but_plain_writes_for_at_most_a_second() {
    let mut leader = Leader::default();
    leader.send("quiet", PUT, 1);
    leader.send("noisy", RANGE, 1);
    leader.apply_ranges(Duration::from_secs(60));
    assert_eq!([leader.send("noisy", PUT, 1), leader.send("noisy", UPDATE, 1)], [1, 0]);
    let waited = (0..100).position(|_| {
        leader.costs.tick(TICK);
        leader.send("quiet", PUT, 1);
        leader.propose() == 1
    });
    assert_eq!(waited, Some(8));
}

#[test]
fn a_revocation_is_known_from_its_proposal_to_its_apply() {
    let mut leader = Leader::default();
    leader.send("noisy", Work { revokes: Some(LeaseId(5)), ..RANGE }, 1);
    assert_eq!(leader.costs.revoked_leases(), []);
    leader.propose();
    leader.costs.withdraw(leader.proposals);
    assert_eq!(leader.costs.revoked_leases(), [LeaseId(5)], "its caller has given up, but it is in the log");
    leader.costs.on_applied(leader.index);
    assert_eq!(leader.costs.revoked_leases(), []);
}

#[test]
fn commands_that_are_never_proposed_leave_nothing_behind() {
    let mut leader = Leader::default();
    leader.send("noisy", RANGE, 3);
    leader.costs.release(&mut leader.queue);
    leader.costs.withdraw(leader.proposals);
    for _ in 0..=ACTIVE_TICKS {
        leader.costs.tick(TICK);
    }
    assert!(leader.costs.accounts.is_empty() && leader.costs.open.is_empty() && !leader.costs.has_waiting());
    leader.send("noisy", RANGE, 3);
    assert_eq!(leader.costs.abandon().count(), 3);
}
