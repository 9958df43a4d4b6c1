//! Renders the cluster status as text.

use std::ops::Range;
use std::time::Duration;

use tailwater_model::SlowStream;
use tailwater_model::Term;
use tailwater_text::without_controls;
use tailwater_text::{size, table};
use tailwater_transport::NodeReport;
use time::OffsetDateTime;

use super::findings::closed_link_remedy;
use super::{ClusterStatus, Finding, ListedNode};
use crate::health::Condition;
use crate::runbook::{MANUAL_DIRECTORY, see};
use crate::status::{CellStatus, Rejected};
use crate::{rejected, ui};

/// From this age on, the table gives seconds in place of milliseconds, as `/ui` does.
const AGE_IN_SECONDS_MIN: Duration = Duration::from_secs(10);
/// The columns from REVISION to RSS, which only a node's own answer fills.
const MEASURED_COLUMNS: Range<usize> = 4..14;

/// Maximum number of slow streams to show.
const STREAMS_SHOWN_MAX: usize = 20;

/// Formats a Unix time in UTC, to the second.
pub fn instant(seconds: u64) -> String {
    let time = i64::try_from(seconds).ok().and_then(|seconds| OffsetDateTime::from_unix_timestamp(seconds).ok());
    let Some(time) = time else { return "an invalid time".into() };
    let year = time.year();
    let month = u8::from(time.month());
    let day = time.day();
    format!("{year:04}-{month:02}-{day:02} {:02}:{:02}:{:02} UTC", time.hour(), time.minute(), time.second())
}

/// Renders the cluster status for a terminal.
pub(crate) fn render(cluster_status: &ClusterStatus) -> String {
    let leader = match cluster_status.nodes.iter().find(|listed_node| listed_node.is_leader) {
        Some(listed_node) => listed_node.node.name.clone(),
        None if cluster_status.leader.is_empty() => "none".into(),
        None => cluster_status.leader.clone(),
    };
    let elected = match Term(cluster_status.term).elected_at().filter(|_| !cluster_status.leader.is_empty()) {
        Some(seconds) => format!(" since {}", instant(seconds)),
        None => format!(", term {}", cluster_status.term),
    };
    let level = match cluster_status.format_level {
        0 => String::new(),
        level => format!(", format level {level}"),
    };
    let mut out = String::new();
    put_line(
        &mut out,
        &format!(
            "cluster {}, leader {leader}{elected}, revision {}{level}",
            cluster_status.cluster_id, cluster_status.revision
        ),
    );
    if !cluster_status.mirror.is_empty() {
        put_line(&mut out, &cluster_status.mirror);
    }
    put_allowed(&mut out, cluster_status);
    out.push('\n');
    if !cluster_status.cells.is_empty() {
        out.push_str(&render_cells(&cluster_status.cells));
        out.push('\n');
    }
    let before_problems = out.len();
    for rejection in &cluster_status.turned_away {
        put_away(&mut out, rejection, cluster_status);
    }
    if !cluster_status.turned_away.is_empty() {
        out.push('\n');
    }
    put_closed_links(&mut out, cluster_status);
    for finding in cluster_status.findings(true) {
        put_finding(&mut out, &finding);
        out.push('\n');
    }
    put_furthest(&mut out, cluster_status);
    if out.len() > before_problems {
        put_manual(&mut out, cluster_status);
    }
    put_nodes(&mut out, cluster_status);
    let slowest = cluster_status.slowest(STREAMS_SHOWN_MAX);
    if !slowest.is_empty() {
        out.push_str("\nslowest watch streams\n");
        let mut rows = vec![["NODE", "PEER", "RANGE", "BACKLOG", "HELD"].map(str::to_owned).to_vec()];
        rows.extend(slowest.into_iter().map(slow_row));
        put_columns(&mut out, &rows);
    }
    put_errors(&mut out, cluster_status);
    out
}

/// Like `render`, followed by the nodes of the other cells.
pub fn render_with_cells(cluster_status: &ClusterStatus, others: &[(String, ClusterStatus)]) -> String {
    let mut out = render(cluster_status);
    for (name, cell) in others {
        out.push('\n');
        put_line(&mut out, &format!("cell {name}"));
        put_allowed(&mut out, cell);
        for finding in cell.findings(true) {
            put_finding(&mut out, &finding);
        }
        put_furthest(&mut out, cell);
        if !cell.nodes.is_empty() {
            put_nodes(&mut out, cell);
        }
        put_errors(&mut out, cell);
    }
    out
}

fn put_allowed(out: &mut String, cluster_status: &ClusterStatus) {
    if let Some(line) = cluster_status.allowed_unsafe() {
        put_line(out, &line);
    }
}

fn put_finding(out: &mut String, finding: &Finding) {
    put_line(out, &finding.headline());
    if !finding.remedy.is_empty() {
        put_line(out, &format!("  {}", finding.remedy));
    }
}

/// Says where to find the runbook that the problems refer to.
fn put_manual(out: &mut String, cluster_status: &ClusterStatus) {
    let nodes = cluster_status.nodes.iter().filter(|it| it.answered);
    // A member that is starting answers nothing on its client port.
    let (starting, started): (Vec<_>, Vec<_>) =
        nodes.partition(|node| node.conditions().any(|it| it == Condition::Starting));
    let mut urls = started.iter().filter_map(|it| cluster_status.client_url_of(&it.node));
    match urls.find(|url| url.starts_with("http")) {
        Some(url) => put_line(out, &format!("The runbook is at {}{}", url.trim_end_matches('/'), ui::RUNBOOK)),
        None if !starting.is_empty() => {
            put_line(out, &format!("A member that is starting serves {} on --listen-metrics-urls.", ui::RUNBOOK));
        }
        None => put_line(out, &format!("Nodes serve the runbook at {}.", ui::RUNBOOK)),
    }
    put_line(out, &format!("The package installs the whole manual in {MANUAL_DIRECTORY}."));
    out.push('\n');
}

fn put_nodes(out: &mut String, cluster_status: &ClusterStatus) {
    let mut rows = vec![
        [
            "NODE",
            "ID",
            "ROLES",
            "STATE",
            "REVISION",
            "LAG",
            "CORE AGE",
            "STREAMS",
            "WATCHERS",
            "BEHIND",
            "HELD",
            "WINDOW",
            "KEYS",
            "RSS",
            "CLIENT URL",
        ]
        .map(str::to_owned)
        .to_vec(),
    ];
    rows.extend(cluster_status.nodes.iter().map(row));
    put_columns(out, &rows);
}

fn put_errors(out: &mut String, cluster_status: &ClusterStatus) {
    for error in &cluster_status.errors {
        out.push('\n');
        put_line(out, &format!("no answer from {error}"));
    }
}

fn put_furthest(out: &mut String, cluster_status: &ClusterStatus) {
    if let Some(finding) = cluster_status.furthest() {
        put_finding(out, &finding);
        out.push('\n');
    }
}

/// Renders the cells of a cluster.
pub fn render_cells(cells: &[CellStatus]) -> String {
    let mut rows = vec![["CELL", "CLUSTER", "STATE", "REVISION", "DISK", "KEYS"].map(str::to_owned).to_vec()];
    for (slot, cell) in cells.iter().enumerate() {
        let keys = match slot {
            0 => "all others".to_owned(),
            _ if cell.has_no_ranges => "none".to_owned(),
            _ if cell.ranges.is_empty() => "hidden".to_owned(),
            _ => cell.keys(),
        };
        let cluster_id = if cell.cluster_id.is_empty() { "-" } else { &cell.cluster_id };
        let told = [cell.state.clone(), cell.revision.to_string(), size::binary(cell.disk_bytes)];
        let told = told.map(|text| if text.is_empty() || text.starts_with('0') { "-".to_owned() } else { text });
        rows.push([cell.name.clone(), cluster_id.to_owned()].into_iter().chain(told).chain([keys]).collect());
    }
    let mut out = String::new();
    put_columns(&mut out, &rows);
    for cell in cells.iter().filter(|cell| !cell.problem.is_empty()) {
        put_line(&mut out, &format!("Cell {}: {}.", cell.name, cell.problem));
    }
    for open in cells.iter().filter_map(|cell| cell.incoming.as_ref()) {
        put_line(&mut out, &format!("{}.", open.summary()));
        if !open.problem.is_empty() {
            put_line(&mut out, &format!("The move is stuck: {}.", open.problem));
        }
    }
    out
}

fn put_away(out: &mut String, rejection: &Rejected, cluster_status: &ClusterStatus) {
    let name = rejection.named();
    let since = instant(rejection.since);
    let sides = rejection.sides(cluster_status);
    put_line(out, &format!("{name} ({}): {}. {sides} Since {since}.", rejection.id, rejection.reason));
    put_line(out, &format!("  {}", see(rejected::section(&rejection.kind))));
}

fn put_closed_links(out: &mut String, cluster_status: &ClusterStatus) {
    let closed = cluster_status.closed_links();
    for link in &closed {
        put_line(out, &format!("{link}."));
    }
    if !closed.is_empty() {
        put_line(out, &format!("  {}", closed_link_remedy()));
        out.push('\n');
    }
}

fn row(listed_node: &ListedNode) -> Vec<String> {
    let node = &listed_node.node;
    let indent = match listed_node.depth {
        0 => String::new(),
        depth => format!("{}└ ", "  ".repeat(depth - 1)),
    };
    let load = &node.load;
    let age = match Duration::from_millis(node.core_age_ms) {
        _ if node.is_only_gateway() => "-".into(),
        age if age >= NodeReport::UNKNOWN_AGE => "unknown".into(),
        age if age >= AGE_IN_SECONDS_MIN => format!("{:.0}s", age.as_secs_f64()),
        age => format!("{}ms", age.as_millis()),
    };
    let held = match load.held_bytes_max {
        0 => "-".into(),
        max => format!("{} of {}", size::binary(load.held_bytes), size::binary(max)),
    };
    let mut row = vec![
        format!("{indent}{}", node.name),
        node.id.clone(),
        // Keep this a single word, for scripts that split the row on spaces.
        if listed_node.is_without_clients() { "member-without-clients" } else { listed_node.kind() }.to_owned(),
        // JSON keeps the name that earlier releases used.
        listed_node.state().replace("aside", "quarantined"),
        node.revision.to_string(),
        listed_node.lag_revisions.to_string(),
        age,
    ];
    row.extend([load.streams, load.watchers, load.watchers_behind].map(|count| count.to_string()));
    row.push(held);
    row.push(node.window_seconds.map_or_else(|| "-".into(), reach));
    row.push(load.keys.to_string());
    row.push(size::binary(load.resident_bytes));
    row.push(node.client_urls.first().cloned().unwrap_or_else(|| "-".into()));
    if !listed_node.answered {
        row[MEASURED_COLUMNS].fill("-".into());
    }
    row
}

/// Formats how far back a window reaches, as one word.
fn reach(seconds: u64) -> String {
    match seconds {
        0..120 => format!("{seconds}s"),
        120..7200 => format!("{}min", seconds / 60),
        _ => format!("{}h", seconds / 3600),
    }
}

/// Formats a slow stream. Shows a dash for the client and range if the node withheld them.
fn slow_row((listed_node, stream): (&ListedNode, &SlowStream)) -> Vec<String> {
    let told = |text: String| if text.is_empty() { "-".into() } else { text };
    let range = format!("{} {}", stream.range_start.escape_ascii(), stream.range_end.escape_ascii()).trim().to_owned();
    let backlog = stream.backlog_revisions.to_string();
    vec![
        listed_node.node.name.clone(),
        told(stream.peer.clone()),
        told(range),
        backlog,
        size::binary(stream.held_bytes),
    ]
}

/// Writes left-aligned columns, separated by two spaces.
fn put_columns(out: &mut String, rows: &[Vec<String>]) {
    for line in &table::columns(rows) {
        put_line(out, line);
    }
}

/// Appends one line. Names and reasons come from other machines, so their control characters are escaped.
fn put_line(out: &mut String, line: &str) {
    out.push_str(&without_controls(line, &[]));
    out.push('\n');
}

#[cfg(test)]
mod tests {
    use super::{put_columns, reach};

    #[test]
    fn the_reach_of_a_window_is_rounded_down() {
        assert_eq!([0, 119, 179, 7199, 90_000].map(reach), ["0s", "119s", "2min", "119min", "25h"]);
    }

    #[test]
    fn a_name_can_neither_start_a_line_nor_control_the_terminal() {
        let mut out = String::new();
        put_columns(&mut out, &[vec!["a\nb\x1b[2J".into(), "ready".into()]]);
        assert_eq!(out, "a\\u000ab\\u001b[2J  ready\n");
    }
}
