//! Calls to individual cells on a client's behalf, and the requests that a node uses to learn each cell's revision.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::future::{join_all, try_join_all};
use futures_util::stream::FuturesUnordered;
use http::{HeaderMap, HeaderValue, Response, header};
use prost::Message;
use tailwater_api::cells::{ConsultRequest, ConsultResponse};
use tailwater_model::{CellTable, KeyRange, Revision, Slot, Slots};
use tailwater_rpc::answers::Answers;
use tailwater_rpc::forwarded::name_client;
use tailwater_rpc::methods::Method;
use tailwater_rpc::routing_header;
use tailwater_rpc::status::{Code, Fault};
use tailwater_service::server::cell::Seen;
use tokio::time::{Instant, sleep, timeout};

use super::Routes;
use crate::route::wanted::Wanted;
use crate::route::{Forwarder, no_replica};

/// A cell that takes longer than this to respond counts as unreachable. Calls that don't need that cell proceed without
/// it.
const IN_REACH: Duration = Duration::from_secs(2);
/// A shorter timeout for a cell that was unreachable on the last attempt. Only calls that don't need that cell use it.
const STILL_SILENT: Duration = Duration::from_millis(50);
/// Delay before retrying a call that had no effect.
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// The error if a cell advertises a client URL that leads elsewhere.
pub(super) const WRONG_CELL: &str = "tailwater: a cell advertises the client URL of another cell or server; correct the \
                                     --advertise-client-urls of its nodes";

/// A client's headers, and the routes for its call.
#[derive(Clone)]
pub(in crate::route) struct Client {
    pub(super) routes: Arc<Routes>,
    headers: HeaderMap,
    /// Whether to wait for a cell even if it was unreachable on the last attempt.
    is_patient: bool,
}

impl Client {
    /// `common_name` is the user name from the client's certificate.
    pub(super) fn new(routes: Arc<Routes>, headers: &HeaderMap, common_name: Option<&str>) -> Self {
        let mut headers = headers.clone();
        headers.entry(header::CONTENT_TYPE).or_insert(HeaderValue::from_static("application/grpc"));
        name_client(&mut headers, common_name);
        Self { routes, headers, is_patient: false }
    }

    pub(super) fn patient(self, is_patient: bool) -> Self {
        Self { is_patient, ..self }
    }

    /// Returns a client with no credentials and no deadline, for the node's own requests.
    pub(super) fn node(&self) -> Self {
        Self::new(self.routes.clone(), &HeaderMap::new(), None)
    }

    pub(in crate::route) fn table(&self) -> &CellTable {
        &self.routes.table
    }

    pub(in crate::route) fn seen(&self) -> &Seen {
        &self.routes.cells.shared.seen
    }

    /// Returns the headers for a call to a cell, with the current floor.
    pub(in crate::route) fn headers(&self) -> HeaderMap {
        let mut headers = self.headers.clone();
        headers.insert(routing_header::ROUTING_HEADER, self.routing_header());
        headers
    }

    fn routing_header(&self) -> HeaderValue {
        self.routes.routing_headers.make(self.seen().get())
    }

    /// Returns the forwarder for a cell. If this node has only just learned of the cell, waits briefly for its
    /// replicas.
    pub(in crate::route) async fn forwarder(&self, slot: Slot) -> &Forwarder {
        let forwarder = &self.routes.forwarders[slot.0];
        let is_new = || !forwarder.shared.is_updated.load(Ordering::Relaxed) && forwarder.shared.here.get().is_none();
        if is_new() {
            let deadline = Instant::now() + IN_REACH;
            while is_new() && Instant::now() < deadline {
                sleep(RETRY_PAUSE).await;
            }
        }
        forwarder
    }

    /// Sends one message to a suitable replica of a cell.
    pub(super) async fn send(
        &self,
        slot: Slot,
        method: Method,
        message: &Bytes,
        wanted: &Wanted,
    ) -> Result<Response<Body>, Fault> {
        let forwarder = self.forwarder(slot).await;
        let answer =
            forwarder.forward_message(method, (&self.headers, Some(self.routing_header())), message, wanted).await;
        answer.map(|response| self.noted(response)).map_err(|fault| self.naming(slot, fault))
    }

    /// Like [`Client::send`], but also decodes the response.
    pub(super) async fn unary<A: Message + Default>(
        &self,
        slot: Slot,
        method: Method,
        request: &impl Message,
        ranges: &[KeyRange],
    ) -> Result<A, Fault> {
        Answers::of(self.send(slot, method, &request.encode_to_vec().into(), &Wanted::reading(ranges)).await?)?
            .only()
            .await
    }

    /// Records the revision that a cell reported in its response.
    pub(super) fn noted(&self, mut response: Response<Body>) -> Response<Body> {
        let (revision, cells) = routing_header::take_told(response.headers_mut());
        self.seen().raise(revision);
        response.extensions_mut().insert(cells);
        response
    }

    /// If `fault` means that the cell has no replica, returns an error that names the cell.
    pub(in crate::route) fn naming(&self, slot: Slot, fault: Fault) -> Fault {
        if fault == no_replica() { self.away(slot) } else { fault }
    }

    fn away(&self, slot: Slot) -> Fault {
        Fault::Other(Code::Unavailable, format!("tailwater: the cell {} doesn't answer", self.routes.name(slot)))
    }

    /// Runs `ask` for all of `slots` concurrently, and gives up on unreachable cells.
    pub(super) async fn in_reach<A, F: Future<Output = Result<A, Fault>>>(
        &self,
        slots: Slots,
        ask: impl Fn(Slot) -> F,
    ) -> Vec<(Slot, Result<A, Fault>)> {
        let asked = slots.iter().map(|slot| {
            let answer = timeout(
                if self.routes.is_silent(slot) && !self.is_patient { STILL_SILENT } else { IN_REACH },
                ask(slot),
            );
            async move {
                let answer = answer.await;
                let silent = &self.routes.cells.shared.silent;
                match answer {
                    Ok(_) => silent.fetch_and(!(1 << slot.0), Ordering::Relaxed),
                    Err(_) => silent.fetch_or(1 << slot.0, Ordering::Relaxed),
                };
                (slot, answer.unwrap_or_else(|_| Err(self.away(slot))))
            }
        });
        join_all(asked).await
    }

    pub(super) async fn consult(&self, slot: Slot, request: &ConsultRequest) -> Result<ConsultResponse, Fault> {
        let wrong_cell = || Fault::Other(Code::Unavailable, WRONG_CELL.into());
        let forwarder = &self.routes.forwarders[slot.0];
        let mut told: ConsultResponse = match self.unary(slot, Method::Consult, request, &[]).await {
            Err(_) if !forwarder.has_replica() && !forwarder.wrong_addresses().is_empty() => return Err(wrong_cell()),
            told => told?,
        };
        // All cells share the table's secret, so any of them would accept this call.
        if ![0, self.table()[slot].cluster_id].contains(&told.cluster_id) {
            return Err(wrong_cell());
        }
        let cells = &self.routes.cells;
        cells.shared.has_auth.store(told.has_auth, Ordering::Relaxed);
        if let Some(table) = told.table.take() {
            cells.learn(slot, table);
        }
        Ok(told)
    }

    pub(super) async fn consult_in_reach(
        &self,
        slots: Slots,
        request: &ConsultRequest,
    ) -> Vec<(Slot, Result<ConsultResponse, Fault>)> {
        self.in_reach(slots, |slot| self.consult(slot, request)).await
    }

    /// Consults all of `slots`. Returns the revision to read them at, and the highest compacted revision.
    pub(in crate::route) async fn gather(
        &self,
        slots: Slots,
        request: &ConsultRequest,
    ) -> Result<(Revision, Revision), Fault> {
        let floor = self.seen().get().0;
        let told = try_join_all(slots.iter().map(|slot| self.consult(slot, request))).await?;
        let revision = told.iter().map(|told| told.revision).fold(floor, i64::max);
        Ok((Revision(revision), Revision(told.iter().map(|told| told.compacted).fold(0, i64::max))))
    }

    /// Checks whether any reachable cell has reached a client-specified revision. If so, that revision becomes the
    /// floor.
    pub(in crate::route) async fn admit(&self, named: i64) {
        let is_future = || self.seen().get().0 < named;
        if is_future() {
            let node = self.node();
            let request = ConsultRequest { linearizable: true, ..ConsultRequest::default() };
            let slots = self.table().all().iter();
            let mut told: FuturesUnordered<_> =
                slots.map(|slot| timeout(IN_REACH, node.consult(slot, &request))).collect();
            while is_future() && told.next().await.is_some() {}
        }
    }

    /// Keeps the revisions and the table up to date while a round waits for an unresponsive cell.
    pub(super) async fn keep_refreshing(&self) -> std::convert::Infallible {
        loop {
            sleep(super::REFRESH_INTERVAL).await;
            self.refresh().await;
        }
    }

    /// Asks all reachable cells for their revisions and their table.
    pub(super) async fn refresh(&self) {
        self.node().consult_in_reach(self.table().all(), &ConsultRequest::default()).await;
        self.routes.cells.shared.has_heard.store(true, Ordering::Relaxed);
    }
}
