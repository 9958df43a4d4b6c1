//! What `/health`, `/livez` and `/readyz` mean, on every kind of node: their paths, their parameters, which failures
//! they count, and their answers. This does no IO. A node with a store also runs the probe's checks.

use axum::body::Body;
use http::{Response, StatusCode, Uri};
use serde::Serialize;
use tailwater_model::AlarmKind;
use tailwater_rpc::plain::{TEXT, not_found, plain, response};

const LIVE_CHECKS: &[Check] = &[Check::SerializableRead];
const READY_CHECKS: &[Check] =
    &[Check::DataCorruption, Check::SerializableRead, Check::LinearizableRead, Check::NonLearner];

/// Something that a node knows to be wrong, without running a check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProbeFailure {
    /// An alarm is raised.
    Alarm(AlarmKind),
    /// The node knows no leader.
    NoLeader,
    /// The node is unready for this reason, which no parameter can exclude.
    Unready(String),
}

/// One request for a probe.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Probe {
    pub(crate) kind: Kind,
    /// The check that the path names, as in `/readyz/linearizable_read`.
    pub(crate) only: Option<Check>,
    pub(crate) query: Query,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Health,
    Live,
    Ready,
}

/// One of etcd's named checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Check {
    DataCorruption,
    SerializableRead,
    LinearizableRead,
    NonLearner,
}

/// The query parameters of the probes.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Query {
    excluded: Vec<String>,
    pub(crate) serializable: bool,
    verbose: bool,
}

#[derive(Serialize)]
struct Health {
    health: &'static str,
    reason: String,
}

/// Responds to a probe on a node without a store. The first of its `failures` that counts gives the reason.
pub fn answer_probe(uri: &Uri, failures: impl FnOnce() -> Vec<ProbeFailure>) -> Response<Body> {
    let probe = Probe::parse(uri.path(), uri.query().unwrap_or_default());
    // The named checks need a store.
    let Some(probe) = probe.filter(|probe| probe.only.is_none()) else { return not_found() };
    let failures = if probe.kind == Kind::Live { Vec::new() } else { failures() };
    probe.answer(&[], probe.first_reason(failures))
}

impl Probe {
    /// Returns `None` if the path is not that of a probe.
    pub(crate) fn parse(path: &str, query: &str) -> Option<Self> {
        let path = path.strip_prefix('/')?;
        let (name, check) = path.split_once('/').map_or((path, None), |(name, check)| (name, Some(check)));
        let kind = [Kind::Health, Kind::Live, Kind::Ready].into_iter().find(|kind| kind.name() == name)?;
        let only = match check {
            Some(name) => Some(*kind.checks().iter().find(|check| check.name() == name)?),
            None => None,
        };
        Some(Self { kind, only, query: Query::parse(query) })
    }

    /// Returns the named checks that the request asks for.
    pub(crate) fn checks(&self) -> Vec<Check> {
        self.kind.checks().iter().copied().filter(|check| self.includes(*check)).collect()
    }

    fn includes(&self, check: Check) -> bool {
        self.only.is_none_or(|only| only == check) && !self.query.excludes(check.name())
    }

    /// Returns the reason of the first failure that fails this probe.
    pub(crate) fn first_reason(&self, failures: impl IntoIterator<Item = ProbeFailure>) -> Option<String> {
        failures.into_iter().find(|failure| self.counts(failure)).map(ProbeFailure::reason)
    }

    fn counts(&self, failure: &ProbeFailure) -> bool {
        match (self.kind, failure) {
            (Kind::Live, _) | (Kind::Ready, ProbeFailure::Alarm(AlarmKind::NoSpace)) => false,
            (_, ProbeFailure::Unready(_)) => true,
            (Kind::Health, ProbeFailure::Alarm(alarm)) => !self.query.excludes(alarm_name(*alarm)),
            (Kind::Health, ProbeFailure::NoLeader) => !self.query.serializable,
            (Kind::Ready, ProbeFailure::Alarm(AlarmKind::Corrupt)) => self.includes(Check::DataCorruption),
            (Kind::Ready, ProbeFailure::NoLeader) => self.includes(Check::LinearizableRead),
        }
    }

    /// Builds the response from the outcomes of the checks that have run, and any other reason to fail.
    pub(crate) fn answer(&self, outcomes: &[(Check, Result<(), String>)], reason: Option<String>) -> Response<Body> {
        let is_well = reason.is_none() && outcomes.iter().all(|(_, outcome)| outcome.is_ok());
        let status = if is_well { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
        if self.kind == Kind::Health {
            let body = Health { health: if is_well { "true" } else { "false" }, reason: reason.unwrap_or_default() };
            return response(status, TEXT, serde_json::to_string(&body).expect("two strings are JSON"));
        }
        let checks = outcomes.iter().map(|(check, outcome)| match outcome {
            Ok(()) => format!("[+]{} ok\n", check.name()),
            Err(reason) => format!("[-]{} failed: {reason}\n", check.name()),
        });
        let lines: String = checks.chain(reason.map(|reason| format!("[-]serving failed: {reason}\n"))).collect();
        match (is_well, self.query.verbose) {
            (false, _) => plain(status, lines),
            (true, true) => plain(status, lines + "ok\n"),
            (true, false) => plain(status, "ok\n".into()),
        }
    }
}

impl ProbeFailure {
    fn reason(self) -> String {
        match self {
            Self::Alarm(alarm) => format!("ALARM {}", alarm_name(alarm)),
            Self::NoLeader => "RAFT NO LEADER".into(),
            Self::Unready(reason) => reason,
        }
    }
}

impl Kind {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Health => "health",
            Self::Live => "livez",
            Self::Ready => "readyz",
        }
    }

    pub(crate) fn checks(self) -> &'static [Check] {
        match self {
            Self::Health => &[],
            Self::Live => LIVE_CHECKS,
            Self::Ready => READY_CHECKS,
        }
    }
}

impl Check {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::DataCorruption => "data_corruption",
            Self::SerializableRead => "serializable_read",
            Self::LinearizableRead => "linearizable_read",
            Self::NonLearner => "non_learner",
        }
    }
}

impl Query {
    pub(crate) fn parse(text: &str) -> Self {
        let mut query = Self::default();
        for pair in text.split('&') {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            match name {
                "exclude" => query.excluded.push(value.to_owned()),
                "serializable" => query.serializable = value == "true",
                "verbose" => query.verbose = true,
                _ => {}
            }
        }
        query
    }

    fn excludes(&self, name: &str) -> bool {
        self.excluded.iter().any(|excluded| excluded == name)
    }
}

fn alarm_name(alarm: AlarmKind) -> &'static str {
    match alarm {
        AlarmKind::NoSpace => "NOSPACE",
        AlarmKind::Corrupt => "CORRUPT",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parameters_are_read_as_etcd_reads_them() {
        let query = Query::parse("exclude=NOSPACE&exclude=x&serializable=true&verbose");
        let excluded = vec!["NOSPACE".to_owned(), "x".to_owned()];
        assert_eq!(query, Query { excluded, serializable: true, verbose: true });
        assert!(!Query::parse("serializable=1").serializable);
    }

    #[test]
    fn a_sub_path_names_a_check_of_its_own_probe() {
        let checks = |path| Probe::parse(path, "").map(|probe| probe.checks());
        assert_eq!(checks("/readyz/non_learner"), Some(vec![Check::NonLearner]));
        assert_eq!(["/livez/non_learner", "/readyz/", "/health/x"].map(checks), [None, None, None]);
    }
}
