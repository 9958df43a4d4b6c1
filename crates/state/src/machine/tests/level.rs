//! Tests the format level and the table of terms.

use tailwater_model::ELECTIONS_MAX;

use super::*;

fn raise(level: u32) -> Command {
    Command::RaiseLevel(write::RaiseLevel { level })
}

/// Applies a new leader's first entry, which has no command.
fn elect(world: &mut World, position: u64, term: u64) {
    world.machine.advance(Position(position), Term(term));
    for (key, value) in world.machine.take_output().write.state {
        match value {
            Some(value) => world.memory.state.insert(key, value),
            None => world.memory.state.remove(&key),
        };
    }
}

fn load(rows: &BTreeMap<Vec<u8>, Vec<u8>>) -> Result<Machine, StorageError> {
    let rows = rows.iter().map(|(key, value)| (Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
    Machine::load(KeyIndex::default(), LogState::default(), rows)
}

#[test]
fn the_level_rises_by_one_and_ignores_duplicates() {
    let mut world = World::new();
    for (proposed, level) in [(1, 1), (2, 2), (2, 2), (1, 2)] {
        world.run(raise(proposed)).unwrap();
        assert_eq!(world.machine.level(), level, "{proposed} was proposed");
    }
    let error = world.machine.apply(&world.memory, None, Some(raise(FORMAT_LEVEL + 1)), true);
    assert!(matches!(error, Err(MachineError::Unknown)));
}

#[test]
fn from_level_two_on_no_txn_reads_below_revision_minus_one() {
    let mut world = World::new();
    let read = |revision| {
        then([Request::RequestRange(pb::RangeRequest { revision, ..all() }), Request::RequestPut(put("a", "1"))])
    };
    world.txn(read(-2)).unwrap();
    world.run(raise(2)).unwrap();
    assert_eq!(world.txn(read(-2)), Err(ApplyError::Compacted));
    world.txn(read(-1)).unwrap();
}

#[test]
fn each_election_from_level_two_on_has_a_row() {
    let mut world = World::new();
    elect(&mut world, 5, 7);
    assert!(world.memory.state.keys().all(|key| !key.starts_with(b"term/")));
    world.run(raise(2)).unwrap();
    elect(&mut world, 10, 7);
    elect(&mut world, 20, 9);
    elect(&mut world, 21, 9);
    // `World` applies all commands in term 1. In a real log, terms never decrease.
    let loaded = load(&world.memory.state).unwrap();
    assert_eq!(loaded.terms(), world.machine.terms());
    assert_eq!(loaded.level(), 2);
    let at = |position| loaded.terms().term_at(Position(position)).map(|term| term.0);
    assert_eq!([5, 6, 9, 10, 19, 20, 21].map(at), [None, Some(1), Some(1), Some(7), Some(7), Some(9), Some(9)]);
}

#[test]
fn the_newest_elections_are_kept() {
    let mut world = World::new();
    world.run(raise(2)).unwrap();
    let first = world.machine.state().applied.0 + 1;
    let last = first + ELECTIONS_MAX as u64 + 9;
    (first..=last).for_each(|position| elect(&mut world, position, position));
    let rows = world.memory.state.keys().filter(|key| key.starts_with(b"term/")).count();
    assert_eq!(rows, ELECTIONS_MAX);
    let at = |position| world.machine.terms().term_at(Position(position)).map(|term| term.0);
    assert_eq!((at(first + 9), at(first + 10), at(last)), (None, Some(first + 10), Some(last)));
}

/// Releases that predate format levels don't know the row that stores the level. But they read every row under the key
/// prefixes that they know, and stop at a row that they can't decode.
#[test]
fn releases_without_levels_find_the_level_and_cannot_read_it() {
    let key = encode::LEVEL;
    assert!(key.starts_with(encode::CLUSTER_VERSION) && key != encode::CLUSTER_VERSION);
    let mut world = World::new();
    world.run(raise(2)).unwrap();
    assert!(world.memory.state.contains_key(key));
}

#[test]
fn state_from_a_newer_release_is_refused_with_a_remedy() {
    let mut world = World::new();
    world.run(raise(2)).unwrap();
    world.memory.state.insert(encode::LEVEL.to_vec(), encode::level(FORMAT_LEVEL + 1));
    // This row is unreadable too, but the error must report the level as the cause.
    world.memory.state.insert(b"alarm/of a later kind".to_vec(), vec![9]);
    let error = load(&world.memory.state).err().unwrap().to_string();
    assert!(
        error.contains("format level 13, and this program supports levels up to 12: start the newest release"),
        "{error}"
    );
}
