//! Tests the rules that decide which side takes writes, and how the source's records are repeated.

use tailwater_api::mirror::{self as proto, Empty, Phase, step::Change};
use tailwater_api::mvccpb::{self, event::EventType};

use super::*;

const CLOSE: Change = Change::Close(Empty {});
const ABANDON: Change = Change::Abandon(Empty {});
const BEGIN_UNDO: Change = Change::BeginUndo(Empty {});

impl World {
    /// Returns a cell that follows an empty source.
    fn following() -> Self {
        let mut world = Self::new();
        world.machine.level = FORMAT_LEVEL;
        world.machine.mirror.state.set_phase(Phase::Following);
        world
    }

    fn moved() -> Self {
        let mut world = Self::following();
        world.step(CLOSE).unwrap();
        world.step(open(1)).unwrap();
        world
    }

    fn step(&mut self, change: Change) -> Result<(), ApplyError> {
        self.step_of(self.machine.mirror.state.epoch, self.machine.mirror.state.attempt, change)
    }

    fn step_of(&mut self, epoch: u64, attempt: u64, change: Change) -> Result<(), ApplyError> {
        self.run(Command::Mirror(Box::new(proto::Step { epoch, attempt, change: Some(change) }))).map(drop)
    }

    fn repeat(&mut self, events: impl IntoIterator<Item = mvccpb::Event>) -> i64 {
        self.step(Change::Records(proto::Records { events: events.into_iter().collect(), ..Default::default() }))
            .unwrap();
        self.revision()
    }

    fn takes_put(&mut self) -> bool {
        self.run(Command::Put(put("probe", ""))).is_ok()
    }

    fn lease_ids(&self) -> Vec<i64> {
        self.machine.leases.keys().map(|id| id.0).collect()
    }
}

fn open(revision: i64) -> Change {
    Change::Open(proto::Open { revision, ..Default::default() })
}

fn end_undo(revision: i64) -> Change {
    Change::EndUndo(proto::EndUndo { revision, standby_cluster_id: 8 })
}

fn standby() -> Change {
    Change::Standby(proto::Standby { urls: vec!["http://standby:1".into()] })
}

fn written(key: &'static str, create_revision: i64, mod_revision: i64, version: i64) -> mvccpb::Event {
    let kv = mvccpb::KeyValue { key: key.into(), create_revision, mod_revision, version, ..Default::default() };
    mvccpb::Event { kv: Some(kv), ..Default::default() }
}

fn deleted(key: &'static str, revision: i64) -> mvccpb::Event {
    mvccpb::Event { r#type: EventType::Delete as i32, ..written(key, 0, revision, 0) }
}

#[test]
fn the_cell_takes_writes_only_between_a_move_and_an_undo() {
    let mut world = World::following();
    assert!(!world.takes_put());
    for (change, takes) in [(CLOSE, false), (open(1), true), (standby(), true), (BEGIN_UNDO, false)] {
        world.step(change.clone()).unwrap();
        assert_eq!(world.takes_put(), takes, "{change:?}");
    }
    world.step(end_undo(3)).unwrap();
    assert!(!world.takes_put());
    let state = world.machine.mirror();
    assert_eq!((state.source_cluster_id, &state.source_urls[0][..]), (8, "http://standby:1"));
    assert!(state.standby_urls.is_empty());
}

#[test]
fn the_sides_change_only_at_the_last_revision() {
    let mut world = World::following();
    world.step(CLOSE).unwrap();
    assert_eq!(world.step(open(2)), Err(ApplyError::WrongPhase));
    world.repeat([written("a", 2, 2, 1)]);
    assert_eq!(world.step(open(1)), Err(ApplyError::WrongPhase));
    world.step(open(2)).unwrap();
    world.step(standby()).unwrap();
    world.put("a", "1");
    world.step(BEGIN_UNDO).unwrap();
    assert_eq!(world.step(end_undo(2)), Err(ApplyError::WrongPhase));
}

#[test]
fn the_late_steps_of_an_abandoned_attempt_are_refused() {
    let mut world = World::following();
    world.step(CLOSE).unwrap();
    world.step(ABANDON).unwrap();
    assert_eq!(world.step_of(0, 0, CLOSE), Err(ApplyError::WrongPhase));
    world.step(CLOSE).unwrap();
    for late in [open(1), ABANDON] {
        assert_eq!(world.step_of(0, 1, late), Err(ApplyError::WrongPhase));
    }
    world.step_of(0, 2, open(1)).unwrap();
    assert_eq!(world.step(ABANDON), Err(ApplyError::WrongPhase), "a move can't be abandoned once it is done");
}

#[test]
fn a_direct_put_is_remembered_until_the_source_changes() {
    let mut world = World::following();
    let noted = |world: &World| (world.machine.mirror().direct_put_at, world.machine.mirror().has_forwarded);
    world.step(Change::Records(proto::Records { events: Vec::new(), direct_put_at: 7, has_forwarded: true })).unwrap();
    world.repeat([written("a", 2, 2, 1)]);
    assert_eq!(noted(&world), (7, true));
    for change in [CLOSE, open(2), standby(), BEGIN_UNDO, end_undo(2)] {
        world.step(change).unwrap();
    }
    assert_eq!(noted(&world), (0, true));
}

#[test]
fn records_of_an_earlier_source_are_refused() {
    let late = || Change::Records(proto::Records { events: vec![written("a", 2, 2, 1)], ..Default::default() });
    let mut world = World::moved();
    assert_eq!(world.step(late()), Err(ApplyError::WrongPhase));
    for change in [standby(), BEGIN_UNDO, end_undo(1)] {
        world.step(change).unwrap();
    }
    assert_eq!(world.step_of(0, 2, late()), Err(ApplyError::WrongPhase));
    world.step_of(1, 2, late()).unwrap();
}

#[test]
fn a_return_needs_a_standby_and_an_unfinished_move() {
    let mut world = World::moved();
    assert_eq!(world.step(BEGIN_UNDO), Err(ApplyError::WrongPhase));
    world.step(standby()).unwrap();
    world.step(Change::Finish(Empty {})).unwrap();
    for change in [standby(), BEGIN_UNDO, Change::BeginCopy(Empty {})] {
        assert_eq!(world.step(change), Err(ApplyError::WrongPhase));
    }
    assert!(world.takes_put());
}

#[test]
fn known_records_are_skipped() {
    let mut world = World::following();
    let events = [written("a", 2, 2, 1), written("a", 2, 3, 2), deleted("a", 4), written("a", 4, 4, 1)];
    assert_eq!(world.repeat(events[..2].to_vec()), 3);
    assert_eq!(world.repeat(events), 4);
    assert_eq!(world.last.write.events.len(), 2);
}

#[test]
fn a_record_that_does_not_follow_changes_nothing() {
    let mut world = World::following();
    world.repeat([written("a", 2, 2, 1)]);
    let wrong = [deleted("b", 3), written("a", 2, 3, 3), written("a", 3, 3, 1), written("b", 2, 3, 1)];
    for event in wrong {
        assert_eq!(world.repeat([written("c", 3, 3, 1), event.clone(), written("d", 4, 4, 1)]), 2, "{event:?}");
        assert!(world.last.write.events.is_empty());
    }
    assert_eq!(world.repeat([written("a", 2, 4, 2)]), 2, "revision 3 is missing");
}

#[test]
fn a_lease_stays_until_the_record_that_deletes_its_keys() {
    let mut world = World::following();
    let mut leased = written("a", 2, 2, 1);
    leased.kv.as_mut().unwrap().lease = 7;
    world.repeat([leased]);
    let gone = || Change::Leases(proto::LeaseChanges { granted: Vec::new(), gone: vec![7] });
    world.step(gone()).unwrap();
    assert_eq!((world.lease_ids(), world.revision()), (vec![7], 2));
    world.repeat([deleted("a", 3)]);
    world.step(gone()).unwrap();
    assert_eq!((world.lease_ids(), world.revision()), (vec![], 3));
}

#[test]
fn a_move_takes_the_final_leases_and_compaction() {
    let lease = |id| proto::Lease { id, ttl: 60 };
    let mut world = World::following();
    world.repeat([written("a", 2, 2, 1), written("a", 2, 3, 2)]);
    world.step(Change::Leases(proto::LeaseChanges { granted: vec![lease(1), lease(2)], gone: Vec::new() })).unwrap();
    world.step(CLOSE).unwrap();
    world.step(Change::Open(proto::Open { revision: 3, compacted: 2, leases: vec![lease(2), lease(3)] })).unwrap();
    assert_eq!((world.lease_ids(), world.machine.state().compacted), (vec![2, 3], Revision(2)));
}

#[test]
fn users_are_replaced_only_in_order_at_their_level_and_before_a_move() {
    let users = |replaced_revision, auth_revision, name: &str| {
        let users = vec![tailwater_api::authpb::User { name: name.into(), ..Default::default() }];
        Change::Users(proto::Users { replaced_revision, auth_revision, auth_enabled: true, users, roles: Vec::new() })
    };
    let mut world = World::following();
    world.machine.level = 5;
    assert_eq!(world.step(users(1, 4, "old")), Err(ApplyError::WrongPhase));
    world.machine.level = 6;
    world.step(users(1, 4, "old")).unwrap();
    world.step(users(4, 6, "new")).unwrap();
    assert_eq!(world.step(users(1, 4, "old")), Err(ApplyError::WrongPhase));
    assert_eq!(world.machine.auth.user_names().collect::<Vec<_>>(), ["new"]);
    world.step(CLOSE).unwrap();
    assert_eq!(world.step(users(6, 7, "late")), Err(ApplyError::WrongPhase));
}

/// etcd can't follow a jump of the revision.
#[test]
fn a_mirror_and_a_cluster_that_may_go_back_refuse_another_clusters_keys() {
    for mut world in [World::following(), World::moved()] {
        let request = tailwater_api::tenants::RestoreRequest { foreign_revision: 5, ..Default::default() };
        let refusal = world.run(Command::Restore(request.into())).unwrap_err().to_string();
        assert!(refusal.contains("can't jump") && world.revision() == 1, "{refusal}");
    }
}
