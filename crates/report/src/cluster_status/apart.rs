//! Collects and describes the nodes that are excluded because their data differs or is missing.

use std::collections::{BTreeMap, BTreeSet};

use super::{ClusterStatus, ListedNode};
use crate::health::Condition;
use crate::rejected;
use crate::runbook::see;
use crate::status::{Rejected, Status};

/// Whether the node that sent this status has stopped serving because its data has diverged. If so, the leader and
/// revisions that it reports refer to the diverged data.
pub(super) fn is_quarantined(status: &Status) -> bool {
    let mut own = status.turned_away.iter().filter(|rejection| rejection.id == status.node.id);
    own.any(|rejection| rejected::is_quarantined(&rejection.kind, rejection.other_goes_on))
}

/// Returns a node's reports. A quarantined node speaks only for itself.
fn credible_reports(status: &Status) -> impl Iterator<Item = &Rejected> {
    let speaks_for_others = !is_quarantined(status);
    status.turned_away.iter().filter(move |rejection| speaks_for_others || rejection.id == status.node.id)
}

/// Whether this status is from a fanout that stays with its old keys. It describes the cluster as that used to be.
pub(super) fn keeps_copy(status: &Status) -> bool {
    status.node.problems.iter().any(|problem| Condition::of_kind(&problem.kind).is_some_and(Condition::keeps_copy))
}

/// Returns one entry per excluded node. If there are several reports about a node, prefers those that name the other
/// side of the conflict, and among them the earliest.
pub(super) fn gather(answers: &BTreeMap<String, Status>) -> Vec<Rejected> {
    let mut all: Vec<&Rejected> = answers.values().flat_map(credible_reports).collect();
    all.sort_by_key(|rejection| {
        (rejection.other_name.is_empty(), rejection.since, &rejection.reason, &rejection.other_name)
    });
    let mut nodes = BTreeMap::<(&str, &str), Rejected>::new();
    for rejection in all {
        // If the node is no longer a member, only some of the reports include its name.
        let name = if rejection.id.is_empty() { rejection.name.as_str() } else { "" };
        let first = nodes.entry((&rejection.id, name)).or_insert_with(|| rejection.clone());
        if first.name.is_empty() {
            first.name.clone_from(&rejection.name);
        }
    }
    nodes.into_values().collect()
}

/// Returns a warning if members that `--force-new-cluster` dropped are still running.
pub(super) fn left_behind(answers: &BTreeMap<String, Status>) -> Option<String> {
    let reports = answers.values().filter(|status| !is_quarantined(status)).flat_map(|status| &status.turned_away);
    let left = reports.filter(|rejection| rejection.reason == rejected::LEFT_BEHIND);
    let names: BTreeSet<&str> = left
        .map(|rejection| answers.get(&rejection.id).map_or(rejection.named(), |own| own.node.name.as_str()))
        .collect();
    (!names.is_empty()).then(|| {
        format!(
            "{}: left behind by --force-new-cluster, but running. Stop such members, and add them again with \
             empty data directories. {}",
            Vec::from_iter(names).join(", "),
            see("Loss of a majority")
        )
    })
}

impl Rejected {
    /// Returns the node's name, or its ID if it has no name yet.
    pub(crate) fn named(&self) -> &str {
        if self.name.is_empty() { &self.id } else { &self.name }
    }

    /// Returns the name of a member that serves without this node. The report may name one that has stopped since.
    fn serving_member<'a>(&self, cluster_status: &'a ClusterStatus) -> Option<&'a str> {
        let serves = |it: &&ListedNode| it.answered && !it.stands_aside && (it.is_leader || it.node.ready);
        let members = cluster_status.nodes.iter().filter(|it| it.is_member && it.node.id != self.id);
        let best = members.filter(serves).max_by_key(|it| (it.node.id == self.other_id, it.is_leader))?;
        Some(&best.node.name)
    }

    /// Describes the log positions of both sides of the conflict, and which side keeps serving.
    pub(crate) fn sides(&self, cluster_status: &ClusterStatus) -> String {
        let other = if self.other_name.is_empty() { &self.other_id } else { &self.other_name };
        let positions = match (self.position, self.other_position, &**other) {
            (0, 0, _) => String::new(),
            (own, 0, _) => format!("Position {own}. "),
            (0, others, other) => format!("{other} is at position {others}. "),
            (own, others, "") => format!("It is at position {own}, and the other side at {others}. "),
            (own, others, other) => format!("It is at position {own}, and {other} at {others}. "),
        };
        let goes_on = match (self.other_goes_on, &**other) {
            (true, _) => match self.serving_member(cluster_status) {
                Some(member) => format!("The side with {member} keeps serving."),
                None => "No other member that answers is serving.".to_owned(),
            },
            (false, "") => "There is no leader yet.".to_owned(),
            (false, other) => format!("Neither it nor {other} is serving yet."),
        };
        positions + &goes_on
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::Node;

    fn rejection() -> Rejected {
        Rejected {
            id: "a".into(),
            name: "m0".into(),
            other_id: "b".into(),
            other_name: "m1".into(),
            ..Default::default()
        }
    }

    fn member(id: &str, name: &str) -> ListedNode {
        let node = Node { id: id.into(), name: name.into(), ready: true, ..Node::default() };
        ListedNode { node, is_member: true, answered: true, ..ListedNode::default() }
    }

    fn cluster(nodes: impl Into<Vec<ListedNode>>) -> ClusterStatus {
        ClusterStatus { nodes: nodes.into(), ..ClusterStatus::default() }
    }

    #[test]
    fn description_covers_both_sides() {
        let cluster = cluster([member("b", "m1"), member("c", "m2")]);
        let both = Rejected { position: 12, other_position: 9, other_goes_on: true, ..rejection() };
        assert_eq!(both.sides(&cluster), "It is at position 12, and m1 at 9. The side with m1 keeps serving.");
        assert_eq!(rejection().sides(&cluster), "Neither it nor m1 is serving yet.");
        let empty = Rejected { other_position: 9, other_goes_on: true, ..rejection() };
        assert_eq!(empty.sides(&cluster), "m1 is at position 9. The side with m1 keeps serving.");
        let alone = Rejected { id: "a".into(), position: 7, ..Default::default() };
        assert_eq!((alone.named(), &*alone.sides(&cluster)), ("a", "Position 7. There is no leader yet."));
    }

    #[test]
    fn a_dead_or_quarantined_member_is_not_said_to_serve() {
        let rejection = Rejected { other_goes_on: true, ..rejection() };
        let other = member("b", "m1");
        for other in [ListedNode { answered: false, ..other.clone() }, ListedNode { stands_aside: true, ..other }] {
            let with_third = cluster([other.clone(), member("c", "m2")]);
            assert_eq!(rejection.sides(&with_third), "The side with m2 keeps serving.");
            assert_eq!(
                rejection.sides(&cluster([member("a", "m0"), other])),
                "No other member that answers is serving."
            );
        }
    }
}
