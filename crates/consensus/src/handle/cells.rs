//! What the replica knows of a cluster of several cells, and what `tailwater_cells` needs to know of the replica.

use std::sync::Arc;
use std::time::Duration;

use tailwater_model::{CellTable, MemberId, Slot, Slots, Term};
use tailwater_plane::{Plane, ProposeError};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::Consensus;
use crate::{CellsState, ConsensusConfig};

/// The polling interval until the first round of contacts has finished. It applies both to a member's leadership check
/// and to waiting clients.
pub const UNCONFIRMED_PAUSE: Duration = Duration::from_millis(20);

impl Consensus {
    /// Returns a watch channel for the table of cells. The value is `None` in a standalone cell.
    #[must_use]
    pub fn table(&self) -> watch::Receiver<Option<Arc<CellTable>>> {
        self.shared.cells.table.subscribe()
    }

    /// Whether this cell is standalone or the home cell of a multi-cell cluster. Only such a cell manages leases and
    /// starts compactions.
    #[must_use]
    pub fn is_home(&self) -> bool {
        let table = self.shared.cells.table.borrow();
        table.as_ref().is_none_or(|table| table.slot_of(self.shared.config.cluster_id) == Some(Slot::HOME))
    }

    /// Returns the cells that this member doesn't wait for as the leader, although the table asks for real-time order.
    #[must_use]
    pub fn unordered_cells(&self) -> Slots {
        self.shared.cells.order.unordered()
    }

    /// Returns the state that the replica shares with the work on cells.
    #[must_use]
    pub fn cells(&self) -> &CellsState {
        &self.shared.cells
    }

    /// Returns the connection to the home cell's leader, if this cell is attached and isn't the home cell.
    #[must_use]
    pub fn home(&self) -> Option<Arc<dyn Plane>> {
        let table = self.cells().current_table().filter(|table| !table.is_detached() && !self.is_home())?;
        self.cells().dial(&table[Slot::HOME])
    }

    /// Whether the home cell didn't answer this leader's last contact.
    pub(super) fn is_home_silent(&self) -> bool {
        let Some(table) = self.cells().current_table() else { return false };
        self.cells().links.lock().silent.contains(&table[Slot::HOME].name)
    }

    /// Delays a client's call until the first round of contacts after a start or pause has finished. By then, a cell
    /// that was rolled back or replaced will have detached.
    ///
    /// # Errors
    /// Fails with `NoLeader`, before `call` has begun, if this member doesn't lead or the round takes too long.
    pub async fn once_confirmed<T>(
        &self,
        call: impl Future<Output = Result<T, ProposeError>>,
    ) -> Result<T, ProposeError> {
        let deadline = Instant::now() + self.config().request_timeout;
        while self.cells().is_unconfirmed() {
            if self.led_term().is_none() || Instant::now() > deadline {
                return Err(ProposeError::NoLeader);
            }
            sleep(UNCONFIRMED_PAUSE).await;
        }
        call.await
    }

    /// Returns the settings that this member was started with.
    #[must_use]
    pub fn config(&self) -> &ConsensusConfig {
        &self.shared.config
    }

    /// Returns the current leader, or 0 if none is known.
    #[must_use]
    pub fn leader(&self) -> MemberId {
        self.shared.status.lock().leader
    }

    /// Returns the current term, if this member leads in it.
    #[must_use]
    pub fn led_term(&self) -> Option<Term> {
        let status = self.shared.status.lock();
        (status.leader == self.member_id()).then_some(status.term)
    }

    /// Returns the number of bytes at which this member refuses writes, or 0 if it has no quota.
    #[must_use]
    pub fn quota_limit(&self) -> u64 {
        self.shared.quota.limit()
    }

    /// Whether the replica runs on its own threads. In a simulation, it doesn't.
    #[must_use]
    pub fn has_threads(&self) -> bool {
        self.threads.lock().is_some()
    }

    /// Returns the names of the members that this leader hasn't heard from for an election timeout.
    #[must_use]
    pub fn absent_members(&self) -> Vec<String> {
        let shared = &self.shared;
        let silent = shared.health.lock().as_ref().map(|health| health.silent_ticks.clone()).unwrap_or_default();
        let is_absent =
            |id| silent.iter().any(|(other, ticks)| *other == id && *ticks > shared.config.election_ticks as u64);
        shared
            .cell
            .lock()
            .members
            .iter()
            .filter(|member| is_absent(member.id))
            // A member that has never started has no name yet.
            .map(|member| if member.name.is_empty() { member.peer_urls.join(",") } else { member.name.clone() })
            .collect()
    }
}
