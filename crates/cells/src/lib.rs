//! A leader's duties in a multi-cell cluster: the home cell serves the home state, and every other cell polls for it.
//! The submodules order writes between cells, repair cells and move keys. All of them reach the replica only through
//! the methods in `member.rs`.

mod bounds;
mod contact;
mod distant_revision;
mod inspection;
mod member;
mod move_calls;
mod move_lag;
mod move_plan;
mod move_risks;
mod move_tasks;
mod mover;
mod older_nodes;
mod order_change;
mod plan;
mod repair;
mod replace;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tailwater_api::cells::{
    LeaderRequest, LeaderResponse, Order, Step, Word, WordRequest, leader_request::Request, step::Change,
};
use tailwater_api::write::command::Command;
use tailwater_model::{CellTable, Position, Slot};
use tailwater_plane::{Plane, ProposeError};
use tailwater_state::ApplyError;
use tailwater_state::machine::{CELLS_LEVEL, MOVES_LEVEL, Machine, ORDER_LEVEL, REPAIRS_LEVEL};
use tokio::time::{sleep, timeout};

pub(crate) use self::member::Cells;

/// How often a leader polls for the home state. The keys of an expired lease outlive the lease by about this long.
const LISTEN_INTERVAL: Duration = Duration::from_millis(200);
const ORDER_FEATURE: &str = "`cells order`";
const OTHER_HOME: &str = "a different cluster is responding at the home cell's address; see `tailwater cells show`";

/// Runs a function on drop, including when a future is cancelled.
struct Finally<F: Fn()>(F);

impl<F: Fn()> Drop for Finally<F> {
    fn drop(&mut self) {
        self.0();
    }
}

impl Cells {
    /// Returns the connection to the home cell's leader, if this cell is attached and isn't the home cell.
    pub(crate) fn home(&self) -> Option<Arc<dyn Plane>> {
        let table = self.current_table().filter(|table| !table.is_detached() && !self.is_home())?;
        self.dial(&table[Slot::HOME])
    }

    fn current_table(&self) -> Option<Arc<CellTable>> {
        self.state().table.borrow().clone()
    }

    /// See [`crate::Consensus::listen_to_home`].
    pub(crate) async fn listen_to_home(&self) {
        let mut last_failure = None;
        drop(self.state().table.subscribe().wait_for(Option::is_some).await);
        loop {
            sleep(LISTEN_INTERVAL).await;
            if self.is_home() || !self.leads() {
                continue;
            }
            let heard = self.hear_home(Vec::new()).await;
            let failure = heard.as_ref().err().map(std::mem::discriminant);
            match heard {
                _ if failure == last_failure => {}
                Ok(_) => tracing::info!("the home cell is reachable again"),
                Err(error) => {
                    tracing::warn!(%error, "the home cell is unreachable: lease operations and compactions are delayed")
                }
            }
            last_failure = failure;
        }
    }

    /// See [`tailwater_plane::Request::Cells`].
    pub(crate) async fn ask_cells(&self, request: LeaderRequest) -> Result<LeaderResponse, ProposeError> {
        let mut response = LeaderResponse::default();
        match request.request.ok_or(ApplyError::OtherCell)? {
            Request::Word(request) => response.word = Some(self.word(request).await?),
            Request::Hear(hear) => response.position = self.hear_for_client(hear.leases).await?.0,
            Request::Bound(bound) => response.bound = Some(self.answer_bound(bound).await?),
            Request::Contact(contact) => response.contact = Some(self.answer_contact(contact).await?),
            Request::Inspect(request) => response.inspected = Some(Box::pin(self.inspect(request)).await?),
            Request::Repair(request) => response.repair = Some(Box::pin(self.repair(request)).await?),
            Request::Links(_) => response.links = Some(self.links()?),
            Request::Moving(request) => response.moving = Some(Box::pin(self.do_move_task(request)).await?),
        }
        Ok(response)
    }

    /// Raises the format level as far as a step requires, before the step is proposed. A cell whose table was created
    /// by an earlier release stays at its level until a step requires a higher one, so that its members can still roll
    /// back to that release.
    pub(crate) async fn admit_step(&self, step: &Step) -> Result<(), ProposeError> {
        let table = match &step.change {
            Some(Change::Hear(word)) => word.table.as_ref(),
            Some(Change::Meet(contact)) => contact.table.as_ref(),
            Some(Change::Install(install)) => install.table.as_ref(),
            Some(Change::Attach(attach)) => attach.table.as_ref(),
            _ => None,
        };
        if matches!(step.change, Some(Change::Order(_))) || table.is_some_and(|table| table.order() != Order::RealTime)
        {
            return self.reach_level(ORDER_LEVEL, ORDER_FEATURE).await;
        }
        if matches!(step.change, Some(Change::Moving(_))) || table.is_some_and(|table| table.step > 0) {
            return self.reach_moves().await;
        }
        let is_released = match &step.change {
            Some(Change::Init(_) | Change::Join(_)) => self.current_table().is_some(),
            Some(Change::Hear(word)) => word.table.as_ref().is_none_or(|table| table.version == 0),
            Some(Change::Add(_) | Change::Locate(_) | Change::Close(_)) => true,
            _ => false,
        };
        if is_released { self.reach_level(CELLS_LEVEL, "cells").await } else { self.reach_repairs().await }
    }

    async fn reach_repairs(&self) -> Result<(), ProposeError> {
        self.reach_level(REPAIRS_LEVEL, "`cells replace`").await
    }

    async fn reach_moves(&self) -> Result<(), ProposeError> {
        self.reach_level(MOVES_LEVEL, "`cells move`").await
    }

    async fn word(&self, request: WordRequest) -> Result<Word, ProposeError> {
        self.barrier().await?;
        let (word, moved) = self.read_machine(move |machine| machine.word(&request)).await??;
        for cell in moved {
            self.step(Change::Locate(cell)).await?;
        }
        Ok(word)
    }

    /// Like [`Cells::hear_home`], for a call that waits. A call without `leases` may be a revocation, which counts as
    /// a write in each cell that deletes keys for it.
    async fn hear_for_client(&self, leases: Vec<i64>) -> Result<Position, ProposeError> {
        let may_revoke = leases.is_empty();
        let position = self.hear_home(leases).await?;
        if may_revoke {
            self.await_applied_noted().await?;
        }
        Ok(position)
    }

    /// Applies a home state that was read after this call began, and copies any of `leases` that exist. Concurrent
    /// callers share one request. Returns a position at which the cell has applied that state.
    async fn hear_home(&self, leases: Vec<i64>) -> Result<Position, ProposeError> {
        let cells = self.state();
        let turn = {
            let mut wanted = cells.wanted.lock();
            let turn = cells.next_turn.fetch_add(1, Ordering::Relaxed);
            wanted.insert(turn, leases);
            turn
        };
        let _wanted = Finally(|| drop(cells.wanted.lock().remove(&turn)));
        let hearing = async {
            let mut served = cells.served.lock().await;
            if served.0 <= turn {
                let (below, leases) = {
                    let wanted = cells.wanted.lock();
                    let unserved = wanted.range(served.0..).flat_map(|(_, leases)| leases).copied().collect();
                    (cells.next_turn.load(Ordering::Relaxed), unserved)
                };
                *served = (below, self.fetch_word(leases).await?);
            }
            Ok(served.1)
        };
        timeout(self.config().request_timeout, hearing).await.unwrap_or(Err(ProposeError::Timeout))
    }

    async fn fetch_word(&self, mut leases: Vec<i64>) -> Result<Position, ProposeError> {
        let position = self.barrier().await?;
        let Some(request) = self.read_machine(Machine::word_request).await? else { return Ok(position) };
        leases.sort_unstable();
        leases.dedup();
        let (home, table) = self.home().zip(self.current_table()).ok_or(ProposeError::Timeout)?;
        let remembered = self.last_point(&table[Slot::HOME], request.remembered);
        let request = LeaderRequest { request: Some(Request::Word(WordRequest { leases, remembered, ..request })) };
        // Callers must not mistake the home cell's errors for local ones, or they would start looking for this cell's
        // new leader.
        let answer = home
            .ask_leader(tailwater_plane::Request::Cells(request.into()))
            .await
            .and_then(Box::<LeaderResponse>::try_from)
            .inspect_err(|error| tracing::debug!(%error, "the home cell didn't answer"));
        let mut word = answer.ok().and_then(|answer| answer.word).ok_or(ProposeError::Timeout)?;
        // A cell with a member of an earlier release keeps the default order, and still follows the home state.
        if let Some(table) = word.table.as_mut().filter(|table| table.order() != Order::RealTime)
            && self.check_level(ORDER_LEVEL, ORDER_FEATURE).is_err()
        {
            table.set_order(Order::RealTime);
        }
        if self.is_from_another_home(&word) {
            return Err(ApplyError::TableRefused(OTHER_HOME.into()).into());
        }
        if !self.is_news(&word) {
            return Ok(self.status().applied);
        }
        // The home state raises the revision. A cell that was rolled back would then answer reads at a revision whose
        // writes it has lost.
        self.once_confirmed(self.step(Change::Hear(word))).await
    }

    /// Whether the home state's table differs from the one that this cell was added to. Applying that state would hide
    /// or delete this cell's keys. The state machine checks this too, but only at format level 8 and above.
    fn is_from_another_home(&self, word: &Word) -> bool {
        let told = word.table.clone().and_then(|told| CellTable::new(told).ok());
        self.attached().zip(told).is_some_and(|((own, slot), told)| !own.continues_with(&told, slot))
    }

    /// Returns the table of cells and this cell's slot in it, if this cell has a slot.
    fn attached(&self) -> Option<(Arc<CellTable>, Slot)> {
        let table = self.current_table()?;
        table.slot_of(self.config().cluster_id).map(|slot| (table, slot))
    }

    /// Whether applying this home state would change anything besides the home cell's recorded position.
    fn is_news(&self, word: &Word) -> bool {
        let Some(table) = self.state().table.borrow().clone() else { return false };
        let has_changes =
            word.auth.is_some() || word.all.is_some() || !word.ended.is_empty() || !word.opened.is_empty();
        let is_added = table.slot_of(self.config().cluster_id).is_some();
        word.table.as_ref() != Some(table.message())
            || is_added && (has_changes || word.compacted > self.log_state().compacted.0)
    }
}

fn command(change: Change) -> Command {
    Command::Cells(Box::new(Step { change: Some(change) }))
}

fn refused(reason: impl Into<String>) -> ProposeError {
    ApplyError::TableRefused(reason.into()).into()
}
