//! Checks that all members hold the same data by comparing their hashes at the same revision. Each member checks at
//! startup, and the leader repeats the check every `--corrupt-check-time`, or after compactions with
//! `--compact-hash-check`. The leader raises a CORRUPT alarm for each member that disagrees. The alarm blocks writes.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use tailwater_api::etcdserverpb::{self as pb, alarm_request::AlarmAction};
use tailwater_api::write::command::Command;
use tailwater_consensus::Consensus;
use tailwater_eventlog::{HashError, StoreHash};
use tailwater_model::{Member, MemberId, Revision};
use tailwater_plane::{Plane, Proposal};
use tailwater_transport::{Directory, HashFailed, LinkConfig, fetch_hash};

/// How long another member may take to read its whole store.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Compares this member's data with the other members' data.
#[derive(Clone)]
pub(crate) struct CorruptionCheck {
    pub(crate) consensus: Consensus,
    pub(crate) directory: Arc<Directory>,
    pub(crate) link: LinkConfig,
    pub(crate) write_plane: Arc<dyn Plane>,
}

/// The results of a comparison.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Findings {
    agree: Vec<MemberId>,
    pub(crate) disagree: Vec<MemberId>,
}

/// What another member says when it is asked for its hash.
enum Answer {
    Hash(StoreHash),
    /// It hasn't reached the revision yet.
    Behind,
    None,
}

impl CorruptionCheck {
    /// Runs the check at startup, before clients are served. A member that disagrees with most of its peers must not
    /// serve.
    ///
    /// # Errors
    /// Fails if this member disagrees with most of its peers, or its storage can't be read.
    pub(crate) async fn at_start(&self) -> anyhow::Result<()> {
        let Some(findings) = self.compare().await? else { return Ok(()) };
        let others = self.others().len();
        if findings.disagree.len() > others / 2 {
            anyhow::bail!(
                "this member's data differs from that of {} of the {others} other members at the same revision; \
                 remove it from the cluster, empty its data directory and add it again",
                findings.disagree.len()
            );
        }
        Ok(())
    }

    /// Runs both periodic checks while this member is the leader. A zero interval disables a check. Never returns.
    pub(crate) async fn run(self, interval: Duration, compaction_interval: Duration) {
        let log = self.consensus.event_log();
        let mut checked = log.state().compacted;
        let is_newly_compacted = move || {
            let compacted = log.state().compacted;
            std::mem::replace(&mut checked, compacted) != compacted
        };
        tokio::join!(self.clone().repeat(interval, || true), self.repeat(compaction_interval, is_newly_compacted));
    }

    async fn repeat(self, interval: Duration, mut is_due: impl FnMut() -> bool) {
        if interval.is_zero() {
            return std::future::pending().await;
        }
        let check = Arc::new(self);
        loop {
            tokio::time::sleep(interval).await;
            if check.consensus.status().leader != check.consensus.member_id() || !is_due() {
                continue;
            }
            // Use a separate task: tokio panics if it can't start a thread, and a panic here would stop the member.
            let comparing = check.clone();
            let compared = tokio::spawn(async move { comparing.compare().await }).await;
            match compared.unwrap_or_else(|error| Err(error.into())) {
                Ok(Some(findings)) => check.alarm(findings).await,
                Ok(None) => {}
                Err(error) => tracing::error!(reason = format!("{error:#}"), "the corruption check failed"),
            }
        }
    }

    /// Compares hashes. Returns `None` if there are no other members or a compaction interfered.
    async fn compare(&self) -> anyhow::Result<Option<Findings>> {
        let others = self.others();
        if others.is_empty() {
            return Ok(None);
        }
        let log = self.consensus.event_log();
        let revision = log.state().revision;
        // All members hash at the same time, so that neither their times nor their timeouts add up.
        let (own, answers) = tokio::join!(
            tokio::task::spawn_blocking(move || log.hash(Some(revision))),
            join_all(others.iter().map(|member| self.hash_of(member, revision))),
        );
        let own = match own? {
            Ok(own) => own,
            Err(HashError::Compacted(_) | HashError::Future(_)) => return Ok(None),
            Err(HashError::Storage(error)) => return Err(error.into()),
        };
        let mut findings = Findings::default();
        let answers = others.iter().zip(answers).map(async |(member, answer)| match answer {
            // It has had time to catch up since.
            Answer::Behind => self.hash_of(member, revision).await,
            answer => answer,
        });
        for (member, answer) in others.iter().zip(join_all(answers).await) {
            match answer {
                Answer::Hash(other) => findings.add(member.id, &own, &other),
                Answer::Behind | Answer::None => tracing::debug!(member = format!("{:x}", member.id.0), "not compared"),
            }
        }
        tracing::info!(
            revision = own.revision.0,
            hash = own.hash,
            agree = findings.agree.len(),
            disagree = findings.disagree.len(),
            "compared hashes with the other members"
        );
        Ok(Some(findings))
    }

    fn others(&self) -> Vec<Member> {
        let own = self.consensus.member_id();
        self.directory.members().into_iter().filter(|member| member.id != own).collect()
    }

    async fn hash_of(&self, member: &Member, revision: Revision) -> Answer {
        let cluster_id = self.directory.cluster_id();
        let mut answers = FuturesUnordered::new();
        for url in &member.peer_urls {
            answers.push(async move { (url, fetch_hash(url, cluster_id, revision, TIMEOUT, &self.link).await) });
        }
        while let Some((url, fetched)) = answers.next().await {
            match fetched {
                Ok(hash) => return Answer::Hash(hash),
                Err(HashFailed::NotReached(_)) => return Answer::Behind,
                Err(HashFailed::Compacted(_)) => return Answer::None,
                Err(error) => tracing::warn!(url, %error, "could not fetch a member's hash"),
            }
        }
        Answer::None
    }

    /// Raises a CORRUPT alarm for the members in the minority, as etcd does. If most members disagree with the leader,
    /// the alarm names the leader itself.
    async fn alarm(&self, findings: Findings) {
        for member in findings.corrupt(self.consensus.member_id()) {
            tracing::error!(member = format!("{:x}", member.0), "members disagree about the data; raising CORRUPT");
            let alarm = pb::AlarmRequest {
                action: AlarmAction::Activate as i32,
                member_id: member.0,
                alarm: pb::AlarmType::Corrupt as i32,
            };
            if let Err(error) = self.write_plane.propose(Proposal::internal(Command::Alarm(alarm))).await {
                tracing::error!(%error, "failed to raise the CORRUPT alarm");
            }
        }
    }
}

impl Findings {
    fn add(&mut self, member: MemberId, own: &StoreHash, other: &StoreHash) {
        // Members that compacted at different revisions hold different data, and both may be correct.
        if own.compacted != other.compacted || own.revision != other.revision {
            return;
        }
        if own.hash == other.hash { self.agree.push(member) } else { self.disagree.push(member) }
    }

    /// Returns the members to report as corrupt.
    fn corrupt(self, own: MemberId) -> Vec<MemberId> {
        // Include this member in the count of those that agree with it.
        if self.disagree.len() > self.agree.len() + 1 { vec![own] } else { self.disagree }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: MemberId = MemberId(1);

    fn hash(hash: u32, compacted: i64) -> StoreHash {
        StoreHash { hash, compacted: Revision(compacted), revision: Revision(9) }
    }

    fn findings(others: &[StoreHash]) -> Findings {
        let mut findings = Findings::default();
        for (id, other) in (2..).zip(others) {
            findings.add(MemberId(id), &hash(7, 3), other);
        }
        findings
    }

    #[test]
    fn minority_is_reported_as_corrupt() {
        assert!(findings(&[hash(7, 3), hash(7, 3)]).corrupt(OWN).is_empty());
        assert_eq!(findings(&[hash(7, 3), hash(8, 3)]).corrupt(OWN), [MemberId(3)]);
        assert_eq!(findings(&[hash(8, 3), hash(8, 3)]).corrupt(OWN), [OWN]);
    }

    #[test]
    fn members_with_different_compaction_are_not_compared() {
        assert_eq!(findings(&[hash(8, 4)]), Findings::default());
    }
}
