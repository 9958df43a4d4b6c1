//! Tracks the rejected nodes, which are excluded because their data differs or is missing. This module only reports
//! them, in `/status`, `/ui` and a metric. It makes no decisions.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use metrics::gauge;
use parking_lot::Mutex;
use tailwater_consensus::{Consensus, Difference, RejectReason};
use tailwater_model::{MemberId, Position};
use tailwater_transport::{Asker, Directory, RejectedNode, Start};

use self::askers::Askers;

pub mod askers;
pub mod given_up;

/// Gauge for the number of rejected nodes known to this node, labelled by `kind`.
const REJECTED: &str = "tailwater_turned_away";

/// A member whose data differs from the other members'.
pub const OTHER_DATA: &str = "other_data";
/// A member that may have lost raft log entries, and doesn't vote until it has recovered them.
const LOST_ENTRIES: &str = "lost_entries";
/// A member that can't start, because its data directory is empty.
const EMPTY_DIRECTORY: &str = "empty_directory";
/// A fanout that discarded its state and loaded its source's state instead.
const OTHER_HISTORY: &str = "other_history";

/// All reasons for rejecting a node. These are the values of the metric's `kind` label.
pub(crate) const KINDS: [&str; 4] = [OTHER_DATA, LOST_ENTRIES, EMPTY_DIRECTORY, OTHER_HISTORY];

/// The reason reported for members that were dropped by `--force-new-cluster`. The cluster status code matches on this
/// text, even in reports from other releases.
pub(crate) const LEFT_BEHIND: &str = "one side was started with --force-new-cluster, without the other";

const LOOK_INTERVAL: Duration = Duration::from_millis(500);

/// The current list of rejected nodes. Clones share the list.
#[derive(Clone, Default)]
pub struct Known {
    nodes: Arc<Mutex<Vec<RejectedNode>>>,
}

impl Known {
    /// Returns the nodes that are currently rejected.
    pub fn nodes(&self) -> Vec<RejectedNode> {
        self.nodes.lock().clone()
    }

    /// Replaces the list with `now`. New entries are stamped with the Unix time `seconds`, and existing entries keep
    /// their start time.
    pub(crate) fn note(&self, mut now: Vec<RejectedNode>, seconds: u64) {
        let mut nodes = self.nodes.lock();
        for node in &mut now {
            if node.since == 0 {
                let before = nodes.iter().find(|before| is_same(before, node));
                node.since = before.map_or(seconds, |before| before.since);
            }
        }
        for kind in KINDS {
            let mut of_kind: Vec<_> =
                now.iter().filter(|node| node.kind == kind).map(|node| (node.id, &node.name)).collect();
            of_kind.sort_unstable();
            of_kind.dedup();
            gauge!(REJECTED, "kind" => kind).set(of_kind.len() as f64);
        }
        *nodes = now;
    }
}

/// Whether a node's report about itself means that it is quarantined: its data has diverged, and the cluster continues
/// without it.
pub fn is_quarantined(kind: &str, other_goes_on: bool) -> bool {
    kind == OTHER_DATA && other_goes_on
}

/// Returns the runbook's section for a kind of rejection.
pub(crate) fn section(kind: &str) -> &'static str {
    match kind {
        LOST_ENTRIES => "A truncated log",
        EMPTY_DIRECTORY => "An empty data directory",
        OTHER_HISTORY => "A node ahead of its cluster",
        _ => "A disk came back or was lost",
    }
}

/// Whether two entries describe the same problem. A pair of diverged members matches in either order, because a leader
/// change can swap which of them is rejected.
fn is_same(one: &RejectedNode, other: &RejectedNode) -> bool {
    let pair = |rejection: &RejectedNode| (rejection.id.min(rejection.other_id), rejection.id.max(rejection.other_id));
    let is_about_same = match &*one.kind {
        OTHER_DATA => pair(one) == pair(other),
        _ => (one.id, &one.name) == (other.id, &other.name),
    };
    one.kind == other.kind && is_about_same
}

pub(crate) fn seconds_now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

/// Polls a member indefinitely to keep `known` up to date. `active` returns the members that are currently connected.
pub async fn watch(
    (known, askers): (Known, Arc<Askers>),
    consensus: Consensus,
    directory: Arc<Directory>,
    active: impl Fn() -> Vec<MemberId>,
) {
    loop {
        let members = directory.members();
        let name =
            |id: MemberId| members.iter().find(|one| one.id == id).map(|one| one.name.clone()).unwrap_or_default();
        let mut now: Vec<_> = consensus
            .rejected_members()
            .into_iter()
            .map(|rejection| {
                let (kind, reason) = of_member(rejection.reason);
                RejectedNode {
                    id: rejection.member,
                    name: name(rejection.member),
                    kind: kind.into(),
                    reason: reason.into(),
                    position: rejection.position,
                    other_id: rejection.other,
                    other_name: name(rejection.other),
                    other_position: rejection.other_position,
                    other_goes_on: rejection.other_goes_on,
                    since: 0,
                }
            })
            .collect();
        let active = active();
        let own = consensus.member_id();
        let status = consensus.status();
        let at =
            |asker: &Asker| members.iter().find(|one| one.peer_urls.iter().any(|url| asker.peer_urls.contains(url)));
        let stuck = askers.stuck(|asker| at(asker).is_some_and(|one| active.contains(&one.id)));
        now.extend(stuck.into_iter().map(|asker| RejectedNode {
            id: at(&asker).map_or(MemberId(0), |one| one.id),
            kind: EMPTY_DIRECTORY.into(),
            reason: of_asker(asker.start).into(),
            name: asker.name,
            other_id: own,
            other_name: name(own),
            other_position: Position(status.committed),
            other_goes_on: status.leader != MemberId(0),
            ..Default::default()
        }));
        known.note(now, seconds_now());
        crate::rounds::next_round(LOOK_INTERVAL).await;
    }
}

fn of_member(why: RejectReason) -> (&'static str, &'static str) {
    match why {
        RejectReason::Differs(Difference::Backup) => {
            (OTHER_DATA, "its data and that of the others don't come from the same backup")
        }
        RejectReason::Differs(Difference::Entries) => {
            (OTHER_DATA, "it has other entries than the others at the same positions")
        }
        RejectReason::Differs(Difference::LeftBehind | Difference::Forced) => (OTHER_DATA, LEFT_BEHIND),
        RejectReason::Ahead => (OTHER_DATA, "it has committed entries that its leader lacks"),
        RejectReason::Recovering => {
            (LOST_ENTRIES, "its log may lack entries that it had acknowledged, so it doesn't vote yet")
        }
    }
}

fn of_asker(start: Start) -> &'static str {
    match start {
        Start::Refused => "it may not start with an empty data directory; its log says what to do",
        Start::Begun | Start::Waits => "its data directory is empty, and it is waiting for other members",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rejection(id: u64, other: u64) -> RejectedNode {
        RejectedNode { id: MemberId(id), other_id: MemberId(other), kind: OTHER_DATA.into(), ..Default::default() }
    }

    #[test]
    fn a_node_keeps_the_time_at_which_it_was_noticed() {
        let known = Known::default();
        let since = || known.nodes().iter().map(|node| node.since).collect::<Vec<_>>();
        known.note(vec![rejection(1, 2)], 10);
        known.note(vec![rejection(1, 2), rejection(1, 3)], 11);
        assert_eq!(since(), [10, 11]);
        // The other side has lost its leader, so neither side continues.
        known.note(vec![rejection(2, 1), rejection(3, 1)], 12);
        assert_eq!(since(), [10, 11]);
        known.note(Vec::new(), 13);
        known.note(vec![rejection(1, 2)], 14);
        assert_eq!(since(), [14]);
    }

    #[test]
    fn members_without_an_id_are_told_apart_by_name() {
        let known = Known::default();
        let empty = |name: &str| RejectedNode { name: name.into(), kind: EMPTY_DIRECTORY.into(), ..rejection(0, 2) };
        known.note(vec![empty("a")], 10);
        known.note(vec![empty("b"), empty("a")], 11);
        assert_eq!(known.nodes().iter().map(|node| node.since).collect::<Vec<_>>(), [11, 10]);
    }
}
