//! Snapshots and `du`, while and after the keys that begin with "m" move between cells.

mod archive;

use std::collections::BTreeMap;
use std::fs::File;
use std::time::{Duration, Instant};

use bytes::Bytes;
use serde_json::Value;
use tailwater_api::cells::{Table, range_move::Phase};
use tailwater_api::etcdserverpb::{self as pb, kv_client::KvClient, request_op::Request};
use tailwater_api::mvccpb::KeyValue;
use tailwater_snapshot::{Change, Limits, Shape, SnapshotReader};
use tailwater_testkit::{PATIENCE, Process};
use tonic::transport::{Channel, Endpoint};

use super::{Cell, assemble, replace};
use crate::support::{command, tailwater};

/// With this many keys of this size, the copy and the sweep both take several steps.
const MANY_KEYS: u32 = 6000;
const VALUE_BYTES: usize = 400;

type Keys = BTreeMap<Bytes, KeyValue>;

/// The contents of a snapshot file.
struct Saved {
    keys: Keys,
    compacted: i64,
    table: Table,
}

impl Saved {
    /// Also checks that etcd would continue each key's version and create revision correctly. It takes both from a
    /// key's first row, and counts on from there.
    #[track_caller]
    fn read(path: &str) -> Self {
        let reader = SnapshotReader::open(File::open(path).unwrap(), Limits::default()).unwrap();
        let facts = reader.facts().unwrap();
        let compacted = facts.compacted().unwrap_or(0);
        assert!(compacted <= Shape::of(&reader, &facts).unwrap().revision);
        let mut keys = Keys::new();
        let mut counted = BTreeMap::<Bytes, (i64, i64)>::new();
        let mut history = reader.history().unwrap();
        while let Some((at, change)) = history.next().unwrap() {
            match change {
                Change::Put { key_value, .. } => {
                    let next = match counted.get(&key_value.key) {
                        None => (key_value.create_revision, key_value.version),
                        Some((_, 0)) => (at.main, 1),
                        Some((created, version)) => (*created, version + 1),
                    };
                    counted.insert(key_value.key.clone(), next);
                    keys.insert(key_value.key.clone(), key_value);
                }
                Change::Delete { key } => {
                    keys.remove(&key[..]);
                    counted.insert(key.into(), (0, 0));
                }
                Change::Bump => {}
            }
        }
        for (key, stored) in &keys {
            assert_eq!(counted[key], (stored.create_revision, stored.version), "{key:?}");
        }
        Self { keys, compacted, table: reader.cells().unwrap().unwrap_or_default() }
    }

    fn phase(&self) -> Option<Phase> {
        self.table.moving.as_ref().map(|open| open.phase())
    }
}

#[track_caller]
fn save(cell: &Cell, flags: &str) -> Saved {
    cell.save(flags);
    Saved::read(&cell.path(&format!("snapshot{flags}")))
}

/// Stops a member, and returns the path of a snapshot of its data directory.
fn export(cell: &mut Cell) -> String {
    cell.kill();
    let file = cell.path("exported");
    command(&format!("snapshot export {} {file}", cell.path("data"))).unwrap();
    file
}

pub(super) fn with_client<T>(cell: &Cell, call: impl AsyncFnOnce(KvClient<Channel>) -> T) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
        let channel = Endpoint::from_shared(cell.url()).unwrap().connect().await.unwrap();
        call(KvClient::new(channel).max_decoding_message_size(usize::MAX)).await
    })
}

/// Returns the cluster's revision and all its keys.
fn served(cell: &Cell) -> (i64, Keys) {
    let all = pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
    let found = with_client(cell, async |mut client| client.range(all).await.unwrap().into_inner());
    (found.header.unwrap().revision, found.kvs.into_iter().map(|kv| (kv.key.clone(), kv)).collect())
}

fn put_many(cell: &Cell) {
    let put = |number: &u32| {
        let key = format!("m/{number:04}").into();
        let put = pb::PutRequest { key, value: vec![b'v'; VALUE_BYTES].into(), ..Default::default() };
        pb::RequestOp { request: Some(Request::RequestPut(put)) }
    };
    with_client(cell, async |mut client| {
        for numbers in Vec::from_iter(0..MANY_KEYS).chunks(100) {
            let success = numbers.iter().map(put).collect();
            client.txn(pb::TxnRequest { success, ..Default::default() }).await.unwrap();
        }
    });
}

/// Like `assert_eq`, but shows only the first key that differs.
#[track_caller]
fn assert_same(found: &Keys, expected: &Keys) {
    let differing = found.keys().chain(expected.keys()).find(|key| found.get(*key) != expected.get(*key));
    assert_eq!(differing.and_then(|key| found.get(key)), differing.and_then(|key| expected.get(key)));
}

/// Returns the number of live keys with a prefix, according to `du`.
fn counted_by_du(cell: &Cell, prefix: &str) -> u64 {
    let usage: Value = serde_json::from_str(&cell.ok(format!("du -w json {prefix}").trim_end())).unwrap();
    usage["total"]["keys"].as_u64().unwrap()
}

fn move_to(name: &str) -> String {
    format!("cells move --prefix=m --to={name}")
}

fn begin_move(home: &Cell, name: &str) -> Process {
    let line = format!("{} --endpoints={}", move_to(name), home.url());
    Process::spawn(&mut tailwater(&Vec::from_iter(line.split(' ')))).unwrap()
}

fn add_without_ranges(home: &Cell, name: &str, cell: &Cell) {
    home.ok("cells init");
    home.ok(&format!("cells add {name} --cell={}", cell.url()));
}

/// A cluster whose home is paused in the middle of a move between two other cells.
struct Paused {
    home: Cell,
    source: (&'static str, Cell),
    target: (&'static str, Cell),
    /// The keys before the move.
    before: Keys,
    /// A snapshot of the two cells.
    saved: Saved,
}

impl Paused {
    /// Moves the keys there and back until the home happens to be paused in `phase`, with keys in both cells.
    fn in_phase(phase: Phase) -> Self {
        let home = Cell::started("");
        let mut source = ("x", Cell::started(""));
        let mut target = ("y", Cell::started(""));
        home.ok("cells init");
        home.ok(&format!("cells add x --prefix=m --cell={}", source.1.url()));
        add_without_ranges(&home, "y", &target.1);
        put_many(&home);
        home.ok("put m/5999 second");
        let stored = |cell: &Cell| cell.server.as_ref().unwrap().metric("etcd_debugging_mvcc_keys_total");
        let server = home.server.as_ref().unwrap();
        let switches = || server.log().matches("the keys of a move are served again").count();
        for _ in 0..20 {
            let (_, before) = served(&home);
            let earlier = switches();
            let moving = begin_move(&home, target.0);
            let has_begun = || if phase == Phase::Copying { stored(&target.1) > 0.0 } else { switches() > earlier };
            // A phase is short, so this polls more often than `wait_until`.
            let deadline = Instant::now() + PATIENCE;
            while !has_begun() {
                assert!(Instant::now() < deadline, "the phase {phase:?} didn't begin");
                std::thread::sleep(Duration::from_millis(1));
            }
            server.signal("STOP");
            let saved = save(&source.1, "--without=home");
            // One more sweep may be under way.
            if saved.phase() == Some(phase) && stored(&source.1) > 1000.0 {
                return Self { home, source, target, before, saved };
            }
            server.signal("CONT");
            drop(moving);
            home.ok(&move_to(target.0));
            std::mem::swap(&mut source, &mut target);
        }
        panic!("the home was never paused in the phase {phase:?}");
    }
}

#[test]
fn snapshots_after_moves_have_what_the_cluster_serves() {
    let (mut home, mut cell) = (Cell::started(""), Cell::started(""));
    add_without_ranges(&home, "x", &cell);
    let lease = home.grant(600);
    for words in ["a 1", "a 2", "m1 1", "m1 2", "m2 1", &format!("m3 1 --lease={lease}")] {
        home.ok(&format!("put {words}"));
    }
    assert_same(&save(&home, "").keys, &served(&home).1);
    for (name, changes) in [("x", ["put m1 3", "del m2"]), ("home", ["put m2 2", "put m3 2"]), ("x", ["put m1 4"; 2])] {
        let (before, _) = served(&home);
        home.ok(&move_to(name));
        for line in changes {
            let saved = save(&cell, "");
            assert_same(&saved.keys, &served(&home).1);
            assert!(saved.compacted > before);
            assert_eq!(counted_by_du(&cell, ""), saved.keys.len() as u64);
            home.ok(line);
        }
    }
    assert_eq!(Vec::from_iter(save(&home, "--without=x").keys.keys()), ["a"]);

    let (_, keys) = served(&home);
    let restore = home.save("");
    cell.kill();
    home.restore(&format!("{restore} --cell=home"));
    cell.restore(&format!("{restore} --cell=x"));
    assemble(&[&home, &cell]).unwrap();
    let saved = save(&home, "");
    assert_same(&saved.keys, &keys);
    assert_eq!(saved.table.step, 0);

    // The home's store still has the rows of the moves once it is alone.
    for line in [&move_to("home"), &move_to("x"), "put m1 5", &move_to("home"), "cells remove x"] {
        home.ok(line);
    }
    let (_, keys) = served(&home);
    assert_same(&save(&home, "").keys, &keys);
    assert_same(&Saved::read(&export(&mut home)).keys, &keys);
}

#[test]
fn a_snapshot_from_before_a_move_is_split_by_the_new_layout() {
    let (mut home, cell) = (Cell::started(""), Cell::started(""));
    home.add("m", &cell);
    home.ok("put m1 1");
    let restore = format!("{} --cell=home", home.save(""));
    home.ok(&move_to("home"));
    std::fs::write(home.path("layout"), home.ok("cells show -w layout")).unwrap();
    home.restore(&restore);
    cell.says(&replace("home", &home), "restore again with --layout");
    home.restore(&format!("{restore} --layout={}", home.path("layout")));
    cell.ok(&replace("home", &home));
    assert_eq!(cell.all(), "m1 1");
}

#[test]
fn snapshots_and_du_work_throughout_a_move() {
    let (home, cell) = (Cell::started(""), Cell::started(""));
    add_without_ranges(&home, "x", &cell);
    put_many(&home);
    home.ok("put a 1");
    for name in ["x", "home"] {
        let (revision, before) = served(&home);
        let mut moving = begin_move(&home, name);
        let mut snapshots = Vec::new();
        while snapshots.is_empty() || moving.exit_status().is_none() {
            snapshots.push(save(&cell, ""));
            assert_eq!(counted_by_du(&cell, ""), before.len() as u64);
        }
        assert!(moving.wait_for_exit().unwrap().success());
        let (_, after) = served(&home);
        for saved in snapshots {
            assert_same(&saved.keys, if saved.compacted > revision { &after } else { &before });
        }
    }
}

#[test]
fn the_copy_of_a_move_counts_only_once_its_cell_has_left() {
    let Paused { home: _home, source: (name, source), target: (_, mut target), before, saved } =
        Paused::in_phase(Phase::Copying);
    assert_same(&saved.keys, &before);
    assert_eq!(counted_by_du(&source, "m"), u64::from(MANY_KEYS));
    let only_copy = target.path("without-owner");
    target.ok(&format!("snapshot save {only_copy} --without=home --without={name}"));
    assert_same(&Saved::read(&only_copy).keys, &Keys::new());

    target.kill();
    target.flags = "--force-new-cluster".into();
    target.start();
    target.says("get m", "detached");
    let copy = save(&target, "--detached").keys;
    assert!(!copy.is_empty() && copy.iter().all(|(key, copied)| copied.version == before[key].version));
    assert!(target.ok("cells leave").contains("it keeps its copy of the keys that begin with m"));
    target.says("get m/0000 --keys-only", "m/0000");
    assert_same(&served(&target).1, &copy);
    assert_same(&save(&target, "").keys, &copy);
}

#[test]
fn a_leftover_copy_is_skipped_unless_it_is_held_and_asked_for() {
    let Paused { home, source: (_, mut source), target: (name, mut target), before, saved } =
        Paused::in_phase(Phase::Moved);
    assert_eq!(saved.keys.len(), before.len());
    assert!(
        saved
            .keys
            .iter()
            .all(|(key, moved)| (before[key].mod_revision + 1..saved.compacted).contains(&moved.mod_revision))
    );
    assert_eq!(counted_by_du(&source, "m"), u64::from(MANY_KEYS));

    target.lose();
    home.server.as_ref().unwrap().signal("CONT");
    target.start();
    home.says(&replace(name, &target), "keeps its copy");
    home.says("put m/5999 stale", "OK");
    home.ok("put m/new 1");
    assert_same(&save(&home, "").keys, &served(&home).1);
    assert_eq!(counted_by_du(&home, ""), 2);

    let flags = format!("--without={name}");
    let copy = save(&home, &flags).keys;
    assert!(copy.contains_key(&b"m/5999"[..]) && copy.iter().all(|(key, kept)| *kept == before[key]));
    assert_same(&Saved::read(&export(&mut source)).keys, &copy);
    source.start();
    for key in ["m/5998", "m/5999", "m/new"] {
        home.ok(&format!("restore --key={key} --snapshot={}", home.path(&format!("snapshot{flags}"))));
    }
    home.says("cells move --accept-loss", "Delete the copy");
    let values = Vec::from_iter(served(&home).1.into_values().map(|restored| restored.value));
    assert_eq!(values, [&[b'v'; VALUE_BYTES][..], b"second", b"1"]);
}
