//! Checks that a snapshot was taken of the cluster whose keys it is about to replace.
//!
//! etcd's format has no cluster ID. Member IDs come from the peer URLs, which two clusters can share. So the keys are
//! compared too.

use tailwater_api::cells::Cell;
use tailwater_client::api;
use tailwater_snapshot::Member;

use super::plan::Plan;
use super::put_back::PutBack;
use crate::commands::connection::reason;
use crate::commands::print::escaped;

/// What a snapshot says about its cluster.
pub(super) struct Origin {
    /// The file's name.
    pub(super) name: String,
    /// The revision that is restored.
    pub(super) revision: i64,
    pub(super) members: Vec<Member>,
    pub(super) cells: Vec<Cell>,
}

impl Origin {
    pub(super) async fn warn_if_foreign(&self, cluster: &PutBack<'_>, plan: &mut Plan) {
        if let Some(doubt) = self.doubt_about_members(cluster).await.or_else(|| self.doubt_about_keys(plan)) {
            plan.warn(&format!("{} may be from another cluster than {}: {doubt}", self.name, cluster.endpoints));
        }
    }

    async fn doubt_about_members(&self, cluster: &PutBack<'_>) -> Option<String> {
        if self.cells.iter().any(|cell| cell.cluster_id == cluster.cluster_id) {
            return None;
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
        let (written, key) = plan.oldest_difference.as_ref().filter(|(at, _)| is_whole && *at <= self.revision)?;
        Some(format!("the cluster wrote {} at revision {written}, and the file lacks that write", escaped(key)))
    }
}
