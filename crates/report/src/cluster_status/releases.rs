//! Finds the nodes whose release is too old for a feature.

use super::{ClusterStatus, ListedNode};

/// Version prefixes of the releases that don't support moves.
const BEFORE_MOVES: [&str; 2] = ["0.1.", "0.2."];
/// Version prefixes of the releases that lack `/ui/runbook`.
const BEFORE_RUNBOOK: [&str; 5] = ["0.1.", "0.2.", "0.3.", "0.4.", "0.5."];

impl ListedNode {
    pub(super) fn serves_runbook(&self) -> bool {
        let version = &self.node.version;
        !version.is_empty() && !BEFORE_RUNBOOK.iter().any(|prefix| version.starts_with(prefix))
    }
}

impl ClusterStatus {
    /// Describes each node whose release doesn't support moves, as in "the fanout f1 at URL runs 0.2.0".
    pub fn nodes_before_moves(&self) -> Vec<String> {
        let is_older = |it: &&ListedNode| BEFORE_MOVES.iter().any(|prefix| it.node.version.starts_with(prefix));
        let describe = |it: &ListedNode| {
            // Fanouts and gateways often share the default name.
            let url = it.node.client_urls.iter().chain(&it.node.peer_urls).next();
            let place = url.map(|url| format!(" at {url}")).unwrap_or_default();
            format!("the {} {}{place} runs {}", it.kind(), it.node.name, it.node.version)
        };
        self.nodes.iter().filter(is_older).map(describe).collect()
    }
}
