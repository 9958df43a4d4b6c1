//! Tests a cell among several: its revisions, its keys, and what it hears from the home.

use tailwater_api::cells::{self as proto, Cell, HomeState, Span, step::Change};

use super::*;

mod moves;

const HOME: u64 = 9;
const OTHER: u64 = 10;

impl World {
    fn cell(cluster_id: u64) -> Self {
        let mut world = Self::new();
        (world.machine.level, world.machine.cluster_id) = (FORMAT_LEVEL, cluster_id);
        world
    }

    fn steer(&mut self, change: Change) -> Result<(), ApplyError> {
        self.run(Command::Cells(Box::new(proto::Step { change: Some(change) }))).map(drop)
    }

    fn grant_lease(&mut self, id: i64) {
        self.run(Command::LeaseGrant(pb::LeaseGrantRequest { id, ttl: 60 })).unwrap();
    }

    fn revoke_lease(&mut self, id: i64) {
        self.run(Command::LeaseRevoke(pb::LeaseRevokeRequest { id })).unwrap();
    }

    fn home_state_for(&self, cell: &Self, leases: &[i64]) -> HomeState {
        let request = proto::HomeStateRequest { leases: leases.to_vec(), ..cell.machine.home_state_request().unwrap() };
        self.machine.home_state(&request).unwrap().0
    }

    fn hear_from(&mut self, home: &Self, leases: &[i64]) {
        self.steer(Change::Hear(home.home_state_for(self, leases))).unwrap();
    }

    fn put_leased(&mut self, key: &'static str, lease: i64) -> Result<(), ApplyError> {
        self.run(Command::Put(pb::PutRequest { lease, ..put(key, "") })).map(drop)
    }

    fn own_keys(&mut self) -> Vec<String> {
        keys(&self.range(pb::RangeRequest { key: "m".into(), range_end: "n".into(), ..Default::default() }))
    }
}

fn spans() -> Vec<Span> {
    vec![Span { start: "m".into(), end: "n".into() }]
}

fn join() -> Change {
    let home = Cell { cluster_id: HOME, name: "home".into(), ..Cell::default() };
    Change::Join(proto::Join { home: Some(home), spans: spans(), revision: 1 })
}

fn add() -> Change {
    let cell = Cell { cluster_id: OTHER, name: "other".into(), spans: spans(), ..Cell::default() };
    Change::Add(proto::Add { cell: Some(cell), revision: 1 })
}

fn home() -> World {
    let mut home = World::cell(HOME);
    home.steer(Change::Init(proto::Init { name: "home".into(), secret: "secret".into() })).unwrap();
    home
}

/// Returns the home, and a cell with the keys that begin with "m".
fn two() -> (World, World) {
    let (mut home, mut other) = (home(), World::cell(OTHER));
    other.steer(join()).unwrap();
    home.steer(add()).unwrap();
    other.hear_from(&home, &[]);
    (home, other)
}

#[test]
fn a_write_takes_the_next_revision_of_its_slot_above_the_floor() {
    let (mut home, mut other) = two();
    assert_eq!(home.put("a", "").header.unwrap().revision, 64);
    assert_eq!(other.put("m", "").header.unwrap().revision, 65);
    other.machine.raise_to(Revision(129)).unwrap();
    assert_eq!(other.put("m", "").header.unwrap().revision, 193);
    assert_eq!(other.machine.raise_to(Revision(1 << 50)), Err(ApplyError::FutureRevision));
}

#[test]
fn only_the_home_changes_the_order_and_the_other_cells_hear_of_it() {
    let (mut home, mut other) = two();
    let per_node = || Change::Order(proto::Order::PerNode.into());
    assert_eq!(other.steer(per_node()), Err(ApplyError::OtherCell));
    home.steer(per_node()).unwrap();
    other.hear_from(&home, &[]);
    assert_eq!(other.machine.table().unwrap().message().order(), proto::Order::PerNode);
}

#[test]
fn a_cell_that_stands_alone_ignores_floors() {
    let mut alone = World::new();
    alone.machine.raise_to(Revision(100)).unwrap();
    assert_eq!(alone.put("a", "").header.unwrap().revision, 2);
}

#[test]
fn a_cell_refuses_what_belongs_to_another() {
    let (mut home, mut other) = two();
    assert_eq!(home.put_leased("m", 0), Err(ApplyError::OtherCell));
    assert_eq!(other.put_leased("n", 0), Err(ApplyError::OtherCell));
    assert_eq!(other.run(Command::DeleteRange(delete("m", "o"))).map(drop), Err(ApplyError::OtherCell));
    let grant = Command::LeaseGrant(pb::LeaseGrantRequest { id: 1, ttl: 60 });
    assert_eq!(other.run(grant).map(drop), Err(ApplyError::OtherCell));
}

#[test]
fn a_cell_takes_no_writes_between_joining_and_being_added() {
    let mut other = World::cell(OTHER);
    other.steer(join()).unwrap();
    other.hear_from(&home(), &[]);
    assert_eq!(other.put_leased("m", 0), Err(ApplyError::OtherCell));
}

#[test]
fn no_key_is_hidden_by_a_change_of_the_table() {
    let (mut home, mut other) = (home(), World::cell(OTHER));
    home.put("m1", "");
    other.put("x", "");
    assert!(home.steer(add()).unwrap_err().to_string().contains("the home cell holds the key \"m1\""));
    assert!(other.steer(join()).unwrap_err().to_string().contains("the new cell has the key \"x\""));
}

#[test]
fn a_key_ends_with_its_lease_even_if_the_id_is_granted_again() {
    // A home that has restarted no longer knows which leases have ended.
    for has_forgotten in [false, true] {
        let (mut home, mut other) = two();
        assert_eq!(other.put_leased("m1", 1), Err(ApplyError::LeaseNotFound));
        home.grant_lease(1);
        home.grant_lease(2);
        other.hear_from(&home, &[1, 2]);
        other.put_leased("m1", 1).unwrap();
        other.put_leased("m2", 2).unwrap();
        home.revoke_lease(1);
        home.grant_lease(1);
        if has_forgotten {
            home.machine.cells.delta = home.machine.state().applied.into();
        }
        other.hear_from(&home, &[1]);
        assert_eq!(other.own_keys(), ["m2"]);
        other.put_leased("m3", 1).unwrap();
        other.hear_from(&home, &[]);
        assert_eq!(other.own_keys(), ["m2", "m3"]);
    }
}

#[test]
fn a_late_word_does_not_bring_back_a_lease() {
    let (mut home, mut other) = two();
    home.grant_lease(1);
    let late = home.home_state_for(&other, &[1]);
    home.revoke_lease(1);
    other.hear_from(&home, &[]);
    assert_eq!(other.steer(Change::Hear(late)), Err(ApplyError::OtherCell));
    assert_eq!(other.put_leased("m", 1), Err(ApplyError::LeaseNotFound));
}

#[test]
fn a_compaction_closes_its_revision_in_an_idle_cell() {
    let (mut home, mut other) = two();
    home.put("a", "");
    home.put("a", "");
    home.run(Command::Compact(pb::CompactionRequest { revision: 128, physical: false })).unwrap();
    other.hear_from(&home, &[]);
    assert_eq!((other.machine.state().compacted, other.revision()), (Revision(128), 128));
}
