//! Connects the freshness logic ([`Freshness`]) to this process's clock and metrics.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use parking_lot::Mutex;
use tailwater_consensus::{Consensus, MemberFreshness};
use tailwater_fanout::Fanout;
use tailwater_model::{Freshness, FreshnessReport, Position};
use tailwater_report::health::{Condition, Specifics};
use tailwater_transport::{ClusterReport, DescribeClient, LinkConfig, Peers, tail_metrics};
use tokio::sync::Notify;

/// How often a member without a leader queries the other members, and the timeout for each query.
const ASK_INTERVAL: Duration = Duration::from_millis(500);
const ASK_TIMEOUT: Duration = Duration::from_secs(1);
/// If a node's data is older than this, the leader that the node reports may be out of date.
const LED_AGE_MAX: Duration = Duration::from_millis(1500);

/// Whether a node's description shows that its cell has a leader.
pub(crate) fn is_led(described: &ClusterReport) -> bool {
    described.leader.is_some() && described.node.core_age <= LED_AGE_MAX
}

/// Sets the gauge for the age of this node's data. If the age is unknown, uses the time since `started` as a lower
/// bound.
pub(crate) fn export_age(report: &FreshnessReport, started: Instant) {
    metrics::gauge!(tail_metrics::CORE_AGE_SECONDS).set(report.age.unwrap_or_else(|| started.elapsed()));
}

pub(crate) fn stuck(report: &FreshnessReport) -> Specifics {
    let summary = Condition::Stuck.row().summary;
    Specifics::default()
        .summary(format!("{summary}: it is at position {} of {}", report.position.0, report.committed.0))
}

/// Tracks a member's freshness, which is recomputed on each call. Clones share their state.
#[derive(Clone)]
pub(crate) struct MemberAge {
    consensus: Consensus,
    peers: Peers,
    fanout: Arc<OnceLock<Fanout>>,
    of_log: Arc<Mutex<MemberFreshness>>,
    of_fanout: Arc<Mutex<MemberFreshness>>,
    /// Notified whenever this member is found to have no leader.
    leaderless: Arc<Notify>,
}

impl MemberAge {
    pub(crate) fn new(
        consensus: Consensus,
        peers: Peers,
        fanout: Arc<OnceLock<Fanout>>,
        stuck_timeout: Duration,
    ) -> Self {
        let new = || Arc::new(Mutex::new(MemberFreshness::new(stuck_timeout, Instant::now())));
        Self { consensus, peers, fanout, of_log: new(), of_fanout: new(), leaderless: Arc::default() }
    }

    /// Returns the freshness of the event log, which other nodes follow.
    pub(crate) fn for_readers(&self) -> FreshnessReport {
        self.update(&self.of_log, None).0
    }

    /// Returns the freshness of the data served to clients, and whether the member is stuck.
    pub(crate) fn for_clients(&self) -> (FreshnessReport, bool) {
        let of_log = self.update(&self.of_log, None);
        if of_log.0.is_leaderless {
            self.leaderless.notify_one();
        }
        match self.fanout.get().map(|fanout| fanout.peek().cursor.position) {
            // No clients are served until the fanout has loaded its initial state.
            None | Some(Position(0)) => of_log,
            served => self.update(&self.of_fanout, served),
        }
    }

    /// Asks the other members for their positions whenever this member has no leader, because it may be the only one
    /// that is cut off. Never returns.
    pub(crate) async fn ask_others(self, link: LinkConfig) {
        let client = DescribeClient::new(&link);
        let directory = self.peers.directory();
        loop {
            self.leaderless.notified().await;
            tokio::time::sleep(ASK_INTERVAL).await;
            if !self.for_readers().is_leaderless {
                continue;
            }
            let urls: Vec<String> = self.peers.active().into_iter().flat_map(|id| directory.peer_urls(id)).collect();
            let answers =
                join_all(urls.iter().map(|url| client.report(url, directory.cluster_id(), ASK_TIMEOUT))).await;
            for ClusterReport { node, .. } in answers.into_iter().flatten().filter(is_led) {
                for tracker in [&self.of_log, &self.of_fanout] {
                    tracker.lock().on_other_member(node.reached.position, node.core_age, Instant::now());
                }
            }
        }
    }

    fn update(&self, tracker: &Mutex<MemberFreshness>, served: Option<Position>) -> (FreshnessReport, bool) {
        let mut tracker = tracker.lock();
        let now = Instant::now();
        let freshness: &Freshness = tracker.update(&self.consensus, served, self.peers.append_bytes_received(), now);
        (freshness.report(now), freshness.is_stuck(now))
    }
}
