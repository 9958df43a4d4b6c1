//! The leader's side of `tailwater cells move`: its checks, its plan, and the step that begins or cancels a move.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use futures_util::future::{join, try_join_all};
use tailwater_api::cells::range_move::Phase;
use tailwater_api::cells::{Cell, MoveRequest, Prepare, RangeMove, Release, RepairRequest, RepairResponse, Span};
use tailwater_api::cells::{leader_request::Request, move_request::Task, move_step::Change};
use tailwater_api::errors::MOVE_UNDER_WAY;
use tailwater_model::{CellTable, KeyRange, OpenMove, Revision, Scope, Slot};
use tailwater_plane::ProposeError;
use tailwater_text::size;

use crate::move_risks::{self, Findings, Part, Side};
use crate::plan::{Repaired, allows, planned};
use crate::{Coordinator, refused};

/// What the move costs the clients of the moved keys.
const PRICE: [&str; 5] = [
    "Reads, writes and watches of these keys pause for the switch, which is given up if it takes over a second.",
    "Their history counts as compacted, so their watchers list them again.",
    "Each key gets a new mod revision, so a compare with an earlier one fails once, and their order is lost.",
    "A txn that writes must keep to the keys of one cell.",
    "Later snapshots have no history from before the move, for any key.",
];

impl Coordinator {
    /// Begins to move the first of `wanted.spans` that the cell `wanted.name` doesn't own yet.
    pub(crate) async fn begin_move(&self, request: &RepairRequest, table: &CellTable, wanted: &Cell) -> Repaired {
        self.check_home()?;
        let target = table.named(&wanted.name).map_err(refused)?;
        let ranges: Vec<_> = wanted.spans.iter().map(KeyRange::from).collect();
        if ranges.is_empty() || ranges.iter().any(|range| range.is_empty() || range.start().is_empty()) {
            return Err(refused("a range must have a first key, and end after it"));
        }
        let scope = Scope::new(&ranges);
        if let Some(open) = table.open_move() {
            if open.target != target || !scope.covers(&open.range) {
                return Err(refused(MOVE_UNDER_WAY));
            }
            if !request.dry_run && !request.accepted.is_empty() {
                self.note_accepted(request, open.id);
            }
            return self.resume_move(request, table, open).await;
        }
        let mut parts: Vec<_> = scope.spans().iter().flat_map(|range| table.split(range)).collect();
        parts.retain(|(owner, _)| *owner != target);
        let Some((source, first)) = parts.first() else { return Ok(planned([], false)) };
        CellTable::new(table.with_moved(first, target, Revision(0))).map_err(refused)?;

        let (plan, with_quotas) = self.check_parts(request, table, &parts, target).await?;
        if !allows(request, &plan)? {
            return Ok(plan);
        }
        let move_id = table.message().step + 1;
        self.note_accepted(request, move_id);
        let upgrade = |slot| {
            self.ask_task(
                table,
                slot,
                Some(Task::Prepare(Prepare { upgrade: true, has_quotas: with_quotas.contains(&slot) })),
            )
        };
        try_join_all(table.all().iter().map(upgrade)).await?;
        let number = |slot: Slot| u32::try_from(slot.0).expect("slots are small");
        let span = Some(Span::from(first));
        let begun = RangeMove { span, source: number(*source), target: number(target), ..RangeMove::default() };
        self.step_move(table, Change::Begin(begun)).await?;
        tracing::info!(keys = first.describe(), from = table[*source].name, to = wanted.name, "began a move");
        Ok(RepairResponse { move_id, ..plan })
    }

    /// Checks that all cells support moves, and that `parts` can leave their cells and fit into `target`. Returns the
    /// plan, and the cells that give or get a quota.
    async fn check_parts(
        &self,
        request: &RepairRequest,
        table: &CellTable,
        parts: &[(Slot, KeyRange)],
        target: Slot,
    ) -> Result<(RepairResponse, Vec<Slot>), ProposeError> {
        let prepare = |slot| self.ask_task(table, slot, Some(Task::Prepare(Prepare::default())));
        let prepared = try_join_all(table.all().iter().map(prepare)).await?;
        let prepared: BTreeMap<_, _> = table.all().iter().zip(prepared).collect();
        let side = |slot| Side { cell: &table[slot], conditions: prepared[&slot].conditions.as_ref() };
        let to = &table[target].name;
        let mut plan = Vec::new();
        let mut findings = Findings { accepted: request.accepted.clone(), ..Findings::default() };
        let mut needed = 0;
        let mut with_quotas = Vec::new();
        for (source, range) in parts {
            let report = self.measure(table, *source, range, None).await?;
            let contents = report.contents.unwrap_or_default();
            let part = Part { range, contents, source: side(*source), target: side(target), home: side(Slot::HOME) };
            findings.check(&part).map_err(refused)?;
            needed += report.bytes;
            plan.push(format!(
                "Move {} from the cell {} to the cell {to}. Keys: {}, with {}.",
                range.describe(),
                table[*source].name,
                report.keys,
                size::binary(report.bytes)
            ));
            for quota in &report.quotas {
                plan.push(format!("The quota of \"{}\" moves along.", tailwater_model::readable(&quota.prefix)));
            }
            if !report.quotas.is_empty() {
                with_quotas.extend([*source, target]);
            }
        }
        let is_behind = |slot: &&Slot| !side(**slot).conditions.is_some_and(|conditions| conditions.moves_quotas);
        if let Some(slot) = with_quotas.iter().find(is_behind) {
            return Err(refused(format!(
                "every member of the cell {} must be up and running a release that has {}",
                table[*slot].name,
                crate::move_tasks::MOVING_QUOTAS
            )));
        }
        if !with_quotas.is_empty() {
            plan.push("Cells that give or get a quota go to format level 12, which 0.6.0 can't open.".into());
        }
        if let Some(room) = prepared[&target].room.filter(|room| *room < needed) {
            return Err(refused(format!(
                "the keys need {}, but the cell {to} has room for {}; raise its --quota-backend-bytes, or compact",
                size::binary(needed),
                size::binary(room)
            )));
        }
        plan.extend(PRICE.map(str::to_owned));
        if !table.has_moves() {
            plan.push("All cells go to format level 10, which 0.2.0 and earlier releases can't open.".into());
        }
        plan.extend(findings.lines);
        let risks = findings.risks.into_iter().map(str::to_owned);
        Ok((RepairResponse { risks: risks.collect(), ..planned(plan, false) }, with_quotas))
    }

    fn note_accepted(&self, request: &RepairRequest, move_id: u64) {
        let accepts_locks = request.accepted.iter().any(|risk| risk == move_risks::LOCKS);
        self.work.breaks_locks.store(if accepts_locks { move_id } else { 0 }, Ordering::Relaxed);
    }

    /// Answers a repeated request for the move that is under way.
    async fn resume_move(&self, request: &RepairRequest, table: &CellTable, open: &OpenMove) -> Repaired {
        let keys = open.range.describe();
        let line = match open.phase {
            _ if open.is_held => return self.release_copy(request, table, open).await,
            Phase::Cancelled => format!("Wait for the end of the cancelled move of {keys}."),
            _ => format!("Wait for the move of {keys} to the cell {}, which is under way.", table[open.target].name),
        };
        Ok(RepairResponse { move_id: open.id, ..planned([line], false) })
    }

    /// Lets a held move delete the copy that it has kept.
    async fn release_copy(&self, request: &RepairRequest, table: &CellTable, open: &OpenMove) -> Repaired {
        let count = async |slot| match self.measure(table, slot, &open.range, None).await {
            Ok(report) => report.keys.to_string(),
            Err(_) => "unknown".to_owned(),
        };
        let (copied, owned) = join(count(open.other()), count(open.owner())).await;
        let other = &table[open.other()].name;
        let owner = &table[open.owner()].name;
        let lines = [
            format!(
                "Delete the copy of {} in the cell {other}. The cell {owner} was replaced, so that copy may have \
                 writes that it lacks.",
                open.range.describe()
            ),
            format!("Keys in that copy: {copied}. Keys of that range in the cell {owner}: {owned}."),
            format!(
                "To keep the copy's keys, first run `tailwater snapshot save FILE --without {owner}`, and put them \
                 back with `tailwater restore --snapshot FILE --prefix PREFIX`."
            ),
        ];
        let plan = RepairResponse { move_id: open.id, ..planned(lines, true) };
        if allows(request, &plan)? {
            self.step_move(table, Change::Release(Release {})).await?;
        }
        Ok(plan)
    }

    pub(crate) async fn cancel_move(&self, request: &RepairRequest, table: &CellTable) -> Repaired {
        self.check_home()?;
        let Some(open) = table.open_move() else { return Ok(planned([], false)) };
        let keys = open.range.describe();
        let source = &table[open.source].name;
        let target = &table[open.target].name;
        match open.phase {
            Phase::Cancelled => return self.resume_move(request, table, open).await,
            Phase::Moved => {
                return Err(refused(format!(
                    "it is too late to cancel, because the cell {target} already owns {keys}; when the move has \
                     ended, move them back with --to {source}. If {target} is lost, run `tailwater cells replace`"
                )));
            }
            Phase::Copying | Phase::Frozen => {}
        }
        let line = format!("Cancel the move of {keys}. The cell {source} keeps them, and {target} deletes its copy.");
        let plan = RepairResponse { move_id: open.id, ..planned([line], false) };
        if allows(request, &plan)? {
            self.step_move(table, Change::Cancel("`tailwater cells move --cancel` was run".into())).await?;
        }
        Ok(plan)
    }

    /// Fails if a cell that is about to be added can't reach the format level of moves.
    pub(crate) async fn check_supports_moves(&self, cell: &Cell) -> Result<(), ProposeError> {
        let request = MoveRequest { task: Some(Task::Prepare(Prepare::default())), ..MoveRequest::default() };
        match self.ask_cell(cell, Request::Moving(request)).await {
            Err(error @ ProposeError::Refused(_)) => Err(error),
            // The caller's other checks report a cell that can't be reached.
            _ => Ok(()),
        }
    }

    fn check_home(&self) -> Result<(), ProposeError> {
        if self.is_home() { Ok(()) } else { Err(refused("only the home cell moves keys")) }
    }
}
