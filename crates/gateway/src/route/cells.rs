//! Presents several cells as one endpoint. Each call goes to the cells that hold its keys, through one [`Forwarder`]
//! per cell. docs/internals/design/0018-cells.md explains the protocol.
//!
//! Every request carries a *floor*: the highest revision that this node has seen. The cell raises its revision to the
//! floor before it writes or reads. Invariants:
//!
//! * A request's floor is never below a revision that this node has already returned to a client.
//! * A response at revision R is sent only after all cells of its range have reached R.
//! * A revision that a client specifies becomes a floor only if some cell has reached it. So a client can't force the
//!   revision up.

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use http::HeaderMap;
use metrics::gauge;
use parking_lot::Mutex;
use tailwater_api::cells::{Cell, ConsultResponse, Table};
use tailwater_model::{CellTable, Slot};
use tailwater_rpc::routing_header::RoutingHeaders;
use tailwater_service::server::ApiServer;
use tailwater_service::server::cell::Seen;
use tailwater_tls::ClientTls;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::Forwarder;
use crate::metrics::{CELL_REVISION, CELL_UP};

mod calls;
mod client;
mod health;
mod list;
mod moves;
mod reply;
mod txn;

pub(super) use calls::is_misrouted;
pub(super) use client::Client;
pub(super) use reply::reply;

/// How often a node asks each cell for its revision.
const REFRESH_INTERVAL: Duration = Duration::from_millis(500);
/// How long a call waits for the first table of cells to arrive.
const TABLE_WITHIN: Duration = Duration::from_secs(3);
/// How often the revisions of idle cells are raised. This gives their watchers progress notifications, and tells the
/// home cell how far it can compact.
const CLOSING_INTERVAL: Duration = Duration::from_secs(5);

/// Routes a node's calls once the cluster has several cells, and adds no overhead until then. Clones share their state.
/// Keep one alive for as long as the node is serving.
#[derive(Clone)]
pub struct Cells {
    shared: Arc<Shared>,
}

/// A weak reference from a gateway's forwarder to the [`Cells`] that owns it.
pub(super) struct WeakCells(Weak<Shared>);

impl WeakCells {
    pub(super) fn upgrade(&self) -> Option<Cells> {
        Some(Cells { shared: self.0.upgrade()? })
    }
}

struct Shared {
    /// The cluster ID of this node's own cell, and the forwarder to its replicas.
    own: (u64, Forwarder),
    /// This node's replica, unless it is a gateway.
    here: Option<ApiServer>,
    seen: Arc<Seen>,
    routes: ArcSwapOption<Routes>,
    /// The most recent table from this node's own cell.
    followed: ArcSwapOption<CellTable>,
    /// This field's lock also serializes changes to `routes`.
    others: watch::Sender<Vec<(Cell, Forwarder)>>,
    /// Signals each new table. `others` doesn't signal the steps of a move.
    tables: watch::Sender<()>,
    /// Notified when a cell has refused a call for its keys, so that this node asks the home for its table.
    refused: Notify,
    /// Whether all reachable cells have reported their revision at least once.
    has_heard: AtomicBool,
    /// Whether auth is enabled, according to the latest report from a cell.
    has_auth: AtomicBool,
    /// What each cell reported in the last round, by slot. `None` if it didn't answer.
    told: Mutex<Vec<Option<ConsultResponse>>>,
    /// One bit per slot, set if the last request to that cell timed out.
    silent: AtomicU64,
    /// Memory held by lists that span several cells, in bytes.
    list_bytes: AtomicUsize,
}

/// One version of the table, with a forwarder for each cell.
pub(crate) struct Routes {
    cells: Cells,
    table: Arc<CellTable>,
    /// Indexed by slot.
    forwarders: Vec<Forwarder>,
    /// The slot of this node's own cell. `None` until that cell learns that it has been added, and again once it has
    /// been replaced.
    own: Option<Slot>,
    routing_headers: RoutingHeaders,
}

impl Cells {
    /// Routes the calls of a member or fanout, which learns the table from its tail. Only a fanout with prefixes has a
    /// `forwarder` already.
    pub(crate) fn beside(server: &ApiServer, forwarder: Option<Forwarder>, tls: Option<ClientTls>) -> Self {
        let forwarder = forwarder.unwrap_or_else(|| {
            let settings = (server.config().message_limit.clone(), server.config().election_timeout.clone());
            Forwarder::with(settings, tls, Arc::default(), server.token_uses().clone(), false)
        });
        forwarder.prefer(server.clone());
        Self::new((server.config().cluster_id, forwarder), Some(server.clone()))
    }

    /// Routes calls for a gateway. Its `forwarder` connects to the cell with the given cluster ID.
    /// Pass the table to [`Cells::try_follow`].
    ///
    /// # Panics
    /// If called twice for a forwarder.
    #[must_use]
    pub fn over(forwarder: &Forwarder, cluster_id: u64) -> Self {
        let cells = Self::new((cluster_id, forwarder.clone()), None);
        assert!(forwarder.shared.cells.set(cells.weak()).is_ok(), "the forwarder's cells are already set");
        cells
    }

    fn new(own: (u64, Forwarder), here: Option<ApiServer>) -> Self {
        let shared = Shared {
            own,
            seen: here.as_ref().map(|server| server.seen().clone()).unwrap_or_default(),
            here,
            routes: ArcSwapOption::empty(),
            followed: ArcSwapOption::empty(),
            others: watch::Sender::default(),
            tables: watch::Sender::default(),
            refused: Notify::new(),
            has_heard: AtomicBool::new(false),
            has_auth: AtomicBool::new(false),
            told: Mutex::default(),
            silent: AtomicU64::new(0),
            list_bytes: AtomicUsize::new(0),
        };
        Self { shared: Arc::new(shared) }
    }

    pub(crate) fn own_forwarder(&self) -> &Forwarder {
        &self.shared.own.1
    }

    fn weak(&self) -> WeakCells {
        WeakCells(Arc::downgrade(&self.shared))
    }

    /// Adopts the table of this node's own cell, unless another cell has reported a newer one.
    pub fn follow(&self, table: Option<Arc<CellTable>>) {
        self.shared.followed.store(table.clone());
        self.change(|known| match (known, table) {
            (Some(known), Some(table)) if known.message().secret == table.message().secret => {
                (table.generation() >= known.generation() && *table != *known).then_some(Some(table))
            }
            (None, None) => None,
            (_, table) => Some(table),
        });
    }

    /// Like [`Cells::follow`], but returns `false` and does nothing in two cases: this node's cell is detached, or that
    /// cell has lost its table and `table` lacks one of the known cells. The missing cell may still be running, with
    /// newer keys than the restored copy.
    #[must_use]
    pub fn try_follow(&self, table: Option<Arc<CellTable>>) -> bool {
        let continues = |known: &CellTable, table: &CellTable| {
            known.message().secret == table.message().secret
                || if known.id() == table.id() {
                    table.generation() >= known.generation()
                } else {
                    known.all().iter().all(|slot| table.slot_of(known[slot].cluster_id).is_some())
                }
        };
        let was_added = |routes: &Routes| routes.own.is_some() || routes.table.message().version > 0;
        let several = self.routes().filter(|routes| was_added(routes) && routes.table.has_several());
        let is_safe = table.as_ref().is_none_or(|table| !table.is_detached())
            && several.is_none_or(|routes| table.as_ref().is_some_and(|table| continues(&routes.table, table)));
        if is_safe {
            self.follow(table);
        }
        is_safe
    }

    /// Returns the other cells. The caller must keep their forwarders' replicas up to date ([`Forwarder::update`]).
    #[must_use]
    pub fn others(&self) -> watch::Receiver<Vec<(Cell, Forwarder)>> {
        self.shared.others.subscribe()
    }

    /// Keeps track of every cell's revision. Runs until dropped.
    pub async fn run(&self) {
        futures_util::future::join(self.poll_cells(), self.follow_moves()).await;
    }

    async fn poll_cells(&self) {
        let mut closed = Instant::now();
        loop {
            self.first_table().await;
            tokio::time::sleep(REFRESH_INTERVAL).await;
            let Some(routes) = self.current_routes() else { continue };
            let mut floor = 0;
            if closed.elapsed() >= CLOSING_INTERVAL {
                closed = Instant::now();
                floor = self.shared.seen.get().0;
            }
            let client = Client::new(routes.clone(), &HeaderMap::new(), None);
            let told = tokio::select! {
                biased;
                told = client.health(floor) => told,
                never = client.keep_refreshing() => match never {},
            };
            for (cell, told) in routes.table.cells().iter().zip(&told) {
                let is_up = f64::from(told.as_ref().is_some_and(|told| told.has_leader));
                // A removed cell reports NaN, because a metric series can't be deleted and a value of 0 would trigger
                // an alert.
                gauge!(CELL_UP, "cell" => cell.name.clone()).set(if cell.is_removed { f64::NAN } else { is_up });
                #[expect(clippy::cast_precision_loss, reason = "revisions stay below 2^53 for decades")]
                if let Some(told) = told.as_ref().filter(|told| told.revision > 0) {
                    gauge!(CELL_REVISION, "cell" => cell.name.clone()).set(told.revision as f64);
                }
            }
            *self.shared.told.lock() = told;
            self.shared.has_heard.store(true, Ordering::Relaxed);
        }
    }

    /// Waits until the table of cells is known.
    async fn first_table(&self) {
        let mut routed = self.others();
        let mut followed = self.shared.here.as_ref().map(|server| server.fanout().changes());
        while self.current_routes().is_none() {
            // These waits can't fail, because `self` holds the senders.
            match &mut followed {
                Some(followed) => followed.changed().await.ok(),
                None => routed.changed().await.ok(),
            };
        }
    }

    /// Returns each cell's latest report, by slot. `None` means that nothing is known about the cell.
    #[must_use]
    pub fn told(&self) -> Vec<Option<ConsultResponse>> {
        self.shared.told.lock().clone()
    }

    /// Returns the client URLs of some of another cell's replicas, with ready replicas first.
    #[must_use]
    pub fn replica_urls(&self, name: &str, count_max: usize) -> Vec<String> {
        let others = self.shared.others.borrow();
        let Some((_, forwarder)) = others.iter().find(|(cell, _)| cell.name == name) else { return Vec::new() };
        let mut replicas: Vec<_> = forwarder
            .shared
            .replicas
            .read()
            .iter()
            .map(|replica| (!replica.is_ready(), replica.url().to_owned()))
            .collect();
        replicas.sort();
        replicas.into_iter().take(count_max).map(|(_, url)| url).collect()
    }

    /// Describes each replica, in any cell, at whose URL someone else answers.
    #[must_use]
    pub fn wrong_addresses(&self) -> Vec<String> {
        let others = self.shared.others.borrow();
        let forwarders = others.iter().map(|(_, forwarder)| forwarder).chain([&self.shared.own.1]);
        forwarders.flat_map(Forwarder::wrong_addresses).collect()
    }

    /// Returns the table of cells that this node uses for routing.
    #[must_use]
    pub fn table(&self) -> Option<Arc<CellTable>> {
        self.current_routes().map(|routes| routes.table.clone())
    }

    /// Returns the routes, or `None` if the cluster has only one cell. A member or fanout first adopts its own table.
    pub(crate) fn current_routes(&self) -> Option<Arc<Routes>> {
        let Some(server) = &self.shared.here else { return self.routes() };
        let snapshot = server.fanout().peek();
        let table = snapshot.cells.as_ref().filter(|table| !table.is_detached())?;
        if self.shared.followed.load().as_ref().is_none_or(|followed| !Arc::ptr_eq(followed, table)) {
            self.follow(Some(table.clone()));
        }
        // Another thread may be adopting this table right now.
        self.routes().or_else(|| {
            self.follow(Some(table.clone()));
            self.routes()
        })
    }

    /// Ends current and future watch streams with UNAVAILABLE, so that clients resume them elsewhere.
    pub fn drain(&self) {
        self.shared.own.1.drain();
    }

    pub(super) fn routes(&self) -> Option<Arc<Routes>> {
        self.shared.routes.load_full()
    }

    /// Waits for the first table, which a gateway doesn't receive until it next polls its cell.
    pub(super) async fn await_routes(&self) -> Option<Arc<Routes>> {
        let mut changes = self.others();
        drop(tokio::time::timeout(TABLE_WITHIN, changes.wait_for(|_| self.routes().is_some())).await);
        self.routes()
    }

    /// Adopts a table that the cell `from` has reported, if it is newer. Reported tables don't include the secret.
    fn learn(&self, from: Slot, told: Table) {
        let is_news = |known: &CellTable, told: &Table| match told.generation().cmp(&known.generation()) {
            // Accept changes within a generation only if this gateway's own cell is gone. It then has no other way to
            // learn of new addresses.
            std::cmp::Ordering::Equal => {
                from == Slot::HOME && known.slot_of(self.shared.own.0).is_none() && told.cells != known.cells()
            }
            order => order.is_gt(),
        };
        if self.shared.routes.load().as_ref().is_some_and(|routes| is_news(&routes.table, &told)) {
            self.change(|known| {
                let known = known.filter(|known| is_news(known, &told))?;
                let table = CellTable::new(Table { secret: known.message().secret.clone(), ..told }).ok()?;
                Some(Some(Arc::new(table)))
            });
        }
    }

    /// Replaces the table with the result of `choose`, if any. Existing cells keep their forwarders.
    fn change(&self, choose: impl FnOnce(Option<&CellTable>) -> Option<Option<Arc<CellTable>>>) {
        let (own_id, own) = &self.shared.own;
        self.shared.others.send_if_modified(|others| {
            let known = self.routes().map(|routes| routes.table.clone());
            let Some(table) = choose(known.as_deref()) else { return false };
            let is_step =
                known.as_deref().zip(table.as_deref()).is_some_and(|(known, next)| moves::is_step(known, next));
            let forwarder = |cell: &Cell| match others.iter().find(|(other, _)| other.cluster_id == cell.cluster_id) {
                Some((_, known)) => known.clone(),
                None if cell.cluster_id == *own_id => own.clone(),
                None => Forwarder::with(
                    (own.message_limit().clone(), own.shared.election_timeout.clone()),
                    own.shared.tls.clone(),
                    own.shared.memory.clone(),
                    own.token_uses().clone(),
                    false,
                ),
            };
            let cells = table.iter().flat_map(|table| table.cells());
            let forwarders: Vec<_> = cells.clone().map(forwarder).collect();
            *others = cells
                .cloned()
                .zip(forwarders.clone())
                .filter(|(cell, _)| cell.cluster_id != *own_id && !cell.is_removed)
                .collect();
            if !is_step {
                tracing::info!(cells = forwarders.len(), "routing by the table of cells");
            }
            self.shared.routes.store(table.map(|table| {
                let own = table.slot_of(*own_id);
                let routing_headers = RoutingHeaders::new(&table);
                Arc::new(Routes { cells: self.clone(), table, forwarders, own, routing_headers })
            }));
            self.shared.tables.send_replace(());
            // Listeners connect to all cells again, which would lengthen the pause of a move.
            !is_step
        });
    }
}

impl Routes {
    /// Whether any cell has a responsive replica.
    pub(super) fn has_replica(&self) -> bool {
        self.forwarders.iter().any(Forwarder::has_replica)
    }

    fn is_silent(&self, slot: Slot) -> bool {
        self.cells.shared.silent.load(Ordering::Relaxed) >> slot.0 & 1 == 1
    }

    fn name(&self, slot: Slot) -> &str {
        &self.table.cells()[slot.0].name
    }
}
