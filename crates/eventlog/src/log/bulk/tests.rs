#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::collections::BTreeMap;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tailwater_model::{Envelope, LeaseId};

use super::*;

fn open<M>(path: &Path) -> (Engine, Loader<M>) {
    let config = EventLogConfig { path: path.to_owned(), memtable_bytes: 2000, block_cache_bytes: 1 << 20 };
    (Engine::open(&config).unwrap(), Loader::new(&config).unwrap())
}

fn put(key: &str, revision: i64) -> Event {
    let (kind, revision) = (EventKind::Put, Revision(revision));
    let envelope =
        Envelope { kind, revision, sub: 0, create_revision: revision, version: 1, lease: LeaseId(0), prev: None };
    Event::put(envelope, key.as_bytes(), b"value")
}

fn rows(engine: &Engine, family: Family) -> Vec<(Bytes, Bytes)> {
    let mut rows = engine.rows(family, &[], None);
    std::iter::from_fn(|| rows.next_row().unwrap()).collect()
}

/// There are more runs than level 0 may have files.
#[test]
fn the_last_change_of_a_key_wins_within_a_run_and_across_runs() {
    let directory = tempfile::tempdir().unwrap();
    let (engine, mut loader) = open(directory.path());
    let mut random = StdRng::seed_from_u64(1);
    let mut live = BTreeMap::new();
    for revision in 2..700 {
        let key = format!("key {}", random.random_range(0..20));
        if random.random_range(0..4) == 0 {
            loader.add_base(Event::delete(Revision(revision), 0, key.as_bytes(), None));
            live.remove(&key);
        } else {
            loader.add_base(put(&key, revision));
            live.insert(key.clone(), put(&key, revision));
        }
        if loader.is_full() {
            loader.end_run(&engine, ()).unwrap();
        }
    }
    loader.flush(&engine, ()).unwrap();
    assert!(loader.runs > 64);
    let expected = |encode: fn(&Event) -> Vec<u8>| -> Vec<(Bytes, Bytes)> {
        live.iter().map(|(key, event)| (key.clone().into(), encode(event).into())).collect()
    };
    assert_eq!(rows(&engine, Family::Base), expected(Event::to_row));
    assert_eq!(rows(&engine, Family::Heads), expected(|event| format::encode_head(event, 5)));
}

#[test]
fn a_mark_comes_back_only_when_its_rows_are_on_disk() {
    let directory = tempfile::tempdir().unwrap();
    let (engine, mut loader) = open(directory.path());
    let mut durable = None;
    for count in 1..10_u8 {
        loader.add_base(put(&format!("key {count}"), count.into()));
        durable = loader.end_run(&engine, count).unwrap();
    }
    drop((loader, engine));
    let (engine, _) = open::<()>(directory.path());
    assert_eq!(durable, Some(6));
    assert_eq!([Family::Base, Family::Heads].map(|family| rows(&engine, family).len()), [6, 6]);
}

#[test]
fn nothing_is_ingested_after_a_lost_run() {
    let directory = tempfile::tempdir().unwrap();
    let (engine, mut loader) = open(directory.path());
    std::os::unix::fs::symlink("/dev/full", directory.path().join("1.base.loading")).unwrap();
    for key in ["a", "b"] {
        loader.add_base(put(key, 2));
        loader.end_run(&engine, ()).unwrap();
    }
    let error = loader.flush(&engine, ()).unwrap_err().to_string();
    assert!(error.contains("1.base.loading"), "{error}");
    loader.flush(&engine, ()).unwrap_err();
    assert_eq!(rows(&engine, Family::Base), []);
}

#[test]
fn a_second_name_of_an_ingested_file_is_not_overwritten() {
    let directory = tempfile::tempdir().unwrap();
    for key in ["a", "b"] {
        let (engine, mut loader) = open(directory.path());
        loader.add_base(put(key, 2));
        loader.flush(&engine, ()).unwrap();
        drop(loader);
        let table = engine.tables().unwrap().into_keys().next().unwrap();
        fs::hard_link(table, directory.path().join("1.base.loading")).unwrap();
    }
    let (engine, _) = open::<()>(directory.path());
    assert_eq!(rows(&engine, Family::Base).len(), 2);
}
