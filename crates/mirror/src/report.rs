//! A mirror's status for operators: a summary, the current problems, and metrics.

use std::collections::BTreeMap;
use std::time::Duration;

use tailwater_api::etcdserverpb::AlarmType;
use tailwater_api::mirror::{Action, MoveResponse, Outcome, Phase};
use tokio::time::Instant;

use crate::mirror::Shared;
use crate::{Mirror, metrics};

/// Maximum number of keys or leases listed in one message.
pub(crate) const NAMED_MAX: usize = 10;
/// A concern expires after this time unless it is set again. That is long enough for a single occurrence to trigger an
/// alert.
const CONCERN_LASTS: Duration = Duration::from_secs(300);

/// Identifies one of the two etcds: the source or the standby.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Side {
    Source,
    Standby,
}

/// A problem with the source that doesn't interrupt the leader's work.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Concern {
    Rival,
    OtherCluster,
    Unchecked,
    Renewals,
    Disarmed,
    Copied,
}

/// The current problems on each side. The messages appear on unauthenticated pages, so they never include key names.
#[derive(Debug, Default)]
pub(crate) struct Problems {
    sides: [Option<String>; 2],
    concerns: BTreeMap<Concern, (String, Instant)>,
}

/// Returns a key as printable text.
pub(crate) fn quoted(key: &[u8]) -> String {
    format!("\"{}\"", key.escape_ascii())
}

/// Lists the first few items, followed by a count of the rest.
pub(crate) fn some_of(items: &[String]) -> String {
    match items.split_at_checked(NAMED_MAX) {
        Some((first, rest @ [_, ..])) => format!("{} and {} more", first.join(", "), rest.len()),
        _ => items.join(", "),
    }
}

impl Side {
    fn label(self) -> &'static str {
        match self {
            Self::Source => "source",
            Self::Standby => "standby",
        }
    }
}

impl Mirror {
    /// Whether this member can read from the etcd that its cell follows. Waits indefinitely if that etcd is not
    /// responding.
    pub async fn reaches_source(&self) -> bool {
        let state = self.shared.state();
        let Ok(etcd) = self.shared.connect_source(&state).await else { return false };
        etcd.revision().await.is_ok()
    }

    /// Returns a human-readable description of the mirror and its problems. Lag and problems are available only on the
    /// leader. Empty if the cell isn't associated with an etcd.
    #[must_use]
    pub fn describe(&self) -> String {
        let report = self.shared.report();
        if self.shared.state().involves_etcd() {
            [vec![report.summary], report.problems].concat().join(" ")
        } else {
            String::new()
        }
    }

    /// Returns only the problems that [`Self::describe`] names.
    #[must_use]
    pub fn problems(&self) -> Vec<String> {
        let sides = [Side::Source, Side::Standby].into_iter().filter(|_| self.shared.state().involves_etcd());
        sides.flat_map(|side| self.shared.problems_of(side)).collect()
    }
}

impl Shared {
    pub(crate) fn problem(&self, side: Side) -> Option<String> {
        self.problems.lock().sides[side as usize].clone()
    }

    /// Sets or clears a side's problem, and logs the change.
    pub(crate) fn set_problem(&self, side: Side, problem: Option<String>) {
        let before = std::mem::replace(&mut self.problems.lock().sides[side as usize], problem.clone());
        match problem {
            _ if problem == before => {}
            Some(problem) => tracing::warn!(etcd = side.label(), problem, "the mirror has a problem"),
            None => tracing::info!(etcd = side.label(), "the mirror's problem is resolved"),
        }
    }

    /// Sets or clears a concern, and logs it if it is new.
    pub(crate) fn set_concern(&self, concern: Concern, problem: Option<String>) {
        let concerns = &mut self.problems.lock().concerns;
        let before = concerns.remove(&concern).map(|(text, _)| text);
        if let Some(problem) = problem {
            if before.as_ref() != Some(&problem) {
                tracing::warn!(etcd = Side::Source.label(), problem, "the mirror has a problem");
            }
            concerns.insert(concern, (problem, Instant::now()));
        }
    }

    pub(crate) fn problems_of(&self, side: Side) -> Vec<String> {
        let mut found = Vec::from_iter(self.problem(side));
        let state = self.state();
        if side == Side::Source && state.involves_etcd() {
            let concerns = &mut self.problems.lock().concerns;
            concerns.retain(|_, (_, set)| set.elapsed() < CONCERN_LASTS);
            found.extend(concerns.values().map(|(text, _)| text.clone()));
            found.extend(state.alarms.iter().map(|alarm| {
                let is_full = alarm.alarm() == AlarmType::Nospace;
                let remedy = if is_full { "Compact, defragment, and then disarm it" } else { "Repair that member" };
                format!(
                    "The etcd has a {} alarm for member {:x}. {remedy}.",
                    alarm.alarm().as_str_name(),
                    alarm.member_id
                )
            }));
        }
        found
    }

    pub(crate) fn report(&self) -> MoveResponse {
        let problems = [self.problems_of(Side::Source), self.problems_of(Side::Standby)].concat();
        let state = Some((*self.state()).clone());
        MoveResponse { state, summary: self.summary() + self.running_job(), problems, job: self.jobs.newest() }
    }

    fn running_job(&self) -> &'static str {
        match self.jobs.newest().filter(|job| job.outcome() == Outcome::Running).map(|job| job.action()) {
            None => "",
            Some(Action::Move | Action::FindClients) => " A move is running; `tailwater move --cancel` stops it.",
            Some(Action::Undo) => " An undo is running; `tailwater move --cancel` stops it.",
            Some(Action::Plan) => " A plan is running.",
            Some(Action::Defragment) => " The etcd is being defragmented.",
            Some(_) => " A `tailwater move` job is running.",
        }
    }

    fn summary(&self) -> String {
        let state = self.state();
        let source = self.source_urls(&state).join(",");
        let standby = state.standby_urls.join(",");
        let behind = |side| self.lag(side).map(|lag| format!(", {lag} revisions behind")).unwrap_or_default();
        let own = match state.phase() {
            Phase::None => "This cluster is not a mirror.".to_owned(),
            Phase::Copying | Phase::Following
                if self.problem(Side::Source).is_some() && self.lag(Side::Source).is_none() =>
            {
                format!("Waiting for the etcd at {source}.")
            }
            Phase::Copying => format!("Copying the etcd at {source}: about {} MiB so far.", state.pieces),
            Phase::Following => format!("Following the etcd at {source}{}.", behind(Side::Source)),
            Phase::Closing => format!("Taking over from the etcd at {source}; writes are paused."),
            Phase::Moved => format!("Took over from the etcd at {source} at revision {}.", state.moved_at),
            Phase::Undoing => "Handing over to the standby; writes are paused.".to_owned(),
            Phase::Finished => format!("The move at revision {} is finished.", state.moved_at),
        };
        if standby.is_empty() { own } else { format!("{own} The standby is at {standby}{}.", behind(Side::Standby)) }
    }

    /// Returns how many revisions the cell is behind the source, or the standby is behind the cell. Returns `None` if
    /// this member isn't connected to that side.
    pub(crate) fn lag(&self, side: Side) -> Option<i64> {
        let own = self.revision();
        let lag = match side {
            Side::Source => self.session.borrow().as_ref()?.known() - own,
            Side::Standby => own - self.fed.borrow().as_ref()?.revision,
        };
        Some(lag.max(0))
    }

    pub(crate) fn refresh_gauges(&self) {
        ::metrics::gauge!(metrics::PHASE).set(self.state().phase);
        for side in [Side::Source, Side::Standby] {
            ::metrics::gauge!(metrics::PROBLEM, "etcd" => side.label())
                .set(u8::from(!self.problems_of(side).is_empty()));
            ::metrics::gauge!(metrics::LAG_REVISIONS, "etcd" => side.label()).set(self.lag(side).unwrap_or(0) as f64);
        }
    }
}
