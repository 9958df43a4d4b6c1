//! The steps of a move that change the table of cells. Only the home applies them, and the other cells get the result
//! with the home state.
//!
//! ```text
//! COPYING ⇄ FROZEN → MOVED → ended
//!    └─────────┴→ CANCELLED → ended
//! ```
//!
//! Each step names the table that it was made for, so a delayed step from a former leader has no effect.

use bytes::Bytes;
use tailwater_api::cells::range_move::Phase;
use tailwater_api::cells::{CopyReport, RangeMove, Switch, Table, move_step::Change};
use tailwater_api::errors::MOVE_UNDER_WAY;
use tailwater_api::tenants::{Quota, QuotasRequest, quotas_request};
use tailwater_model::{CellTable, KeyRange, OpenMove, Revision, Slot};

use super::{checked_table, refused};
use crate::ApplyError;
use crate::machine::{Machine, TENANTS_LEVEL};

/// This many failed switches cancel the move, so that the range isn't paused again and again.
const THAWS_MAX: u32 = 3;

impl Machine {
    pub(super) fn move_step(&mut self, step: u64, change: Change, quotas: Vec<Quota>) -> Result<(), ApplyError> {
        let table = self.table().filter(|table| !table.is_detached()).cloned().ok_or_else(outdated)?;
        let change = match change {
            Change::Carry(carry) => return self.carry(&table, carry),
            _ if step != table.message().step => return Err(outdated()),
            Change::Seal(floor) => return self.seal(&table, Revision(floor), quotas),
            Change::Sweep(_) => return self.sweep(&table),
            change if self.is_home() => change,
            _ => return Err(outdated()),
        };
        let next = match (change, table.open_move()) {
            (Change::Begin(_), Some(_)) => return Err(refused(MOVE_UNDER_WAY)),
            (Change::Begin(planned), None) => begun(&table, planned)?,
            (Change::Switch(reports), Some(open)) => self.switched(&table, open, reports)?,
            (change, Some(open)) => advanced(&table, open, change)?,
            (_, None) => return Err(outdated()),
        };
        self.set_table(checked_table(Table { step: step + 1, ..next })?);
        Ok(())
    }

    /// Returns the table in which the target owns the range. This is the commit point of a move.
    fn switched(&self, table: &CellTable, open: &OpenMove, reports: Switch) -> Result<Table, ApplyError> {
        let (source, target) = reports.source.zip(reports.target).ok_or_else(outdated)?;
        let are_final = is_current(table, &source) && is_current(table, &target) && target.is_sealed;
        if open.phase != Phase::Frozen || !are_final || target.revision < source.revision {
            return Err(outdated());
        }
        if source.digest != target.digest {
            return Err(refused("the two cells have different keys"));
        }
        let boundary = self.checked(Revision(target.revision))?.max(self.state.revision).next();
        let mut next = table.with_moved(&open.range, open.target, boundary);
        next.moving.get_or_insert_default().set_phase(Phase::Moved);
        Ok(next)
    }

    /// Whether this cell has `key` only as a copy, because the key is moving or has just moved.
    pub(in crate::machine) fn is_foreign(&self, key: &[u8]) -> bool {
        let Some(cells) = &self.cells.membership else { return false };
        cells.table.open_move().is_some_and(|open| cells.slot == Some(open.other()) && open.range.contains(key))
    }

    /// Rejects a change to the quota of keys that are moving, because the target might not get it.
    pub(super) fn check_not_moving(
        &self,
        table: &CellTable,
        prefix: &Bytes,
        request: &QuotasRequest,
    ) -> Result<(), ApplyError> {
        let is_set = matches!(request.change, Some(quotas_request::Change::Set(_)));
        let is_affected = !prefix.is_empty() && (is_set || self.level >= TENANTS_LEVEL);
        let (key, range_end) = KeyRange::prefixed(prefix.clone()).to_etcd();
        let is_moving = table.open_move().is_some_and(|open| !open.is_decided() && open.overlaps(&key, &range_end));
        if is_affected && is_moving { Err(refused(MOVE_UNDER_WAY)) } else { Ok(()) }
    }
}

fn begun(table: &CellTable, planned: RangeMove) -> Result<Table, ApplyError> {
    let RangeMove { span, source, target, .. } = planned;
    let moving = Some(RangeMove { id: table.message().step + 1, span, source, target, ..RangeMove::default() });
    let next = checked_table(Table { moving, ..table.message().clone() })?;
    let open = next.open_move().ok_or_else(outdated)?;
    let (key, range_end) = open.range.to_etcd();
    if table.owners(&key, &range_end).sole() != Some(open.source) || table[open.target].is_removed {
        return Err(outdated());
    }
    // Check now that the table after the switch will be valid.
    checked_table(table.with_moved(&open.range, open.target, Revision(0)))?;
    Ok(next.message().clone())
}

/// Returns the table after a step that leaves the range with its owner.
fn advanced(table: &CellTable, open: &OpenMove, change: Change) -> Result<Table, ApplyError> {
    let mut next = table.message().clone();
    let moving = next.moving.get_or_insert_default();
    match change {
        Change::Freeze(_) if open.phase == Phase::Copying => moving.set_phase(Phase::Frozen),
        Change::Thaw(reason) if open.phase == Phase::Frozen => {
            moving.thaws += 1;
            if moving.thaws < THAWS_MAX {
                moving.set_phase(Phase::Copying);
                moving.reason = reason;
            } else {
                moving.set_phase(Phase::Cancelled);
                moving.reason = format!("the switch failed {THAWS_MAX} times, the last time because {reason}");
            }
        }
        Change::Cancel(reason) if !open.is_decided() => {
            moving.set_phase(Phase::Cancelled);
            moving.reason = reason;
        }
        Change::Release(_) if open.is_held => moving.is_held = false,
        Change::End(swept) if open.is_decided() && is_current(table, &swept) && swept.keys == 0 => {
            next.last_move = next.moving.take();
        }
        _ => return Err(outdated()),
    }
    Ok(next)
}

/// Whether a report covers the whole range, and was made in the table's current step.
fn is_current(table: &CellTable, report: &CopyReport) -> bool {
    report.step == table.message().step && report.rest.is_none()
}

/// Returns the open move if this cell, in slot `own`, has a copy of its range that it doesn't own.
pub(super) fn copied_by(table: &CellTable, own: Option<Slot>) -> Result<&OpenMove, ApplyError> {
    table.open_move().filter(|open| own == Some(open.other())).ok_or_else(outdated)
}

pub(super) fn outdated() -> ApplyError {
    refused("the table of cells has changed in the meantime")
}
