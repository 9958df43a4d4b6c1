//! Mirror metric names. They are exported only by members of a cell that was founded as a mirror.

/// The phase: 1 copying, 2 following, 3 closing, 4 moved, 5 returning, 6 finished.
pub(crate) const PHASE: &str = "tailwater_mirror_phase";
/// On the leader, 1 while something needs attention. Label: etcd (source, standby).
pub const PROBLEM: &str = "tailwater_mirror_problem";
/// On the leader, the number of revisions by which the cell lags the source, or the standby lags the cell. Label: etcd.
pub const LAG_REVISIONS: &str = "tailwater_mirror_lag_revisions";
/// Number of times this member has started copying the source.
pub(crate) const COPIES: &str = "tailwater_mirror_copies_total";
/// How long writes were paused during this member's last move or undo attempt, in seconds.
pub(crate) const PAUSE_SECONDS: &str = "tailwater_mirror_pause_seconds";
