//! Says what is wrong with the cluster, from the nodes' conditions and from what only shows when they are compared.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::Serialize;

use super::{ClusterStatus, ListedNode, NO_STATUS};
use crate::health::{Condition, Effect, REFUSES_CLIENTS};
use crate::rejected;
use crate::runbook::see;
use crate::status::Problem;

/// The warning for NOSPACE in the JSON of `tailwater status`. The table shows the condition in its place.
pub const NOSPACE: &str = "NOSPACE is raised, so writes are refused. `tailwater alarm list` shows whose alarm it is; \
                           a member that is down can't end its own. See \"NOSPACE\" in the runbook";

/// A finding names at most this many nodes.
const NAMES_MAX: usize = 6;
/// If nodes describe one condition in more ways than this, they share one finding with the general text.
const VARIANTS_MAX: usize = 3;

/// One thing that is wrong.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) struct Finding {
    /// Whether calls or probes fail, or a member is missing.
    pub(crate) is_serious: bool,
    /// The names of the nodes that it is about. May be empty, like `remedy`.
    pub(crate) nodes: String,
    pub(crate) summary: String,
    pub(crate) remedy: String,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts = [&*self.nodes, &self.summary, &self.remedy].into_iter().filter(|part| !part.is_empty());
        f.write_str(&parts.collect::<Vec<_>>().join(": "))
    }
}

impl Finding {
    /// Returns the nodes and the summary, without the remedy.
    pub(super) fn headline(&self) -> String {
        Self { remedy: String::new(), ..self.clone() }.to_string()
    }

    fn serious(nodes: String, summary: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { is_serious: true, nodes, summary: summary.into(), remedy: remedy.into() }
    }
}

impl ListedNode {
    /// Whether something is wrong with this node itself, not only with its cluster.
    pub(crate) fn is_sick(&self) -> bool {
        let is_own = |problem: &Problem| !Condition::of_kind(&problem.kind).is_some_and(Condition::is_shared);
        !self.answered || !self.node.ready || self.stands_aside || self.node.problems.iter().any(is_own)
    }

    /// Records that the node's `/readyz` fails, and with which reason.
    pub fn note_failed_probe(&mut self, reason: String) {
        self.node.ready = false;
        self.failed_probe = Some(reason);
    }

    pub(super) fn conditions(&self) -> impl Iterator<Item = Condition> {
        self.node.problems.iter().filter_map(|problem| Condition::of_kind(&problem.kind))
    }

    /// Whether the node is unready, and none of its conditions says why.
    fn lacks_reason(&self) -> bool {
        let is_reason = |it: Condition| matches!(it.row().effect, Effect::Unready(_) | Effect::RefusesCalls(_));
        self.answered && !self.node.ready && !self.stands_aside && !self.conditions().any(is_reason)
    }
}

impl ClusterStatus {
    /// Whether a node reports NOSPACE as a condition.
    #[must_use]
    pub fn reports_nospace(&self) -> bool {
        self.reports(Condition::NoSpace)
    }

    fn reports(&self, condition: Condition) -> bool {
        self.nodes.iter().filter(|it| it.answered).any(|it| it.conditions().any(|own| own == condition))
    }

    /// Returns what is wrong with the nodes, the serious findings first. Without details, no finding names a path.
    pub(crate) fn findings(&self, with_details: bool) -> Vec<Finding> {
        let warnings = self.warnings.iter().filter(|warning| *warning != NOSPACE);
        let warnings = warnings.map(|warning| Finding { summary: warning.clone(), ..Finding::default() });
        let mut all = self.silent_nodes();
        all.extend(warnings);
        all.extend(self.reported(with_details));
        all.extend(self.unexplained());
        all.sort_by_key(|finding| !finding.is_serious);
        all
    }

    /// Like [`ClusterStatus::findings`], with those that `tailwater status` prints in sections of their own.
    pub(crate) fn all_findings(&self, with_details: bool) -> Vec<Finding> {
        let mut all = self.findings(with_details);
        if !self.nodes.iter().any(|it| it.answered) {
            let reasons = self.errors.iter().take(VARIANTS_MAX).map(ToString::to_string).collect::<Vec<_>>();
            all.push(Finding::serious(String::new(), "no node answers", reasons.join("; ")));
        } else if self.leader.is_empty()
            && self.nodes.iter().any(|it| it.is_member)
            && !self.reports(Condition::NoLeader)
        {
            let row = Condition::NoLeader.row();
            all.push(Finding::serious(String::new(), row.summary, row.advice(None)));
        }
        all.extend(
            self.closed_links().into_iter().map(|link| Finding::serious(String::new(), link, closed_link_remedy())),
        );
        all.extend(self.furthest().filter(|finding| !finding.remedy.is_empty()));
        all.extend(self.turned_away.iter().map(|rejection| Finding {
            nodes: rejection.named().to_owned(),
            summary: rejection.reason.clone(),
            remedy: see(rejected::section(&rejection.kind)),
            is_serious: false,
        }));
        for cell in &self.cells {
            let name = || format!("Cell {}", cell.name);
            if !cell.problem.is_empty() || !matches!(&*cell.state, "" | "ready") {
                let summary = if cell.problem.is_empty() { &cell.state } else { &cell.problem };
                all.push(Finding::serious(name(), summary, see("A cell is detached or away")));
            }
            if let Some(open) = cell.incoming.as_ref().filter(|open| !open.problem.is_empty()) {
                let remedy = format!("{}. {}", open.problem, see("A cell is detached or away"));
                all.push(Finding::serious(name(), "The move is stuck", remedy));
            }
        }
        all.sort_by_key(|finding| !finding.is_serious);
        all
    }

    /// Describes each direction in which two members can't connect, although the other direction works.
    pub(super) fn closed_links(&self) -> Vec<String> {
        let nodes = || self.nodes.iter().map(|listed_node| &listed_node.node);
        let find = |id: &str| nodes().find(|node| node.id == id);
        let name =
            |id: &str| find(id).map(|node| node.name.as_str()).filter(|name| !name.is_empty()).unwrap_or(id).to_owned();
        let closed: BTreeSet<_> = nodes().flat_map(|node| &node.closed_links).collect();
        let mut lines = Vec::new();
        for link in closed {
            let (from, to) = (name(&link.from), name(&link.to));
            let urls = find(&link.to).map_or_else(|| "its peer URL".to_owned(), |node| node.peer_urls.join(","));
            lines.push(format!("{from} can't connect to {to} at {urls}, although {to} connects to {from}"));
        }
        lines
    }

    /// Whether too few voters answer to form a quorum. A node that is cut off may still name its last leader.
    fn lacks_quorum(&self) -> bool {
        let voters = || self.nodes.iter().filter(|it| it.is_member && !it.is_learner);
        voters().filter(|it| it.answered).count() * 2 <= voters().count()
            && !self.nodes.iter().any(|it| it.answered && it.is_leader)
    }

    /// If the cell has lost its quorum, names the node that is the most up to date. Only a fanout needs a remedy.
    pub(super) fn furthest(&self) -> Option<Finding> {
        let holders = self.nodes.iter().filter(|it| it.answered && !it.stands_aside && !it.node.is_only_gateway());
        // A fanout that is still copying has no keys to save, and doesn't know the members yet.
        let holders = holders.filter(|it| it.node.revision > 0);
        let furthest = holders.max_by_key(|it| (it.node.revision, it.is_member, !it.node.is_partial));
        let ListedNode { node, is_member, .. } = furthest.filter(|_| self.lacks_quorum())?;
        let summary =
            format!("Most members aren't responding. {} is furthest ahead, at revision {}.", node.name, node.revision);
        let remedy = format!("Keep it running, and save its keys. {}", see("Loss of a majority"));
        Some(Finding::serious(String::new(), summary, if *is_member { "" } else { &remedy }))
    }

    fn silent_nodes(&self) -> Vec<Finding> {
        let (members, mut others): (Vec<_>, Vec<_>) =
            self.nodes.iter().filter(|it| !it.answered).partition(|it| it.is_member);
        let mut found = Vec::new();
        for error in &self.errors {
            let Some(remedy) = error.reason.strip_prefix(REFUSES_CLIENTS) else { continue };
            let refusing: Vec<_> = others.extract_if(.., |it| it.node.client_urls.contains(&error.endpoint)).collect();
            let nodes = if refusing.is_empty() { error.endpoint.clone() } else { names(&refusing) };
            let row = Condition::ClientsRefused.row();
            found.push(Finding::serious(nodes, row.summary, row.advice(Some(remedy))));
        }
        if !members.is_empty() {
            let remedy = if self.lacks_quorum() || self.leader.is_empty() {
                let section = if self.lacks_quorum() { "Loss of a majority" } else { "No leader" };
                format!("start it with its disk, or check the network to it. {}", see(section))
            } else {
                format!("start it, or check the network to it. If it is lost, replace it. {}", see("Replace a member"))
            };
            found.push(Finding::serious(names(&members), "this member doesn't answer", remedy));
        }
        if !others.is_empty() {
            let section = see("A fanout or gateway doesn't answer");
            let remedy = format!("check that it runs, and that its advertised URL leads to it. {section}");
            found.push(Finding {
                is_serious: false,
                ..Finding::serious(names(&others), "this node doesn't answer", remedy)
            });
        }
        found.extend(self.errors.iter().filter_map(|error| {
            let summary = error.reason.strip_prefix(NO_STATUS)?;
            Some(Finding::serious(error.endpoint.clone(), summary, Condition::NoUpstream.row().advice(None)))
        }));
        found
    }

    /// Groups the nodes that say the same.
    fn reported(&self, with_details: bool) -> Vec<Finding> {
        let mut kinds = BTreeMap::<_, BTreeMap<(&str, &str), Vec<&ListedNode>>>::new();
        for listed_node in self.nodes.iter().filter(|it| it.answered) {
            for Problem { kind, summary, detail } in &listed_node.node.problems {
                let variants = kinds.entry((Condition::of_kind(kind), kind)).or_default();
                variants.entry((summary, if with_details { detail } else { "" })).or_default().push(listed_node);
            }
        }
        let mut found = Vec::new();
        for ((condition, _), mut variants) in kinds {
            let row = condition.map(Condition::row);
            if let Some(row) = row.as_ref().filter(|_| variants.len() > VARIANTS_MAX) {
                variants = BTreeMap::from([((row.summary, ""), variants.into_values().flatten().collect())]);
            }
            let general = row.as_ref().map_or_else(|| "see the log".to_owned(), |row| row.advice(None));
            found.extend(variants.into_iter().map(|((summary, detail), nodes)| Finding {
                is_serious: row.as_ref().is_some_and(|row| row.effect != Effect::Warns),
                nodes: names(&nodes),
                summary: summary.to_owned(),
                remedy: if detail.is_empty() { general.clone() } else { detail.to_owned() },
            }));
        }
        found
    }

    /// A probe's read can fail for a reason that the node doesn't know.
    fn unexplained(&self) -> Vec<Finding> {
        let mut reasons = BTreeMap::<&str, Vec<&ListedNode>>::new();
        for listed_node in self.nodes.iter().filter(|it| it.lacks_reason()) {
            let unknown = if self.leader.is_empty() { "there is no leader" } else { "its /readyz says why" };
            reasons.entry(listed_node.failed_probe.as_deref().unwrap_or(unknown)).or_default().push(listed_node);
        }
        let remedy = |reason: &str| {
            if self.leader.is_empty() { format!("{reason}. {}", see("No leader")) } else { reason.to_owned() }
        };
        reasons
            .into_iter()
            .map(|(reason, nodes)| Finding::serious(names(&nodes), "not ready", remedy(reason)))
            .collect()
    }
}

pub(super) fn closed_link_remedy() -> String {
    let section = see("A member is away");
    format!("Members need both directions. Check the firewall, that URL and the peer certificates. {section}")
}

fn names(nodes: &[&ListedNode]) -> String {
    // A member that has never started has no name yet.
    let name = |it: &&ListedNode| if it.node.name.is_empty() { it.node.id.clone() } else { it.node.name.clone() };
    let mut nodes = nodes.to_vec();
    nodes.sort_by_key(|it| (!it.is_member, &it.node.name));
    let named = nodes.iter().take(NAMES_MAX).map(name).collect::<Vec<_>>().join(", ");
    match nodes.len().saturating_sub(NAMES_MAX) {
        0 => named,
        more => format!("{named} and {more} more"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::Node;

    fn fanout(name: &str, ready: bool, problems: &[(&str, &str)]) -> ListedNode {
        let problem = |(kind, summary): &(&str, &str)| Problem {
            kind: (*kind).into(),
            summary: (*summary).into(),
            detail: "/secret".into(),
        };
        let node =
            Node { name: name.into(), ready, problems: problems.iter().map(problem).collect(), ..Node::default() };
        ListedNode { node, answered: true, ..ListedNode::default() }
    }

    fn lines(nodes: Vec<ListedNode>) -> Vec<String> {
        let cluster_status = ClusterStatus { nodes, leader: "a".into(), ..ClusterStatus::default() };
        cluster_status.all_findings(false).iter().map(ToString::to_string).collect()
    }

    #[test]
    fn a_hundred_nodes_with_one_condition_make_one_line() {
        let copying = |at| fanout(&format!("f{at:02}"), false, &[("transfer", &format!("copying the state: {at}%"))]);
        let lines = lines((0..100).map(copying).collect());
        assert_eq!(lines.len(), 1);
        assert!(lines[0].starts_with("f00, f01, f02, f03, f04, f05 and 94 more: the state is being transferred: wait"));
    }

    #[test]
    fn no_node_is_unready_without_a_reason() {
        let mut probed = fanout("probed", true, &[]);
        probed.note_failed_probe("linearizable_read failed".into());
        let nodes = vec![fanout("old", false, &[("from-a-later-release", "news")]), probed, fanout("well", true, &[])];
        let expected = [
            "old: not ready: its /readyz says why",
            "probed: not ready: linearizable_read failed",
            "old: news: see the log",
        ];
        assert_eq!(lines(nodes), expected);
    }

    #[test]
    fn an_alarm_makes_no_single_node_sick() {
        assert!(!fanout("f", true, &[("nospace", "")]).is_sick());
        assert!(fanout("f", true, &[("nospace", ""), ("memory", "")]).is_sick());
    }
}
