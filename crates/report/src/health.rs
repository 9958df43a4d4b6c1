//! A node's health, as one list of conditions.
//!
//! The probes, `/status`, `/ui`, the log, the metric and the service manager all read that list. `condition` has the
//! table that gives each condition its effect, its text and its section of the runbook.
//!
//! A condition gets onto the list in one of three ways:
//! - An *observer* derives it from what is in memory. Observers run whenever the list is read, so no view is out of
//!   date. See [`Health::observe`].
//! - A *check* needs to remember, read files or act. Checks run only in the [`Monitor`]'s rounds. See [`Health::check`].
//!   One of them reads the node's own metrics. See [`alerts`].
//! - The code that meets the trouble reports it. See [`Health::report`].

pub mod alerts;
mod condition;
mod lasting;
mod monitor;
pub mod service_manager;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tailwater_api::tail::Problem;
use tailwater_consensus::Promotion;
use tailwater_model::AlarmKind;
use tailwater_service::probe::ProbeFailure;
use tokio::sync::Notify;

pub use self::condition::Condition;
pub(crate) use self::condition::Effect;
use self::condition::Logged;
pub use self::lasting::Lasting;
pub use self::monitor::Monitor;
use self::service_manager::StatusLine;

/// How a node with [`Condition::ClientsRefused`] begins its answer to each call. The remedy follows.
pub const REFUSES_CLIENTS: &str = "tailwater: this node refuses its clients: ";

/// How long a condition must last for [`Logged::WarningIfItLasts`]. Also the least time between two lines about one
/// condition.
const LOG_PATIENCE: Duration = Duration::from_secs(3);
/// An error is logged again after this time, so that the end of the log shows it.
const ERROR_INTERVAL: Duration = Duration::from_secs(60);

type Observer = Box<dyn FnMut(&Health) + Send>;
type Check = Box<dyn FnMut(&Health) -> Duration + Send>;

/// The conditions of this node. Clones share their state.
#[derive(Clone, Default)]
pub struct Health(Arc<Shared>);

#[derive(Default)]
struct Shared {
    raised: Mutex<BTreeMap<Condition, Raised>>,
    observers: Mutex<Vec<Observer>>,
    checks: Mutex<Vec<Check>>,
    status_line: Mutex<StatusLine>,
    wake: Notify,
}

/// What a node knows about a condition beyond its row in the table. Each text that is set replaces the row's.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Specifics {
    summary: Option<String>,
    detail: Option<String>,
    answer: Option<String>,
}

struct Raised {
    specifics: Specifics,
    since: Instant,
    /// When the condition was last logged, and with which advice.
    logged: Option<(Instant, String)>,
}

/// The conditions that were raised at one moment, in the order of the table.
pub struct Conditions(Vec<(Condition, Specifics)>);

impl Specifics {
    /// Says what is wrong. Anyone may see this, so it must not name a path, a key or a client.
    pub fn summary(self, text: impl Into<String>) -> Self {
        Self { summary: Some(text.into()), ..self }
    }

    /// Gives the cause and the remedy. Only the log and callers that may read keys get this.
    pub fn detail(self, text: impl Into<String>) -> Self {
        Self { detail: Some(text.into()), ..self }
    }

    /// Sets the reason that failing probes give.
    pub fn answer(self, text: impl Into<String>) -> Self {
        Self { answer: Some(text.into()), ..self }
    }

    fn unready(&self, condition: Condition) -> Option<String> {
        match condition.row().effect {
            Effect::Unready(reason) | Effect::RefusesCalls(reason) => {
                Some(self.answer.as_deref().unwrap_or(reason).to_owned())
            }
            Effect::Warns | Effect::Unhealthy => None,
        }
    }

    pub(crate) fn problem(&self, condition: Condition) -> Problem {
        let row = condition.row();
        let summary = self.summary.as_deref().unwrap_or(row.summary).to_owned();
        Problem { kind: row.kind.into(), summary, detail: row.advice(self.detail.as_deref()) }
    }
}

impl Health {
    /// Raises a condition with the texts of its row, or clears it.
    pub fn set(&self, condition: Condition, is_raised: bool) {
        self.report(condition, is_raised.then(Specifics::default));
    }

    /// Raises or updates a condition, or clears it if `specifics` is `None`.
    pub fn report(&self, condition: Condition, specifics: Option<Specifics>) {
        let mut all = self.0.raised.lock();
        match (all.get_mut(&condition), specifics) {
            (None, None) => return,
            (Some(raised), Some(specifics)) => {
                raised.specifics = specifics;
                return;
            }
            (None, Some(specifics)) => {
                let mut raised = Raised { specifics, since: Instant::now(), logged: None };
                raised.log_if_due(condition, raised.since);
                all.insert(condition, raised);
            }
            (Some(raised), None) => {
                if raised.logged.is_some() {
                    tracing::info!(condition = condition.row().kind, "a condition has ended");
                }
                all.remove(&condition);
            }
        }
        self.wake();
    }

    /// Tells the service manager at once whether this member is a learner.
    pub fn show_promotion(&self, promotion: Option<Promotion>) {
        let mut status_line = self.0.status_line.lock();
        status_line.promotion = promotion;
        status_line.show(&self.last_seen());
    }

    /// Adds an observer. It runs on any thread, so it must be quick, and change nothing but the list.
    pub fn observe(&self, observer: impl FnMut(&Self) + Send + 'static) {
        self.0.observers.lock().push(Box::new(observer));
        self.wake();
    }

    /// Adds a check. It runs after the observers, must not block, and returns how soon it needs to run again.
    pub fn check(&self, check: impl FnMut(&Self) -> Duration + Send + 'static) {
        self.0.checks.lock().push(Box::new(check));
        self.wake();
    }

    /// Makes the monitor run now. Raising or clearing a condition does that too.
    pub fn wake(&self) {
        self.0.wake.notify_one();
    }

    /// Runs the observers, and returns the list. An observer must not call this.
    pub fn current(&self) -> Conditions {
        for observer in self.0.observers.lock().iter_mut() {
            observer(self);
        }
        self.last_seen()
    }

    /// Returns for how long the oldest of `conditions` has been raised, if any is.
    pub fn time_with(&self, conditions: &[Condition]) -> Option<Duration> {
        let raised = self.0.raised.lock();
        conditions.iter().filter_map(|condition| Some(raised.get(condition)?.since.elapsed())).max()
    }

    /// Returns the list as it is.
    pub fn last_seen(&self) -> Conditions {
        Conditions(self.0.raised.lock().iter().map(|(condition, it)| (*condition, it.specifics.clone())).collect())
    }
}

impl Raised {
    fn log_if_due(&mut self, condition: Condition, now: Instant) {
        let logged = condition.row().logged;
        let Problem { kind, summary, detail } = self.specifics.problem(condition);
        let is_due = match &self.logged {
            None => logged != Logged::WarningIfItLasts || now - self.since >= LOG_PATIENCE,
            Some((at, advice)) if *advice != detail => now - *at >= LOG_PATIENCE,
            Some((at, _)) => logged == Logged::Error && now - *at >= ERROR_INTERVAL,
        };
        if !is_due {
            return;
        }
        match logged {
            Logged::Info => tracing::info!(condition = kind, "{summary}"),
            Logged::Warning | Logged::WarningIfItLasts => tracing::warn!(condition = kind, detail, "{summary}"),
            Logged::Error => tracing::error!(condition = kind, detail, "{summary}"),
        }
        self.logged = Some((now, detail));
    }
}

impl Conditions {
    /// Whether the list has this condition.
    pub fn has(&self, condition: Condition) -> bool {
        self.0.iter().any(|(raised, _)| *raised == condition)
    }

    /// Returns the reason for which the node must refuse calls, if any.
    pub fn refusal(&self) -> Option<&'static str> {
        self.0.iter().find_map(|(condition, _)| match condition.row().effect {
            Effect::RefusesCalls(reason) => Some(reason),
            Effect::Warns | Effect::Unhealthy | Effect::Unready(_) => None,
        })
    }

    /// Returns the reason for which `/readyz` fails, if any.
    pub fn unready(&self) -> Option<String> {
        self.0.iter().find_map(|(condition, specifics)| specifics.unready(*condition))
    }

    /// Returns what can fail a probe. A probe's parameters may exclude the alarms and the missing leader.
    pub fn probe_failures(&self) -> Vec<ProbeFailure> {
        let failure = |(condition, specifics): &(Condition, Specifics)| match condition {
            Condition::Corrupt => Some(ProbeFailure::Alarm(AlarmKind::Corrupt)),
            Condition::NoSpace => Some(ProbeFailure::Alarm(AlarmKind::NoSpace)),
            Condition::NoLeader => Some(ProbeFailure::NoLeader),
            _ => specifics.unready(*condition).map(ProbeFailure::Unready),
        };
        self.0.iter().filter_map(failure).collect()
    }

    /// Returns the list as other nodes and `/status` get it.
    pub fn problems(&self) -> Vec<Problem> {
        // These explain a missing tail, whose own remedy would mislead.
        let is_cause = |it: Condition| it.keeps_copy() || matches!(it, Condition::OtherCluster | Condition::Refused);
        let has_cause = self.0.iter().any(|(condition, _)| is_cause(*condition));
        let shown = self.0.iter().filter(|(condition, _)| *condition != Condition::NoTail || !has_cause);
        shown.map(|(condition, specifics)| specifics.problem(*condition)).collect()
    }

    /// Returns one line that anyone may see. It is empty if all is well.
    pub fn summary(&self) -> String {
        self.problems().into_iter().map(|problem| problem.summary).collect::<Vec<_>>().join("; ")
    }

    /// Sets the metric, which has a series for each condition of the table.
    pub fn export(&self) {
        for condition in Condition::ALL {
            metrics::gauge!("tailwater_condition", "kind" => condition.row().kind).set(u8::from(self.has(*condition)));
        }
    }
}

#[cfg(test)]
mod tests;
