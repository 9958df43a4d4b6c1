//! Converts responses to rows, for tables and comma-separated lines.

use tailwater_client::api as pb;
use tailwater_text::size;

use super::Health;

/// The cells of a row, or the column titles.
pub(super) type Row = Vec<String>;

fn titles(titles: &[&str]) -> Row {
    titles.iter().map(|&title| title.to_owned()).collect()
}

pub(super) fn members(answer: &pb::MemberListResponse) -> (Row, Vec<Row>) {
    let row = |member: &pb::Member| {
        vec![
            format!("{:x}", member.id),
            if member.name.is_empty() { "unstarted" } else { "started" }.to_owned(),
            member.name.clone(),
            member.peer_ur_ls.join(","),
            member.client_ur_ls.join(","),
            member.is_learner.to_string(),
        ]
    };
    let titles = titles(&["ID", "Status", "Name", "Peer Addrs", "Client Addrs", "Is Learner"]);
    (titles, answer.members.iter().map(row).collect())
}

pub(super) fn health(endpoints: &[Health]) -> (Row, Vec<Row>) {
    let row = |of: &Health| vec![of.endpoint.clone(), of.is_healthy.to_string(), of.took.clone(), of.error.clone()];
    (titles(&["endpoint", "health", "took", "error"]), endpoints.iter().map(row).collect())
}

pub(super) fn hashes(endpoints: &[(String, pb::HashKvResponse)]) -> (Row, Vec<Row>) {
    let row = |(endpoint, answer): &(String, pb::HashKvResponse)| {
        vec![endpoint.clone(), answer.hash.to_string(), answer.hash_revision.to_string()]
    };
    (titles(&["endpoint", "hash", "hash_revision"]), endpoints.iter().map(row).collect())
}

pub(super) fn status(endpoints: &[(String, pb::StatusResponse)]) -> (Row, Vec<Row>) {
    let titles = titles(&[
        "endpoint",
        "ID",
        "version",
        "storage version",
        "db size",
        "in use",
        "percentage not in use",
        "quota",
        "is leader",
        "is learner",
        "raft term",
        "raft index",
        "raft applied index",
        "errors",
        "downgrade target version",
        "downgrade enabled",
    ]);
    (titles, endpoints.iter().map(|(endpoint, answer)| status_row(endpoint, answer)).collect())
}

fn status_row(endpoint: &str, answer: &pb::StatusResponse) -> Row {
    let id = answer.header.as_ref().map_or(0, |header| header.member_id);
    let used = answer.db_size_in_use.saturating_mul(100) / answer.db_size.max(1);
    let downgrade = answer.downgrade_info.clone().unwrap_or_default();
    vec![
        endpoint.to_owned(),
        format!("{id:x}"),
        answer.version.clone(),
        answer.storage_version.clone(),
        size::decimal(answer.db_size.max(0).unsigned_abs()),
        size::decimal(answer.db_size_in_use.max(0).unsigned_abs()),
        format!("{}%", 100 - used),
        size::decimal(answer.db_size_quota.max(0).unsigned_abs()),
        (answer.leader == id).to_string(),
        answer.is_learner.to_string(),
        answer.raft_term.to_string(),
        answer.raft_index.to_string(),
        answer.raft_applied_index.to_string(),
        answer.errors.join(", "),
        downgrade.target_version,
        downgrade.enabled.to_string(),
    ]
}
