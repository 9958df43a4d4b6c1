//! Tests quotas by prefix. The verdicts in this file are those of format levels 7 and 8.

use tailwater_api::tenants::{Amounts, Quota, QuotasRequest, quotas_request::Change};

use super::*;

mod ceilings;
mod reserves;
mod restores;

fn sized(key: &str, bytes: usize) -> Request {
    Request::RequestPut(pb::PutRequest {
        key: key.to_owned().into(),
        value: vec![0; bytes - key.len()].into(),
        ..Default::default()
    })
}

impl World {
    fn limit(&mut self, prefix: &'static str, limits: Amounts) -> Result<Answer, ApplyError> {
        let quota = Quota { prefix: prefix.into(), limits: Some(limits), ..Quota::default() };
        self.run(Command::Quotas(QuotasRequest { change: Some(Change::Set(quota)) }.into()))
    }

    fn at_level(level: u32) -> Self {
        let mut world = Self::new();
        for level in 2..=level {
            world.run(Command::RaiseLevel(write::RaiseLevel { level })).unwrap();
        }
        world
    }

    fn fits<const N: usize>(&mut self, operations: [Request; N]) -> bool {
        let answer = self.txn(then(operations));
        assert!(answer.is_ok() || answer == Err(ApplyError::NoSpace) && self.last.write.events.is_empty());
        answer.is_ok()
    }

    fn restarted(&self) -> Machine {
        let mut index = KeyIndex::default();
        for event in BTreeMap::from_iter(&self.memory.events).values() {
            index.insert(event);
        }
        let rows = self.memory.state.clone().into_iter().map(|(key, value)| (key.into(), value.into()));
        Machine::load(index, self.machine.state(), rows).unwrap()
    }

    /// Also checks that a restart counts the same.
    fn used(&self) -> Amounts {
        let restarted = self.restarted();
        let [used, again] =
            [&self.machine, &restarted].map(|machine| (machine.quotas()[0].used, machine.is_counting()));
        assert_eq!(used, again);
        used.0.unwrap()
    }
}

#[test]
fn a_full_tenant_can_update_a_little_renew_and_delete() {
    let mut world = World::new();
    world.limit("/a/", Amounts { bytes: Some(100_500), ..Amounts::default() }).unwrap();
    assert!(world.fits([sized("/a/large", 100_000), sized("/a/lease", 500)]));
    assert!(!world.fits([sized("/b/", 3), sized("/a/new", 6)]) && world.fits([sized("/b/", 1 << 20), sized("/a", 9)]));
    assert_eq!(world.run(Command::Put(put("/a/new", ""))), Err(ApplyError::NoSpace));
    assert!(!world.fits([Request::RequestTxn(then([sized("/a/new", 6)]))]));
    assert!(world.fits([sized("/a/large", 110_050)]) && !world.fits([sized("/a/large", 110_051)]));
    assert!(world.fits([sized("/a/lease", 564)]) && !world.fits([sized("/a/lease", 629)]));
    // A key that two deletes cover is freed once.
    let remove = || Request::RequestDeleteRange(delete("/a/large", ""));
    assert!(
        !world.fits([remove(), remove(), sized("/a/new", 120_000)]) && world.fits([remove(), sized("/a/new", 1000)])
    );
    assert_eq!((world.used().bytes, world.used().keys, world.machine.alarms().count()), (Some(1564), Some(2), 0));
    world.limit("/a/", Amounts { keys: Some(2), ..Amounts::default() }).unwrap();
    assert!(!world.fits([sized("/a/third", 8)]) && !world.fits([sized("/a/new", 200_000)]), "both limits hold");
}

#[test]
fn history_stops_large_values_until_a_compaction() {
    let mut world = World::new();
    world.limit("/a/", Amounts { history_bytes: Some(25_000), ..Amounts::default() }).unwrap();
    assert_eq!(
        [10_000, 10_000, 10_000, 4000, 4000].map(|bytes| world.fits([sized("/a/k", bytes)])),
        [true, true, false, true, true]
    );
    assert_eq!(world.used().history_bytes, Some(28_000));
    world.run(Command::Compact(pb::CompactionRequest { revision: 3, physical: false })).unwrap();
    assert!(world.fits([sized("/a/k", 10_000)]));
    assert_eq!(world.used().history_bytes, Some(10_000));
}

#[test]
fn a_new_quota_counts_in_steps_while_keys_change_on_both_sides() {
    let mut world = World::new();
    assert!((0..10_000).all(|number| world.fits([sized(&format!("/a/{number:04}"), 10)])));
    world.limit("/a/", Amounts { keys: Some(1), ..Amounts::default() }).unwrap();
    assert_eq!(world.used().keys, Some(0));
    assert!(world.fits([sized("/a/", 10), sized("/a/z", 10), sized("/a/4095", 11), sized("/a/4096", 11)]));
    assert_eq!(world.used().keys, Some(4097));
    assert!(world.fits([Request::RequestDeleteRange(delete("/a/8", "/a/9"))]) && world.machine.is_counting());
    assert!(!world.fits([sized("/a/y", 10)]));
    assert_eq!((world.used().keys, world.used().bytes), (Some(9002), Some(90_022)));
}

#[test]
fn prefixes_may_not_overlap() {
    let mut world = World::new();
    let set = ["/a/b", "/a/", "/a/b/c", "/a/b", "/a/c", ""]
        .map(|it| world.limit(it, Amounts { keys: Some(1), ..Amounts::default() }).is_ok());
    assert_eq!(set, [true, false, false, true, true, false]);
}

/// Members of earlier releases apply each operation to a list of keys, and compare that list with the store.
#[test]
fn overlapping_deletes_and_puts_free_what_a_list_of_keys_would() {
    let keys = ["/a/1", "/a/2", "/a/3"];
    let ranges = [("/a/1", ""), ("/a/2", ""), ("/a/1", "/a/3"), ("/a/2", "\0"), ("/", "/a/2"), ("/a/3", "/a/1")];
    let deletes = ranges.map(|(key, end)| Request::RequestDeleteRange(delete(key, end)));
    let all: Vec<_> = deletes.into_iter().chain([sized("/a/2", 7), sized("/a/15", 9)]).collect();
    for choice in 0..all.len().pow(3) {
        let operations = [0, 1, 2].map(|place| all[choice / all.len().pow(place) % all.len()].clone());
        let before = BTreeMap::from([(keys[0].as_bytes(), 100), (keys[1].as_bytes(), 200), (keys[2].as_bytes(), 400)]);
        let mut after = before.clone();
        for operation in &operations {
            match operation {
                Request::RequestPut(put) => drop(after.insert(&put.key, put.key.len() + put.value.len())),
                Request::RequestDeleteRange(delete) => {
                    let range = KeyRange::from_etcd(delete.key.clone(), delete.range_end.clone());
                    after.retain(|key, _| !(before.contains_key(key) && range.contains(key)));
                }
                _ => unreachable!(),
            }
        }
        let mut world = World::new();
        assert!(world.fits([sized(keys[0], 100), sized(keys[1], 200), sized(keys[2], 400)]));
        world.limit("/a/", Amounts { bytes: Some(10_000), ..Amounts::default() }).unwrap();
        // Four new keys keep the exceptions for updates out of this.
        let mut fits = |bytes| {
            let fillers = [sized("/a/w", 10), sized("/a/x", 10), sized("/a/y", 10), sized("/a/z", bytes - 30)];
            world.fits([Request::RequestTxn(then(operations.clone())), Request::RequestTxn(then(fillers))])
        };
        let room = 10_000 - after.values().sum::<usize>();
        assert!(!fits(room + 1) && fits(room), "{operations:?}");
    }
}
