//! Tests quotas by prefix.

use tailwater_api::tenants::{Amounts, Quota, QuotasRequest, quotas_request::Change};

use super::*;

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

    fn fits<const N: usize>(&mut self, operations: [Request; N]) -> bool {
        let answer = self.txn(then(operations));
        assert!(answer.is_ok() || answer == Err(ApplyError::NoSpace) && self.last.write.events.is_empty());
        answer.is_ok()
    }

    /// Also checks that a restart counts the same.
    fn used(&self) -> Amounts {
        let mut index = KeyIndex::default();
        BTreeMap::from_iter(&self.memory.events).values().for_each(|event| index.insert(event));
        let rows = self.memory.state.clone().into_iter().map(|(key, value)| (key.into(), value.into()));
        let restarted = Machine::load(index, self.machine.state(), rows).unwrap();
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
