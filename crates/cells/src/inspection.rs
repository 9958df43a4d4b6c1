//! Collects the status of all cells before a repair.

use std::collections::BTreeMap;

use futures_util::future::{join_all, try_join_all};
use tailwater_api::cells::{Cell, Inspect, Inspected, Links, leader_request::Request, step::Change};
use tailwater_model::{CellTable, Slot};
use tailwater_plane::{Proposal, ProposeError};

use crate::{Coordinator, command, refused};

/// The status of all cells at one moment.
pub(crate) struct Inspection {
    /// The newest table of cells that any cell has stored.
    pub(crate) table: CellTable,
    /// The response from each cell's peer URLs. It may come from a different cluster.
    pub(crate) answers: BTreeMap<Slot, Inspected>,
}

pub(crate) fn table_of(answer: &Inspected) -> Option<CellTable> {
    CellTable::new(answer.contact.as_ref()?.table.clone()?).ok()
}

pub(crate) fn revision_of(answer: &Inspected) -> i64 {
    answer.contact.as_ref().map_or(0, |contact| contact.revision)
}

/// Whether the response comes from the cell that `table` lists in `slot`.
pub(crate) fn is_cell(answer: &Inspected, table: &CellTable, slot: Slot) -> bool {
    table_of(answer).is_some_and(|its| !its.is_detached() && its.agrees(table, slot))
}

impl Inspection {
    /// Returns a cell's response, if that cell is serving.
    pub(crate) fn healthy(&self, slot: Slot) -> Option<&Inspected> {
        self.answers.get(&slot).filter(|answer| is_cell(answer, &self.table, slot))
    }

    pub(crate) fn all_healthy(&self) -> impl Iterator<Item = (Slot, &Inspected)> {
        self.table.all().iter().filter_map(|slot| Some((slot, self.healthy(slot)?)))
    }

    /// The highest revision that is known to have been used.
    pub(crate) fn revision(&self) -> i64 {
        self.answers.values().map(revision_of).fold(self.table.message().version, i64::max)
    }

    pub(crate) fn require(&self, slot: Slot, remedy: &str) -> Result<&Inspected, ProposeError> {
        self.healthy(slot).ok_or_else(|| refused(format!("the cell {} isn't serving; {remedy}", self.table[slot].name)))
    }
}

impl Coordinator {
    /// Reports this cell's status to the leader that is running a repair.
    pub(crate) async fn inspect(&self, request: Inspect) -> Result<Inspected, ProposeError> {
        self.once_confirmed(self.barrier()).await?;
        if request.upgrade {
            self.reach_repairs().await?;
        }
        let has_called_back = match &request.call_back {
            Some(cell) => self.ask_cell(cell, Request::Links(Links::default())).await.is_ok(),
            None => false,
        };
        let inspected = self.read_machine(|machine| machine.inspect(request)).await?;
        Ok(Inspected { has_called_back, archive: self.archive_url(), absent: self.absent_members(), ..inspected })
    }

    pub(crate) async fn inspection(&self, mut table: CellTable) -> Result<Inspection, ProposeError> {
        loop {
            let cells = table.all().iter().filter(|slot| !table[*slot].peer_urls.is_empty());
            let asked = cells.map(async |slot| (slot, self.try_inspect(&table[slot], Inspect::default()).await));
            let mut answers = BTreeMap::new();
            for (slot, answer) in join_all(asked).await {
                answers.extend(answer?.map(|answer| (slot, answer)));
            }
            let is_later =
                |its: &CellTable| !its.is_detached() && its.id() == table.id() && its.generation() > table.generation();
            match answers.values().filter_map(table_of).find(is_later) {
                Some(later) => table = later,
                None => return Ok(Inspection { table, answers }),
            }
        }
    }

    /// Returns `None` if the cell's leader can't be reached.
    async fn try_inspect(&self, cell: &Cell, request: Inspect) -> Result<Option<Inspected>, ProposeError> {
        match self.ask_cell(cell, Request::Inspect(request)).await {
            Ok(response) => Ok(response.inspected),
            Err(error @ ProposeError::Refused(_)) => Err(from_cell(cell, error)),
            Err(_) => Ok(None),
        }
    }

    pub(crate) async fn inspect_cell(&self, cell: &Cell, request: Inspect) -> Result<Inspected, ProposeError> {
        self.try_inspect(cell, request).await?.ok_or_else(|| unreachable(cell))
    }

    pub(crate) async fn upgrade_cells(&self, cells: Vec<&Cell>) -> Result<(), ProposeError> {
        let request = Inspect { upgrade: true, ..Inspect::default() };
        let asked: Vec<_> = cells.into_iter().map(|cell| self.inspect_cell(cell, request.clone())).collect();
        try_join_all(asked).await.map(drop)
    }

    /// Proposes a repair step in the given cell, which may be this one.
    pub(crate) async fn step_at(&self, cell: &Cell, change: Change) -> Result<(), ProposeError> {
        let leader = self.dial(cell).ok_or(ProposeError::Timeout)?;
        leader.propose(Proposal::internal(command(change))).await.map(drop).map_err(|error| from_cell(cell, error))
    }
}

pub(crate) fn unreachable(cell: &Cell) -> ProposeError {
    refused(format!(
        "no leader of cell {} can be reached at its peer URLs {}; check `tailwater member list` there, the firewall \
         and the peer certificates",
        cell.name,
        cell.peer_urls.join(",")
    ))
}

/// Converts an error from another cell. Callers must not mistake it for a local error, or they would start looking for
/// this cell's new leader.
pub(crate) fn from_cell(cell: &Cell, error: ProposeError) -> ProposeError {
    match error {
        ProposeError::Refused(reason) => refused(format!("cell {}: {reason}", cell.name)),
        _ => ProposeError::Timeout,
    }
}
