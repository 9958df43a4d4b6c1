//! Faults in the mover's requests to other cells. A request may be slow, a step may arrive again much later, and a
//! carry may be wrong. None of that may harm the keys.

use std::sync::Arc;

use tailwater_api::cells::{MoveRequest, MoveStep, Step, move_request::Task, move_step::Change, step};
use tailwater_api::write::command::Command;
use tailwater_plane::{Plane as _, Proposal};
use tokio::time::sleep;

use crate::cells::World;
use crate::cells::plane::SimPlane;

impl World {
    /// Delays or changes a request that is about to be sent through `plane`.
    pub(in crate::cells) async fn disturb(self: &Arc<Self>, plane: &SimPlane, request: &mut MoveRequest) {
        let Some(moves) = self.moves.as_ref().filter(|_| self.is_stormy()) else { return };
        if let Some(Task::Propose(step)) = &mut request.task {
            if self.chance(300) {
                self.repeat_later(plane.clone(), step.clone());
            }
            if let Some(Change::Carry(carry)) = &mut step.change
                && self.chance(100)
            {
                self.trace(|| "a carry is wrong".to_owned());
                match carry.kvs.iter_mut().find(|kv| kv.version > 1) {
                    Some(kv) => kv.version -= 1,
                    None => drop(carry.kvs.pop()),
                }
            }
        }
        sleep(self.millis(0, moves.delay_max)).await;
    }

    /// Proposes the step without the leader's checks, as if it had been held up after them.
    fn repeat_later(&self, plane: SimPlane, step: MoveStep) {
        let delay = self.millis(0, [60, 1000][self.index(2)]);
        let command = Command::Cells(Box::new(Step { change: Some(step::Change::Moving(step)) }));
        self.executor.spawn(None, async move {
            sleep(delay).await;
            plane.propose(Proposal::internal(command)).await.ok();
        });
    }
}
