//! Runs worlds in which a cell is archived.

use tailwater_sim::{run_archive, run_archive_accidents};
use tailwater_testkit::scaled;

use crate::fresh_seeds;

#[test]
fn the_same_seed_gives_the_same_archive() {
    assert_eq!(run_archive(1, None).unwrap(), run_archive(1, None).unwrap());
}

/// A world takes seconds, because each restore creates a store on disk and opens it. So the short form has only two.
#[test]
fn restored_revisions_equal_the_model() {
    let (mut restored, mut with_leases_and_users) = (0, 0);
    for seed in (1..=scaled(1, 6)).chain(fresh_seeds(1, 200)) {
        let report = run_archive(seed, None).unwrap();
        assert_eq!(report.violation, None, "make sim SEED={seed} ARCHIVE=1");
        assert_eq!(report.restored, 25, "seed {seed}");
        restored += report.restored;
        with_leases_and_users += report.with_leases_and_users;
    }
    assert!(with_leases_and_users > restored / 2, "{with_leases_and_users} of {restored}");
}

#[test]
fn lost_objects_and_wrong_clocks_are_reported_and_repaired() {
    let (mut restored, mut damaged) = (0, 0);
    for seed in (1..=scaled(2, 6)).chain(fresh_seeds(1, 200)) {
        let report = run_archive_accidents(seed, None).unwrap();
        assert_eq!(report.violation, None, "make sim SEED={seed} ARCHIVE=accidents");
        (restored, damaged) = (restored + report.restored, damaged + report.gaps);
    }
    assert!(restored > scaled(8, 20) && damaged > scaled(4, 10), "{restored} restores, {damaged} damaged copies");
}
