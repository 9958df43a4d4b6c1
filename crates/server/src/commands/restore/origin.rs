//! Finds out whether a backup is of the cluster whose keys it is about to replace.
//!
//! Tailwater's backups name their history. etcd's format has no such ID, and member IDs come from the peer URLs, which
//! two clusters can share. So the keys are compared too.

use tailwater_api::cells::Cell;
use tailwater_client::api;
use tailwater_model::HistoryId;
use tailwater_snapshot::Member;

use super::plan::Plan;
use super::put_back::PutBack;
use crate::commands::connection::reason;
use crate::commands::print::escaped;

/// What any backup says about its cluster.
pub(in crate::commands) struct Origin {
    pub(in crate::commands) name: String,
    /// The revision that is restored.
    pub(in crate::commands) revision: i64,
    /// 0 if it isn't known.
    pub(in crate::commands) history_id: u64,
}

/// What a snapshot says about its cluster.
pub(super) struct FileOrigin {
    pub(super) origin: Origin,
    /// The file's newest revision, which the clients of its cluster may know.
    pub(super) newest: i64,
    pub(super) members: Vec<Member>,
    pub(super) cells: Vec<Cell>,
}

impl Origin {
    /// Warns if the backup may be from another cluster, and plans the jump of the revision that its clients need.
    /// `doubt` is what else speaks for that. Returns whether anything does.
    pub(in crate::commands) fn judge(&self, cluster: &PutBack<'_>, doubt: Option<String>, plan: &mut Plan) -> bool {
        let history = HistoryId(cluster.history_id());
        let is_other = ![0, history.0].contains(&self.history_id) && history.is_founded_empty();
        let is_ahead = self.revision > cluster.revision;
        let doubt = doubt
            .or_else(|| is_other.then(|| "this one began empty, and they have no history in common".to_owned()))
            .or_else(|| {
                is_ahead
                    .then(|| format!("it has revision {}, and the cluster only {}", self.revision, cluster.revision))
            });
        let Some(doubt) = doubt else { return false };
        plan.warn(&format!("{} may be from another cluster than {}: {doubt}", self.name, cluster.endpoints));
        plan.is_foreign = true;
        // Single keys, or some that have gone missing, bring no clients with them.
        let is_whole = !cluster.flags.prefix.is_empty() && (is_ahead || !cluster.flags.missing);
        plan.foreign_revision = if is_whole && plan.has_keys { self.revision } else { 0 };
        true
    }
}

impl FileOrigin {
    pub(super) async fn judge(&self, cluster: &PutBack<'_>, plan: &mut Plan) {
        let is_own = self.origin.history_id != 0 && self.origin.history_id == cluster.history_id();
        let doubt = if is_own { None } else { self.doubt_about_members(cluster).await };
        self.origin.judge(cluster, doubt.or_else(|| self.doubt_about_keys(plan)), plan);
        if plan.foreign_revision != 0 {
            plan.foreign_revision = self.newest;
        }
    }

    async fn doubt_about_members(&self, cluster: &PutBack<'_>) -> Option<String> {
        if self.cells.iter().any(|cell| cell.cluster_id == cluster.cluster_id) {
            return None;
        }
        if self.members.is_empty() {
            return Some("it was saved from another history".to_owned());
        }
        let listed = match cluster.client.member_list(api::MemberListRequest::default()).await {
            Ok(listed) => listed.members,
            Err(error) => return Some(format!("the members can't be compared: {}", reason(&error))),
        };
        if listed.iter().any(|now| self.members.iter().any(|then| then.id == now.id)) {
            return None;
        }
        let describe = |member: &Member| format!("{} at {}", member.name, member.peer_urls.join(","));
        let names = self.members.iter().map(describe).collect::<Vec<_>>().join("; ");
        Some(format!("they have no member in common. The file names [{}]", escaped(names.as_bytes())))
    }

    /// A key that hasn't been written since the snapshot's revision must be the same in both.
    fn doubt_about_keys(&self, plan: &Plan) -> Option<String> {
        let is_whole = self.cells.iter().all(|cell| !cell.is_left_out);
        let (written, key) =
            plan.oldest_difference.as_ref().filter(|(at, _)| is_whole && *at <= self.origin.revision)?;
        Some(format!("the cluster wrote {} at revision {written}, and the file lacks that write", escaped(key)))
    }
}
