//! Planted bugs. Each disables one protocol rule by altering the messages between nodes.

use std::collections::BTreeSet;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Response};
use prost::Message;
use tailwater_api::cells::leader_request::Request;
use tailwater_api::cells::{ConsultResponse, Contact, HomeState, LeaderRequest, LeaderResponse};
use tailwater_api::etcdserverpb as pb;
use tailwater_api::etcdserverpb::watch_request::RequestUnion;
use tailwater_api::grpc;
use tailwater_model::{CELLS_MAX, Revision};
use tailwater_plane::route::Step;
use tailwater_rpc::status::Code;
use tokio::time::sleep;

use super::World;
use super::network::{FIRST_SWAPPED, PUT, RANGE, TXN, WATCH};

pub(super) const CONSULT: &str = "/tailwater.cells.v1.Cells/Consult";
const CHECK: &str = "/grpc.health.v1.Health/Check";
/// The request header that carries the revision floor, and the response header that carries the cell's revision.
const ROUTING_HEADER: &str = "tailwater-cell";
const TOLD: &str = "tailwater-revision";
/// The request header of a question about a write outside a batch, and the response header of a refusal.
const TO_SETTLE: &str = "tailwater-settle";
const UNREADY: &str = "tailwater-unready";
/// The encoded field that ends a polling client's progress request.
const POLLING_MARK: &[u8] = &[0xb8, 0x06, 1];

/// A protocol rule that is deliberately omitted. The oracle must detect each omission.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CellsBug {
    /// Writes don't carry the highest revision that their node has seen.
    Floor,
    /// A watch reports a revision before all its cells have closed it.
    Early,
    /// Two cells use the same revisions.
    Slots,
    /// A watch response may end in the middle of a revision.
    Split,
    /// A list, or a Get of a bare prefix, takes its revision from only one cell.
    Limit,
    /// A page is read without closing its revision in the cell.
    Page,
    /// A watch from R + 1 doesn't close R in its cells first.
    Create,
    /// A list waits for every cell, not just the cells that it reads from.
    All,
    /// A progress request doesn't close the revision in an idle cell.
    Idle,
    /// A cell trusts any home state that shows a lease as alive, no matter how old that state is.
    HomeState,
    /// A lease is identified by its ID alone, so a late report that it has ended also revokes a new lease with the same
    /// ID.
    Grant,
    /// The oracle wrongly expects the order across cells to hold for clients that switch nodes, in a world whose
    /// leaders exchange no bounds.
    Gateways,
    /// A leader answers a write although it hasn't told the other leaders its bound.
    NoBound,
    /// Messages between cells omit the last known point in the other cell's history.
    NoPoint,
    /// Requests for the home state omit the last known point in the home cell's history.
    HomeStateAfterRollback,
    /// Messages between cells omit the table of cells.
    NoClaim,
    /// A new home cell doesn't recover the leases from the other cells.
    LeasesForgotten,
    /// A new home cell doesn't recover the users from the other cells.
    UsersForgotten,
    /// A gateway mistakes a proxy's error for a replica that doesn't support batches, and resends the batch's calls.
    SentTwice,
    /// A gateway forgets the progress of a quiet shared watch.
    QuietForgotten,
    /// Swapping a watcher to or from a shared watch requires a valid token.
    SwapNeedsToken,
    /// A gateway doesn't tell the replica that its client is polling.
    PollingUntold,
    /// A gateway sends a write again when its answer is lost, although no leader has settled it.
    RepeatedWithoutProof,
    /// A gateway never probes a replica that it has left.
    NeverTakenBack,
}

impl CellsBug {
    /// The bugs that only show up in worlds with accidents.
    pub const OF_ACCIDENTS: [Self; 5] =
        [Self::NoPoint, Self::HomeStateAfterRollback, Self::NoClaim, Self::LeasesForgotten, Self::UsersForgotten];

    /// The bugs in batches, shared watches, follow-ups, retries and probes.
    pub const OF_GATEWAYS: [Self; 6] = [
        Self::SentTwice,
        Self::QuietForgotten,
        Self::SwapNeedsToken,
        Self::PollingUntold,
        Self::RepeatedWithoutProof,
        Self::NeverTakenBack,
    ];

    /// The bugs in the real-time order across cells.
    pub const OF_ORDER: [Self; 1] = [Self::NoBound];

    /// The bugs in the protocol between cells.
    pub const ALL: [Self; 12] = [
        Self::Floor,
        Self::Early,
        Self::Slots,
        Self::Split,
        Self::Limit,
        Self::Page,
        Self::Create,
        Self::All,
        Self::Idle,
        Self::HomeState,
        Self::Grant,
        Self::Gateways,
    ];
}

/// The IDs of all leases that have ever ended.
pub(super) type Memory = BTreeSet<i64>;

impl World {
    pub(super) fn spoil_question(&self, request: &mut LeaderRequest) {
        match &mut request.request {
            Some(Request::Contact(contact)) => self.spoil_contact(contact),
            Some(Request::HomeState(home_state)) if self.has(CellsBug::HomeStateAfterRollback) => {
                home_state.remembered = None
            }
            Some(Request::Bound(told)) if self.has(CellsBug::NoBound) => told.bound = 0,
            _ => {}
        }
    }

    pub(super) fn spoil_answer(&self, answer: &mut LeaderResponse) {
        if let Some(told) = answer.bound.as_mut().filter(|_| self.has(CellsBug::NoBound)) {
            told.floor = i64::MAX;
        }
        if let Some(contact) = &mut answer.contact {
            self.spoil_contact(contact);
        }
        if let Some(inspected) = &mut answer.inspected {
            inspected.leases.retain(|_| !self.has(CellsBug::LeasesForgotten));
            inspected.auth.take_if(|_| self.has(CellsBug::UsersForgotten));
        }
    }

    fn spoil_contact(&self, contact: &mut Contact) {
        contact.remembered.take_if(|_| self.has(CellsBug::NoPoint));
        contact.table.take_if(|_| self.has(CellsBug::NoClaim));
    }

    /// Answers a gateway's question about a lost write with "no effect", whatever became of the write.
    pub(super) fn answer_without_proof(&self, head: &Parts) -> Option<Response<Body>> {
        let is_question =
            matches!(head.extensions.get(), Some(Step::Settle(_))) || head.headers.contains_key(TO_SETTLE);
        (self.has(CellsBug::RepeatedWithoutProof) && is_question).then(|| {
            let mut answer = Response::new(Body::empty());
            *answer.headers_mut() = grpc::trailers(Code::Unavailable as i32, "tailwater: the write had no effect");
            answer.headers_mut().insert(UNREADY, HeaderValue::from_static("no-effect"));
            answer
        })
    }

    pub(super) fn spoil_head(&self, head: &mut Parts) {
        match (self.bug, head.uri.path()) {
            (Some(CellsBug::Floor), PUT | TXN) | (Some(CellsBug::Create), WATCH | CHECK) => drop_floor(head),
            _ => {}
        }
    }

    /// Applies the planted bug to a unary request. `revision` is the receiving replica's current revision.
    pub(super) async fn spoil_request(&self, head: &mut Parts, message: Bytes, revision: Revision) -> Bytes {
        while self.has(CellsBug::All) && head.uri.path() == RANGE && self.away.lock().is_some() {
            sleep(Duration::from_millis(100)).await;
        }
        if !self.has(CellsBug::Page) || head.uri.path() != RANGE {
            return message;
        }
        let request: pb::RangeRequest = decode(message);
        if request.revision > 0 {
            drop_floor(head);
        }
        encode(&pb::RangeRequest { revision: request.revision.min(revision.0), ..request })
    }

    pub(super) fn spoil_watch_request(&self, message: Bytes) -> Bytes {
        // Decoding drops the floor, because etcd's message has no such field.
        let without_floor: pb::WatchRequest = decode(message.clone());
        match (self.bug, &without_floor.request_union) {
            // A swap request has no floor, but decoding also drops the field that marks it as a swap.
            (Some(CellsBug::SwapNeedsToken), Some(RequestUnion::CreateRequest(create)))
                if create.watch_id >= FIRST_SWAPPED =>
            {
                encode(&without_floor)
            }
            (Some(CellsBug::Create), Some(RequestUnion::CreateRequest(_)))
            | (Some(CellsBug::Idle), Some(RequestUnion::ProgressRequest(_))) => encode(&without_floor),
            (Some(CellsBug::PollingUntold), Some(RequestUnion::ProgressRequest(_))) => {
                message.slice(..message.strip_suffix(POLLING_MARK).map_or(message.len(), <[u8]>::len))
            }
            _ => message,
        }
    }

    pub(super) fn spoil_response_head(&self, node: usize, path: &str, headers: &mut HeaderMap) {
        self.hide_steps_in_head(headers);
        if self.is_unasked(node, path) {
            headers.remove(TOLD);
        }
    }

    pub(super) fn spoil_response(&self, node: usize, path: &str, message: Bytes) -> Vec<Bytes> {
        if self.is_unasked(node, path) {
            return vec![encode(&ConsultResponse { revision: 1, ..decode(message) })];
        }
        if path != WATCH || self.bug.is_none() {
            return vec![self.hide_steps(node, path, message)];
        }
        let mut response: pb::WatchResponse = decode(message);
        if self.has(CellsBug::Early) && response.events.is_empty() && !response.created {
            response.header.get_or_insert_default().revision += CELLS_MAX as i64;
        }
        if self.has(CellsBug::Split) && response.events.len() > 1 {
            let rest = pb::WatchResponse { events: response.events.split_off(1), ..response.clone() };
            return vec![encode(&response), encode(&rest)];
        }
        vec![encode(&response)]
    }

    /// Whether the planted bug drops this progress notification. Nothing is dropped during the storm, because clients
    /// would wait for the notification, and the resulting failure would mask the bug.
    pub(super) fn drops_from_shared_watch(&self, response: &pb::WatchResponse) -> bool {
        self.has(CellsBug::QuietForgotten) && !self.is_stormy() && response.watch_id == -1 && !response.created
    }

    pub(super) fn spoil_home_state(&self, request: &LeaderRequest, home_state: &mut HomeState) {
        let Some(Request::HomeState(request)) = &request.request else { return };
        match (self.bug, &mut home_state.table) {
            (Some(CellsBug::Slots), Some(table)) if request.cluster_id == 3 && table.cells.len() > 2 => {
                table.cells.swap(1, 2)
            }
            (Some(CellsBug::HomeState), _) => home_state.opened.clone_from(&request.leases),
            (Some(CellsBug::Grant), _) => {
                let mut ended = self.memory.lock();
                ended.extend(&home_state.ended);
                home_state.ended = ended.iter().copied().collect();
            }
            _ => {}
        }
    }

    /// Whether this response reports the revision of a cell that [`CellsBug::Limit`] ignores.
    fn is_unasked(&self, node: usize, path: &str) -> bool {
        self.has(CellsBug::Limit) && path == CONSULT && self.nodes.lock()[node].cell != 0
    }
}

fn drop_floor(head: &mut Parts) {
    let Some(routing_header) = head.headers.get_mut(ROUTING_HEADER) else { return };
    let (secret, _) =
        routing_header.to_str().ok().and_then(|text| text.split_once('/')).expect("a node made the ticket");
    *routing_header = HeaderValue::try_from(format!("{secret}/+0")).expect("it was a header's value");
}

fn decode<M: Message + Default>(message: Bytes) -> M {
    M::decode(message).expect("a node sends whole messages")
}

fn encode(message: &impl Message) -> Bytes {
    message.encode_to_vec().into()
}
