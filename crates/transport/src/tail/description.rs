//! A node's description of itself. Gateways use it to route requests, and operators use it to inspect the tree of
//! nodes.

use std::sync::Arc;
use std::time::Duration;

use tailwater_api::tail as wire;
use tailwater_model::{CellTable, Cursor, ForwardingSecret, KeyRange, Member, MemberId, NodeLoad, Position, Term};

use super::codec::{cursor_in, cursor_out, member_in, member_out, range_in, range_out};

/// The description of a node, provided either by the node itself or by the source that it follows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeReport {
    /// The node's ID: its member ID if it is a member, and otherwise a random ID.
    pub id: MemberId,
    /// The node's `--name`.
    pub name: String,
    /// Any of "consensus", "fanout" and "gateway".
    pub roles: Vec<String>,
    /// The node's client URLs. Empty if it serves no clients.
    pub client_urls: Vec<String>,
    /// The URLs where the node serves the tail and the write plane, if any.
    pub peer_urls: Vec<String>,
    /// The key ranges that the node holds. Empty means all keys.
    pub ranges: Vec<KeyRange>,
    /// How far the node has applied the tail. When a source describes a reader, this is how much of the tail the source
    /// has sent to that reader.
    pub reached: Cursor,
    /// The IDs of the nodes that the tail passes through, from the cell to this node.
    pub path: Vec<u64>,
    /// The age of the node's data (see [`tailwater_model::Freshness`]), or [`NodeReport::UNKNOWN_AGE`].
    pub core_age: Duration,
    /// The program's version, "major.minor.patch".
    pub version: String,
    /// The cluster ID.
    pub cluster_id: u64,
    /// Whether the node serves reads: it has caught up and is in contact with the cell.
    pub ready: bool,
    /// The load on the node's read plane, which serves reads and watches.
    pub load: NodeLoad,
    /// The format level that this member has applied, or 0 if not reported.
    pub format_level: u32,
    /// What this member knows about the etcd cluster that its cell is mirroring or has moved from. Empty if there is
    /// none.
    pub mirror: String,
    /// The secret used to sign the client's name in calls that are forwarded to this node.
    pub forwarding_secret: ForwardingSecret,
    /// One-way link failures that involve this member. In each pair, the first member can't connect to the second,
    /// although the opposite direction works.
    pub closed_links: Vec<(MemberId, MemberId)>,
    /// Problems on this node that need an operator's attention.
    pub problems: Vec<wire::Problem>,
    /// The names in the node's `--allow-unsafe`.
    pub allowed_unsafe: Vec<String>,
}

/// A node that is excluded from the cluster because its data is missing or differs from the others'.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RejectedNode {
    /// The node's ID, or 0 if unknown.
    pub id: MemberId,
    /// The node's `--name`.
    pub name: String,
    /// The reason, as a single machine-readable word.
    pub kind: String,
    /// The reason as a short sentence.
    pub reason: String,
    /// The last position in the node's data, or 0 if unknown.
    pub position: Position,
    /// A node that holds the conflicting data, or 0 if none is known.
    pub other_id: MemberId,
    /// The name of the node identified by `other_id`.
    pub other_name: String,
    /// The last position in the conflicting data, or 0 if unknown.
    pub other_position: Position,
    /// Whether the nodes with the conflicting data keep serving. If false, neither side of the conflict is serving yet.
    pub other_goes_on: bool,
    /// When the conflict was detected, in seconds since the Unix epoch.
    pub since: u64,
}

/// A node's response to `Describe`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterReport {
    /// The node.
    pub node: NodeReport,
    /// The nodes that currently follow this node.
    pub readers: Vec<NodeReport>,
    /// The cell's members, as known to the node.
    pub members: Vec<Member>,
    /// The leader, if the node knows of one.
    pub leader: Option<MemberId>,
    /// The raft term.
    pub term: Term,
    /// The nodes known to be excluded because their data is missing or differs. May include this node itself.
    pub turned_away: Vec<RejectedNode>,
    /// The members' peer URLs at the time the node's data directory was created. Those members may have left since. A
    /// relay reports its upstream's list.
    pub first_peer_urls: Vec<String>,
    /// The table of cells, or `None` if the cluster has only one cell.
    pub cells: Option<Arc<CellTable>>,
}

/// Converts a load report to the types in module `$to`. The model and the wire format use the same type and field
/// names.
macro_rules! convert_load {
    ($load:expr, $to:ident) => {{
        let load = $load;
        let slowest = load.slowest.into_iter().map(|stream| $to::SlowStream {
            peer: stream.peer,
            range_start: stream.range_start,
            range_end: stream.range_end,
            backlog_revisions: stream.backlog_revisions,
            held_bytes: stream.held_bytes,
        });
        let prefixes =
            load.prefixes.into_iter().map(|one| $to::PrefixLoad { prefix: one.prefix, watchers: one.watchers });
        $to::NodeLoad {
            streams: load.streams,
            watchers: load.watchers,
            watchers_behind: load.watchers_behind,
            held_bytes: load.held_bytes,
            held_bytes_max: load.held_bytes_max,
            window_bytes: load.window_bytes,
            lag_revisions: load.lag_revisions,
            keys: load.keys,
            resident_bytes: load.resident_bytes,
            events: load.events,
            slowest: slowest.collect(),
            prefixes: prefixes.collect(),
        }
    }};
}

impl NodeReport {
    /// The age reported for a node that hasn't caught up at any point since it started.
    pub const UNKNOWN_AGE: Duration = Duration::from_secs(u32::MAX as u64);

    /// Whether the node is a member of a cell.
    #[must_use]
    pub fn is_member(&self) -> bool {
        self.roles.iter().any(|role| role == "consensus")
    }

    pub(super) fn to_wire(&self) -> wire::Node {
        wire::Node {
            id: self.id.0,
            name: self.name.clone(),
            roles: self.roles.clone(),
            client_urls: self.client_urls.clone(),
            peer_urls: self.peer_urls.clone(),
            ranges: self.ranges.iter().map(range_out).collect(),
            reached: Some(cursor_out(self.reached)),
            path: self.path.clone(),
            core_age_ms: u64::try_from(self.core_age.as_millis()).unwrap_or(u64::MAX),
            version: self.version.clone(),
            cluster_id: self.cluster_id,
            ready: self.ready,
            load: Some(convert_load!(self.load.clone(), wire)),
            format_level: self.format_level,
            mirror: self.mirror.clone(),
            forwarding_secret: self.forwarding_secret.0.clone(),
            closed_links: self
                .closed_links
                .iter()
                .map(|(from, to)| wire::ClosedLink { from: from.0, to: to.0 })
                .collect(),
            problems: self.problems.clone(),
            allowed_unsafe: self.allowed_unsafe.clone(),
        }
    }

    pub(super) fn from_wire(node: wire::Node) -> Self {
        Self {
            id: MemberId(node.id),
            name: node.name,
            roles: node.roles,
            client_urls: node.client_urls,
            peer_urls: node.peer_urls,
            ranges: node.ranges.into_iter().map(range_in).collect(),
            reached: node.reached.as_ref().map(cursor_in).unwrap_or_default(),
            path: node.path,
            core_age: Duration::from_millis(node.core_age_ms),
            version: node.version,
            cluster_id: node.cluster_id,
            ready: node.ready,
            load: convert_load!(node.load.unwrap_or_default(), tailwater_model),
            format_level: node.format_level,
            mirror: node.mirror,
            forwarding_secret: ForwardingSecret(node.forwarding_secret),
            closed_links: node.closed_links.iter().map(|link| (MemberId(link.from), MemberId(link.to))).collect(),
            problems: node.problems,
            allowed_unsafe: node.allowed_unsafe,
        }
    }
}

impl RejectedNode {
    fn to_wire(&self) -> wire::TurnedAway {
        wire::TurnedAway {
            id: self.id.0,
            name: self.name.clone(),
            kind: self.kind.clone(),
            reason: self.reason.clone(),
            position: self.position.0,
            other_id: self.other_id.0,
            other_name: self.other_name.clone(),
            other_position: self.other_position.0,
            other_goes_on: self.other_goes_on,
            since: self.since,
        }
    }

    fn from_wire(rejection: wire::TurnedAway) -> Self {
        Self {
            id: MemberId(rejection.id),
            name: rejection.name,
            kind: rejection.kind,
            reason: rejection.reason,
            position: Position(rejection.position),
            other_id: MemberId(rejection.other_id),
            other_name: rejection.other_name,
            other_position: Position(rejection.other_position),
            other_goes_on: rejection.other_goes_on,
            since: rejection.since,
        }
    }
}

impl ClusterReport {
    /// Keeps only what anyone may know.
    pub(super) fn outline(self) -> Self {
        let Self { node, members, leader, term, .. } = self;
        let NodeReport { id, name, peer_urls, cluster_id, ready, reached, .. } = node;
        let reached = Cursor { position: reached.position, ..Cursor::default() };
        let node = NodeReport { id, name, peer_urls, cluster_id, ready, reached, ..NodeReport::default() };
        Self { node, members, leader, term, ..Self::default() }
    }

    pub(super) fn to_wire(&self) -> wire::DescribeResponse {
        let leader = wire::Leader { member_id: self.leader.map_or(0, |leader| leader.0), term: self.term.0 };
        wire::DescribeResponse {
            self_: Some(self.node.to_wire()),
            readers: self.readers.iter().map(NodeReport::to_wire).collect(),
            members: Some(wire::Members { members: self.members.iter().map(member_out).collect() }),
            leader: Some(leader),
            turned_away: self.turned_away.iter().map(RejectedNode::to_wire).collect(),
            first_peer_urls: self.first_peer_urls.clone(),
            cells: self.cells.as_ref().map(|table| table.message().clone()),
            settings: None,
            reader_count: 0,
            store: None,
            lacks_route: false,
            neighbors: Vec::new(),
            window_seconds: None,
        }
    }

    pub(super) fn from_wire(answer: wire::DescribeResponse) -> Self {
        let leader = answer.leader.unwrap_or_default();
        let members = answer.members.unwrap_or_default().members;
        Self {
            node: answer.self_.map(NodeReport::from_wire).unwrap_or_default(),
            readers: answer.readers.into_iter().map(NodeReport::from_wire).collect(),
            members: members.into_iter().map(member_in).collect(),
            leader: (leader.member_id != 0).then_some(MemberId(leader.member_id)),
            term: Term(leader.term),
            turned_away: answer.turned_away.into_iter().map(RejectedNode::from_wire).collect(),
            first_peer_urls: answer.first_peer_urls,
            cells: answer.cells.and_then(|table| CellTable::new(table).ok()).map(Arc::new),
        }
    }
}

#[cfg(test)]
mod tests {
    use tailwater_model::{HistoryId, PrefixLoad, Revision, SlowStream};

    use super::*;

    fn node() -> NodeReport {
        let slow = SlowStream {
            peer: "10.0.0.1:7".into(),
            range_start: "a".into(),
            range_end: "b".into(),
            backlog_revisions: 5,
            held_bytes: 6,
        };
        NodeReport {
            id: MemberId(1),
            name: "one".into(),
            roles: vec!["fanout".into(), "gateway".into()],
            client_urls: vec!["http://c:1".into()],
            peer_urls: vec!["http://p:1".into()],
            ranges: vec![KeyRange::Span("a".into(), "b".into())],
            reached: Cursor {
                history: HistoryId(2),
                revision: Revision(3),
                position: Position(4),
                ..Cursor::default()
            },
            path: vec![9, 1],
            core_age: Duration::from_millis(5),
            closed_links: vec![(MemberId(1), MemberId(2))],
            problems: vec![wire::Problem { kind: "kind".into(), summary: "summary".into(), detail: "detail".into() }],
            allowed_unsafe: vec!["open-peers".into()],
            version: "0.6.0".into(),
            cluster_id: 7,
            ready: true,
            load: NodeLoad {
                streams: 1,
                watchers: 2,
                keys: 3,
                slowest: vec![slow],
                events: 4,
                prefixes: vec![PrefixLoad { prefix: "/a/".into(), watchers: 2 }],
                ..Default::default()
            },
            format_level: 2,
            mirror: "Following.".into(),
            forwarding_secret: ForwardingSecret("secret".into()),
        }
    }

    fn rejected() -> RejectedNode {
        RejectedNode {
            id: MemberId(8),
            name: "away".into(),
            kind: "kind".into(),
            reason: "reason".into(),
            position: Position(7),
            other_id: MemberId(9),
            other_name: "other".into(),
            other_position: Position(6),
            other_goes_on: true,
            since: 5,
        }
    }

    #[test]
    fn a_description_survives_the_wire() {
        let description = ClusterReport {
            cells: None,
            node: node(),
            readers: vec![node(), NodeReport::default()],
            members: vec![Member { id: MemberId(9), name: "m".into(), ..Default::default() }],
            leader: Some(MemberId(9)),
            term: Term(4),
            turned_away: vec![rejected()],
            first_peer_urls: vec!["http://p:1".into()],
        };
        assert_eq!(ClusterReport::from_wire(description.to_wire()), description);
        let nobody = ClusterReport { leader: None, ..description };
        assert_eq!(ClusterReport::from_wire(nobody.to_wire()), nobody);
    }

    #[test]
    fn missing_fields_get_defaults() {
        assert_eq!(ClusterReport::from_wire(wire::DescribeResponse::default()), ClusterReport::default());
    }
}
