//! Names the nodes that must be upgraded before a move.
//!
//! The cells' leaders refuse a move too, and they also notice gateways and nodes that this command can't reach. But
//! they only know such a node's address.

use anyhow::ensure;
use tailwater_ctl::Connection;
use tailwater_report::cluster_status::ClusterStatus;
use tailwater_text::without_controls;

use crate::commands::status::all_cells;

/// Fails if an endpoint, or a member or fanout of any cell, runs a release that doesn't support moves.
pub(super) async fn check(connection: &Connection) -> anyhow::Result<()> {
    let older: Vec<_> = all_cells(connection).await.iter().flat_map(ClusterStatus::nodes_before_moves).collect();
    ensure!(
        older.is_empty(),
        "{}; upgrade or stop every node of an earlier release before you move keys",
        without_controls(&older.join(", "), &[])
    );
    Ok(())
}
