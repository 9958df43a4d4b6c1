//! Tests the ceilings that quotas have from format level 9 on.

use super::*;

fn bytes(limit: u64) -> Amounts {
    Amounts { bytes: Some(limit), ..Amounts::default() }
}

fn history(limit: u64) -> Amounts {
    Amounts { history_bytes: Some(limit), ..Amounts::default() }
}

impl World {
    fn with_ceilings(limits: Amounts) -> Self {
        let mut world = Self::new();
        world.limit("/a/", limits).unwrap();
        world.rise();
        world
    }

    fn rise(&mut self) {
        for level in 2..=self.machine.due_level() {
            self.run(Command::RaiseLevel(write::RaiseLevel { level })).unwrap();
        }
    }

    /// The size of a lease of Kubernetes varies with the time in it.
    fn renews(&mut self) -> bool {
        [598, 600].into_iter().all(|bytes| self.fits([sized("/a/lease", bytes)]))
    }

    /// Lets 20 values grow in small steps, as far as they can.
    fn append(&mut self) {
        for (bytes, number) in (10..4096).step_by(64).flat_map(|bytes| (0..20).map(move |number| (bytes, number))) {
            self.fits([sized(&format!("/a/{number}"), bytes)]);
        }
    }
}

#[test]
fn only_a_cell_with_quotas_is_due_to_rise() {
    let mut world = World::new();
    assert_eq!(world.machine.due_level(), USUAL_LEVEL);
    world.limit("/a/", bytes(1)).unwrap();
    assert_eq!(world.machine.due_level(), 9);
}

#[test]
fn small_updates_end_at_a_ceiling() {
    let mut world = World::with_ceilings(bytes(2000));
    world.append();
    assert!((6496 - 63..=6496).contains(&world.used().bytes.unwrap()), "{:?}", world.used());
}

#[test]
fn small_values_long_keys_and_deleted_puts_count_as_history() {
    let passing = |operations: &dyn Fn() -> [Request; 2]| {
        let mut world = World::with_ceilings(history(100_000));
        assert!(world.fits(operations()));
        let passed = 1 + (0..100).take_while(|_| world.fits(operations())).count();
        assert!(world.used().history_bytes <= Some(100_000));
        passed
    };
    let long = |name: &str| sized(&format!("/a/{}", name.repeat(1949)), 1952);
    assert_eq!(passing(&|| [sized("/a/1", 1952), sized("/a/2", 1952)]), 25);
    assert_eq!(passing(&|| [long("x"), long("y")]), 25);
    assert_eq!(passing(&|| [sized("/a/1", 3952), Request::RequestDeleteRange(delete("/a/", "\0"))]), 25);
}

#[test]
fn renewals_end_at_a_ceiling_of_history_and_go_on_for_ever_with_compactions() {
    let mut world = World::with_ceilings(history(10_000));
    let rewrite = |world: &mut World| (0..3000).take_while(|_| world.fits([sized("/a/lease", 2000)])).count();
    assert_eq!(rewrite(&mut world), (11_000 + (4 << 20)) / 2048);
    assert!(!world.fits([sized("/a/lease", 2000)]) && world.fits([Request::RequestDeleteRange(delete("/a/x", ""))]));
    // Each compaction goes to the revision of the one before it, as in Kubernetes.
    let mut revision = world.revision();
    for _ in 0..5 {
        let revision = std::mem::replace(&mut revision, world.revision() + 1);
        world.run(Command::Compact(pb::CompactionRequest { revision, physical: false })).unwrap();
        while world.fits([sized("/a/large", 3000)]) {}
        assert!((0..500).all(|_| world.renews()));
    }
}

#[test]
fn a_tenant_far_above_new_limits_renews_but_gains_only_the_reserve() {
    let mut world = World::with_ceilings(Amounts { bytes: Some(1 << 30), ..history(1 << 30) });
    assert!((0..20).all(|number| world.fits([sized(&format!("/a/{number}"), 10)])));
    assert!(world.fits([sized("/a/large", 5 << 20)]) && world.renews());
    let held = world.used().bytes.unwrap();
    world.limit("/a/", Amounts { bytes: Some(2000), ..history(1000) }).unwrap();
    assert!(world.renews() && world.renews());
    world.append();
    assert!((held + 4000..=held + 4296).contains(&world.used().bytes.unwrap()), "{held}, {:?}", world.used());

    world.machine = world.restarted();
    world.append();
    assert!(world.used().bytes <= Some(held + 4296), "a restart gives no new reserve");

    assert!(world.fits([Request::RequestDeleteRange(delete("/a/large", ""))]));
    world.append();
    assert!(world.used().bytes <= Some(2 * 4296 + 1000), "what was deleted can't come back: {:?}", world.used());
}

#[test]
fn a_tenant_that_outgrew_its_quota_still_renews_after_the_level_rises() {
    let mut world = World::new();
    world.limit("/a/", Amounts { bytes: Some(2000), ..history(1000) }).unwrap();
    assert!(world.renews());
    world.append();
    world.append();
    assert!(world.used().bytes > Some(80_000) && world.used().history_bytes > Some(5_000_000), "{:?}", world.used());
    world.rise();
    assert!(world.renews() && world.renews() && !world.fits([sized("/a/0", 4096)]));
    assert_eq!(world.used().history_bytes, Some(2 * (598 + 600 + 2 * 48)));
}

#[test]
fn a_quota_that_is_counting_refuses_what_is_already_too_much() {
    let mut world = World::with_ceilings(bytes(1));
    assert!((0..9000).all(|number| world.fits([sized(&format!("/b/{number}"), 10)])));
    world.limit("/b/", bytes(1000)).unwrap();
    assert!(!world.fits([sized("/b/z", 10)]) && world.machine.is_counting());
}
