//! The conditions of a fanout. It serves only while it has the state, and its tail is live and makes progress.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use tailwater_fanout::{Fanout, ReadSnapshot};
use tailwater_model::{HistoryId, MemberId};
use tailwater_report::health::Condition::{self, NoTail, Stuck, Transfer};
use tailwater_report::health::{Health, Specifics};
use tailwater_report::rejected::given_up::GivenUp;
use tailwater_service::server::ApiServer;
use tailwater_transport::RemoteSource;

use super::loading::Loading;
use super::{USUAL_PERIOD, report_alarms};
use crate::gate::Gate;
use crate::host::freshness;

/// How often to check the tail while this node is unready, or could become unready before the next regular check.
const UNSURE_PERIOD: Duration = Duration::from_millis(50);
/// The tail stream no longer counts as live after this many election timeouts without a message.
const SILENT_TIMEOUTS_MAX: u32 = 3;

/// The parts of a fanout that the check reads and acts on.
pub(in crate::roles) struct Tail {
    pub(in crate::roles) remote: Arc<RemoteSource>,
    pub(in crate::roles) fanout: Fanout,
    pub(in crate::roles) api_server: ApiServer,
    pub(in crate::roles) is_ready: Arc<AtomicBool>,
    pub(in crate::roles) gate: Arc<Gate>,
    pub(in crate::roles) loading: Loading,
    pub(in crate::roles) given_up: GivenUp,
    pub(in crate::roles) election_timeout: Duration,
}

/// What the check remembers from one round to the next.
struct Seen {
    unready: Option<Condition>,
    /// The reason with which calls are refused. Another task's condition may give it too.
    refusal: Option<&'static str>,
    /// The history that clients were last served from.
    history: Option<HistoryId>,
    leaderless_until: Instant,
}

impl Tail {
    /// `on_ready` is called whenever the fanout begins to serve.
    pub(in crate::roles) fn check(mut self, health: &Health, on_ready: impl Fn(&ReadSnapshot) + Send + 'static) {
        let (fanout, is_ready) = (self.fanout.clone(), self.is_ready.clone());
        health.observe(move |health| {
            let snapshot = fanout.snapshot();
            report_alarms(health, &snapshot.alarms, &snapshot.members);
            // Without a live tail, this node can't know.
            health.set(Condition::NoLeader, snapshot.leader.is_none() && is_ready.load(Ordering::Relaxed));
        });
        let refusal = health.last_seen().refusal();
        let mut seen = Seen { unready: Some(Transfer), refusal, history: None, leaderless_until: Instant::now() };
        health.check(move |health| {
            // A draining node must neither turn ready nor end its streams early.
            if health.last_seen().has(Condition::Stopping) {
                return USUAL_PERIOD;
            }
            let snapshot = self.fanout.snapshot();
            let period = self.judge(health, &snapshot, &mut seen);
            if seen.history.is_some_and(|history| history != snapshot.cursor.history) {
                self.api_server.forget_answered();
            }
            if seen.unready.is_none() {
                seen.history = Some(snapshot.cursor.history);
                // `snapshot` may be from before the end of a transfer.
                self.gate.set_auth(self.fanout.snapshot().auth.enabled);
            }
            let refusal = health.last_seen().refusal();
            if std::mem::replace(&mut seen.refusal, refusal) != refusal {
                self.api_server.set_unready(refusal);
                self.is_ready.store(refusal.is_none(), Ordering::Relaxed);
                match refusal {
                    None => on_ready(&snapshot),
                    Some(_) => self.fanout.end_streams(),
                }
            }
            period
        });
    }

    /// Updates the conditions of the tail, and returns how soon to look again.
    fn judge(&mut self, health: &Health, snapshot: &ReadSnapshot, seen: &mut Seen) -> Duration {
        let silence_max = self.election_timeout * SILENT_TIMEOUTS_MAX;
        let view = self.remote.source_view();
        let freshness = self.remote.freshness();
        let looked = Instant::now();
        let report = freshness.report(looked);
        let source = view.as_ref().and_then(|view| view.path.iter().nth_back(1).copied()).unwrap_or(0);
        self.given_up.look(snapshot, MemberId(source));
        let is_led = snapshot.leader.is_some() && !report.is_leaderless;
        if !is_led {
            // Keep treating the cell as leaderless for a while. A new leader is announced in a tail frame, but the age
            // of this node's data is updated only by a later heartbeat.
            seen.leaderless_until = looked + silence_max;
        }
        let silence = self.remote.silence().unwrap_or(silence_max);
        let is_quiet_after = |time: Duration| {
            let is_leaderless = looked + time < seen.leaderless_until;
            view.as_ref().is_none_or(|view| is_cut_off(silence + time, view.age + time, is_leaderless, silence_max))
        };
        let has_state = self.fanout.is_ready();
        let stays_live = !is_quiet_after(USUAL_PERIOD) && !freshness.is_stalled(looked + USUAL_PERIOD);
        seen.unready = match (has_state, is_quiet_after(Duration::ZERO)) {
            (false, _) => Some(Transfer),
            // Keep the previous reason if there is one, so that it doesn't flap: the tail starts only after a transfer,
            // and an unstable link alternates between silence and handshakes.
            (true, true) => seen.unready.or(Some(NoTail)),
            (true, false) if freshness.is_stuck(looked) => Some(Stuck),
            // A successful handshake doesn't prove that the tail is working again.
            (true, false) if freshness.is_stalled(looked) => seen.unready,
            (true, false) => None,
        };
        let transfer = self.loading.look(health, &self.remote, !has_state);
        for (condition, specifics) in
            [(Transfer, transfer), (NoTail, Specifics::default()), (Stuck, freshness::stuck(&report))]
        {
            health.report(condition, (seen.unready == Some(condition)).then_some(specifics));
        }
        if seen.unready.is_none() && is_led && stays_live { USUAL_PERIOD } else { UNSURE_PERIOD }
    }
}

/// Whether a fanout has lost contact with the cell. `silence` is the time since the last byte from its source, and
/// `core_age` also includes the silence on each link further upstream. `core_age` is ignored while there is no leader:
/// the tail stream already reports a missing leader, and that is no reason to send clients to another node.
fn is_cut_off(silence: Duration, core_age: Duration, is_leaderless: bool, silence_max: Duration) -> bool {
    silence >= silence_max || (core_age >= silence_max && !is_leaderless)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn brief_outage_keeps_the_fanout_ready() {
        let after = |silence, core_age, is_leaderless| {
            let seconds = Duration::from_secs;
            is_cut_off(seconds(silence), seconds(core_age), is_leaderless, seconds(3))
        };
        assert!(!after(2, 2, false) && !after(2, 9, true));
        assert!(after(3, 0, false) && after(3, 0, true) && after(0, 3, false));
    }
}
