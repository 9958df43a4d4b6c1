//! The requests that the home's leader makes for a move. `move_tasks.rs` has the other side.

use tailwater_api::cells::{CopyReport, Measure, MoveRequest, MoveResponse, MoveStep, Span};
use tailwater_api::cells::{leader_request::Request, move_request::Task, move_step::Change, step};
use tailwater_model::{CellTable, KeyRange, Slot};
use tailwater_plane::ProposeError;

use crate::inspection::{from_cell, unreachable};
use crate::{Coordinator, refused};

/// How often compactions may restart the report on a range that changes.
const RESTARTS_MAX: u32 = 10;

/// Why a request failed.
pub(crate) enum Failure {
    /// Trying again may help.
    Transient(ProposeError),
    /// A cell can't take part in the move.
    Obstacle(String),
}

impl Failure {
    pub(crate) fn outrun_by_compactions() -> Self {
        Self::Obstacle("compactions keep dropping changes that the move needs; keep a few minutes of history".into())
    }
}

impl From<ProposeError> for Failure {
    fn from(error: ProposeError) -> Self {
        Self::Transient(error)
    }
}

impl From<Failure> for ProposeError {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::Transient(error) => error,
            Failure::Obstacle(reason) => refused(reason),
        }
    }
}

impl Coordinator {
    /// Has a cell's leader propose a carry, a seal or a sweep.
    pub(crate) async fn step_move_at(
        &self,
        table: &CellTable,
        slot: Slot,
        change: Change,
    ) -> Result<MoveResponse, Failure> {
        self.ask_task(table, slot, Some(Task::Propose(step_for(table, change)))).await
    }

    /// Seals the target's copy, and gives it the quotas of the source's report.
    pub(crate) async fn seal(&self, table: &CellTable, target: Slot, source: &CopyReport) -> Result<(), Failure> {
        let seal = MoveStep { quotas: source.quotas.clone(), ..step_for(table, Change::Seal(source.revision)) };
        self.ask_task(table, target, Some(Task::Propose(seal))).await.map(drop)
    }

    /// Proposes a step in the home. It is refused unless the home still has `table`.
    pub(crate) async fn step_move(&self, table: &CellTable, change: Change) -> Result<(), ProposeError> {
        self.step(step::Change::Moving(step_for(table, change))).await.map(drop)
    }

    /// Returns a cell's complete and current report on a range. `base` is an earlier one.
    pub(crate) async fn measure(
        &self,
        table: &CellTable,
        slot: Slot,
        range: &KeyRange,
        mut base: Option<CopyReport>,
    ) -> Result<CopyReport, Failure> {
        let mut restarts = 0;
        while restarts < RESTARTS_MAX {
            let reached = base.as_ref().and_then(|base| base.rest.clone());
            let task = Task::Measure(Measure { span: Some(Span::from(range)), base, moves_quotas: true });
            let report = self.ask_task(table, slot, Some(task)).await?.report.unwrap_or_default();
            if report.rest.is_none() {
                return Ok(report);
            }
            restarts += u32::from(report.rest <= reached);
            base = Some(report);
        }
        Err(Failure::outrun_by_compactions())
    }

    /// Sends a task to a cell's leader. Without a task, the cell only confirms that it has `table`.
    pub(crate) async fn ask_task(
        &self,
        table: &CellTable,
        slot: Slot,
        task: Option<Task>,
    ) -> Result<MoveResponse, Failure> {
        let request = MoveRequest { step: table.message().step, version: table.message().version, task };
        let cell = &table[slot];
        let answer = if slot == Slot::HOME {
            Box::pin(self.do_move_task(request)).await
        } else {
            self.ask_cell(cell, Request::Moving(request)).await.map(|response| response.moving.unwrap_or_default())
        };
        let response = answer.map_err(|error| match error {
            ProposeError::Refused(_) => from_cell(cell, error),
            _ if slot == Slot::HOME => error,
            _ => unreachable(cell),
        })?;
        if response.obstacle.is_empty() {
            Ok(response)
        } else {
            Err(Failure::Obstacle(format!("cell {}: {}", cell.name, response.obstacle)))
        }
    }
}

fn step_for(table: &CellTable, change: Change) -> MoveStep {
    MoveStep { step: table.message().step, change: Some(change), quotas: Vec::new() }
}
