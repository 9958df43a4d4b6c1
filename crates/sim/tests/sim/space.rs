//! Runs worlds that fill and free a storage quota.

use tailwater_sim::run_space;
use tailwater_testkit::scaled;

use crate::fresh_seeds;

#[test]
fn members_end_their_own_alarms_and_no_others() {
    assert_eq!(run_space(1, None).unwrap(), run_space(1, None).unwrap());
    let (mut ended, mut by_hand) = (0, 0);
    for seed in (1..=scaled(3, 8)).chain(fresh_seeds(2, 200)) {
        let report = run_space(seed, None).unwrap();
        assert_eq!(report.violation, None, "make sim SEED={seed} SPACE=1");
        (ended, by_hand) = (ended + report.ended, by_hand + report.by_hand);
    }
    assert!(ended > scaled(5, 10) && by_hand > scaled(2, 5), "{ended} alarms ended, and {by_hand} raised by hand");
}
