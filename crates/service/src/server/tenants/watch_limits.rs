//! Keeps this node's copy of the watch limits up to date. The leader sends them in its response to each report.
//!
//! A node with clients reports regularly. An idle node rarely does, so it fetches the limits before it starts a
//! watcher.

use std::time::Duration;

use futures_util::future::{BoxFuture, FutureExt as _, WeakShared};
use parking_lot::Mutex;
use tailwater_api::tenants::leader_request::Request;
use tailwater_api::tenants::{NodeActivity, WatchLimits as Limits};
use tailwater_model::activity::REPORT_INTERVAL;
use tailwater_state::machine::ANY_USER;
use tokio::time::{Instant, timeout};

use crate::server::ApiServer;

/// A new watcher waits for the limits if the last attempt to fetch them was longer ago than this.
const AGE_MAX: Duration = REPORT_INTERVAL.saturating_mul(2);
/// An idle node fetches the limits at this interval, so that it has them if its first clients connect while there is no
/// leader.
pub(super) const IDLE_AGE_MAX: Duration = Duration::from_secs(60);
/// Timeout for the leader's response. A report must finish before the next one is due.
const PATIENCE: Duration = Duration::from_millis(1500);

#[derive(Default)]
pub(super) struct WatchLimits(Mutex<Known>);

#[derive(Default)]
struct Known {
    limits: Limits,
    /// When the last report finished, whether or not it got a response.
    asked: Option<Instant>,
    /// The request that new watchers wait for. Each of them polls it, so a stalled stream doesn't hold up the others.
    asking: Option<WeakShared<BoxFuture<'static, ()>>>,
}

impl WatchLimits {
    /// Returns the user-specific limit and the default limit.
    pub(super) fn of(&self, user: &str) -> [Option<u64>; 2] {
        let known = self.0.lock();
        [user, ANY_USER].map(|user| known.limits.watches.get(user).copied())
    }

    fn is_older_than(&self, age: Duration) -> bool {
        self.0.lock().asked.is_none_or(|asked| asked.elapsed() > age)
    }
}

impl ApiServer {
    /// Whether a new watcher must wait for [`ApiServer::learn_watch_limits`].
    pub(crate) fn lacks_watch_limits(&self) -> bool {
        self.should_ask_for_limits(AGE_MAX)
    }

    /// Limits only apply when auth is enabled. While there is no leader, the limits from the last response remain in
    /// effect.
    pub(super) fn should_ask_for_limits(&self, age_max: Duration) -> bool {
        let can_have_limits = {
            let snapshot = self.fanout().peek();
            snapshot.auth.enabled && snapshot.leader.is_some()
        };
        can_have_limits && self.tenants().watch_limits.is_older_than(age_max)
    }

    /// Asks the leader for the limits. Concurrent callers share one request.
    pub(crate) async fn learn_watch_limits(&self) {
        let question = {
            let mut known = self.tenants().watch_limits.0.lock();
            known.asking.as_ref().and_then(WeakShared::upgrade).unwrap_or_else(|| {
                let server = self.clone();
                let question = async move { server.send_report(NodeActivity::default()).await }.boxed().shared();
                known.asking = question.downgrade();
                question
            })
        };
        question.await;
    }

    /// Sends a report to the leader, and stores the limits from its response.
    pub(super) async fn send_report(&self, report: NodeActivity) {
        let limits = match timeout(PATIENCE, self.ask_about_tenants(Request::Report(report))).await {
            Ok(Ok(response)) => response.limits,
            failed => {
                let fault = failed.ok().and_then(Result::err);
                let reason = fault.as_ref().map_or("no answer", |fault| fault.status().1);
                tracing::debug!(reason, "the leader didn't accept the report of client activity");
                None
            }
        };
        let mut known = self.tenants().watch_limits.0.lock();
        known.asked = Some(Instant::now());
        known.asking = None;
        if let Some(limits) = limits {
            known.limits = limits;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU64, Ordering};

    use futures_util::future::join_all;
    use tailwater_api::tenants::LeaderResponse;
    use tailwater_api::write::command::Command;
    use tailwater_plane as plane;
    use tailwater_plane::{ConsensusStatus, Plane, Proposal, Reply};
    use tailwater_state::Applied;

    use super::*;
    use crate::server::tests::{no_leader, server};

    /// Counts questions, and answers only the first, after a while on the paused clock.
    #[derive(Default)]
    struct Leader(AtomicU64);

    impl Plane for Leader {
        fn propose<'a>(&'a self, _: Proposal<'a>) -> Reply<'a, Applied> {
            no_leader()
        }

        fn ask_leader(&self, _: plane::Request) -> Reply<'_, plane::Response> {
            if self.0.fetch_add(1, Ordering::SeqCst) > 0 {
                return Box::pin(std::future::pending());
            }
            let limits = Some(Limits { watches: [("u".into(), 3)].into() });
            Box::pin(async move {
                tokio::time::sleep(PATIENCE / 2).await;
                Ok(plane::Response::Tenants(LeaderResponse { limits, ..LeaderResponse::default() }.into()))
            })
        }

        fn alarm_instead_of(&self, _: &Command) -> Option<Command> {
            None
        }

        fn status(&self) -> ConsensusStatus {
            ConsensusStatus::default()
        }
    }

    #[tokio::test]
    async fn watchers_share_one_question_and_a_silent_leader_leaves_the_last_limits() {
        let leader = Arc::new(Leader::default());
        let (server, _dir) = server(leader.clone()).await;
        let limits = &server.tenants().watch_limits;
        tokio::time::pause();
        server.report_activity(Vec::new()).await;
        assert_eq!(leader.0.load(Ordering::SeqCst), 0, "an idle node without auth asks nothing");
        for questions in [1, 2] {
            assert!(limits.is_older_than(AGE_MAX));
            join_all([(); 10].map(|()| server.learn_watch_limits())).await;
            assert_eq!((leader.0.load(Ordering::SeqCst), limits.of("u")), (questions, [Some(3), None]));
            assert!(!limits.is_older_than(AGE_MAX));
            tokio::time::advance(2 * AGE_MAX).await;
        }
        server.fanout().stop();
    }
}
