//! Decides what a running node does when its upstreams belong to another cluster.
//!
//! After a restore with a new `--initial-cluster-token`, it must restart and follow the new cluster. But the same thing
//! happens when a member comes back empty and founds a cluster of its own. While the old cluster may still be running,
//! the node can't tell which one is meant, so it refuses calls. A fanout may have the last copy of its keys, so it
//! restarts only for a cluster that has some of them. It also reports a cluster that its tail refuses to follow.

use std::time::Duration;

use tailwater_fanout::Fanout;
use tailwater_model::{HistoryId, Member};
use tailwater_report::health::{Condition, Health, Specifics};
use tailwater_transport::HeldCopy;

use super::choice::{Found, TwoClusters, Verdict, place};
use super::stranger::is_stranger;
use super::{Upstream, refusal};

/// A cluster may still be running until this long after it last had a leader.
const LED_AGO_MAX: Duration = Duration::from_secs(60);

/// How a node currently reaches its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Contact {
    /// In a way that leaves no doubt about the upstreams.
    Live,
    /// Through members that may not be among the upstreams.
    Fallback,
    Lost,
}

/// What a node knows about the cluster that it follows.
pub(crate) struct OwnCluster {
    pub(crate) contact: Contact,
    /// How long ago it was last known to have a leader.
    pub(crate) led_ago: Option<Duration>,
    pub(crate) members: Vec<Member>,
    pub(crate) copy: HeldCopy,
    /// `None` on a gateway.
    pub(crate) fanout: Option<Fanout>,
}

/// What one check has found.
enum Finding {
    Stay,
    /// The upstreams belong to the cluster with this ID, but the node's own may still be running.
    Undecided(u64),
    Leave(u64),
    /// The node's cluster is gone, and an upstream belongs to one that was founded empty.
    Emptied,
    /// The node's cluster was forced to continue without some writes that this node has.
    Ahead,
    /// The node's cluster is gone, and those at its upstreams may have nothing to do with it.
    Stranger,
}

/// What the checks remember.
#[derive(Default)]
struct Checks {
    /// Whether every upstream has confirmed that it belongs to this node's cluster.
    is_complete: bool,
    /// Whether two clusters have answered the last check.
    is_refused: bool,
    has_told_unknown: bool,
    /// The last other cluster that was logged.
    stranger: Option<u64>,
    /// Set if the last check found that the node has lost its cluster for lack of a credential.
    no_credential: Option<Specifics>,
}

impl OwnCluster {
    /// Whether the rule of the start, which has chosen `other`, applies. A node that still serves doesn't leave on a
    /// tie, because one reused address can decide that.
    fn is_outvoted_by(&self, other: &Found) -> bool {
        match self.contact {
            Contact::Live => false,
            Contact::Fallback => 2 * other.unknown.len() < other.urls.len(),
            Contact::Lost => true,
        }
    }

    /// Whether this node has keys, and has lost its cluster or has known of no leader for `silence`.
    fn may_have_last_copy(&self, silence: Duration) -> bool {
        self.copy.has_writes() && (self.contact == Contact::Lost || self.led_ago.is_none_or(|ago| ago >= silence))
    }

    /// Whether this node has keys, and `other` doesn't show yet how it begins.
    fn awaits_history_of(&self, other: &Found) -> bool {
        self.copy.has_writes() && other.reports.values().all(|report| report.node.reached.history == HistoryId(0))
    }

    /// Whether this cluster is no longer running. It has been silent if it had no leader for `silence`.
    fn is_gone(&self, other: &Found, silence: Duration) -> bool {
        let is_led = other.reports.values().any(|report| report.leader.is_some());
        self.led_ago.is_none_or(|ago| {
            ago >= LED_AGO_MAX || (ago >= silence && is_led && has_displaced(&other.members, &self.members))
        })
    }
}

/// Whether a quorum of `new` occupies so many addresses of `old` that the rest are no quorum.
fn has_displaced(new: &[Member], old: &[Member]) -> bool {
    let voters = |members: &[Member]| -> Vec<Vec<String>> {
        let voters = members.iter().filter(|member| !member.is_learner);
        voters.map(|member| member.peer_urls.iter().map(|url| place(url)).collect()).collect()
    };
    let (new, old) = (voters(new), voters(old));
    let shared = old.iter().filter(|places| new.iter().flatten().any(|place| places.contains(place))).count();
    let spare = |voters: usize| voters.saturating_sub(1) / 2;
    shared > spare(new.len()) + spare(old.len())
}

impl Upstream {
    /// Returns once this process must restart, to follow a different cluster than `found`.
    ///
    /// Once all upstreams have responded, polling pauses for as long as the contact is live and there is a leader.
    ///
    /// # Errors
    /// Fails if two different clusters respond in two consecutive checks, unless this node may have the last copy.
    pub(crate) async fn moved(
        &self,
        found: &Found,
        health: &Health,
        own: impl Fn() -> OwnCluster,
    ) -> Result<(), TwoClusters> {
        let mut checks = Checks { is_complete: found.is_complete, ..Checks::default() };
        let before = format!("{:x}", found.cluster_id);
        loop {
            tokio::time::sleep(self.period).await;
            let finding = self.check(found, &own, &mut checks).await?;
            let specifics = match finding {
                Finding::Stay | Finding::Emptied | Finding::Ahead | Finding::Stranger => None,
                Finding::Undecided(other) => {
                    let summary = Condition::OtherCluster.row().summary;
                    Some(Specifics::default().summary(format!("{summary}: its own is {before}, the other {other:x}")))
                }
                Finding::Leave(other) => {
                    let now = format!("{other:x}");
                    tracing::warn!(
                        before,
                        now,
                        "the upstreams belong to another cluster now; restarting to follow that cluster"
                    );
                    return Ok(());
                }
            };
            health.set(Condition::EmptyCluster, matches!(finding, Finding::Emptied));
            health.set(Condition::LostWrites, matches!(finding, Finding::Ahead));
            health.set(Condition::Stranger, matches!(finding, Finding::Stranger));
            health.report(Condition::OtherCluster, specifics);
            health.report(Condition::Refused, checks.no_credential.take());
        }
    }

    async fn check(
        &self,
        found: &Found,
        own: impl Fn() -> OwnCluster,
        checks: &mut Checks,
    ) -> Result<Finding, TwoClusters> {
        let silence = self.period / 2;
        let is_settled = |own: OwnCluster| own.contact == Contact::Live && !own.may_have_last_copy(silence);
        if checks.is_complete && is_settled(own()) {
            return Ok(Finding::Stay);
        }
        let has_told = checks.has_told_unknown;
        let needs_names = |verdict: &Verdict| match verdict {
            Verdict::Silent => false,
            Verdict::Doubtful(_) => true,
            Verdict::Clear(now) => !now.unknown.is_empty() && (!has_told || now.cluster_id != found.cluster_id),
        };
        let answers = self.ask().await;
        let verdict = self.judge(&answers, needs_names).await;
        let own = own();
        checks.no_credential = refusal(&answers).filter(|_| own.contact == Contact::Lost);
        let has_last_copy = own.may_have_last_copy(silence);
        let refused = || answers.iter().flatten().filter(|answer| own.copy.refuses(answer.node.reached.history));
        if has_last_copy && refused().any(|answer| own.copy.is_emptied(answer.node.reached.history)) {
            return Ok(Finding::Emptied);
        }
        if has_last_copy && refused().any(|answer| answer.node.cluster_id == found.cluster_id) {
            return Ok(Finding::Ahead);
        }
        if verdict.is_err() && checks.is_complete && own.contact != Contact::Lost {
            // The flag was right at the start, so an address has been reused since.
            return Ok(Finding::Stay);
        }
        let was_refused = std::mem::replace(&mut checks.is_refused, verdict.is_err());
        if checks.is_refused && !was_refused {
            // A relay may not have noticed yet that its cluster was replaced.
            return Ok(Finding::Stay);
        }
        if has_last_copy && verdict.is_err() {
            return Ok(Finding::Stranger);
        }
        match verdict? {
            Verdict::Clear(now) if now.cluster_id == found.cluster_id => checks.on_own(&now),
            Verdict::Clear(now) if own.is_outvoted_by(&now) => return Ok(self.judge_other(own, &now, silence).await),
            Verdict::Clear(now) | Verdict::Doubtful(now) if now.cluster_id != found.cluster_id => {
                checks.on_stranger(now.cluster_id);
            }
            Verdict::Clear(_) | Verdict::Doubtful(_) | Verdict::Silent => {}
        }
        Ok(Finding::Stay)
    }

    /// Decides about the cluster that the upstreams belong to now.
    async fn judge_other(&self, own: OwnCluster, other: &Found, silence: Duration) -> Finding {
        if !own.is_gone(other, silence) || own.awaits_history_of(other) {
            return Finding::Undecided(other.cluster_id);
        }
        let Some(fanout) = own.fanout.filter(|_| own.copy.has_writes()) else {
            return Finding::Leave(other.cluster_id);
        };
        match is_stranger(other, fanout, &self.link).await {
            Ok(true) => Finding::Stranger,
            Ok(false) => Finding::Leave(other.cluster_id),
            Err(error) => {
                tracing::info!(%error, "can't compare this node's keys with those of the other cluster");
                Finding::Undecided(other.cluster_id)
            }
        }
    }
}

impl Checks {
    fn on_own(&mut self, now: &Found) {
        self.is_complete |= now.is_complete;
        if !now.unknown.is_empty() && !std::mem::replace(&mut self.has_told_unknown, true) {
            tracing::warn!(
                addresses = now.unknown.join(","),
                "these addresses in --upstream are not responding and are unknown to the cluster. Remove them unless \
                 their nodes will come back: this node can start only if more than half of the addresses respond"
            );
        }
    }

    fn on_stranger(&mut self, cluster_id: u64) {
        if self.stranger.replace(cluster_id) != Some(cluster_id) {
            tracing::warn!(
                other = format!("{cluster_id:x}"),
                "another cluster answers at some addresses in --upstream. This node stays with its own; correct the \
                 flag before its next start"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use tailwater_model::MemberId;
    use tailwater_transport::ClusterReport;

    use super::*;

    fn members(hosts: &str) -> Vec<Member> {
        hosts.chars().map(|host| Member { peer_urls: vec![format!("http://{host}:1")], ..Member::default() }).collect()
    }

    fn is_gone(led_seconds_ago: u64, new_hosts: &str, new_leader: Option<MemberId>) -> bool {
        let other = Found {
            cluster_id: 2,
            urls: Vec::new(),
            reports: [(String::new(), ClusterReport { leader: new_leader, ..ClusterReport::default() })].into(),
            members: members(new_hosts),
            local_urls: super::super::LocalUrls::default(),
            first_peer_urls: Vec::new(),
            unknown: Vec::new(),
            is_complete: true,
        };
        let led_ago = Some(Duration::from_secs(led_seconds_ago));
        let (members, copy) = (members("abc"), HeldCopy::default());
        let own = OwnCluster { contact: Contact::Lost, led_ago, members, copy, fanout: None };
        own.is_gone(&other, Duration::from_secs(3))
    }

    #[test]
    fn a_cluster_is_gone_a_minute_after_its_last_leader_or_once_another_runs_at_its_addresses() {
        let leader = Some(MemberId(1));
        assert!(!is_gone(59, "a", leader) && is_gone(60, "a", leader));
        assert!(is_gone(3, "abc", leader) && is_gone(3, "ab", leader));
        assert!(!is_gone(2, "abc", leader) && !is_gone(3, "abc", None) && !is_gone(3, "abx", leader));
    }
}
