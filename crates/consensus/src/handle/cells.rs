//! The host's entry points for a cluster of several cells. [`Cells`] does the work.

use std::net::IpAddr;
use std::sync::Arc;

use tailwater_api::cells::{Cell, Settings};
use tailwater_model::{CellTable, Slot, Slots};
use tailwater_plane::Plane;
use tokio::sync::watch;

use super::Consensus;
use crate::cells::Cells;
use crate::replica::cells::Host;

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

    /// Sets the function that connects to the leader of any cell, and the settings that the plan of a move compares.
    /// Only the first call has an effect. The caller must then run [`Consensus::contact_cells`].
    pub fn connect_cells(
        &self,
        settings: Option<Settings>,
        dial: impl Fn(&Cell) -> Arc<dyn Plane> + Send + Sync + 'static,
    ) {
        self.shared.cells.host.get_or_init(|| Host { dial: Box::new(dial), settings });
    }

    /// Periodically fetches and applies the home state while this member leads a cell other than the home cell. Runs
    /// until dropped.
    pub async fn listen_to_home(&self) {
        self.cells().listen_to_home().await;
    }

    /// Contacts the other cells periodically while this member is the leader. The home's leader also drives moves.
    /// Runs until dropped.
    pub async fn contact_cells(&self) {
        self.cells().contact_cells().await;
    }

    /// Makes this member's writes follow real time across cells, unless the table of cells chooses the weaker order.
    /// Call this before the member takes writes, and run the returned future until it takes no more, because they wait
    /// for it. A member that never calls this behaves like one of release 0.6.0.
    pub fn keep_order(&self) -> impl Future<Output = ()> + Send + use<> {
        self.shared.cells.order.start();
        let cells = self.cells();
        async move { cells.exchange_bounds().await }
    }

    /// Returns the cells that this member doesn't wait for as the leader, although the table asks for real-time order.
    #[must_use]
    pub fn unordered_cells(&self) -> Slots {
        self.shared.cells.order.unordered()
    }

    /// Records a call from a node whose release doesn't support moves.
    pub fn note_older_node(&self, address: IpAddr) {
        self.cells().note_older_node(address);
    }

    pub(super) fn cells(&self) -> Cells {
        Cells::of(self)
    }
}
