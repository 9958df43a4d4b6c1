//! `/status`: a node's description as JSON. IDs are hexadecimal as in logs, and keys are escaped. Keys and client
//! addresses are omitted unless the caller may read keys.

mod moves;

use serde::{Deserialize, Serialize};
use tailwater_api::cells::{Cell, ConsultResponse, Detached, Table};
use tailwater_api::tail::{self, StoreLoad};
use tailwater_model::{CellTable, KeyRange, Member, MemberId, NodeLoad};
use tailwater_text::without_controls;
use tailwater_transport::{ClusterReport, NodeReport, RejectedNode};

pub use self::moves::MoveStatus;
use crate::health::{Condition, Specifics};

/// The state of a cell that serves no keys.
pub(crate) const DETACHED: &str = Condition::Detached.row().kind;
/// Maximum number of replicas listed for a cell whose members have no client URLs.
const REPLICA_URLS_MAX: usize = 3;

/// A node, the nodes that follow it, and its view of the cell.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// The node that answered.
    pub node: Node,
    pub(crate) readers: Vec<Node>,
    /// The members of its cell.
    pub members: Vec<MemberStatus>,
    /// The leader's ID, or empty if unknown.
    pub(crate) leader: String,
    pub(crate) term: u64,
    /// The nodes known to be excluded because their data differs or is missing. May include this node.
    #[serde(default)]
    pub(crate) turned_away: Vec<Rejected>,
    /// The cells, if there are several. The home cell comes first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub cells: Vec<CellStatus>,
    /// The cells recorded in the backup. Set only in a restored cell that is still waiting to rejoin its cluster.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub restored_cells: Vec<CellStatus>,
}

/// The status of one cell in a multi-cell cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CellStatus {
    /// The cell's name.
    pub name: String,
    pub(crate) cluster_id: String,
    /// "ready", or a one- or two-word summary of the problem. Empty if the node doesn't query the cells.
    pub state: String,
    /// A description of the problem and its remedy.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub problem: String,
    /// The newest revision that the cell is known to have.
    pub revision: i64,
    pub(crate) disk_bytes: u64,
    /// Empty for the home cell, or if the caller may not see keys.
    pub(crate) ranges: Vec<Range>,
    /// Whether this is a cell other than the home that owns no keys.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_no_ranges: bool,
    /// The move to this cell that is under way.
    #[serde(rename = "move", skip_serializing_if = "Option::is_none")]
    pub(crate) incoming: Option<MoveStatus>,
    /// The client URLs of the cell's members. Empty if the cell hasn't answered.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) client_urls: Vec<String>,
    /// The client URLs of a few of its fanouts, if `client_urls` is empty.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) replica_urls: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) peer_urls: Vec<String>,
}

/// A node that is excluded from the cluster because its data is missing or differs from the others'.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Rejected {
    /// The node's ID, or empty if unknown.
    pub(crate) id: String,
    pub(crate) name: String,
    /// The reason as one machine-readable word; see [`crate::rejected::KINDS`].
    pub(crate) kind: String,
    /// The reason as a short sentence.
    pub(crate) reason: String,
    /// The last position in the node's data, or 0 if unknown.
    pub(crate) position: u64,
    /// The ID of a node whose data conflicts with the excluded node's data.
    pub(crate) other_id: String,
    pub(crate) other_name: String,
    pub(crate) other_position: u64,
    /// Whether the other side of the conflict is the one that continues. If false, neither side is serving yet.
    pub(crate) other_goes_on: bool,
    /// When the conflict was detected, in seconds since the Unix epoch.
    pub(crate) since: u64,
}

/// A node's description. It comes from the node itself or, with fewer details, from the node that it follows.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    /// The node's ID.
    pub id: String,
    /// The node's `--name`.
    pub name: String,
    pub(crate) roles: Vec<String>,
    /// Whether the node is ready to serve.
    pub ready: bool,
    pub(crate) revision: i64,
    pub(crate) position: u64,
    pub(crate) history_id: String,
    /// The IDs of the nodes that the tail passes through, from the cell to this node.
    pub(crate) path: Vec<String>,
    pub(crate) core_age_ms: u64,
    /// The URLs that the node advertises to clients.
    pub client_urls: Vec<String>,
    /// The URLs that the node advertises to other nodes.
    pub peer_urls: Vec<String>,
    /// The key ranges that the node holds. Empty if it holds all keys, or if the caller may not see keys.
    pub(crate) ranges: Vec<Range>,
    /// Whether the node holds only some keys.
    #[serde(default)]
    pub(crate) is_partial: bool,
    pub(crate) version: String,
    /// The ID of the node's cluster.
    pub cluster_id: String,
    pub(crate) load: NodeLoad,
    /// The cluster's format level, or 0 if not reported.
    #[serde(default)]
    pub(crate) format_level: u32,
    /// This member's mirroring status, if its cell mirrors an etcd or has moved from one.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(crate) mirror: String,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) closed_links: Vec<ClosedLink>,
    /// The node's conditions.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub problems: Vec<Problem>,
    /// `None` unless the node rebalances its connections.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tier: Option<Tier>,
    /// On a fanout or gateway: an ID that all nodes have in common which may list each other.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub advertised_tier: Option<String>,
    /// Whether the node has an `--audit-log`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_audit_log: bool,
    /// The names in the node's `--allow-unsafe`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) allowed_unsafe: Vec<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) store: Option<Store>,
    /// The age of the oldest event in the node's window, if the node has one and reports it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) window_seconds: Option<u64>,
}

/// A member's store; see [`StoreLoad`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Store {
    bytes: u64,
    quota_bytes: u64,
    writes: u64,
    write_micros: u64,
    syncs: u64,
    sync_micros: u64,
}

/// A fanout's `--rebalance-tier`, and its number of client connections with watches.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tier {
    /// The name of the tier.
    pub name: String,
    /// The number of this fanout's connections that have watches.
    pub connections: u64,
}

/// One of a node's conditions; see [`crate::health`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    /// The condition as one machine-readable word.
    pub kind: String,
    pub(crate) summary: String,
    /// The cause and the remedy. Empty if the caller may not see keys.
    pub(crate) detail: String,
}

/// The IDs of two members that can connect in only one direction.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct ClosedLink {
    pub(crate) from: String,
    pub(crate) to: String,
}

/// A half-open key range. An empty `end` means one key, and a zero byte means all keys from `start` on.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Range {
    pub(crate) start: String,
    pub(crate) end: String,
}

/// An entry of the member list.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberStatus {
    /// The member's ID.
    pub id: String,
    pub(crate) name: String,
    /// The URLs at which other nodes reach the member.
    pub peer_urls: Vec<String>,
    pub(crate) client_urls: Vec<String>,
    pub(crate) is_learner: bool,
}

/// Serializes to one line of JSON that is safe to print to a terminal, even though it contains names from other
/// machines.
pub fn json(told: &impl Serialize) -> String {
    let json = serde_json::to_string(told).expect("numbers and strings are JSON");
    without_controls(&json, &[]).into_owned()
}

impl Node {
    /// Returns the ID of the node's cluster, or `None` if it isn't hexadecimal.
    pub fn parsed_cluster_id(&self) -> Option<u64> {
        u64::from_str_radix(&self.cluster_id, 16).ok()
    }

    /// Whether the node only forwards calls. Such a node has no revision, so it can't lag.
    pub fn is_only_gateway(&self) -> bool {
        self.roles == ["gateway"]
    }
}

impl CellStatus {
    /// Describes the cells that weren't removed. `told` is indexed by slot, and may be shorter than the table.
    pub fn of_all(table: &Table, told: &[Option<ConsultResponse>]) -> Vec<Self> {
        let open = MoveStatus::of(table, told);
        let describe = |(slot, cell): (usize, &Cell)| {
            let has_no_ranges = slot > 0 && cell.spans.is_empty();
            let listed = Self { has_no_ranges, incoming: open.clone().filter(|it| it.to == cell.name), ..cell.into() };
            let Some(told) = told.get(slot) else { return listed };
            let ConsultResponse { state, problem, revision, disk_bytes, has_leader, client_urls, .. } =
                told.clone().unwrap_or_default();
            let plain = if has_leader {
                "ready"
            } else if revision > 0 {
                "no leader"
            } else {
                "no answer"
            };
            Self {
                state: if state.is_empty() { plain.into() } else { state },
                problem,
                revision,
                disk_bytes,
                client_urls,
                ..listed
            }
        };
        table.cells.iter().enumerate().filter(|(_, cell)| !cell.is_removed).map(describe).collect()
    }

    /// Describes the cells recorded in a backup, for a cluster that was restored from one of them. The other cells' IDs
    /// and URLs may have changed since.
    fn of_backup(table: &Table, cluster_id: u64) -> Vec<Self> {
        let describe = |cell: Self| {
            let named = Self { cluster_id: String::new(), peer_urls: Vec::new(), incoming: None, ..cell };
            if named.name != table.part {
                return named;
            }
            Self { cluster_id: hex(cluster_id), state: DETACHED.into(), revision: table.restored_at, ..named }
        };
        Self::of_all(table, &[]).into_iter().map(describe).collect()
    }

    /// Whether the cell is operating as part of the cluster, even if it has an alarm.
    pub fn serves(&self) -> bool {
        self.revision > 0 && !matches!(&*self.state, "no leader" | "link down")
    }

    /// Describes the cell's keys in a few words.
    pub fn keys(&self) -> String {
        self.ranges.iter().map(Range::words).collect::<Vec<_>>().join(", ")
    }
}

/// Whether a range holds exactly the keys that begin with `start`.
fn is_prefix(start: &str, end: &str) -> bool {
    let parts = start.as_bytes().split_last().zip(end.as_bytes().split_last());
    parts.is_some_and(|((last, start), (after, end))| start == end && last.checked_add(1) == Some(*after))
}

impl From<&Cell> for CellStatus {
    fn from(cell: &Cell) -> Self {
        let ranges = cell.spans.iter().map(|span| KeyRange::from(span).to_etcd());
        let ranges = ranges.map(|(start, end)| Range::new(&start, &end)).collect();
        let peer_urls = cell.peer_urls.clone();
        Self { name: cell.name.clone(), cluster_id: hex(cell.cluster_id), ranges, peer_urls, ..Self::default() }
    }
}

impl Status {
    /// Describes a node that routes to `cells`, according to the node's current table of cells.
    pub fn with_cells(description: ClusterReport, cells: Option<&tailwater_gateway::Cells>) -> Self {
        let Some((router, table)) = cells.and_then(|cells| Some((cells, cells.table()?))) else {
            return description.into();
        };
        let mut cells = CellStatus::of_all(table.message(), &router.told());
        for cell in cells.iter_mut().filter(|cell| cell.client_urls.is_empty() && cell.revision > 0) {
            cell.replica_urls = router.replica_urls(&cell.name, REPLICA_URLS_MAX);
        }
        Self { cells, ..ClusterReport { cells: None, ..description }.into() }
    }

    /// Adds the figures of a member's store.
    pub fn with_store(mut self, store: Option<StoreLoad>) -> Self {
        self.node.store = store.map(|StoreLoad { bytes, quota_bytes, writes, write_micros, syncs, sync_micros }| {
            Store { bytes, quota_bytes, writes, write_micros, syncs, sync_micros }
        });
        self
    }

    /// Adds the age of the oldest event in the node's window.
    pub fn with_window(mut self, seconds: Option<u64>) -> Self {
        self.node.window_seconds = seconds;
        self
    }

    /// Removes keys and client addresses, for callers that may not read keys.
    pub fn without_keys(mut self) -> Self {
        for cell in self.cells.iter_mut().chain(&mut self.restored_cells) {
            cell.ranges.clear();
            if let Some(incoming) = &mut cell.incoming {
                incoming.hide_keys();
            }
        }
        for node in self.readers.iter_mut().chain([&mut self.node]) {
            node.ranges.clear();
            node.load.prefixes.clear();
            for problem in node.problems.iter_mut().filter(|problem| problem.kind != Condition::WrongAddress.row().kind)
            {
                problem.detail.clear();
            }
            for stream in &mut node.load.slowest {
                (stream.peer, stream.range_start, stream.range_end) = Default::default();
            }
        }
        self
    }
}

fn hex(id: u64) -> String {
    format!("{id:x}")
}

impl Range {
    /// Escapes etcd's `key` and `range_end`.
    pub(crate) fn new(start: &[u8], end: &[u8]) -> Self {
        Self { start: start.escape_ascii().to_string(), end: end.escape_ascii().to_string() }
    }

    /// Undoes the escapes. Returns `None` if one is invalid.
    pub(crate) fn keys(&self) -> Option<KeyRange> {
        let unescape = |text: &str| {
            // `escape_ascii` has short forms that `unescape` doesn't know. Replace doubled backslashes before them.
            let short = [(r"\t", r"\x09"), (r"\r", r"\x0d"), (r"\n", r"\x0a"), (r"\'", "'"), ("\\\"", "\"")];
            let text = short.iter().fold(text.replace(r"\\", r"\x5c"), |text, (from, to)| text.replace(from, to));
            tailwater_text::prefix::unescape(&text).ok()
        };
        Some(KeyRange::from_etcd(unescape(&self.start)?.into(), unescape(&self.end)?.into()))
    }

    fn words(&self) -> String {
        let Self { start, end } = self;
        match end.as_str() {
            "\\x00" => format!("from {start}"),
            _ if is_prefix(start, end) => format!("{start}*"),
            _ => format!("{start} up to {end}"),
        }
    }
}

impl From<ClusterReport> for Status {
    fn from(mut description: ClusterReport) -> Self {
        let node = &mut description.node;
        node.ready &= node.problems.iter().all(|problem| problem.kind != Condition::AuditRefuses.row().kind);
        let mut restored_cells = Vec::new();
        if let Some(table) = description.cells.take_if(|table| table.is_detached()) {
            if table.message().detached() == Detached::Restored {
                restored_cells = CellStatus::of_backup(table.message(), description.node.cluster_id);
            }
            // Members without clients don't report this themselves.
            let problems = &mut description.node.problems;
            if problems.iter().all(|problem| problem.kind != DETACHED) {
                problems.extend(detached(&table).map(|specifics| specifics.problem(Condition::Detached)));
            }
            description.node.ready = false;
        }
        Self {
            node: description.node.into(),
            readers: description.readers.into_iter().map(Node::from).collect(),
            members: description.members.into_iter().map(MemberStatus::from).collect(),
            leader: description.leader.map(|leader| hex(leader.0)).unwrap_or_default(),
            term: description.term.0,
            turned_away: description.turned_away.into_iter().map(Rejected::from).collect(),
            cells: description.cells.map(|table| CellStatus::of_all(table.message(), &[])).unwrap_or_default(),
            restored_cells,
        }
    }
}

impl From<RejectedNode> for Rejected {
    fn from(rejection: RejectedNode) -> Self {
        let id = |id: MemberId| if id == MemberId(0) { String::new() } else { hex(id.0) };
        Self {
            id: id(rejection.id),
            name: rejection.name,
            kind: rejection.kind,
            reason: rejection.reason,
            position: rejection.position.0,
            other_id: id(rejection.other_id),
            other_name: rejection.other_name,
            other_position: rejection.other_position.0,
            other_goes_on: rejection.other_goes_on,
            since: rejection.since,
        }
    }
}

impl From<NodeReport> for Node {
    fn from(node: NodeReport) -> Self {
        Self {
            id: hex(node.id.0),
            name: node.name,
            roles: node.roles,
            ready: node.ready,
            revision: node.reached.revision.0,
            position: node.reached.position.0,
            history_id: hex(node.reached.history.0),
            path: node.path.into_iter().map(hex).collect(),
            core_age_ms: u64::try_from(node.core_age.as_millis()).unwrap_or(u64::MAX),
            client_urls: node.client_urls,
            peer_urls: node.peer_urls,
            is_partial: !node.ranges.is_empty(),
            ranges: node.ranges.iter().map(KeyRange::to_etcd).map(|(start, end)| Range::new(&start, &end)).collect(),
            version: node.version,
            cluster_id: hex(node.cluster_id),
            load: node.load,
            format_level: node.format_level,
            mirror: node.mirror,
            closed_links: node
                .closed_links
                .iter()
                .map(|(from, to)| ClosedLink { from: hex(from.0), to: hex(to.0) })
                .collect(),
            tier: None,
            advertised_tier: None,
            has_audit_log: false,
            allowed_unsafe: node.allowed_unsafe,
            store: None,
            window_seconds: None,
            problems: node.problems.into_iter().map(Problem::from).collect(),
        }
    }
}

impl From<tail::Problem> for Problem {
    fn from(tail::Problem { kind, summary, detail }: tail::Problem) -> Self {
        Self { kind, summary, detail }
    }
}

impl From<Member> for MemberStatus {
    fn from(member: Member) -> Self {
        let Member { id, name, peer_urls, client_urls, is_learner } = member;
        Self { id: hex(id.0), name, peer_urls, client_urls, is_learner }
    }
}

/// Describes the cell if it is detached.
pub fn detached(table: &CellTable) -> Option<Specifics> {
    let refusal = table.message().detached().refusal()?;
    let summary = format!("the cell {} is detached", table.message().part);
    let detail = refusal.replacen("tailwater: a cell is detached and", "it", 1);
    Some(Specifics::default().summary(summary).detail(detail).answer(refusal))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tailwater_model::{Cursor, HistoryId, Position, PrefixLoad, Revision, SlowStream, Term};

    use super::*;

    #[test]
    fn a_description_is_json_that_can_be_read_back() {
        let node = NodeReport {
            id: MemberId(0xab),
            name: "one".into(),
            reached: Cursor {
                history: HistoryId(1),
                revision: Revision(2),
                position: Position(3),
                ..Cursor::default()
            },
            path: vec![0xcd, 0xab],
            core_age: Duration::from_millis(7),
            ranges: vec![KeyRange::Span("/a/".into(), "/a0".into())],
            ..Default::default()
        };
        let description = ClusterReport {
            node: node.clone(),
            readers: vec![node],
            members: vec![Member { id: MemberId(0xcd), ..Default::default() }],
            leader: Some(MemberId(0xcd)),
            term: Term(4),
            turned_away: vec![RejectedNode { id: MemberId(0xef), reason: "why".into(), ..Default::default() }],
            ..Default::default()
        };
        let status = Status::from(description);
        let json = serde_json::to_string(&status).expect("plain fields");
        assert!(json.starts_with("{\"node\":{\"id\":\"ab\",\"name\":\"one\""), "{json}");
        assert!(json.contains("\"ranges\":[{\"start\":\"/a/\",\"end\":\"/a0\"}],\"is_partial\":true"), "{json}");
        assert!(json.contains("\"leader\":\"cd\",\"term\":4,\"turned_away\":[{\"id\":\"ef\""), "{json}");
        assert!(json.contains("\"reason\":\"why\",\"position\":0,\"other_id\":\"\""), "{json}");
        assert_eq!(serde_json::from_str::<Status>(&json).expect("its own"), status);
    }

    #[test]
    fn control_characters_in_names_are_escaped() {
        let node = Node { name: "a\x1b[31m\u{7f}\u{9b}2J\u{202e}".into(), ..Node::default() };
        let text = json(&node);
        assert!(text.is_ascii() && !text.contains(|c: char| c.is_control()), "{text}");
        assert_eq!(serde_json::from_str::<Node>(&text).expect("still JSON"), node);
    }

    #[test]
    fn keys_and_clients_are_hidden_without_read_access() {
        let slow = SlowStream { peer: "10.9.9.9:7".into(), range_start: "secret".into(), ..Default::default() };
        let prefixes = vec![PrefixLoad { prefix: "secret".into(), watchers: 3 }];
        let load = NodeLoad { watchers: 3, slowest: vec![slow], prefixes, ..Default::default() };
        let ranges = vec![KeyRange::Key("secret".into())];
        let node = NodeReport { name: "one".into(), ranges, load, ..Default::default() };
        let description = ClusterReport { node: node.clone(), readers: vec![node], ..Default::default() };
        let status = Status::from(description).without_keys();
        let json = serde_json::to_string(&status).expect("plain fields");
        assert!(!json.contains("secret") && !json.contains("10.9.9.9"), "{json}");
        assert!(status.node.is_partial && status.node.load.slowest.len() == 1 && status.node.load.watchers == 3);
    }

    #[test]
    fn the_status_of_an_older_node_can_be_read() {
        let mut json = serde_json::to_value(Status::default()).expect("plain fields");
        json.as_object_mut().expect("a status").remove("turned_away");
        for later in ["is_partial", "format_level"] {
            json["node"].as_object_mut().expect("a node").remove(later);
        }
        let load = json["node"]["load"].as_object_mut().expect("a load");
        for later in ["events", "prefixes"] {
            load.remove(later);
        }
        assert_eq!(serde_json::from_value::<Status>(json).expect("still a status"), Status::default());
    }
}
