//! Finds what a move changes for its keys, by comparing the two cells.
//!
//! A *risk* makes data unwritable or unprotected, or gives a lock two holders. The operator must accept each by name.

use std::collections::BTreeSet;

use tailwater_api::cells::{Cell, Conditions, Contents, Settings, Span};
use tailwater_model::{KeyRange, Scope};
use tailwater_text::size;

use crate::plan::misplaced_archive;

const LIMITS: &str = "limits";
const ARCHIVE: &str = "archive";
const AUDIT: &str = "audit";
pub(crate) const LOCKS: &str = "locks";

/// About what a txn that updates one key needs, besides that key and its value.
const TXN_EXTRA_BYTES: u64 = 1024;

/// The keys that come from one range of one cell.
pub(crate) struct Part<'a> {
    pub(crate) range: &'a KeyRange,
    pub(crate) contents: Contents,
    pub(crate) source: Side<'a>,
    pub(crate) target: Side<'a>,
    pub(crate) home: Side<'a>,
}

#[derive(Clone, Copy)]
pub(crate) struct Side<'a> {
    pub(crate) cell: &'a Cell,
    /// `None` if its leader has reported none.
    pub(crate) conditions: Option<&'a Conditions>,
}

#[derive(Default)]
pub(crate) struct Findings {
    /// Lines for the plan.
    pub(crate) lines: Vec<String>,
    pub(crate) accepted: Vec<String>,
    /// The risks that aren't accepted.
    pub(crate) risks: BTreeSet<&'static str>,
}

impl Findings {
    /// Adds the findings about `part`. Fails if it can't move at all.
    pub(crate) fn check(&mut self, part: &Part<'_>) -> Result<(), String> {
        self.check_alarms(part)?;
        self.check_contents(part);
        let Some((source, target)) = part.source.conditions.zip(part.target.conditions) else { return Ok(()) };
        self.check_archive(part, source, target);
        if let Some((source, target)) = source.settings.as_ref().zip(target.settings.as_ref()) {
            self.check_limits(part, source, target);
            self.check_audit(part, source, target);
        }
        Ok(())
    }

    fn check_alarms(&mut self, part: &Part<'_>) -> Result<(), String> {
        let (from, to) = part.names();
        for Side { cell, conditions } in [part.source, part.target] {
            if conditions.is_some_and(|it| it.is_corrupt) {
                return Err(format!("the cell {} has the alarm CORRUPT; see `tailwater alarm list`", cell.name));
            }
        }
        if part.target.conditions.is_some_and(|it| it.has_no_space) {
            return Err(format!(
                "the cell {to} is full or has the alarm NOSPACE; raise its --quota-backend-bytes, or compact, and \
                 check `tailwater alarm list`"
            ));
        }
        if part.source.conditions.is_some_and(|it| it.has_no_space) {
            self.warn(&format!("the cell {from} is full or has the alarm NOSPACE; compact after the move to end that"));
        }
        Ok(())
    }

    fn check_contents(&mut self, part: &Part<'_>) {
        let Contents { delete_bytes, locks, read_write_locks, .. } = part.contents;
        let keys = part.range.describe();
        if delete_bytes > 0 {
            self.add(format!(
                "The cell {} gets the space of {keys} back when a compaction passes the move. Until then their \
                 deletes add {}, by which it may exceed its quota.",
                part.source.cell.name,
                size::binary(delete_bytes)
            ));
        }
        if locks > 0 {
            self.warn(&format!(
                "{keys} include locks or elections (keys: {locks}). They keep their holders, but clients that wait \
                 or observe with a watch get an error, so `etcdctl lock` and `etcdctl elect` exit"
            ));
        }
        if read_write_locks > 0 {
            let text = format!(
                "{keys} include read-write locks (keys: {read_write_locks}). These queue by mod revision, so a \
                 waiter gets the lock while its holder still has it. Stop their clients"
            );
            self.risk(LOCKS, &text);
        }
    }

    fn check_archive(&mut self, part: &Part<'_>, source: &Conditions, target: &Conditions) {
        let (_, to) = part.names();
        let home = part.home.conditions.filter(|_| part.home.cell != part.target.cell);
        let remedy = home.and_then(|home| misplaced_archive(&home.archive, part.target.cell, &target.archive));
        let remedy =
            remedy.or_else(|| target.archive.is_empty().then(|| format!("start the nodes of {to} with --archive")));
        if let Some(remedy) = remedy.filter(|_| !source.archive.is_empty()) {
            self.risk(ARCHIVE, &format!("the keys would no longer be archived; {remedy}"));
        }
    }

    fn check_limits(&mut self, part: &Part<'_>, source: &Settings, target: &Settings) {
        let (from, to) = part.names();
        let lower = |flag: &str, before: u64, after: u64| {
            (after < before).then(|| format!("--{flag} is {before} in the cell {from}, but only {after} in {to}"))
        };
        if let Some(text) = lower("max-txn-ops", source.txn_ops_max, target.txn_ops_max) {
            self.warn(&text);
        }
        let largest = part.contents.largest_bytes;
        match lower("max-request-bytes", source.request_bytes_max, target.request_bytes_max) {
            Some(text) if largest > 0 && largest + TXN_EXTRA_BYTES > target.request_bytes_max => {
                self.risk(LIMITS, &format!("{text}, so a key of {largest} bytes couldn't be written again. Raise it"));
            }
            Some(text) => self.warn(&text),
            None => {}
        }
    }

    fn check_audit(&mut self, part: &Part<'_>, source: &Settings, target: &Settings) {
        let (from, to) = part.names();
        let lost = if source.has_audit_log && !target.has_audit_log {
            "calls"
        } else if loses_keys(part.range, &source.audited_writes, &target.audited_writes) {
            "writes"
        } else if loses_keys(part.range, &source.audited_reads, &target.audited_reads) {
            "reads"
        } else {
            return;
        };
        let text =
            format!("the cell {from} audits {lost} of these keys, but {to} doesn't. Give it the same --audit flags");
        self.risk(AUDIT, &text);
    }

    fn risk(&mut self, name: &'static str, text: &str) {
        if self.accepted.iter().any(|accepted| accepted == name) {
            return self.add(format!("Accepted risk: {text}."));
        }
        self.risks.insert(name);
        self.add(format!("Risk: {text}, or accept that with --accept={name}."));
    }

    fn warn(&mut self, text: &str) {
        self.add(format!("Warning: {text}."));
    }

    fn add(&mut self, line: String) {
        if !self.lines.contains(&line) {
            self.lines.push(line);
        }
    }
}

impl Part<'_> {
    fn names(&self) -> (&str, &str) {
        (&self.source.cell.name, &self.target.cell.name)
    }
}

/// Whether a key of `range` is in `before`, but not in `after`.
fn loses_keys(range: &KeyRange, before: &[Span], after: &[Span]) -> bool {
    let moved = Span::from(range);
    let kept: Vec<_> = after.iter().map(KeyRange::from).collect();
    before.iter().any(|span| {
        let start = span.start.clone().max(moved.start.clone());
        let end = [&span.end, &moved.end].into_iter().filter(|end| !end.is_empty()).min().cloned().unwrap_or_default();
        let common = KeyRange::from(&Span { start, end });
        !common.is_empty() && (kept.is_empty() || !Scope::new(&kept).covers(&common))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_moved_keys_must_stay_audited() {
        let spans = |prefixes: &[&'static str]| -> Vec<Span> {
            prefixes.iter().map(|prefix| (&KeyRange::prefixed((*prefix).into())).into()).collect()
        };
        for (before, after, is_lost) in [
            (&[""][..], &[][..], true),
            (&[""], &["m"], false),
            (&[""], &["m1"], true),
            (&["m1", "x"], &["m1"], false),
            (&["a", "x"], &[], false),
        ] {
            let moved = KeyRange::prefixed("m".into());
            assert_eq!(loses_keys(&moved, &spans(before), &spans(after)), is_lost, "{before:?} to {after:?}");
        }
    }
}
