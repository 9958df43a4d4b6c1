//! The status of a move of keys between two cells.

use serde::{Deserialize, Serialize};
use tailwater_api::cells::range_move::Phase;
use tailwater_api::cells::{ConsultResponse, MoveProgress, Table};
use tailwater_model::KeyRange;

use super::Range;

/// The move that is under way. It is part of its target's status.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MoveStatus {
    pub(crate) from: String,
    pub(crate) to: String,
    /// `None` if the caller may not see keys.
    pub(crate) range: Option<Range>,
    /// "copying", "frozen", "moved" or "cancelled".
    pub(crate) phase: String,
    /// The keys to copy or, once the move is decided, to delete. Both numbers are 0 if they aren't known.
    pub(crate) keys: u64,
    pub(crate) keys_done: u64,
    /// How long the range was frozen the last time.
    pub(crate) pause_ms: u64,
    /// Why the move is delayed or was cancelled. Empty if the caller may not see keys, because it may contain some.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) reason: String,
    /// What an operator must do before the move can go on.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub problem: String,
}

impl MoveStatus {
    /// Describes the open move of `table`. `told` has the cells' answers by slot, and is empty if they weren't asked.
    pub fn of(table: &Table, told: &[Option<ConsultResponse>]) -> Option<Self> {
        let open = table.moving.as_ref()?;
        let name = |slot: u32| Some(table.cells.get(slot as usize)?.name.clone());
        let from = name(open.source)?;
        let to = name(open.target)?;
        let home = told.first().and_then(Option::as_ref);
        let progress = home.and_then(|home| home.links.as_ref()?.progress.clone()).filter(|it| it.id == open.id);
        let MoveProgress { keys, done, pause_ms, problem: delay, .. } = progress.unwrap_or_default();
        let is_down =
            |slot: u32| told.get(slot as usize).is_some_and(|it| !it.as_ref().is_some_and(|it| it.has_leader));
        let problem = match open.phase() {
            Phase::Moved if open.is_held => held(&to, &from),
            _ if open.is_held => held(&from, &to),
            Phase::Frozen if is_down(0) => {
                "nobody serves these keys until the home cell has a leader; start its members, or run `tailwater cells \
                 replace` if they are lost"
                    .to_owned()
            }
            // This node may not have heard of the freeze.
            _ if is_down(0) => {
                "the home cell drives the move, but has no leader, so the keys may be paused; start its members, or run \
                 `tailwater cells replace` if they are lost"
                    .to_owned()
            }
            Phase::Moved if is_down(open.target) => ownerless(&to, &from),
            Phase::Cancelled if is_down(open.source) => ownerless(&from, &to),
            Phase::Moved if is_down(open.source) => unswept(&from),
            Phase::Cancelled if is_down(open.target) => unswept(&to),
            _ => String::new(),
        };
        let reason = match open.phase() {
            Phase::Cancelled if delay.is_empty() || !problem.is_empty() => open.reason.clone(),
            // The problem already says why the move waits. For a held move, the home's last delay is out of date too.
            _ if !delay.is_empty() && problem.is_empty() => format!("delayed: {delay}"),
            Phase::Copying | Phase::Frozen if open.thaws > 0 => format!("the last switch failed: {}", open.reason),
            _ => String::new(),
        };
        let (start, end) = KeyRange::from(open.span.as_ref()?).to_etcd();
        Some(Self {
            from,
            to,
            range: Some(Range::new(&start, &end)),
            phase: open.phase().as_str_name().to_lowercase(),
            keys,
            keys_done: done.min(keys),
            pause_ms,
            reason,
            problem,
        })
    }

    /// Describes the move in one line, without a full stop.
    pub fn summary(&self) -> String {
        let keys = self.range.as_ref().map_or_else(|| "keys".to_owned(), Range::words);
        format!("Move of {keys} from {} to {}: {}", self.from, self.to, self.progress())
    }

    /// Says how far the move has come.
    pub(crate) fn progress(&self) -> String {
        let Self { from, to, keys, keys_done, pause_ms, reason, .. } = self;
        let count = if *keys > 0 { format!(", {keys_done} of {keys} keys") } else { String::new() };
        let pause = if *pause_ms > 0 { format!(" after a pause of {pause_ms} ms") } else { String::new() };
        let phase = match &*self.phase {
            "copying" => format!("copying{count}"),
            "frozen" => "paused for the switch".to_owned(),
            "moved" if self.problem.is_empty() => format!("switched{pause}; deleting the copy in {from}{count}"),
            "moved" => "switched".to_owned(),
            "cancelled" if self.problem.is_empty() => format!("cancelled; deleting the copy in {to}"),
            other => other.to_owned(),
        };
        if reason.is_empty() { phase } else { format!("{phase} ({reason})") }
    }

    /// Removes what a caller that may not read keys must not see.
    pub(crate) fn hide_keys(&mut self) {
        self.range = None;
        self.reason.clear();
    }
}

fn held(owner: &str, other: &str) -> String {
    format!(
        "the cell {owner} was replaced, so {other} keeps its copy of the moving keys, which may have writes that \
         {owner} lacks; save them with `tailwater snapshot save --without {owner}` if you need them, and then run \
         `tailwater cells move --accept-loss`, which deletes that copy"
    )
}

fn ownerless(owner: &str, other: &str) -> String {
    format!(
        "the cell {owner} owns the moving keys, but isn't serving, so {other} keeps its copy; start {owner} or, if it \
         is lost, run `tailwater cells replace`"
    )
}

fn unswept(other: &str) -> String {
    format!(
        "the cell {other} must delete its copy of the keys, but isn't serving; start it or, if it is lost, run \
         `tailwater cells replace` or `tailwater cells remove`"
    )
}

#[cfg(test)]
mod tests {
    use tailwater_api::cells::{Cell, Links, RangeMove, Span};

    use super::*;

    fn table(phase: Phase, is_held: bool) -> Table {
        let span = Some(Span { start: "/a/".into(), end: "/a0".into() });
        let moving = Some(RangeMove { id: 7, span, target: 1, phase: phase.into(), is_held, ..RangeMove::default() });
        let cells = ["home", "x"].map(|name| Cell { name: name.into(), ..Cell::default() }).to_vec();
        Table { cells, moving, ..Table::default() }
    }

    fn home(move_id: u64) -> [Option<ConsultResponse>; 1] {
        let progress = Some(MoveProgress { id: move_id, keys: 9, done: 4, pause_ms: 0, problem: "no /a/".into() });
        let links = Some(Links { progress, ..Links::default() });
        [Some(ConsultResponse { has_leader: true, links, ..ConsultResponse::default() })]
    }

    #[test]
    fn progress_is_shown_only_for_the_open_move_and_can_hide_its_keys() {
        let of = |move_id| MoveStatus::of(&table(Phase::Copying, false), &home(move_id)).expect("a move is open");
        assert_eq!(of(3).summary(), "Move of /a/* from home to x: copying");
        let mut status = of(7);
        assert_eq!(status.summary(), "Move of /a/* from home to x: copying, 4 of 9 keys (delayed: no /a/)");
        status.hide_keys();
        assert_eq!(status.summary(), "Move of keys from home to x: copying, 4 of 9 keys");
    }

    #[test]
    fn a_move_that_needs_an_operator_names_the_remedy() {
        let problem = |table: Table, told: &[_]| MoveStatus::of(&table, told).expect("a move is open").problem;
        assert_eq!(problem(table(Phase::Frozen, false), &home(7)), "");
        assert_eq!(problem(table(Phase::Frozen, false), &[]), "");
        assert!(problem(table(Phase::Frozen, false), &[None]).contains("until the home cell has a leader"));
        assert!(problem(table(Phase::Moved, true), &[]).starts_with("the cell x was replaced, so home keeps"));
        assert!(problem(table(Phase::Cancelled, true), &[]).starts_with("the cell home was replaced, so x keeps"));
    }
}
