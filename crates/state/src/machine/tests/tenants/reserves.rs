//! Tests the reserve with which a full tenant's API server announces itself, from format level 12 on.

use super::*;

const SHORT: i64 = 1;
const LONG: i64 = 2;

impl World {
    /// Returns a store whose prefix /a/ has 30 keys and 3,000 bytes, and then gets `limits`.
    fn filled(level: u32, limits: Amounts) -> Self {
        let mut world = Self::at_level(level);
        for (id, ttl) in [(SHORT, 60), (LONG, 61)] {
            world.run(Command::LeaseGrant(pb::LeaseGrantRequest { id, ttl })).unwrap();
        }
        assert!((0..30).all(|number| world.fits([sized(&format!("/a/{number}"), 100)])));
        world.limit("/a/", limits).unwrap();
        world
    }

    fn announces(&mut self, key: &str, lease: i64, bytes: usize) -> bool {
        let put =
            pb::PutRequest { key: key.to_owned().into(), value: vec![0; bytes].into(), lease, ..Default::default() };
        self.fits([Request::RequestPut(put)])
    }
}

#[test]
fn a_full_prefix_takes_only_small_keys_with_short_leases() {
    let none = Amounts::default();
    let limits = [3000, 10].into_iter().flat_map(|bytes| {
        let keys = Amounts { keys: Some(bytes / 100 + u64::from(bytes < 100)), ..none };
        [Amounts { bytes: Some(bytes), ..none }, keys, Amounts { history_bytes: Some(1), ..none }]
    });
    for limits in limits {
        let mut world = World::filled(TENANTS_LEVEL, limits);
        assert!(!world.announces("/a/event", LONG, 80) && !world.announces("/a/object", 0, 80), "{limits:?}");
        assert!(!world.announces("/a/large", SHORT, 3000), "{limits:?}");
        assert!(world.announces("/a/masterleases/1", SHORT, 80), "{limits:?}");
        assert!(!World::filled(TENANTS_LEVEL - 1, limits).announces("/a/masterleases/1", SHORT, 80), "{limits:?}");
    }
}

#[test]
fn the_reserve_of_keys_has_a_ceiling_that_a_restart_keeps() {
    let mut world = World::filled(TENANTS_LEVEL, Amounts { keys: Some(10), ..Amounts::default() });
    for round in 0..3 {
        let added = (0..40).filter(|number| world.announces(&format!("/a/{round}/{number}"), SHORT, 1)).count();
        assert_eq!(added, if round == 0 { 16 } else { 0 });
        world.machine = world.restarted();
    }
    assert_eq!(world.used().keys, Some(46));
}

#[test]
fn a_restored_store_rises_to_the_level_of_its_quotas() {
    let world = World::filled(TENANTS_LEVEL, Amounts { keys: Some(10), ..Amounts::default() });
    let quotas: Vec<_> = world.machine.quotas().into_iter().filter_map(|status| status.quota).collect();
    let rows = quota_rows(&quotas).into_iter().map(|(key, value)| (key.into(), value.into()));
    let restored = Machine::load(KeyIndex::default(), LogState::default(), rows).unwrap();
    assert_eq!((restored.level(), restored.due_level()), (QUOTAS_LEVEL, TENANTS_LEVEL));
}
