//! The Maintenance methods that use a member's store (Hash, HashKV and Defragment), plus Downgrade.

use std::time::Duration;

use tailwater_api::etcdserverpb as pb;
use tailwater_api::etcdserverpb::downgrade_request::DowngradeAction;
use tailwater_api::mirror::{Action, MoveRequest, MoveResponse, Outcome};
use tailwater_api::tail::maintain_request::Task;
use tailwater_api::write::SetDowngrade;
use tailwater_api::write::command::Command;
use tailwater_eventlog::StoreHash;
use tailwater_model::{AlarmKind, MemberId, Revision};
use tailwater_plane as plane;
use tailwater_rpc::status::{Code, Fault};
use tailwater_state::Answer;

use crate::auth::Credentials;
use crate::methods::kv::mismatched;
use crate::methods::member_tasks::{defragment, hash_of, hash_response, revision_of};
use crate::server::ApiServer;

/// Polling interval while a mirrored etcd is being defragmented.
const JOB_POLL: Duration = Duration::from_millis(50);

impl ApiServer {
    /// `Maintenance.HashKV`. Hashes this member's entire store, so that members can be compared. A node without a store
    /// forwards the call to the member that the call specifies, or else to any member.
    pub(crate) async fn hash_kv(
        &self,
        member: Option<MemberId>,
        request: pb::HashKvRequest,
    ) -> Result<pb::HashKvResponse, Fault> {
        if let Some(member) = member {
            return Ok(self.ask_member(member, Some(Task::HashKv(request))).await?.hash_kv.unwrap_or_default());
        }
        let hash = self.store_hash(revision_of(&request), "HashKV").await?;
        Ok(hash_response(self.current_header(), hash))
    }

    /// `Maintenance.Hash`. Equivalent to HashKV at the current revision. etcd also hashes the rest of its database,
    /// such as member IDs, which differ between any two clusters.
    pub(crate) async fn hash(&self, _: pb::HashRequest) -> Result<pb::HashResponse, Fault> {
        let hash = self.store_hash(None, "Hash").await?;
        Ok(pb::HashResponse { header: Some(self.current_header()), hash: hash.hash })
    }

    async fn store_hash(&self, at: Option<Revision>, method: &'static str) -> Result<StoreHash, Fault> {
        self.settle(true).await?;
        self.raise(at.unwrap_or_default().min(self.seen().get())).await?;
        self.catch_up(at.unwrap_or_default()).await?;
        match self.storage().cloned() {
            Some(storage) => hash_of(storage, at).await,
            None => self.members().hash(at).ok_or_else(|| Fault::unserved("etcdserverpb.Maintenance", method))?.await,
        }
    }

    /// Asks a mirror's leader to defragment the mirrored etcd if it is out of space. Defragmenting blocks etcd, so it
    /// is only done in that case.
    async fn defragment_full_etcd(&self) -> Result<(), Fault> {
        let is_full = self.fanout().snapshot().alarms.iter().any(|alarm| alarm.kind == AlarmKind::NoSpace);
        // Without a leader, a member can still defragment its own store.
        if !is_full || self.storage().is_some() && self.write_plane().status().leader.0 == 0 {
            return Ok(());
        }
        let job_id = rand::random_range(1..=u64::MAX);
        let request = MoveRequest { action: Action::Defragment as i32, job_id, ..MoveRequest::default() };
        let reason = loop {
            let report: Box<MoveResponse> = self.ask_leader(plane::Request::Move(request.clone())).await?;
            match report.job {
                _ if report.state.as_ref().is_none_or(|state| state.takes_writes()) => return Ok(()),
                Some(job) if job.outcome() == Outcome::Running => tokio::time::sleep(JOB_POLL).await,
                Some(job) if job.id == job_id && job.outcome() == Outcome::Done => return Ok(()),
                Some(job) if job.id == job_id => break job.reasons.join(" "),
                _ => break "The mirror's leader didn't start the job.".to_owned(),
            }
        };
        let text = format!("tailwater: the mirrored etcd wasn't defragmented; run `etcdctl defrag` there. {reason}");
        Err(Fault::Other(Code::FailedPrecondition, text))
    }

    /// `Maintenance.Defragment`. Merges a member's files without interrupting service. A node without a store
    /// defragments all members, unless the call specifies one.
    pub(crate) async fn defragment(
        &self,
        member: Option<MemberId>,
        request: pb::DefragmentRequest,
    ) -> Result<pb::DefragmentResponse, Fault> {
        self.defragment_full_etcd().await?;
        match (member, self.storage()) {
            (Some(member), _) => {
                let status = self.ask_member(member, Some(Task::Defragment(request))).await?.status;
                return Ok(pb::DefragmentResponse { header: status.and_then(|status| status.header) });
            }
            (None, Some(storage)) => defragment(storage.clone()).await?,
            (None, None) => self.defragment_members().await?,
        }
        Ok(pb::DefragmentResponse::default())
    }

    /// `Maintenance.Downgrade`. Prepares to switch the members to the previous version. This only requires announcing
    /// the downgrade, which ends when the cluster version reaches the target.
    pub(crate) async fn downgrade(
        &self,
        by: &Credentials,
        request: pb::DowngradeRequest,
    ) -> Result<pb::DowngradeResponse, Fault> {
        let target = match DowngradeAction::try_from(request.action) {
            Ok(DowngradeAction::Cancel) => String::new(),
            Ok(DowngradeAction::Validate | DowngradeAction::Enable) => self.downgrade_target(&request.version).await?,
            Err(_) => return Err(Fault::unknown_action()),
        };
        if request.action != DowngradeAction::Validate as i32 {
            // Released versions reject this command from any client, even root. So check permissions here, and propose
            // the command as the system.
            self.require_root(by).await?;
            match self.run_system_command(Command::SetDowngrade(SetDowngrade { target_version: target })).await? {
                Answer::Done => {}
                other => mismatched("downgrade", &other),
            }
        }
        let decided = self.fanout().snapshot().cluster_version.clone();
        let version = decided.rsplit_once('.').map(|(version, _)| version.to_owned()).unwrap_or_default();
        Ok(pb::DowngradeResponse { header: Some(self.current_header()), version })
    }

    /// Checks that the cluster may downgrade to `version`, and returns it as "major.minor.0".
    async fn downgrade_target(&self, version: &str) -> Result<String, Fault> {
        self.settle(false).await?;
        let snapshot = self.fanout().snapshot();
        let (major, minor) = major_minor(&snapshot.cluster_version).ok_or(Fault::ClusterVersionUnavailable)?;
        let target = major_minor(version).ok_or(Fault::WrongDowngradeVersionFormat)?;
        if Some(target) != minor.checked_sub(1).map(|minor| (major, minor)) {
            return Err(Fault::InvalidDowngradeTargetVersion);
        }
        if !snapshot.downgrade.is_empty() {
            return Err(Fault::DowngradeInProcess);
        }
        Ok(format!("{}.{}.0", target.0, target.1))
    }
}

/// Parses the major and minor numbers from "major.minor" or from a full version.
pub(crate) fn major_minor(version: &str) -> Option<(u32, u32)> {
    let (numbers, label) = version.split_once(['-', '+']).unwrap_or((version, ""));
    let parts: Vec<&str> = numbers.split('.').collect();
    let is_number = |part: &&str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit());
    if !(2..=3).contains(&parts.len()) || !parts.iter().all(is_number) || parts.len() == 2 && !label.is_empty() {
        return None;
    }
    Some((parts[0].parse().ok()?, parts[1].parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_version_has_two_or_three_numbers() {
        for (text, version) in [("3.5", (3, 5)), ("3.5.0", (3, 5)), ("3.10.7-rc.1", (3, 10))] {
            assert_eq!(major_minor(text), Some(version), "{text}");
        }
        for text in ["", "3", "x", "3.x", "3.5.0.1", "3.5-rc", "3.-5", "v3.5", "3..0"] {
            assert_eq!(major_minor(text), None, "{text}");
        }
    }
}
