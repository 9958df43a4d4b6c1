//! Collects and describes the nodes that are excluded because their data differs or is missing.

use std::collections::{BTreeMap, BTreeSet};

use crate::rejected;
use crate::runbook::see;
use crate::status::{Rejected, Status};

/// Whether the node that sent this status has stopped serving because its data has diverged. If so, the leader and
/// revisions that it reports refer to the diverged data.
pub(super) fn is_quarantined(status: &Status) -> bool {
    let mut own = status.turned_away.iter().filter(|rejection| rejection.id == status.node.id);
    own.any(|rejection| rejected::is_quarantined(&rejection.kind, rejection.other_goes_on))
}

/// Returns one entry per excluded node. If there are several reports about a node, prefers those that name the other
/// side of the conflict, and among them the earliest.
pub(super) fn gather(answers: &BTreeMap<String, Status>) -> Vec<Rejected> {
    let mut all: Vec<&Rejected> = answers.values().flat_map(|status| &status.turned_away).collect();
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
            "{}: left behind by --force-new-cluster, but running. Stop and replace such members now: a majority of \
             the old cluster takes over with its old data as soon as it can't reach the new one. {}",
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

    /// Describes the log positions of both sides of the conflict, and which side keeps serving.
    pub(crate) fn sides(&self) -> String {
        let other = if self.other_name.is_empty() { &self.other_id } else { &self.other_name };
        let positions = match (self.position, self.other_position, &**other) {
            (0, 0, _) => String::new(),
            (own, 0, _) => format!("Position {own}. "),
            (0, others, other) => format!("{other} is at position {others}. "),
            (own, others, "") => format!("It is at position {own}, and the other side at {others}. "),
            (own, others, other) => format!("It is at position {own}, and {other} at {others}. "),
        };
        let goes_on = match (self.other_goes_on, &**other) {
            (true, "") => "The cluster keeps serving.".to_owned(),
            (true, other) => format!("The side with {other} keeps serving."),
            (false, "") => "There is no leader yet.".to_owned(),
            (false, other) => format!("Neither it nor {other} is serving yet."),
        };
        positions + &goes_on
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rejection() -> Rejected {
        Rejected {
            id: "a".into(),
            name: "m0".into(),
            other_id: "b".into(),
            other_name: "m1".into(),
            ..Default::default()
        }
    }

    #[test]
    fn description_covers_both_sides() {
        let both = Rejected { position: 12, other_position: 9, other_goes_on: true, ..rejection() };
        assert_eq!(both.sides(), "It is at position 12, and m1 at 9. The side with m1 keeps serving.");
        assert_eq!(rejection().sides(), "Neither it nor m1 is serving yet.");
        let empty = Rejected { other_position: 9, other_goes_on: true, ..rejection() };
        assert_eq!(empty.sides(), "m1 is at position 9. The side with m1 keeps serving.");
        let alone = Rejected { id: "a".into(), position: 7, ..Default::default() };
        assert_eq!((alone.named(), &*alone.sides()), ("a", "Position 7. There is no leader yet."));
    }
}
