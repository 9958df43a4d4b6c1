//! Contacts that reach a lost cell late, during a move. Random delays would produce these cases too rarely.

use std::sync::Arc;
use std::time::Duration;

use tailwater_api::cells::{Contact, HomeState, LeaderRequest, Point, leader_request};
use tailwater_consensus::Consensus;
use tailwater_model::{CellTable, Revision, Slot};
use tailwater_plane::{Plane as _, ProposeError, Request};
use tokio::time::sleep;

use super::{Accident, Operator};
use crate::cells::plane::SimPlane;
use crate::cells::{Done, World, insist};
use crate::violation::{Guarantee, check};

/// Longer than the interval at which a cell asks for the home state, and shorter than the timeout of a contact.
const CONTACT_DELAY: Duration = Duration::from_millis(450);
/// A cell would have applied a home state by then, even if it first had to raise its format level.
const APPLIED_WITHIN: Duration = Duration::from_millis(220);

impl Operator {
    /// Disturbs the first contacts of `cell`, which has just started. `before` is the table from before the move.
    pub(super) async fn contact_late(&self, accident: Accident, cell: usize, before: &CellTable) -> Done {
        match accident {
            _ if cell == 0 || !self.world.has_moves() => Some(()),
            Accident::Emptied => self.send_old_table(cell, before).await,
            // With the delays of a storm on top, the contacts would time out.
            Accident::RolledBack if !self.world.is_stormy() => {
                self.world.oracle.lock().moves.rolled_back = Some(cell);
                self.await_detached(cell).await?;
                self.world.oracle.lock().moves.rolled_back = None;
                Some(())
            }
            _ => Some(()),
        }
    }

    /// Delivers a contact that the home sent before the move. The emptied cell takes its table from the first contact.
    async fn send_old_table(&self, cell: usize, before: &CellTable) -> Done {
        let world = &self.world;
        let home = &before[Slot::HOME];
        let point = Point { cluster_id: home.cluster_id, since: home.since, ..Point::default() };
        let contact = Contact { point: Some(point), table: Some(before.without_secret()), ..Contact::default() };
        let request = Request::Cells(LeaderRequest { request: Some(leader_request::Request::Contact(contact)) }.into());
        let plane = SimPlane::new(world, world.any_member(0), cell);
        let send = async || plane.ask_leader(request.clone()).await.map_err(|error| error.to_string());
        insist(world, "an old contact", send).await?;

        let newest = world.newest_table();
        let mut tables = world.members(cell).into_iter().filter_map(|it| world.running(it)?.table().borrow().clone());
        let is_outdated = tables.any(|own| own[Slot(cell)].spans != newest[Slot(cell)].spans);
        world.oracle.lock().moves.outdated_tables += u64::from(is_outdated);
        Some(())
    }
}

impl World {
    /// Drops the contacts to a rolled-back cell and delays its own, so that the home state reaches it first.
    pub(in crate::cells) async fn delay_contact(&self, node: usize, to: usize) -> Result<(), ProposeError> {
        if self.oracle.lock().moves.rolled_back == Some(to) {
            return Err(ProposeError::Timeout);
        }
        if self.rolled_back_revision(node).is_some() {
            sleep(CONTACT_DELAY).await;
        }
        Ok(())
    }

    /// Checks that a home state doesn't raise the revision of a rolled-back cell before that cell has detached.
    pub(in crate::cells) fn check_home_state(self: Arc<Self>, node: usize, home_state: &HomeState) {
        let Some(before) = self.rolled_back_revision(node).filter(|own| own.0 < home_state.revision) else { return };
        let own = self.running(node).and_then(|member| member.table().borrow().clone());
        let is_news = own.is_some_and(|own| home_state.table.as_ref() != Some(own.message()));
        self.clone().executor.spawn(None, async move {
            sleep(APPLIED_WITHIN).await;
            let Some(after) = self.rolled_back_revision(node) else { return };
            self.oracle.lock().moves.early_home_states += u64::from(is_news);
            self.judge(check(after == before, Guarantee::Durable, || {
                format!("node {node} was rolled back to revision {before}, but would serve lists at {after}")
            }));
        });
    }

    /// Returns the revision of a member whose cell was rolled back and hasn't detached yet.
    fn rolled_back_revision(&self, node: usize) -> Option<Revision> {
        let cell = self.oracle.lock().moves.rolled_back?;
        let member = self.running(node).filter(|_| self.members(cell).contains(&node))?;
        let is_attached = member.table().borrow().as_ref().is_some_and(|table| !table.is_detached());
        is_attached.then(|| member.event_log().state().revision)
    }

    fn running(&self, node: usize) -> Option<Consensus> {
        self.nodes.lock()[node].consensus.clone()
    }
}
