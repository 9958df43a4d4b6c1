//! Queries every node that can be found, and collects the members, the tree of fanouts, and each node's load.
//! `tailwater status` prints the result, and `/ui` draws it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;
use tailwater_api::tail::Problem;
use tailwater_model::{NodeLoad, PrefixLoad, SlowStream, stride};
use tailwater_transport::{DescribeClient, LinkConfig, NodeReport};
use tokio::time::Instant;

use crate::status::{CellStatus, MemberStatus, Node, Rejected, Status};

mod answers;
mod apart;
mod asker;
pub mod cells;
mod findings;
mod sources;
pub mod table;

pub use asker::{Asker, Reach};
pub(crate) use findings::Finding;
pub use findings::NOSPACE;

/// Timeout for querying a member on a client's behalf.
const PATIENCE_FOR_OTHERS: Duration = Duration::from_secs(2);
/// The path prefix under which every node serves a member's status. The member's ID is appended to it.
pub const MEMBER_STATUS: &str = "/status/members/";
/// How `/status` begins at a fanout or gateway that hasn't found its cluster. Its conditions follow.
pub const NO_STATUS: &str = "this node has no status to report yet: ";
/// How long a node is remembered after it was last reported.
const LATELY: Duration = Duration::from_secs(10);

/// The cluster status.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct ClusterStatus {
    pub(crate) cluster_id: String,
    /// The leader's ID. Empty if none of the queried nodes knows of a leader.
    pub(crate) leader: String,
    pub(crate) term: u64,
    /// The newest revision that any node has.
    pub(crate) revision: i64,
    /// The highest format level that any member has applied, or 0 if none reports one.
    pub(crate) format_level: u32,
    /// A description of the mirror's state, if the cell is a mirror.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub mirror: String,
    /// The cells, if there are several. The other fields describe only the cell that the queried endpoints belong to.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) cells: Vec<CellStatus>,
    /// All nodes in tree order, with parents before their children.
    pub nodes: Vec<ListedNode>,
    /// Endpoints that did not answer, and why.
    pub errors: Vec<Unanswered>,
    /// Nodes that are excluded because their data differs or is missing.
    pub(crate) turned_away: Vec<Rejected>,
    /// Problems that only become apparent when the nodes' responses are compared.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// The advertised client URLs at which another node has answered, each with the ID of the node that was meant.
    #[serde(skip)]
    pub(crate) wrong_urls: BTreeSet<(String, String)>,
}

/// A node and its position in the tree.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct ListedNode {
    /// The node's description.
    pub node: Node,
    /// Whether it is a member, and not a fanout or gateway.
    pub is_member: bool,
    pub(crate) is_leader: bool,
    pub(crate) is_learner: bool,
    /// Whether the node responded. If not, this entry is based on reports from other nodes.
    pub answered: bool,
    /// Whether the cluster continues without this node because the node's data has diverged.
    pub(crate) stands_aside: bool,
    /// Whether the node is known only from an earlier cluster status.
    #[serde(skip)]
    pub(crate) is_only_remembered: bool,
    /// Why its `/readyz` failed, if it was asked.
    #[serde(skip)]
    pub(crate) failed_probe: Option<String>,
    /// ID of the node that this one follows. `None` for a member.
    pub(crate) parent: Option<String>,
    /// Number of hops to a member.
    pub(crate) depth: usize,
    /// Number of revisions by which this node trails the most up-to-date node.
    pub(crate) lag_revisions: i64,
}

/// An endpoint that gave no description, and the reason.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Unanswered {
    pub(crate) endpoint: String,
    pub(crate) reason: String,
}

impl std::fmt::Display for Unanswered {
    /// Prints the endpoint only once, even if the reason already starts with it.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let start = format!("{}: ", self.endpoint);
        write!(f, "{start}{}", self.reason.strip_prefix(&start).unwrap_or(&self.reason))
    }
}

impl ListedNode {
    /// Describes a node that hasn't found its cluster.
    pub fn unlisted(name: &str, problems: Vec<Problem>) -> Self {
        let node =
            Node { name: name.into(), problems: problems.into_iter().map(Into::into).collect(), ..Node::default() };
        // It has no data, so its age is unknown.
        let core_age_ms = u64::try_from(NodeReport::UNKNOWN_AGE.as_millis()).unwrap_or(u64::MAX);
        Self { node: Node { core_age_ms, ..node }, answered: true, ..Self::default() }
    }

    /// Returns the name that the documentation uses for this kind of node.
    pub(crate) fn kind(&self) -> &'static str {
        match (self.is_member, self.node.peer_urls.is_empty()) {
            (true, _) => "member",
            (false, _) if self.node.is_only_gateway() => "gateway",
            (false, true) => "fanout",
            (false, false) => "relay",
        }
    }

    /// Whether this is a member with `--roles=consensus`.
    pub(crate) fn is_without_clients(&self) -> bool {
        self.node.roles == ["consensus"]
    }

    /// Returns a short label for the node's state.
    pub(crate) fn state(&self) -> &'static str {
        match (self.answered, self.node.ready) {
            (false, _) => "no answer",
            (true, _) if self.stands_aside => "aside",
            (true, false) => "not ready",
            (true, true) if self.is_leader => "leader",
            (true, true) if self.is_learner => "learner",
            (true, true) => "ready",
        }
    }
}

impl ClusterStatus {
    /// Returns the node's client URL, unless another node answers there.
    pub fn client_url_of<'a>(&self, node: &'a Node) -> Option<&'a String> {
        node.client_urls.first().filter(|url| !self.wrong_urls.contains(&((*url).clone(), node.id.clone())))
    }

    /// Returns the first reason for `--wait` to keep waiting, if any.
    pub fn unready(&self) -> Option<String> {
        let node = self.nodes.iter().find(|it| !it.answered || !it.node.ready || it.stands_aside);
        let cell = self.cells.iter().find(|cell| !matches!(&*cell.state, "" | "ready"));
        let open_move = self.cells.iter().find_map(|cell| cell.incoming.as_ref());
        node.map(|it| format!("the node {:?} is not ready, or doesn't answer", it.node.name))
            .or_else(|| cell.map(|cell| format!("the cell {:?} is not ready", cell.name)))
            .or_else(|| open_move.map(|open| open.problem.clone()).filter(|problem| !problem.is_empty()))
            .or_else(|| self.errors.first().map(|error| format!("no answer from {:?}", error.endpoint)))
            .or_else(|| self.leader.is_empty().then(|| "the cluster has no leader".into()))
    }

    /// Returns a line that says which nodes have which name in `--allow-unsafe`, if any has one.
    pub(crate) fn allowed_unsafe(&self) -> Option<String> {
        let mut nodes_by_name = BTreeMap::<&str, Vec<&str>>::new();
        for node in self.nodes.iter().map(|it| &it.node) {
            for name in &node.allowed_unsafe {
                nodes_by_name.entry(name).or_default().push(&node.name);
            }
        }
        let parts: Vec<_> =
            nodes_by_name.iter().map(|(name, nodes)| format!("{name} at {}", nodes.join(", "))).collect();
        (!parts.is_empty()).then(|| format!("allowed as unsafe: {}", parts.join("; ")))
    }

    /// Lists the replicas that have no audit log when other nodes do.
    fn unaudited(&self) -> Option<String> {
        let nodes = self.nodes.iter().filter(|it| it.answered).map(|it| &it.node);
        let serving = nodes.filter(|node| !node.is_only_gateway() && node.roles.iter().any(|role| role == "gateway"));
        let names: Vec<_> = serving.clone().filter(|node| !node.has_audit_log).map(|node| &*node.name).collect();
        (1..serving.count()).contains(&names.len()).then(|| {
            format!("{}: no audit log is reported, although other nodes have one; see --audit-log", names.join(", "))
        })
    }

    /// Returns the slowest watch streams across all nodes, largest backlog first.
    pub(crate) fn slowest(&self, count_max: usize) -> Vec<(&ListedNode, &SlowStream)> {
        let all = self.nodes.iter().flat_map(|listed_node| {
            let slowest = listed_node.node.load.slowest.iter();
            slowest.map(move |stream| (listed_node, stream))
        });
        let mut streams: Vec<(&ListedNode, &SlowStream)> = all.collect();
        streams.sort_by_key(|(_, stream)| std::cmp::Reverse(stream.backlog_revisions));
        streams.truncate(count_max);
        streams
    }

    /// Returns the most watched prefixes across all nodes, in descending order. Each node reports only its top
    /// prefixes, so a prefix with a few watchers on each of many nodes may be missing.
    pub(crate) fn prefixes(&self, count_max: usize) -> Vec<PrefixLoad> {
        let mut sums = BTreeMap::<&Bytes, u64>::new();
        for load in self.nodes.iter().flat_map(|listed_node| &listed_node.node.load.prefixes) {
            *sums.entry(&load.prefix).or_default() += load.watchers;
        }
        let mut prefixes: Vec<PrefixLoad> =
            sums.into_iter().map(|(prefix, watchers)| PrefixLoad { prefix: prefix.clone(), watchers }).collect();
        prefixes.sort_by_key(|prefix| std::cmp::Reverse(prefix.watchers));
        prefixes.truncate(count_max);
        prefixes
    }
}

/// A URL at which a node can be queried.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Door {
    /// A client URL.
    Client(String),
    /// A peer URL.
    Peer(String),
    /// An indirect route: the client URL of a node that relays the query, and the ID of the member to query.
    Through(String, String),
}

/// The URLs of one node, in order of preference.
pub type Doors = Vec<Door>;

/// Settings for collecting the cluster status.
#[derive(Clone, Debug)]
pub struct Asking {
    /// Settings for connections to client URLs.
    pub clients: LinkConfig,
    /// Settings for connections to peer URLs.
    pub peers: LinkConfig,
    /// Whether to try peer URLs first. Nodes of the cluster can reach them, but outside tools may not.
    pub prefers_peers: bool,
    /// Timeout for one node at one URL.
    pub patience: Duration,
    /// Overall timeout for all queries. Nodes that haven't responded by then are described using other nodes' reports.
    pub patience_in_all: Duration,
    /// The maximum number of nodes to query.
    pub nodes_max: usize,
}

/// Recently seen nodes. They are queried even if no other node reports them now, because a fanout may still be running
/// when its source is down or unresponsive.
#[derive(Debug, Default)]
pub struct Lately {
    nodes: BTreeMap<String, (Node, Instant)>,
}

impl Lately {
    /// Remembers the nodes that responded or were reported by another node, and forgets nodes that haven't been seen
    /// for a while.
    pub fn note(&mut self, cluster_status: &ClusterStatus, now: Instant) {
        for listed_node in
            cluster_status.nodes.iter().filter(|listed_node| !listed_node.is_only_remembered && !listed_node.is_member)
        {
            // Don't remember the load, because the clients may move to other nodes.
            let node = Node { load: NodeLoad::default(), window_seconds: None, ..listed_node.node.clone() };
            self.nodes.insert(node.id.clone(), (node, now));
        }
        self.nodes.retain(|_, (_, found)| now.duration_since(*found) < LATELY);
    }

    /// Returns the remembered nodes.
    pub fn nodes(&self) -> Vec<Node> {
        self.nodes.values().map(|(node, _)| node.clone()).collect()
    }
}

/// Queries the nodes at the URLs in `doors` and the recently seen nodes in `lately`. Also queries every node listed in
/// a response or in `own`, which is the status of the calling node.
pub async fn ask_all(doors: Vec<Doors>, own: Option<Status>, lately: Vec<Node>, asking: &Asking) -> ClusterStatus {
    Asker::new(asking.clone()).ask_all(Reach::All, doors, own, lately).await
}

/// Queries a member through its peer URLs on behalf of a client.
pub async fn ask_peer(urls: &[String], link: &LinkConfig) -> Result<Status, String> {
    let mut answer = Err("the member has no peer URL".to_owned());
    for url in urls {
        answer = ask_at_peer_url(&DescribeClient::new(link), url, PATIENCE_FOR_OTHERS).await;
        if answer.is_ok() {
            break;
        }
    }
    answer
}

async fn ask_at_peer_url(client: &DescribeClient, url: &str, patience: Duration) -> Result<Status, String> {
    let (report, store, window_seconds) =
        client.report_in_full(url, patience).await.map_err(|error| error.to_string())?;
    Ok(Status::from(report).with_store(store).with_window(window_seconds))
}

/// Merges the responses. A node's own report takes precedence over reports from other nodes, which take precedence over
/// remembered data.
fn compose(answers: &BTreeMap<String, Status>, lately: Vec<Node>, errors: Vec<Unanswered>) -> ClusterStatus {
    let has_current = answers.values().any(|status| !apart::keeps_copy(status) && !status.node.is_only_gateway());
    let is_outdated = |status: &Status| has_current && apart::keeps_copy(status);
    let is_aside = |status: &Status| apart::is_quarantined(status) || is_outdated(status);
    let takes_part = |id: &String| !answers.get(id).is_some_and(is_aside);
    // Take the leader from a node with the newest term. Avoid nodes whose data has diverged.
    let rank = |status: &&Status| (!is_aside(status), status.term, !status.leader.is_empty());
    let newest = answers.values().max_by_key(rank);
    let (leader, term) = newest.map(|status| (status.leader.clone(), status.term)).unwrap_or_default();
    let current = answers.values().filter(|status| !is_outdated(status));
    let members: BTreeMap<&str, &MemberStatus> =
        current.flat_map(|status| &status.members).map(|member| (member.id.as_str(), member)).collect();
    let mut nodes = BTreeMap::<String, ListedNode>::new();
    for node in lately {
        let id = node.id.clone();
        let parent = parent_of(&node);
        nodes.insert(id, ListedNode { node, parent, is_only_remembered: true, ..Default::default() });
    }
    for member in members.values() {
        let node = Node {
            id: member.id.clone(),
            name: member.name.clone(),
            client_urls: member.client_urls.clone(),
            peer_urls: member.peer_urls.clone(),
            ..Default::default()
        };
        nodes.insert(member.id.clone(), ListedNode { node, ..Default::default() });
    }
    for (parent, status) in answers {
        for reader in &status.readers {
            let parent = Some(parent.clone());
            nodes.insert(reader.id.clone(), ListedNode { node: reader.clone(), parent, ..Default::default() });
        }
    }
    for (id, status) in answers {
        let parent = parent_of(&status.node);
        let mut node = status.node.clone();
        let is_quarantined = apart::is_quarantined(status);
        // A member without a leader fails /readyz, even though other nodes may still read from it.
        node.ready &= !status.leader.is_empty() || !members.contains_key(id.as_str());
        nodes.insert(
            id.clone(),
            ListedNode { node, answered: true, stands_aside: is_quarantined, parent, ..Default::default() },
        );
    }
    let taking_part = nodes.iter().filter(|(id, _)| takes_part(id));
    let revision = taking_part.map(|(_, listed_node)| listed_node.node.revision).max().unwrap_or(0);
    let cells = cells::merge(answers);
    let stride = stride(!cells.is_empty());
    for (id, listed_node) in &mut nodes {
        listed_node.is_member = members.contains_key(id.as_str());
        listed_node.is_leader = *id == leader;
        listed_node.is_learner = members.get(id.as_str()).is_some_and(|member| member.is_learner);
        let has_no_lag = !takes_part(id) || listed_node.node.is_only_gateway();
        listed_node.lag_revisions =
            if has_no_lag { 0 } else { (revision - listed_node.node.revision + stride - 1) / stride };
    }
    let cluster_id = answers.values().next().map(|status| status.node.cluster_id.clone()).unwrap_or_default();
    let rejected = apart::gather(answers);
    let format_level = nodes.values().map(|listed_node| listed_node.node.format_level).max().unwrap_or(0);
    // The leader has the most complete status of the mirror.
    let mirrors = nodes.values().filter(|listed_node| !listed_node.node.mirror.is_empty());
    let mirror = mirrors
        .max_by_key(|listed_node| listed_node.is_leader)
        .map(|best| best.node.mirror.clone())
        .unwrap_or_default();
    ClusterStatus {
        cluster_id,
        leader,
        term,
        revision,
        format_level,
        mirror,
        cells,
        nodes: in_tree_order(nodes),
        errors,
        warnings: apart::left_behind(answers).into_iter().collect(),
        turned_away: rejected,
        wrong_urls: BTreeSet::new(),
    }
}

/// Returns the ID of the node that `node` follows. This is the second-to-last entry of the path that leads from a
/// member to `node`. A member's path contains only the member itself.
fn parent_of(node: &Node) -> Option<String> {
    node.path.iter().rev().nth(1).cloned()
}

/// Sorts parents before their children, and siblings by name. A node with an unknown parent becomes a root.
fn in_tree_order(mut nodes: BTreeMap<String, ListedNode>) -> Vec<ListedNode> {
    let mut children = BTreeMap::<Option<String>, Vec<(String, String)>>::new();
    for (id, listed_node) in &nodes {
        let parent = listed_node.parent.clone().filter(|parent| nodes.contains_key(parent));
        children.entry(parent).or_default().push((listed_node.node.name.clone(), id.clone()));
    }
    let mut ordered = Vec::new();
    let mut walk: Vec<(usize, String)> = Vec::new();
    let mut push = |walk: &mut Vec<(usize, String)>, depth: usize, parent: Option<String>| {
        let mut ids = children.remove(&parent).unwrap_or_default();
        ids.sort();
        walk.extend(ids.into_iter().rev().map(|(_, id)| (depth, id)));
    };
    push(&mut walk, 0, None);
    while let Some((depth, id)) = walk.pop() {
        if let Some(listed_node) = nodes.remove(&id) {
            ordered.push(ListedNode { depth, ..listed_node });
            push(&mut walk, depth + 1, Some(id));
        }
    }
    // Stale responses may briefly form a cycle. Include those nodes too.
    ordered.extend(nodes.into_values());
    ordered
}

#[cfg(test)]
mod tests;
