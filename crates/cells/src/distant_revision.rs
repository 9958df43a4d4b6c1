//! Raises a new cell to the revision of a cluster that is further ahead than one command may jump. A restore with
//! `--bump-revision` can leave a cluster there.
//!
//! The limit is part of apply, so the leader of the new cell proposes several commands that every release accepts.

use tailwater_api::cells::{Attach, Contact, Inspect, Join, Point, Step, Table, step::Change};
use tailwater_model::Revision;
use tailwater_plane::ProposeError;
use tailwater_state::machine::FLOOR_STEP_MAX;

use crate::{Coordinator, refused};

/// No cell is raised to a higher revision, so that a faulty node still can't exhaust the revision numbers.
const TARGET_MAX: i64 = 1 << 53;

impl Coordinator {
    /// If `step` makes this cell part of a cluster, raises the revision until that cluster's is within reach.
    pub(crate) async fn approach_revision(&self, step: &Step) -> Result<(), ProposeError> {
        match &step.change {
            Some(Change::Join(join)) if self.attached().is_none() || self.is_home() => {
                // A cell may join any number of times until it is added.
                for revision in self.steps_to(join.revision) {
                    self.step(Change::Join(Join { revision, ..join.clone() })).await?;
                }
                Ok(())
            }
            Some(Change::Attach(Attach { table: Some(table), history, .. })) => {
                self.approach_table(table, *history).await
            }
            _ => Ok(()),
        }
    }

    async fn approach_table(&self, table: &Table, history: u64) -> Result<(), ProposeError> {
        let cluster_id = self.config().cluster_id;
        let Some(own) = table.cells.iter().find(|cell| cell.cluster_id == cluster_id) else { return Ok(()) };
        let steps = self.steps_to(own.since);
        if steps.is_empty() || history != self.log_state().history.0 {
            return Ok(());
        }
        let planned = Inspect { planned: Some(table.clone()), ..Inspect::default() };
        if !self.read_machine(move |machine| machine.inspect(planned)).await?.rejection.is_empty() {
            // Apply refuses the step, and gives the reason.
            return Ok(());
        }
        if self.current_table().is_none() {
            // The revisions of a standalone cell can't jump. Detach it, as any contact from its new cluster would.
            let point = Point { cluster_id, since: own.since, ..Point::default() };
            let table = Table { secret: Default::default(), ..table.clone() };
            self.step(Change::Meet(Contact { point: Some(point), table: Some(table), ..Contact::default() })).await?;
        }
        for floor in steps {
            self.raise_revision(Revision(floor)).await?;
        }
        Ok(())
    }

    /// Returns the revisions to pass on the way to `target`. There are none if one command can reach it.
    fn steps_to(&self, target: i64) -> Vec<i64> {
        let current = self.log_state().revision.0;
        let steps = (1..).map(|count| current.saturating_add(count * FLOOR_STEP_MAX));
        steps.take_while(|step| *step < target && target <= TARGET_MAX).collect()
    }
}

/// Fails if a new cell would raise a running cluster from `current` to `next` by more than one command may jump. Only
/// new cells are raised in steps, because a cluster would keep such long revisions for good.
pub(crate) fn check_within_reach(current: i64, next: i64) -> Result<(), ProposeError> {
    if next - current > FLOOR_STEP_MAX {
        return Err(refused(format!(
            "the new cell would raise the cluster's revision from {current} to {next}, which is too far; restore the \
             cell without --bump-revision, or use an empty cluster"
        )));
    }
    Ok(())
}
