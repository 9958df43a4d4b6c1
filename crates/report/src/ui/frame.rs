//! The data sent to the cluster page every second.

use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;
use tailwater_model::readable;

use crate::cluster_status::{ClusterStatus, Finding, ListedNode, Unanswered};
use crate::runbook;
use crate::status::{MoveStatus, Rejected, Store};

/// Maximum numbers of slow streams, prefixes and unresponsive nodes to show.
const STREAMS_SHOWN_MAX: usize = 10;
const PREFIXES_SHOWN_MAX: usize = 10;
const ERRORS_SHOWN_MAX: usize = 8;
/// Maximum number of rejected nodes to show.
const REJECTED_SHOWN_MAX: usize = 8;
/// Maximum displayed length of a key range, in characters.
const KEY_LETTERS_MAX: usize = 256;

/// The cluster status in the format that the page expects.
#[derive(Serialize)]
pub(crate) struct Frame<'a> {
    /// Milliseconds on this node's clock. The origin is arbitrary, because the page only uses differences to compute
    /// rates.
    at_ms: u64,
    served_by: &'a str,
    cluster_id: &'a str,
    leader: &'a str,
    term: u64,
    revision: i64,
    mirror: &'a str,
    /// What `--allow-unsafe` allows at which nodes.
    allowed: String,
    /// What is wrong. Empty if all is well.
    findings: Vec<FindingView>,
    /// The first findings, each as one line.
    problems: Vec<String>,
    cells: Vec<CellView<'a>>,
    nodes: Vec<NodeView<'a>>,
    slowest: Vec<StreamView<'a>>,
    /// `None` unless the viewer may see keys.
    prefixes: Option<Vec<PrefixView>>,
    errors: &'a [Unanswered],
    turned_away: Vec<RejectedView<'a>>,
}

/// A finding whose reference to the runbook has become a link.
#[derive(Serialize)]
struct FindingView {
    #[serde(flatten)]
    finding: Finding,
    /// A heading of the runbook, and its ID. Both are empty if the finding names none.
    section: String,
    anchor: String,
}

/// One cell of a multi-cell cluster, as shown on the page.
#[derive(Serialize)]
struct CellView<'a> {
    name: &'a str,
    state: &'a str,
    problem: &'a str,
    revision: i64,
    disk_bytes: u64,
    /// Empty for the home cell, or if the viewer may not see keys.
    keys: String,
    has_no_ranges: bool,
    /// The progress of the move to this cell, and what an operator must do about it. Both may be empty.
    move_summary: String,
    move_problem: &'a str,
}

/// A node that is excluded because its data differs or is missing.
#[derive(Serialize)]
struct RejectedView<'a> {
    name: &'a str,
    id: &'a str,
    reason: &'a str,
    sides: String,
    since: u64,
}

/// A node. Parents are listed before their children.
#[derive(Serialize)]
struct NodeView<'a> {
    id: &'a str,
    name: &'a str,
    kind: &'static str,
    state: &'static str,
    is_leader: bool,
    is_sick: bool,
    parent: Option<&'a str>,
    depth: usize,
    revision: i64,
    lag_revisions: i64,
    core_age_ms: u64,
    streams: u64,
    watchers: u64,
    watchers_behind: u64,
    stream_lag_revisions: u64,
    events: u64,
    held_bytes: u64,
    held_bytes_max: u64,
    window_seconds: Option<u64>,
    keys: u64,
    resident_bytes: u64,
    is_partial: bool,
    is_without_clients: bool,
    client_url: &'a str,
    version: &'a str,
    store: Option<Store>,
}

/// A slow watch stream. The client address and key range are omitted unless the viewer may see keys.
#[derive(Serialize)]
struct StreamView<'a> {
    node: &'a str,
    backlog_revisions: i64,
    held_bytes: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    peer: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    range: Option<String>,
}

/// A watched prefix, formatted like the keys on the other pages.
#[derive(Serialize)]
struct PrefixView {
    prefix: String,
    watchers: u64,
}

impl<'a> Frame<'a> {
    pub(crate) fn new(cluster_status: &'a ClusterStatus, served_by: &'a str, at: Duration, with_keys: bool) -> Self {
        let slowest = cluster_status.slowest(STREAMS_SHOWN_MAX).into_iter().map(|(listed_node, stream)| StreamView {
            node: &listed_node.node.name,
            backlog_revisions: stream.backlog_revisions,
            held_bytes: stream.held_bytes,
            peer: with_keys.then_some(&*stream.peer),
            range: with_keys.then(|| range(&stream.range_start, &stream.range_end)),
        });
        let prefixes = || {
            let loads = cluster_status.prefixes(PREFIXES_SHOWN_MAX).into_iter();
            loads.map(|load| PrefixView { prefix: readable(&load.prefix), watchers: load.watchers }).collect()
        };
        let summary = |mut open: MoveStatus| {
            if !with_keys {
                open.hide_keys();
            }
            open.summary()
        };
        let cells = cluster_status.cells.iter().map(|cell| CellView {
            name: &cell.name,
            state: &cell.state,
            problem: &cell.problem,
            revision: cell.revision,
            disk_bytes: cell.disk_bytes,
            keys: if with_keys { cell.keys() } else { String::new() },
            has_no_ranges: cell.has_no_ranges,
            move_summary: cell.incoming.clone().map(summary).unwrap_or_default(),
            move_problem: cell.incoming.as_ref().map_or("", |open| &open.problem),
        });
        let findings = cluster_status.all_findings(with_keys);
        Self {
            at_ms: u64::try_from(at.as_millis()).unwrap_or(u64::MAX),
            served_by,
            cluster_id: &cluster_status.cluster_id,
            leader: &cluster_status.leader,
            term: cluster_status.term,
            revision: cluster_status.revision,
            mirror: &cluster_status.mirror,
            allowed: cluster_status.allowed_unsafe().unwrap_or_default(),
            problems: findings.iter().take(ERRORS_SHOWN_MAX).map(Finding::to_string).collect(),
            findings: findings.into_iter().map(FindingView::new).collect(),
            cells: cells.collect(),
            nodes: cluster_status.nodes.iter().map(NodeView::new).collect(),
            slowest: slowest.collect(),
            prefixes: with_keys.then(prefixes),
            errors: &cluster_status.errors[..cluster_status.errors.len().min(ERRORS_SHOWN_MAX)],
            turned_away: cluster_status
                .turned_away
                .iter()
                .take(REJECTED_SHOWN_MAX)
                .map(|it| RejectedView::new(it, cluster_status))
                .collect(),
        }
    }

    /// Encodes the frame as one server-sent event.
    pub(crate) fn encode(&self) -> Bytes {
        // Compact JSON always fits on one line, because newlines in strings are escaped.
        let json = serde_json::to_string(self).expect("numbers and strings are JSON");
        format!("data: {json}\n\n").into()
    }
}

impl FindingView {
    fn new(mut finding: Finding) -> Self {
        let last = if finding.remedy.is_empty() { &mut finding.summary } else { &mut finding.remedy };
        let (text, section) = runbook::split_reference(last).unwrap_or((last, ""));
        let section = section.to_owned();
        last.truncate(text.len());
        Self { finding, anchor: runbook::anchor(&section), section }
    }
}

impl<'a> RejectedView<'a> {
    fn new(rejection: &'a Rejected, cluster_status: &ClusterStatus) -> Self {
        Self {
            name: rejection.named(),
            id: &rejection.id,
            reason: &rejection.reason,
            sides: rejection.sides(cluster_status),
            since: rejection.since,
        }
    }
}

impl<'a> NodeView<'a> {
    fn new(listed_node: &'a ListedNode) -> Self {
        let node = &listed_node.node;
        let load = &listed_node.node.load;
        Self {
            id: &node.id,
            name: &node.name,
            kind: listed_node.kind(),
            state: listed_node.state(),
            is_leader: listed_node.is_leader,
            is_sick: listed_node.is_sick(),
            parent: listed_node.parent.as_deref(),
            depth: listed_node.depth,
            revision: node.revision,
            lag_revisions: listed_node.lag_revisions,
            core_age_ms: node.core_age_ms,
            streams: load.streams,
            watchers: load.watchers,
            watchers_behind: load.watchers_behind,
            stream_lag_revisions: load.lag_revisions,
            events: load.events,
            held_bytes: load.held_bytes,
            held_bytes_max: load.held_bytes_max,
            window_seconds: node.window_seconds,
            keys: load.keys,
            resident_bytes: load.resident_bytes,
            is_partial: node.is_partial,
            is_without_clients: listed_node.is_without_clients(),
            client_url: node.client_urls.first().map_or("", String::as_str),
            version: &node.version,
            store: node.store,
        }
    }
}

fn range(start: &[u8], end: &[u8]) -> String {
    let text = match (&*readable(start), &*readable(end)) {
        ("", "\\x00") => "every key".into(),
        (start, "\\x00") => format!("{start} and above"),
        (start, "") => start.to_owned(),
        (start, end) if is_prefix(start, end) => format!("{start}…"),
        (start, end) => format!("{start} to {end}"),
    };
    match text.char_indices().nth(KEY_LETTERS_MAX) {
        Some((at, _)) => format!("{}…", &text[..at]),
        None => text,
    }
}

/// Whether a range, given as text, looks like a prefix range: `end` equals `start` with its last byte incremented.
fn is_prefix(start: &str, end: &str) -> bool {
    match (start.as_bytes().split_last(), end.as_bytes().split_last()) {
        (Some((last, head)), Some((next, tail))) => head == tail && last.checked_add(1) == Some(*next),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_readable_and_truncated() {
        let said = |start: &str, end: &str| range(start.as_bytes(), end.as_bytes());
        assert_eq!(said("a", ""), "a");
        assert_eq!(said("/a/", "/a0"), "/a/…");
        assert_eq!(said("/a/", "/a1"), "/a/ to /a1");
        assert_eq!(said("a", "\0"), "a and above");
        assert_eq!(said("", "\0"), "every key");
        assert_eq!(said("zoë's\n", ""), r"zoë's\x0a");
        assert_eq!(said(&"ü".repeat(1000), "").chars().count(), KEY_LETTERS_MAX + 1);
    }
}
