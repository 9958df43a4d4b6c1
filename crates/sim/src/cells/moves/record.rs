//! The oracle's record of the moves, which says whose events are a key's history at each revision.

use std::collections::BTreeMap;
use std::sync::Arc;

use tailwater_api::cells::{RangeMove, range_move::Phase};
use tailwater_api::mvccpb::KeyValue;
use tailwater_model::{CellTable, Fact, KeyRange};

use super::MovesReport;
use crate::cells::layout::{self, Groups, Layout};
use crate::cells::{CellsReport, World};
use crate::violation::{Checked, Guarantee, check};

#[derive(Default)]
pub(in crate::cells) struct Record {
    /// The owners before the first move.
    layout: Layout,
    /// The newest table that any member has applied.
    pub(in crate::cells) table: Option<Arc<CellTable>>,
    /// The last known state of each move, by its ID.
    moves: BTreeMap<u64, RangeMove>,
    /// Oldest first.
    pub(in crate::cells) switches: Vec<Switch>,
    /// The highest revision that any cell has compacted.
    compacted: i64,
    repairs: [u64; 4],
    pub(in crate::cells) partial_frames: u64,
    pub(in crate::cells) outdated_tables: u64,
    pub(in crate::cells) early_home_states: u64,
    /// The rolled-back cell whose contacts are being delayed.
    pub(in crate::cells) rolled_back: Option<usize>,
}

#[derive(Clone, Debug)]
pub(in crate::cells) struct Switch {
    pub(in crate::cells) range: KeyRange,
    pub(in crate::cells) source: usize,
    pub(in crate::cells) target: usize,
    /// The revision from which the target owns the range.
    pub(in crate::cells) boundary: i64,
}

impl Switch {
    /// Whether one of `groups` has moved. A move never splits a group.
    pub(in crate::cells) fn affects(&self, groups: &Groups) -> bool {
        groups.clone().any(|group| self.range.contains(&layout::key(group, "")))
    }

    /// Checks the target's keys against the source's last ones.
    pub(in crate::cells) fn check_copy(&self, old: &[KeyValue], new: &[KeyValue]) -> Checked {
        let is_moved = |old: &KeyValue, new: &KeyValue| {
            new.mod_revision > old.mod_revision && *old == KeyValue { mod_revision: old.mod_revision, ..new.clone() }
        };
        let same = old.iter().zip(new).take_while(|(old, new)| is_moved(old, new)).count();
        check(same == old.len() && same == new.len(), Guarantee::Durable, || {
            let brief = |kvs: &[KeyValue]| {
                kvs.get(same).map(|kv| KeyValue { value: kv.value.slice(..kv.value.len().min(20)), ..kv.clone() })
            };
            format!("the switch at {} turned {:?} into {:?}", self.boundary, brief(old), brief(new))
        })
    }
}

impl Record {
    pub(in crate::cells) fn new(layout: Layout) -> Self {
        Self { layout, ..Self::default() }
    }

    /// Returns the cell that owns `key` at `revision`.
    pub(in crate::cells) fn owner(&self, key: &[u8], revision: i64) -> usize {
        let last = self.switches.iter().rfind(|switch| switch.boundary <= revision && switch.range.contains(key));
        last.map_or_else(|| layout::group_of(key).map_or(0, |group| self.layout.owner(group)), |switch| switch.target)
    }

    /// Returns the revision below which the history of `groups` may count as compacted.
    pub(super) fn history_from(&self, groups: &Groups) -> i64 {
        let moved = self.switches.iter().filter(|switch| switch.affects(groups));
        moved.map(|switch| switch.boundary).fold(self.compacted, i64::max)
    }

    /// Checks an acknowledged request to cancel the move `id`. The ID 0 means that no move was open.
    pub(super) fn check_cancelled(&self, id: u64) -> Checked {
        let phase = self.moves.get(&id).map(RangeMove::phase);
        check(id == 0 || phase == Some(Phase::Cancelled), Guarantee::Durable, || {
            format!("move {id} is {phase:?} after it was cancelled")
        })
    }

    pub(super) fn report(&self, cells: CellsReport) -> MovesReport {
        MovesReport {
            cells,
            switches: self.switches.len() as u64,
            thaws: self.moves.values().map(|it| u64::from(it.thaws)).sum(),
            cancels: self.moves.values().filter(|it| it.phase() == Phase::Cancelled).count() as u64,
            repairs: self.repairs,
            partial_frames: self.partial_frames,
            outdated_tables: self.outdated_tables,
            early_home_states: self.early_home_states,
        }
    }

    /// Returns whether the table is newer than all earlier ones.
    fn note_table(&mut self, table: &Arc<CellTable>) -> bool {
        if table.is_detached() || self.table.as_ref().is_some_and(|known| known.generation() >= table.generation()) {
            return false;
        }
        let repaired = self.table.replace(table.clone()).filter(|it| it.message().version != table.message().version);
        if let Some(open) = repaired.as_ref().and_then(|before| before.open_move()) {
            self.repairs[open.phase as usize] += 1;
        }
        let Some((open, told)) = table.open_move().zip(table.message().moving.clone()) else { return true };
        let before = self.moves.insert(open.id, told);
        if open.phase == Phase::Moved && before.is_none_or(|before| before.phase() != Phase::Moved) {
            self.switches.push(Switch {
                range: open.range.clone(),
                source: open.source.0,
                target: open.target.0,
                boundary: table.last_moved_at().0,
            });
        }
        true
    }
}

impl World {
    /// Records a member's current facts.
    pub(in crate::cells) fn observe_facts(self: &Arc<Self>, facts: &[Fact]) {
        for fact in facts {
            if let Fact::Alarms(alarms) = fact {
                self.judge(check(alarms.is_empty(), Guarantee::Live, || format!("a move has raised {alarms:?}")));
            }
            let record = &mut self.oracle.lock().moves;
            match fact {
                Fact::Compacted(revision) => record.compacted = record.compacted.max(revision.0),
                Fact::Cells(table) if record.note_table(table) => {
                    let message = table.message();
                    self.trace(|| {
                        format!("step {}, last boundary {}: {:?}", message.step, table.last_moved_at(), message.moving)
                    });
                    if let Some(open) = &message.moving {
                        self.follow_step_with_fault(open);
                    }
                }
                _ => {}
            }
        }
    }

    /// Returns the newest table that any member has applied.
    pub(in crate::cells) fn newest_table(&self) -> Arc<CellTable> {
        self.oracle.lock().moves.table.clone().expect("the cells have been added")
    }

    /// Checks a client's answer that `groups` have no history at `revision`.
    pub(in crate::cells) fn told_compacted(&self, groups: &Groups, revision: i64) {
        let first = self.oracle.lock().moves.history_from(groups);
        self.judge(check(!self.has_moves() || revision < first, Guarantee::Resumable, || {
            format!("revision {revision} of {groups:?} counts as compacted, but their history begins at {first}")
        }));
    }
}
