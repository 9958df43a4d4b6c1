//! The home state: the home cell's leader serves it, and every other cell's leader polls for it.

use std::sync::atomic::Ordering;
use std::time::Duration;

use tailwater_api::cells::{
    Cell, HomeState, HomeStateRequest, LeaderRequest, LeaderResponse, Order, leader_request::Request, step::Change,
};
use tailwater_model::{CellTable, Position, Slot};
use tailwater_plane::ProposeError;
use tailwater_state::ApplyError;
use tailwater_state::machine::{Machine, ORDER_LEVEL};
use tokio::time::{sleep, timeout};

use crate::{Coordinator, Finally, ORDER_FEATURE};

/// How often a leader polls for the home state. The keys of an expired lease outlive the lease by about this long.
const LISTEN_INTERVAL: Duration = Duration::from_millis(200);
const OTHER_HOME: &str = "a different cluster is responding at the home cell's address; see `tailwater cells show`";

impl Coordinator {
    /// Periodically fetches and applies the home state while this member leads a cell other than the home cell. Runs
    /// until dropped.
    pub async fn listen_to_home(&self) {
        let mut last_failure = None;
        drop(self.table_changes().wait_for(Option::is_some).await);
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

    /// Returns the home state that another cell asks for.
    pub(crate) async fn home_state(&self, request: HomeStateRequest) -> Result<HomeState, ProposeError> {
        self.barrier().await?;
        let (home_state, moved) = self.read_machine(move |machine| machine.home_state(&request)).await??;
        for cell in moved {
            self.step(Change::Locate(cell)).await?;
        }
        Ok(home_state)
    }

    /// Like [`Coordinator::hear_home`], for a call that waits. A call without `leases` may be a revocation, which
    /// counts as a write in each cell that deletes keys for it.
    pub(crate) async fn hear_for_client(&self, leases: Vec<i64>) -> Result<Position, ProposeError> {
        let may_revoke = leases.is_empty();
        let position = self.hear_home(leases).await?;
        if may_revoke {
            self.await_applied_noted().await?;
        }
        Ok(position)
    }

    /// Applies a home state that was read after this call began, and copies any of `leases` that exist. Concurrent
    /// callers share one request. Returns a position at which the cell has applied that state.
    pub(crate) async fn hear_home(&self, leases: Vec<i64>) -> Result<Position, ProposeError> {
        let cells = &self.work;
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
                *served = (below, self.fetch_home_state(leases).await?);
            }
            Ok(served.1)
        };
        timeout(self.config().request_timeout, hearing).await.unwrap_or(Err(ProposeError::Timeout))
    }

    async fn fetch_home_state(&self, mut leases: Vec<i64>) -> Result<Position, ProposeError> {
        let position = self.barrier().await?;
        let Some(request) = self.read_machine(Machine::home_state_request).await? else { return Ok(position) };
        leases.sort_unstable();
        leases.dedup();
        let table = self.current_table().ok_or(ProposeError::Timeout)?;
        let home = self.home().ok_or(ProposeError::Timeout)?;
        let remembered = self.last_point(&table[Slot::HOME], request.remembered);
        let request = HomeStateRequest { leases: leases.clone(), remembered, ..request };
        let request = LeaderRequest { request: Some(Request::HomeState(request)) };
        let answer = tokio::select! {
            biased;
            answer = home.ask_leader(tailwater_plane::Request::Cells(request.into())) => answer,
            // All other callers wait for this request, and the former home may never answer it.
            () = self.home_replaced(&table[Slot::HOME]) => return Box::pin(self.fetch_home_state(leases)).await,
        };
        // Callers must not mistake the home cell's errors for local ones, or they would start looking for this cell's
        // new leader.
        let answer = answer
            .and_then(Box::<LeaderResponse>::try_from)
            .inspect_err(|error| tracing::debug!(%error, "the home cell didn't answer"));
        let mut home_state = answer.ok().and_then(|answer| answer.home_state).ok_or(ProposeError::Timeout)?;
        // A cell with a member of 0.6.0 keeps the default order, and still follows the home state.
        if let Some(table) = home_state.table.as_mut().filter(|table| table.order() != Order::RealTime)
            && self.check_level(ORDER_LEVEL, ORDER_FEATURE).is_err()
        {
            table.set_order(Order::RealTime);
        }
        if self.is_from_another_home(&home_state) {
            return Err(ApplyError::TableRefused(OTHER_HOME.into()).into());
        }
        if !self.is_news(&home_state) {
            return Ok(self.status().applied);
        }
        // The home state raises the revision. A cell that was rolled back would then answer reads at a revision whose
        // writes it has lost.
        self.once_confirmed(self.step(Change::Hear(home_state))).await
    }

    /// Resolves once the table names another home cell than `home`, or other addresses for it.
    async fn home_replaced(&self, home: &Cell) {
        let is_other = |now: &Cell| (now.cluster_id, &now.peer_urls) != (home.cluster_id, &home.peer_urls);
        let mut tables = self.table_changes();
        drop(tables.wait_for(|table| table.as_ref().is_none_or(|table| is_other(&table[Slot::HOME]))).await);
    }

    /// Whether the home state's table differs from the one that this cell was added to. Applying that state would hide
    /// or delete this cell's keys. The state machine checks this too, but only at format level 8 and above.
    fn is_from_another_home(&self, home_state: &HomeState) -> bool {
        let told = home_state.table.clone().and_then(|told| CellTable::new(told).ok());
        self.attached().zip(told).is_some_and(|((own, slot), told)| !own.continues_with(&told, slot))
    }

    /// Whether applying this home state would change anything besides the home cell's recorded position.
    fn is_news(&self, home_state: &HomeState) -> bool {
        let Some(table) = self.current_table() else { return false };
        let has_changes = home_state.auth.is_some()
            || home_state.all.is_some()
            || !home_state.ended.is_empty()
            || !home_state.opened.is_empty();
        let is_added = table.slot_of(self.config().cluster_id).is_some();
        home_state.table.as_ref() != Some(table.message())
            || is_added && (has_changes || home_state.compacted > self.log_state().compacted.0)
    }
}
