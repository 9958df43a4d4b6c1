//! Routing while keys move between cells.
//!
//! A cell refuses calls for a range that is frozen or has moved. Such calls wait for the next table, and one task asks
//! the home for it, so the load on the cells doesn't grow with the number of waiting calls.

use std::sync::Arc;
use std::time::Duration;

use http::HeaderMap;
use tailwater_api::cells::ConsultRequest;
use tailwater_model::{CellTable, Slot, Slots};
use tailwater_rpc::status::{Code, Fault};
use tokio::time::{sleep, timeout};

use super::client::RETRY_PAUSE;
use super::{Cells, Client, Routes};

/// How often the home is asked for its table while a range is frozen.
const FROZEN_POLL: Duration = Duration::from_millis(10);
/// How long a call waits for a frozen range. This covers an election in the home.
const FROZEN_WITHIN: Duration = Duration::from_secs(5);
const STILL_FROZEN: &str = "tailwater: a move between cells has paused this request until the home cell has a leader; \
                            see `tailwater cells show`";

impl Cells {
    /// Asks the home for its table after a refusal, and for as long as a range is frozen. Runs until dropped.
    pub(super) async fn follow_moves(&self) {
        loop {
            if self.routes().is_none_or(|routes| routes.table.frozen().is_none()) {
                self.shared.refused.notified().await;
            }
            if let Some(routes) = self.current_routes() {
                let client = Client::new(routes, &HeaderMap::new(), None).patient(true);
                client.consult_in_reach(Slots::of(Slot::HOME), &ConsultRequest::default()).await;
            }
            sleep(FROZEN_POLL).await;
        }
    }

    /// Fails unless this node can route calls to the cell `name`. A move only uses peer URLs, so it would succeed even if
    /// no client could reach the keys afterwards.
    pub(crate) async fn check_routes_to(&self, name: &str) -> Result<(), Fault> {
        let Some(routes) = self.current_routes() else { return Ok(()) };
        let Ok(slot) = routes.table.named(name) else { return Ok(()) };
        let client = Client::new(routes, &HeaderMap::new(), None).patient(true);
        let answers = client.consult_in_reach(Slots::of(slot), &ConsultRequest::default()).await;
        if answers.iter().all(|(_, answer)| answer.is_ok()) {
            return Ok(());
        }
        let text = format!(
            "tailwater: the home cell can't reach the cell {name} at its client URLs; check the \
             --advertise-client-urls of its nodes, the firewall and the certificates. If it has just started, try \
             again"
        );
        Err(Fault::Other(Code::FailedPrecondition, text))
    }
}

impl Routes {
    /// Returns the routes with which to repeat a call that a cell has refused for its keys.
    pub(super) async fn after_refusal(self: Arc<Self>) -> Result<Arc<Self>, Fault> {
        let is_frozen = self.table.frozen().is_some();
        let mut tables = self.cells.shared.tables.subscribe();
        self.cells.shared.refused.notify_one();
        let newer = async {
            loop {
                match self.cells.routes() {
                    Some(routes) if routes.table.generation() != self.table.generation() => return routes,
                    // This can't fail, because `self` holds the sender.
                    _ => tables.changed().await.ok(),
                };
            }
        };
        match timeout(if is_frozen { FROZEN_WITHIN } else { RETRY_PAUSE }, newer).await {
            Ok(routes) => return Ok(routes),
            Err(_) if is_frozen => return Err(Fault::Other(Code::Unavailable, STILL_FROZEN.into())),
            // The cell hasn't heard of the move's last step yet.
            Err(_) if self.table.open_move().is_some() => {}
            Err(_) => Client::new(self.clone(), &HeaderMap::new(), None).refresh().await,
        }
        Ok(self.cells.routes().unwrap_or_else(|| self.clone()))
    }
}

impl Client {
    /// Switches to the newest table if keys have moved. A watch stream outlives the steps of a move.
    pub(in crate::route) fn follow_moves(&mut self) {
        if let Some(newest) = self.routes.cells.routes().filter(|newest| newest.table.has_moves()) {
            self.routes = newest;
        }
    }

    /// Whether this node now knows that a range, given as etcd's `key` and `range_end`, is frozen or has another owner
    /// than in this client's table.
    pub(in crate::route) fn is_moving(&self, key: &[u8], range_end: &[u8]) -> bool {
        self.routes.cells.routes().is_some_and(|newest| {
            newest.table.frozen().is_some_and(|open| open.overlaps(key, range_end))
                || newest.table.moved_at(key, range_end) > self.table().moved_at(key, range_end)
        })
    }

    /// Waits for the end of a freeze.
    pub(in crate::route) async fn await_next_table(self) -> Result<(), Fault> {
        self.routes.after_refusal().await.map(drop)
    }

    /// Records that a cell has ended a watch stream because of its keys, so the client is about to watch them again.
    pub(in crate::route) fn note_refusal(&self) {
        self.routes.cells.shared.refused.notify_one();
    }
}

/// Whether `next` has the same cells at the same addresses as `known`, and only differs by the steps of moves.
pub(super) fn is_step(known: &CellTable, next: &CellTable) -> bool {
    let urls = |table: &CellTable| table.cells().iter().map(|cell| cell.peer_urls.clone()).collect::<Vec<_>>();
    known.lacks_steps_of(next) && urls(known) == urls(next)
}
