//! Runs one seed of each world, for `make test`.

use tailwater_sim as sim;

/// No other test uses this seed. In the world of moves, it has a storm.
const SEED: u64 = 1001;

#[test]
fn one_cell() {
    let report = sim::run(crate::worlds::config(SEED), None).unwrap();
    assert!(report.violation.is_none() && report.answered > 0, "{report:?}");
}

#[test]
fn mirror() {
    let report = sim::run_mirror(SEED, None, None).unwrap();
    assert!(report.violation.is_none() && report.answered > 0, "{report:?}");
}

#[test]
fn cells() {
    let report = sim::run_cells(SEED, None, None).unwrap();
    assert!(report.violation.is_none() && report.writes > 0, "{report:?}");
}

#[test]
fn cell_accidents() {
    let report = sim::run_cell_accidents(SEED, None, None).unwrap();
    assert!(report.violation.is_none() && report.writes > 0, "{report:?}");
}

#[test]
fn cell_moves() {
    let report = sim::run_cell_moves(SEED, None, None).unwrap();
    assert!(report.cells.violation.is_none() && report.switches > 0, "{report:?}");
}

#[test]
fn archive() {
    let report = sim::run_archive(SEED, None).unwrap();
    assert!(report.violation.is_none() && report.restored > 0, "{report:?}");
}

#[test]
fn archive_accidents() {
    let report = sim::run_archive_accidents(SEED, None).unwrap();
    assert!(report.violation.is_none() && report.faults > 0, "{report:?}");
}

#[test]
fn space() {
    let report = sim::run_space(SEED, None).unwrap();
    assert!(report.violation.is_none() && report.filled > 0, "{report:?}");
}

#[test]
fn tenant() {
    let report = sim::run_tenant(SEED, None, None).unwrap();
    assert!(report.violation.is_none() && report.refused > 0, "{report:?}");
}

#[test]
fn failover() {
    let report = sim::run_failover(SEED, None, None).unwrap();
    assert!(report.violation.is_none() && report.settled > 0, "{report:?}");
}
