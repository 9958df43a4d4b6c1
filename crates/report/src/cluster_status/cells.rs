//! The parts of the cluster status that are specific to multi-cell clusters.

use std::collections::BTreeMap;

use tailwater_model::{KeyRange, Scope};

use super::{ClusterStatus, Door, Doors};
use crate::runbook::see;
use crate::status::{CellStatus, Node, Range, Status};

/// Returns the most complete description of the cells. Gateways report the cells' states but hide their keys, so the
/// keys may come from another node.
pub(super) fn merge(answers: &BTreeMap<String, Status>) -> Vec<CellStatus> {
    let all = answers.values().map(|status| &status.cells);
    let known = |cells: &&Vec<CellStatus>| (cells.len(), cells.iter().filter(|cell| !cell.state.is_empty()).count());
    let mut cells = all.clone().max_by_key(known).cloned().unwrap_or_default();
    for cell in cells.iter_mut().filter(|cell| cell.ranges.is_empty() && !cell.has_no_ranges) {
        let shown = all.clone().flatten().find(|it| it.cluster_id == cell.cluster_id && !it.ranges.is_empty());
        cell.ranges = shown.map(|it| it.ranges.clone()).unwrap_or_default();
    }
    cells
}

/// Returns the URLs to query first for the status of `cell`. Peer URLs are the last resort, because they may trust
/// another CA.
pub(crate) fn doors(cell: &CellStatus) -> Vec<Doors> {
    match [&cell.client_urls, &cell.replica_urls].into_iter().find(|urls| !urls.is_empty()) {
        Some(urls) => urls.iter().map(|url| vec![Door::Client(url.clone())]).collect(),
        None => peer_doors(cell),
    }
}

fn peer_doors(cell: &CellStatus) -> Vec<Doors> {
    cell.peer_urls.iter().map(|url| vec![Door::Peer(url.clone())]).collect()
}

/// Returns the status of `cell`, which `ask` collects. If its client URLs lead to another cluster, tries its peer URLs.
pub async fn status_of(cell: &CellStatus, ask: impl AsyncFn(Vec<Doors>) -> ClusterStatus) -> ClusterStatus {
    let found = ask(doors(cell)).await;
    if found.cluster_id.is_empty() || found.cluster_id == cell.cluster_id { found } else { ask(peer_doors(cell)).await }
}

impl ClusterStatus {
    /// Returns the cells whose nodes are missing from this cluster status.
    pub fn other_cells(&self) -> impl Iterator<Item = &CellStatus> {
        let is_listed = |cell: &CellStatus| {
            self.nodes.iter().any(|it| it.node.peer_urls.iter().any(|url| cell.peer_urls.contains(url)))
        };
        self.cells.iter().filter(move |cell| !cell.peer_urls.is_empty() && !is_listed(cell))
    }

    /// Lists the fanouts whose `--prefixes` don't cover `ranges`, or may not, if they are hidden.
    pub fn fanouts_without(&self, ranges: &[KeyRange]) -> Option<String> {
        let lacks_keys = |node: &&Node| {
            let held: Vec<_> = node.ranges.iter().filter_map(Range::keys).collect();
            node.is_partial && (held.is_empty() || !Scope::new(&held).covers_all(ranges))
        };
        let fanouts: Vec<_> = self.nodes.iter().map(|it| &it.node).filter(lacks_keys).collect();
        let names: Vec<_> = fanouts.iter().map(|node| &*node.name).collect();
        let lack = if fanouts.iter().any(|node| node.ranges.is_empty()) { "may lack" } else { "lack" };
        (!names.is_empty()).then(|| {
            format!(
                "{}: the --prefixes of these fanouts {lack} the keys, so other nodes of their cell would serve all \
                 reads and watches of them",
                names.join(", ")
            )
        })
    }

    /// Lists the gateways that are still routing calls even though their own cell is gone.
    pub(super) fn orphaned_gateways(&self) -> Option<String> {
        let gateways = self.nodes.iter().map(|it| &it.node).filter(|node| node.is_only_gateway());
        let orphaned = gateways.filter(|node| self.cells.iter().all(|cell| cell.cluster_id != node.cluster_id));
        let names: Vec<_> = orphaned.map(|node| &*node.name).collect();
        (!names.is_empty() && !self.cells.is_empty()).then(|| {
            format!(
                "{}: the members below don't belong to any cell; if they were replaced or removed, change --upstream. {}",
                names.join(", "), see("A cell is detached or away")
            )
        })
    }
}
