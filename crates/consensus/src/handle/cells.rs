//! What a leader does in a cluster of several cells: the home gives its word, and every other cell asks for it.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tailwater_api::cells::{
    LeaderRequest, LeaderResponse, Step, Word, WordRequest, leader_request::Request, step::Change,
};
use tailwater_api::write::command::Command;
use tailwater_model::{CellTable, Position, Slot};
use tailwater_state::machine::CELLS_LEVEL;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::Consensus;
use crate::plane::{self, Plane};
use crate::replica::question::Question;
use crate::{ApplyError, ProposeError};

/// How often a leader asks the home for its word. The keys of an expired lease outlive it by about this long.
const LISTEN_INTERVAL: Duration = Duration::from_millis(200);
const OTHER_HOME: &str = "the home was restored or emptied without this cell, and has another table; copy this cell's \
                          keys with `tailwater make-mirror`, or restore all cells together";

/// Runs a function when it is dropped, so also when a future is cancelled.
struct Finally<F: Fn()>(F);

impl<F: Fn()> Drop for Finally<F> {
    fn drop(&mut self) {
        self.0();
    }
}

impl Consensus {
    /// Returns a channel with the table of cells. It is `None` in a cell that stands alone.
    #[must_use]
    pub fn table(&self) -> watch::Receiver<Option<Arc<CellTable>>> {
        self.shared.cells.table.subscribe()
    }

    /// Whether this cell stands alone or is the home of several. Only such a cell keeps leases and starts compactions.
    #[must_use]
    pub fn is_home(&self) -> bool {
        let table = self.shared.cells.table.borrow();
        table.as_ref().is_none_or(|table| table.slot_of(self.shared.config.cluster_id) == Some(Slot::HOME))
    }

    /// Sets the way to the home's leader.
    pub fn connect_home(&self, home: Arc<dyn Plane>) {
        *self.shared.cells.home.lock() = Some(home);
    }

    /// Applies the home's word again and again, whenever this member leads another cell. Runs until dropped.
    pub async fn listen_to_home(&self) {
        let mut last_failure = None;
        loop {
            sleep(LISTEN_INTERVAL).await;
            if self.is_home() || self.shared.status.lock().leader != self.member_id() {
                continue;
            }
            let heard = self.hear_home(Vec::new()).await;
            let failure = heard.as_ref().err().map(std::mem::discriminant);
            match heard {
                _ if failure == last_failure => {}
                Ok(_) => tracing::info!("the home cell answers again"),
                Err(error) => tracing::warn!(%error, "the home cell is unreachable: leases and compactions wait"),
            }
            last_failure = failure;
        }
    }

    /// See [`plane::Request::Cells`].
    pub(crate) async fn ask_cells(&self, request: LeaderRequest) -> Result<LeaderResponse, ProposeError> {
        Ok(match request.request.ok_or(ApplyError::OtherCell)? {
            Request::Word(request) => LeaderResponse { word: Some(self.word(request).await?), position: 0 },
            Request::Hear(hear) => LeaderResponse { word: None, position: self.hear_home(hear.leases).await?.0 },
        })
    }

    /// Checks what only the leader knows, before a step is proposed.
    pub(super) async fn admit_step(&self, step: &Step) -> Result<(), ProposeError> {
        if matches!(step.change, Some(Change::Init(_) | Change::Join(_))) {
            self.check_no_archive().await?;
        }
        self.reach_level(CELLS_LEVEL, "cells").await
    }

    async fn word(&self, request: WordRequest) -> Result<Word, ProposeError> {
        self.barrier().await?;
        let (word, moved) = self.ask_apply(|reply| Question::Word(request, reply)).await??;
        for cell in moved {
            self.step(Change::Locate(cell)).await?;
        }
        Ok(word)
    }

    /// Applies a word that the home gives after this call began, and opens those of `leases` that exist. Concurrent
    /// callers share one word. Returns a position at which the cell has it.
    async fn hear_home(&self, leases: Vec<i64>) -> Result<Position, ProposeError> {
        let cells = &self.shared.cells;
        let ticket = {
            let mut wanted = cells.wanted.lock();
            let ticket = cells.next_ticket.fetch_add(1, Ordering::Relaxed);
            wanted.insert(ticket, leases);
            ticket
        };
        let _wanted = Finally(|| drop(cells.wanted.lock().remove(&ticket)));
        let hearing = async {
            let mut served = cells.served.lock().await;
            if served.0 <= ticket {
                let (below, leases) = {
                    let wanted = cells.wanted.lock();
                    let unserved = wanted.range(served.0..).flat_map(|(_, leases)| leases).copied().collect();
                    (cells.next_ticket.load(Ordering::Relaxed), unserved)
                };
                *served = (below, self.fetch_word(leases).await?);
            }
            Ok(served.1)
        };
        timeout(self.shared.config.request_timeout, hearing).await.unwrap_or(Err(ProposeError::Timeout))
    }

    async fn fetch_word(&self, mut leases: Vec<i64>) -> Result<Position, ProposeError> {
        let position = self.barrier().await?;
        let Some(request) = self.ask_apply(Question::WordRequest).await? else { return Ok(position) };
        leases.sort_unstable();
        leases.dedup();
        let request = LeaderRequest { request: Some(Request::Word(WordRequest { leases, ..request })) };
        let home = self.shared.cells.home.lock().clone().ok_or(ProposeError::Timeout)?;
        // The home's errors must not be taken for this cell's, or callers would look for another leader here.
        let answer = home
            .ask_leader(plane::Request::Cells(request.into()))
            .await
            .and_then(Box::<LeaderResponse>::try_from)
            .inspect_err(|error| tracing::debug!(%error, "the home cell didn't answer"));
        let word = answer.ok().and_then(|answer| answer.word).ok_or(ProposeError::Timeout)?;
        if self.is_from_another_home(&word) {
            return Err(ApplyError::TableRefused(OTHER_HOME.into()).into());
        }
        if self.is_news(&word) { self.step(Change::Hear(word)).await } else { Ok(Position(self.shared.applied.get())) }
    }

    /// Whether this cell was added to another table than the word's. Such a word would hide or delete its keys. The
    /// leader checks this, and not the apply machine, so that members of all releases apply an entry alike.
    fn is_from_another_home(&self, word: &Word) -> bool {
        let table = self.shared.cells.table.borrow();
        let added = table.as_ref().filter(|table| table.slot_of(self.shared.config.cluster_id).is_some());
        added.zip(word.table.as_ref()).is_some_and(|(own, told)| own.message().secret != told.secret)
    }

    /// Whether applying a word would change more than the position heard.
    fn is_news(&self, word: &Word) -> bool {
        let Some(table) = self.shared.cells.table.borrow().clone() else { return false };
        let has_changes =
            word.auth.is_some() || word.all.is_some() || !word.ended.is_empty() || !word.opened.is_empty();
        let is_added = table.slot_of(self.shared.config.cluster_id).is_some();
        word.table.as_ref() != Some(table.message())
            || is_added && (has_changes || word.compacted > self.events.state().compacted.0)
    }

    async fn step(&self, change: Change) -> Result<Position, ProposeError> {
        Ok(self.propose(Command::Cells(Box::new(Step { change: Some(change) }))).await?.position)
    }
}
