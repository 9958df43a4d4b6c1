//! This crate's metric names.

/// 1 if a cell responds to this node and has a leader, otherwise 0. Only exported in multi-cell clusters. Label: cell.
pub(crate) const CELL_UP: &str = "tailwater_cell_up";
/// The revision that a cell last reported to this node. Label: cell.
pub(crate) const CELL_REVISION: &str = "tailwater_cell_revision";
/// Calls handled by a gateway. Label: outcome (forwarded, refused).
pub(crate) const FORWARDED: &str = "tailwater_gateway_calls_total";
/// Replicas known to a gateway. Label: state (known, ready).
pub(crate) const REPLICAS: &str = "tailwater_gateway_replicas";
