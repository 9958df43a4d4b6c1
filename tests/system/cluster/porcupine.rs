//! Checks linearizability with porcupine, a third-party checker wrapped by `checker/`.
//!
//! The log resolves writes with an unknown outcome. If such a write is in the log, it happened between its call and the
//! first time that any client saw its revision or a later one. Otherwise it never happened. This keeps the search small
//! without weakening the check, because the log is complete and the [oracles](crate::cluster::oracle) compare it with the
//! acknowledged operations.

use std::collections::BTreeMap;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::Context;
use serde::Serialize;
use tailwater_testkit::{command, left_out, tool};

use crate::cluster::history::{Action, Answer, Operation, Outcome, Record, is_put, kv, text};
use crate::cluster::oracle::claimed;
use crate::cluster::workload::PREFIX;

/// One operation on one key, as the checker reads it.
#[derive(Clone, Debug, Serialize)]
struct Line {
    client: usize,
    key: String,
    kind: &'static str,
    value: String,
    expected: i64,
    call: u64,
    #[serde(rename = "return")]
    end: u64,
    revision: i64,
    wrote: bool,
    found: Option<Found>,
}

#[derive(Clone, Debug, Serialize)]
struct Found {
    value: String,
    revision: i64,
}

/// The built checker.
#[derive(Debug)]
pub(crate) struct Checker(PathBuf);

impl Checker {
    /// Finds the checker. If it is missing, reports the check as skipped and returns `None`.
    pub(crate) fn find() -> Option<Self> {
        let found = tool("linearizability-checker");
        found.inspect_err(|error| left_out("linearizability by porcupine", &error.to_string())).ok().map(Self)
    }

    /// Checks `record`.
    ///
    /// # Errors
    /// When the history isn't linearizable, or the checker can't decide.
    pub(crate) fn check(&self, record: &Record) -> anyhow::Result<()> {
        let picture =
            std::env::temp_dir().join(format!("tailwater-not-linearizable-{:08x}.html", rand::random::<u32>()));
        self.run(record, &picture)
    }

    /// Like [`Checker::check`], for a history that is meant to fail. Leaves no picture behind.
    pub(crate) fn check_planted(&self, record: &Record) -> anyhow::Result<()> {
        self.run(record, tempfile::NamedTempFile::new()?.path())
    }

    fn run(&self, record: &Record, picture: &Path) -> anyhow::Result<()> {
        let lines = serde_json::to_vec(&lines(record))?;
        let mut child = command(&self.0)
            .arg("-picture")
            .arg(picture)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .context("the checker was built")?;
        child.stdin.take().context("piped")?.write_all(&lines)?;
        let output = child.wait_with_output()?;
        anyhow::ensure!(
            output.status.success(),
            "linearizable: the checker says: {}",
            String::from_utf8_lossy(&output.stdout).trim()
        );
        Ok(())
    }
}

/// Converts the history to the checker's input format.
fn lines(record: &Record) -> Vec<Line> {
    let known = Known::of(record);
    let mut lines = Vec::new();
    for operation in record.operations.iter().filter(|operation| operation.is_linearizable()) {
        match (&operation.outcome, operation.value()) {
            (Outcome::Ok(answer), _) => lines.extend(each_key(operation, answer, operation.end)),
            (Outcome::Unknown, Some(value)) => {
                let Some(&revision) = known.written.get(value) else { continue };
                let answer = Answer { revision, wrote: true, found: None };
                lines.extend(each_key(operation, &answer, known.seen(revision).max(operation.call)));
            }
            (Outcome::Unknown | Outcome::Refused, _) => {}
        }
    }
    lines.extend(unknown_deletes(record, &known));
    lines
}

fn each_key(operation: &Operation, answer: &Answer, end: u64) -> impl Iterator<Item = Line> {
    let (kind, expected) = match operation.action {
        Action::Read { .. } => ("read", 0),
        Action::Put { .. } => ("put", 0),
        Action::Swap { expected, .. } => ("swap", expected),
        Action::Delete => ("delete", 0),
    };
    let found = answer.found.as_ref().map(|version| Found { value: version.value.clone(), revision: version.revision });
    operation.keys.iter().map(move |key| Line {
        client: operation.client,
        key: key.clone(),
        kind,
        value: operation.value().unwrap_or_default().to_owned(),
        expected,
        call: operation.call,
        end,
        revision: answer.revision,
        wrote: answer.wrote,
        found: found.clone(),
    })
}

/// Returns the deletes in the log that were never acknowledged. Deletes have no unique value, so they can't be matched
/// to requests. Each gets the start time of the first unknown delete of its key.
fn unknown_deletes(record: &Record, known: &Known) -> Vec<Line> {
    let claimed = claimed(record);
    let mut begun: BTreeMap<&str, &Operation> = BTreeMap::new();
    for operation in &record.operations {
        if operation.action == Action::Delete && operation.outcome == Outcome::Unknown {
            begun.entry(&operation.keys[0]).or_insert(operation);
        }
    }
    let mut lines = Vec::new();
    for event in record.log.iter().filter(|event| !is_put(event)) {
        let (revision, key) = (kv(event).mod_revision, text(&kv(event).key));
        if claimed.contains_key(&revision) || !key.starts_with(PREFIX) {
            continue;
        }
        let Some(operation) = begun.get(key.as_str()) else { continue };
        let answer = Answer { revision, wrote: true, found: None };
        lines.extend(each_key(operation, &answer, known.seen(revision).max(operation.call)));
    }
    lines
}

/// Evidence from the log and the responses about writes with an unknown outcome.
struct Known {
    /// The revision that wrote each value.
    written: BTreeMap<String, i64>,
    /// For each revision, the first time that a client saw it or a later one.
    told: BTreeMap<i64, u64>,
    /// A time later than every entry in `told`.
    end: u64,
}

impl Known {
    fn of(record: &Record) -> Self {
        let puts = record.log.iter().filter(|event| is_put(event)).map(kv);
        let written = puts.map(|pair| (text(&pair.value), pair.mod_revision)).collect();
        let answers = record.operations.iter().filter_map(|one| one.answer().map(|answer| (answer.revision, one.end)));
        let replies = record.watched.iter().flat_map(|watched| &watched.sessions).flat_map(|session| &session.replies);
        let mut told: BTreeMap<i64, u64> = BTreeMap::new();
        for (revision, at) in answers.chain(replies.map(|reply| (reply.revision, reply.at))) {
            let first = told.entry(revision).or_insert(at);
            *first = at.min(*first);
        }
        let end = told.values().max().map_or(0, |at| at + 1);
        let mut first = end;
        for at in told.values_mut().rev() {
            first = first.min(*at);
            *at = first;
        }
        Self { written, told, end }
    }

    fn seen(&self, revision: i64) -> u64 {
        self.told.range(revision..).next().map_or(self.end, |(_, at)| *at)
    }
}
