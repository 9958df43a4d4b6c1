//! Hands the operations to the linearizability checker in tests/fixtures/checker.
//!
//! A list counts as a read of each of its keys. The changes that nobody was told of count as puts and deletes, from the
//! start of their cause until they were seen. So a move is an ordinary put of the same value.

use std::io::Write;
use std::path::PathBuf;
use std::process::Stdio;

use anyhow::{Context, ensure};
use serde_json::{Value, json};
use tailwater_testkit::{command, left_out, tool};

use super::history::Inferred;
use crate::cells::rounds::record::{Action, Answer, Operation, Record};

#[derive(Debug)]
pub(crate) struct Checker(PathBuf);

impl Checker {
    /// Finds the checker. If it is missing, reports the check as skipped and returns `None`.
    pub(crate) fn find() -> Option<Self> {
        let found = tool("linearizability-checker");
        found.inspect_err(|error| left_out("linearizability of cells by porcupine", &error.to_string())).ok().map(Self)
    }

    pub(super) fn check(&self, record: &Record, inferred: &[Inferred]) -> anyhow::Result<()> {
        let mut lines: Vec<Value> = inferred.iter().map(line_of_change).collect();
        for operation in record.operations.iter().filter(|operation| operation.is_linearizable()) {
            let Some(answer) = operation.answer() else { continue };
            let keys = record.keys.all().filter(|key| operation.span.contains(key));
            lines.extend(keys.map(|key| line_of_operation(operation, answer, key)));
        }
        let mut child = command(&self.0).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        child.stdin.take().context("the input is piped")?.write_all(&serde_json::to_vec(&lines)?)?;
        let output = child.wait_with_output()?;
        let verdict = String::from_utf8_lossy(&output.stdout);
        ensure!(output.status.success(), "linearizable: the checker says: {}", verdict.trim());
        Ok(())
    }
}

fn line_of_operation(operation: &Operation, answer: &Answer, key: &str) -> Value {
    let (kind, expected) = match operation.action {
        Action::Read | Action::ReadLocally | Action::ReadAt(_) => ("read", 0),
        Action::Put { expected: None, .. } => ("put", 0),
        Action::Put { expected: Some(expected), .. } => ("swap", expected),
        Action::Delete => ("delete", 0),
    };
    json!({
        "key": key,
        "kind": kind,
        "value": operation.action.value(),
        "expected": expected,
        "call": operation.call.as_nanos(),
        "return": operation.end.as_nanos(),
        "revision": answer.revision,
        "wrote": answer.wrote,
        "found": answer.found.get(key).map(|entry| json!({ "value": entry.value, "revision": entry.modified })),
    })
}

fn line_of_change(change: &Inferred) -> Value {
    json!({
        "key": change.key,
        "kind": if change.value.is_some() { "put" } else { "delete" },
        "value": change.value,
        "call": change.call.as_nanos(),
        "return": change.end.as_nanos(),
        "revision": change.revision,
        "wrote": true,
    })
}
