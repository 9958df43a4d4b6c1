//! Runs worlds in which a tenant tries to outgrow its quota.

use tailwater_sim::{Guarantee, TenantBug, run_tenant};

use crate::fresh_seeds;

#[test]
fn a_tenant_stays_within_the_bounds_of_the_manual() {
    for seed in [1].into_iter().chain(fresh_seeds(1, 200)) {
        let report = run_tenant(seed, None, None).unwrap();
        assert_eq!(report.violation, None, "make sim SEED={seed} TENANT=1");
        assert!(report.allowed > 0 && report.refused > 0, "{seed}: {report:?}");
    }
}

#[test]
fn exceptions_without_ceilings_are_found() {
    let found = (1..=10).find_map(|seed| run_tenant(seed, Some(TenantBug::NoCeilings), None).unwrap().violation);
    assert_eq!(found.map(|violation| violation.guarantee), Some(Guarantee::Counted));
}
