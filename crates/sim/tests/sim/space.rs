//! Runs worlds that fill and free a storage quota.

use tailwater_sim::run_space;
use tailwater_testkit::{scaled, seed};

/// A member restarts with a single small put, which RocksDB does not count in the size of its memtables.
const SMALL_MEMTABLE: u64 = 8_750_096;

#[test]
fn members_end_their_own_alarms_and_no_others() {
    assert_eq!(run_space(1, None).unwrap(), run_space(1, None).unwrap());
    let (mut ended, mut by_hand) = (0, 0);
    for seed in (1..=scaled(3, 8)).chain([SMALL_MEMTABLE, seed()]) {
        let report = run_space(seed, None).unwrap();
        assert_eq!(report.violation, None, "make sim SEED={seed} SPACE=1");
        (ended, by_hand) = (ended + report.ended, by_hand + report.by_hand);
    }
    assert!(ended > scaled(5, 10) && by_hand > scaled(2, 5), "{ended} alarms ended, and {by_hand} raised by hand");
}
