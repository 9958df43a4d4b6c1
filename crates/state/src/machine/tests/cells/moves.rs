//! Tests the steps of a move, above all those that arrive late.

use proto::move_step::Change as Move;
use proto::{Carry, CopyReport, Freeze, MoveStep, RangeMove, Sweep, Switch, range_move::Phase};
use tailwater_api::mvccpb::KeyValue;

use super::*;

fn moved() -> Span {
    Span { start: "a".into(), end: "b".into() }
}

impl World {
    fn table_step(&self) -> u64 {
        self.machine.table().unwrap().message().step
    }

    fn phase(&self) -> Option<Phase> {
        self.machine.table().unwrap().open_move().map(|open| open.phase)
    }

    fn advance(&mut self, change: Move) -> Result<(), ApplyError> {
        self.advance_at(self.table_step(), change)
    }

    fn advance_at(&mut self, step: u64, change: Move) -> Result<(), ApplyError> {
        self.steer(Change::Moving(MoveStep { step, change: Some(change), quotas: Vec::new() }))
    }

    fn moved_keys(&mut self) -> Vec<KeyValue> {
        self.range(pb::RangeRequest { key: moved().start, range_end: moved().end, ..Default::default() }).kvs
    }

    /// Measures one key at a time, so that the report is continued.
    fn report(&self) -> CopyReport {
        let copy = self.machine.range_copy();
        let mut report = copy.begin(&moved());
        while report.rest.is_some() {
            copy.extend(&mut report, &moved(), 1);
        }
        report
    }
}

fn carry(kvs: &[KeyValue]) -> Move {
    let leases = kvs.iter().map(|kv| kv.lease).filter(|lease| *lease != 0).collect();
    Move::Carry(Carry { id: 1, kvs: kvs.to_vec(), whole: Some(moved()), leases, ..Carry::default() })
}

/// Returns the home and the target of a move that has copied the home's two keys, and those keys.
fn copied() -> (World, World, Vec<KeyValue>) {
    let (mut home, mut target) = two();
    home.grant_lease(1);
    home.put("a1", "first");
    home.put("a1", "second");
    home.put_leased("a2", 1).unwrap();
    home.advance(Move::Begin(RangeMove { span: Some(moved()), target: 1, ..RangeMove::default() })).unwrap();
    target.hear_from(&home, &[1]);
    let kvs = home.moved_keys();
    target.advance(carry(&kvs)).unwrap();
    (home, target, kvs)
}

/// Freezes the range and seals the target. Returns the step that would switch.
fn sealed(home: &mut World, target: &mut World) -> Move {
    home.advance(Move::Freeze(Freeze {})).unwrap();
    target.hear_from(home, &[]);
    target.advance(Move::Seal(home.revision())).unwrap();
    Move::Switch(Switch { source: Some(home.report()), target: Some(target.report()) })
}

#[test]
fn a_moved_key_changes_only_its_mod_revision() {
    let (mut home, mut target, before) = copied();
    assert_eq!(target.machine.lease_keys(LeaseId(1)), Some(vec![]));
    let switch = sealed(&mut home, &mut target);
    home.advance(switch).unwrap();
    assert_eq!(target.put_leased("a3", 0), Err(ApplyError::OtherCell));
    target.hear_from(&home, &[]);
    let after = target.moved_keys();
    assert_eq!(after.len(), 2);
    for (old, new) in before.iter().zip(after) {
        assert!(new.mod_revision > old.mod_revision);
        assert_eq!(KeyValue { mod_revision: old.mod_revision, ..new }, *old);
    }
    assert_eq!(home.put_leased("a1", 0), Err(ApplyError::OtherCell));
    let earlier = pb::RangeRequest { key: "a1".into(), revision: before[0].mod_revision, ..Default::default() };
    assert_eq!(target.txn(then([Request::RequestRange(earlier)])), Err(ApplyError::Compacted));

    assert!(home.advance(Move::End(home.report())).is_err(), "the home still has its copy");
    assert!(target.advance(Move::Sweep(Sweep {})).is_err(), "the owner is never swept");
    home.advance(Move::Sweep(Sweep {})).unwrap();
    home.advance(Move::End(home.report())).unwrap();
    assert_eq!(home.phase(), None);
    home.revoke_lease(1);
    target.hear_from(&home, &[]);
    assert_eq!(target.moved_keys().len(), 1);
}

#[test]
fn neither_copy_changes_during_the_freeze() {
    let (mut home, mut target, kvs) = copied();
    sealed(&mut home, &mut target);
    assert_eq!(home.put_leased("a1", 0), Err(ApplyError::OtherCell));
    assert_eq!(
        home.run(Command::LeaseExpire(write::LeaseExpire { ids: vec![1], ..Default::default() })),
        Err(ApplyError::OtherCell)
    );
    assert!(target.advance(carry(&kvs[..1])).is_err());
    home.put("b", "other keys are served");
    home.advance(Move::Thaw("late".into())).unwrap();
    target.hear_from(&home, &[]);
    home.put("a1", "served again");
    target.advance(carry(&kvs[..1])).unwrap();
    assert_eq!(target.report().keys, 1);
}

#[test]
fn a_switch_needs_equal_copies_from_the_current_freeze() {
    let (mut home, mut target, _) = copied();
    let late = sealed(&mut home, &mut target);
    home.advance(Move::Thaw("late".into())).unwrap();
    home.put("a1", "third");
    let unequal = sealed(&mut home, &mut target);
    assert!(home.advance(late).unwrap_err().to_string().contains("has changed"));
    assert!(home.advance(unequal).unwrap_err().to_string().contains("different keys"));
    assert_eq!(home.phase(), Some(Phase::Frozen));
}

#[test]
fn the_third_thaw_cancels_but_nothing_cancels_a_switch() {
    let (mut home, mut target, kvs) = copied();
    for expected in [Phase::Copying, Phase::Copying, Phase::Cancelled] {
        sealed(&mut home, &mut target);
        home.advance(Move::Thaw("late".into())).unwrap();
        assert_eq!(home.phase(), Some(expected));
    }
    target.hear_from(&home, &[]);
    assert!(target.advance(carry(&kvs)).is_err());
    assert_eq!(home.moved_keys(), kvs);

    let (mut home, mut target, _) = copied();
    let switch = sealed(&mut home, &mut target);
    let frozen = home.table_step();
    home.advance(switch).unwrap();
    assert!(home.advance_at(frozen, Move::Thaw("late".into())).is_err());
    assert!(home.advance(Move::Cancel("late".into())).is_err());
    assert_eq!(home.phase(), Some(Phase::Moved));
}

#[test]
fn an_updated_report_equals_a_new_one() {
    let (mut home, _, _) = copied();
    let mut report = home.report();
    home.put("a1", "third");
    home.put("a3", "new");
    home.revoke_lease(1);
    home.machine.range_copy().update(&mut report, ["a1", "a2", "a3"].map(Bytes::from));
    let without_sizes = |report| CopyReport { bytes: 0, contents: None, ..report };
    assert_eq!(without_sizes(report), without_sizes(home.report()));
}

#[test]
fn a_target_keeps_the_quotas_of_a_seal_only_if_the_switch_follows() {
    use tailwater_api::tenants::{Amounts, Quota};

    for switches in [true, false] {
        let (mut home, mut target, _) = copied();
        for level in target.machine.level() + 1..=TENANTS_LEVEL {
            target.run(Command::RaiseLevel(write::RaiseLevel { level })).unwrap();
        }
        let switch = sealed(&mut home, &mut target);
        let limits = Some(Amounts { keys: Some(1), ..Amounts::default() });
        let quotas = vec![Quota { prefix: "a1".into(), limits, ..Quota::default() }];
        let seal = MoveStep { step: target.table_step(), change: Some(Move::Seal(0)), quotas };
        target.steer(Change::Moving(seal)).unwrap();
        assert_eq!(target.machine.quotas(), []);
        home.advance(if switches { switch } else { Move::Thaw("slow".into()) }).unwrap();
        target.hear_from(&home, &[]);
        assert_eq!(target.machine.quotas_moving_with(&KeyRange::from(&moved())).unwrap().len(), usize::from(switches));
        if switches {
            assert_eq!(target.put_leased("a11", 0), Err(ApplyError::NoSpace));
        }
    }
}
