//! Collects the responses for the cluster status. Ignores nodes of other clusters, and nodes with a duplicate ID.

use std::collections::{BTreeMap, BTreeSet};

use crate::health::Condition;
use crate::runbook::see;
use crate::status::{Node, Status};

/// The responses received so far.
#[derive(Default)]
pub(super) struct Answers {
    pub(super) by_id: BTreeMap<String, Status>,
    /// One warning for each ignored response.
    pub(super) warnings: BTreeSet<String>,
    /// See `ClusterStatus::wrong_urls`.
    pub(super) wrong_urls: BTreeSet<(String, String)>,
    /// The cluster ID from the first node that reported one. The endpoints are asked first.
    cluster_id: Option<String>,
}

impl Answers {
    /// Records that `other` answers at a client URL of `meant`. Replicas may share a URL, as behind a Service.
    pub(super) fn note_wrong_url(&mut self, url: String, meant: &Node, other: &Node) {
        let is_same_cluster = other.cluster_id == meant.cluster_id;
        if !is_same_cluster || other.is_only_gateway() || !other.client_urls.contains(&url) {
            let who = if is_same_cluster { &other.name } else { "another cluster" };
            let (name, remedy) = (&meant.name, Condition::WrongAddress.row().advice(None));
            self.warnings.insert(format!("{name}: {who} answers at its client URL {url}: {remedy}"));
        }
        self.wrong_urls.insert((url, meant.id.clone()));
    }

    /// Adds an answer, and returns whether it was accepted.
    pub(super) fn add(&mut self, status: &Status) -> bool {
        let node = &status.node;
        let manual = || see("The wrong disk");
        if !node.is_only_gateway() && node.cluster_id != "0" {
            let cluster_id = &*self.cluster_id.get_or_insert_with(|| node.cluster_id.clone());
            if node.cluster_id != *cluster_id && status.cells.iter().all(|cell| cell.cluster_id != *cluster_id) {
                let (node, other) = (describe(node), &node.cluster_id);
                self.warnings
                    .insert(format!("{node} belongs to another cluster, {other}, and is left out. {}", manual()));
                return false;
            }
        }
        if let Some(twin) = self.by_id.get(&node.id).filter(|twin| twin.node.peer_urls != node.peer_urls) {
            let is_listed = |url| status.members.iter().any(|it| it.id == node.id && it.peer_urls.contains(url));
            let is_real = node.peer_urls.iter().any(is_listed);
            let [real, copy] = if is_real { [node, &twin.node] } else { [&twin.node, node] }.map(describe);
            self.warnings.insert(format!("{copy} runs on a copy of the disk of {real}: stop the copy. {}", manual()));
            if !is_real {
                return false;
            }
        }
        if let Some(first) = self.by_id.get(&node.id).filter(|first| is_other_cluster(&first.node, node)) {
            let Node { name, id, client_urls, .. } = &first.node;
            let remedy = Condition::WrongAddress.row().advice(None);
            self.warnings.insert(format!("{name}: another cluster with the same IDs answers at its URLs: {remedy}"));
            self.wrong_urls.extend(client_urls.iter().map(|url| (url.clone(), id.clone())));
            return false;
        }
        self.by_id.insert(node.id.clone(), status.clone());
        true
    }
}

/// Clusters that were founded with the same flags differ only in their history.
fn is_other_cluster(one: &Node, other: &Node) -> bool {
    let histories = [&*one.history_id, &*other.history_id];
    one.peer_urls == other.peer_urls && histories[0] != histories[1] && !histories.contains(&"0")
}

fn describe(node: &Node) -> String {
    let urls = if node.peer_urls.is_empty() { &node.client_urls } else { &node.peer_urls };
    format!("{} ({}) at {}", node.name, node.id, urls.join(","))
}
