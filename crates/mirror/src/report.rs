//! What operators see of a mirror: a summary, the current problems, and metrics.

use tailwater_api::mirror::{MoveResponse, Phase};

use crate::mirror::Shared;
use crate::{Mirror, metrics};

/// One of the two etcds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Side {
    Source,
    Standby,
}

/// What is wrong with each side. The texts appear on pages without a login, so they never name keys.
#[derive(Debug, Default)]
pub(crate) struct Problems([Option<String>; 2]);

impl Side {
    fn label(self) -> &'static str {
        match self {
            Self::Source => "source",
            Self::Standby => "standby",
        }
    }
}

impl Mirror {
    /// Describes the mirror and its problems in words. Only the leader knows of lag and problems. Empty if the cell has
    /// nothing to do with an etcd.
    #[must_use]
    pub fn describe(&self) -> String {
        let report = self.shared.report();
        match self.shared.state().involves_etcd() {
            true => [vec![report.summary], report.problems].concat().join(" "),
            false => String::new(),
        }
    }
}

impl Shared {
    pub(crate) fn problem(&self, side: Side) -> Option<String> {
        self.problems.lock().0[side as usize].clone()
    }

    /// Sets or clears a side's problem, and logs the change.
    pub(crate) fn set_problem(&self, side: Side, problem: Option<String>) {
        let before = std::mem::replace(&mut self.problems.lock().0[side as usize], problem.clone());
        match problem {
            _ if problem == before => {}
            Some(problem) => tracing::warn!(etcd = side.label(), problem, "the mirror has a problem"),
            None => tracing::info!(etcd = side.label(), "the mirror's problem is over"),
        }
    }

    pub(crate) fn report(&self) -> MoveResponse {
        let problems = self.problems.lock().0.iter().flatten().cloned().collect();
        let state = Some((*self.state()).clone());
        MoveResponse { state, summary: self.summary(), problems, job: self.jobs.newest() }
    }

    fn summary(&self) -> String {
        let state = self.state();
        let (source, standby) = (self.source_urls(&state).join(","), state.standby_urls.join(","));
        let behind = |side| self.lag(side).map(|lag| format!(", {lag} revisions behind")).unwrap_or_default();
        let own = match state.phase() {
            Phase::None => "This cluster is not a mirror.".to_owned(),
            Phase::Copying => format!("Copying the etcd at {source}: about {} MiB so far.", state.pieces),
            Phase::Following => format!("Following the etcd at {source}{}.", behind(Side::Source)),
            Phase::Closing => format!("Taking over from the etcd at {source}; writes wait."),
            Phase::Moved => format!("Took over from the etcd at {source} at revision {}.", state.moved_at),
            Phase::Returning => "Handing over to the standby; writes wait.".to_owned(),
            Phase::Finished => format!("The move at revision {} is finished.", state.moved_at),
        };
        if standby.is_empty() { own } else { format!("{own} The standby is at {standby}{}.", behind(Side::Standby)) }
    }

    /// Returns how many revisions the follower of this side lacks, if this member is connected to that side.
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
            ::metrics::gauge!(metrics::PROBLEM, "etcd" => side.label()).set(u8::from(self.problem(side).is_some()));
            ::metrics::gauge!(metrics::LAG_REVISIONS, "etcd" => side.label()).set(self.lag(side).unwrap_or(0) as f64);
        }
    }
}
