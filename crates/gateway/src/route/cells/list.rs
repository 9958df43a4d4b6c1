//! Range requests that span several cells. All parts are read at one revision, which each cell closes first. Keys and
//! values stay encoded, unless the client asks to sort by something other than the key.

use std::collections::VecDeque;

use axum::body::Body;
use bytes::Bytes;
use futures_util::stream;
use http::Response;
use prost::Message;
use tailwater_api::cells::ConsultRequest;
use tailwater_api::etcdserverpb as pb;
use tailwater_api::mvccpb::KeyValue;
use tailwater_model::{KeyRange, Revision, Selection, Selector, Slot, Slots};
use tailwater_rpc::answers::Answers;
use tailwater_rpc::methods::Method;
use tailwater_rpc::status::{Code, Fault};
use tailwater_service::answer::{framed, streaming};

use super::Client;
use super::reply::Held;
use crate::route::wanted::Wanted;

/// Maximum number of attempts to read the latest state. The read restarts if its revision is compacted.
const ATTEMPTS_MAX: usize = 8;

/// A `RangeResponse` whose keys are left encoded.
#[derive(Clone, PartialEq, Message)]
pub(super) struct List {
    #[prost(message, optional, tag = "1")]
    pub(super) header: Option<pb::ResponseHeader>,
    #[prost(bytes = "bytes", repeated, tag = "2")]
    kvs: Vec<Bytes>,
    #[prost(bool, tag = "3")]
    more: bool,
    #[prost(int64, tag = "4")]
    count: i64,
}

/// A `RangeStreamResponse`.
#[derive(Clone, PartialEq, Message)]
struct Chunk {
    #[prost(message, optional, tag = "1")]
    list: Option<List>,
}

impl List {
    pub(super) fn decoded(&self) -> Result<Vec<KeyValue>, Fault> {
        let decoded: Result<_, _> = self.kvs.iter().cloned().map(KeyValue::decode).collect();
        decoded.map_err(|error| Fault::Other(Code::Internal, error.to_string()))
    }

    /// Sorts and cuts the joined answers of the cells.
    fn select(&mut self, selection: Selection, keys_only: bool) -> Result<(), Fault> {
        let mut selector = Selector::new(selection, |_: &KeyValue| 0);
        selector.add(self.decoded()?);
        let (kvs, more) = selector.finish();
        let shown = |kv: KeyValue| if keys_only { KeyValue { value: Bytes::new(), ..kv } } else { kv };
        self.kvs = kvs.into_iter().map(|kv| shown(kv).encode_to_vec().into()).collect();
        self.more |= more;
        Ok(())
    }
}

impl Client {
    /// Consults `owners`, and runs `read` with the revision to read at and the compacted revision.
    pub(super) async fn read_at<A, F: Future<Output = Result<A, Fault>>>(
        &self,
        owners: Slots,
        request: &ConsultRequest,
        read: impl Fn(Revision, Revision) -> F,
    ) -> Result<A, Fault> {
        let (mut revision, mut compacted) = self.gather(owners, request).await?;
        for _ in 1..ATTEMPTS_MAX {
            let fault = match read(revision, compacted).await {
                Err(fault) if fault.status() == Fault::Compacted.status() => fault,
                answer => return answer,
            };
            let read_at = revision;
            (revision, compacted) = self.gather(owners, request).await?;
            // Keys that have moved since have no history at that revision. The call must be routed again.
            if self.routes.cells.routes().is_some_and(|newest| newest.table.last_moved_at() > read_at) {
                return Err(Fault::other_cell());
            }
            if compacted <= read_at {
                return Err(fault);
            }
        }
        read(revision, compacted).await
    }

    /// Serves a `KV.Range` that spans the cells in `owners`. If `is_stream` is set, the response is sent as the only
    /// message of a `KV.RangeStream`.
    pub(super) async fn range(
        &self,
        owners: Slots,
        request: &pb::RangeRequest,
        is_stream: bool,
    ) -> Result<Response<Body>, Fault> {
        let read = |revision, _| async move {
            let mut held = Held::new(&self.routes.cells);
            let list = self.list(request, revision, &mut held).await?;
            if is_stream { held.reply(&Chunk { list: Some(list) }) } else { held.reply(&list) }
        };
        self.read_at(owners, &barrier(request), read).await
    }

    /// Reads a range at the requested revision, or at `revision` if none is specified. The response header reports
    /// `revision`.
    pub(super) async fn list(
        &self,
        request: &pb::RangeRequest,
        revision: Revision,
        held: &mut Held,
    ) -> Result<List, Fault> {
        let selection = Selection::of(request);
        let Selection { limit, sort, sorts_first_keys, .. } = selection;
        let keys_only = request.keys_only && !selection.compares_values();
        let mut part = pb::RangeRequest { keys_only, ..at(request, revision) };
        let wanted = if sorts_first_keys { limit.saturating_add(1) } else { limit };
        if sorts_first_keys {
            part.sort_target = pb::range_request::SortTarget::Key as i32;
        }
        let mut all = List::default();
        for (slot, range) in self.parts(request) {
            let taken = if sort.is_some() && !sorts_first_keys { 0 } else { all.kvs.len() };
            let list: List = self.unary(slot, Method::Range, &within(&part, &range, wanted, taken), &[range]).await?;
            held.grow(list.kvs.iter().map(Bytes::len).sum())?;
            all.kvs.extend(list.kvs);
            (all.header, all.more, all.count) = (list.header, all.more || list.more, all.count + list.count);
        }
        if sorts_first_keys {
            all.kvs.truncate(wanted);
        }
        if sort.is_some() {
            all.select(selection, request.keys_only)?;
        } else if limit > 0 && all.kvs.len() > limit {
            all.kvs.truncate(limit);
            all.more = true;
        }
        if let Some(header) = &mut all.header {
            header.revision = revision.0;
        }
        Ok(all)
    }

    /// Serves a `KV.RangeStream` that spans the cells in `owners`, in key order. The parts are read one at a time, at
    /// the client's pace.
    pub(super) async fn range_stream(&self, owners: Slots, request: pb::RangeRequest) -> Result<Response<Body>, Fault> {
        let (revision, _) = self.gather(owners, &barrier(&request)).await?;
        // Once the response has begun, the call can't be routed again. A cell that hasn't heard of a switch yet may
        // report a revision at which the moved keys have no history.
        let is_before_switch = revision < self.table().moved_at(&request.key, &request.range_end);
        if is_before_switch || self.is_moving(&request.key, &request.range_end) {
            return Err(Fault::other_cell());
        }
        let parts = self.parts(&request).into();
        let request = at(&request, revision);
        let call =
            StreamCall { client: self.clone(), request, revision, parts, answers: None, sent: 0, end: List::default() };
        let messages = stream::try_unfold(call, |mut call| async { Ok(call.next().await?.map(|next| (next, call))) });
        Ok(streaming(messages))
    }

    fn parts(&self, request: &pb::RangeRequest) -> Vec<(Slot, KeyRange)> {
        self.table().split(&KeyRange::from_etcd(request.key.clone(), request.range_end.clone()))
    }
}

/// A `KV.RangeStream` in progress.
struct StreamCall {
    client: Client,
    request: pb::RangeRequest,
    revision: Revision,
    /// The parts that haven't been started yet.
    parts: VecDeque<(Slot, KeyRange)>,
    answers: Option<Answers>,
    /// The number of keys sent so far.
    sent: usize,
    /// The fields that only the last message carries.
    end: List,
}

impl StreamCall {
    async fn next(&mut self) -> Result<Option<Bytes>, Fault> {
        let limit = usize::try_from(self.request.limit).unwrap_or(0);
        loop {
            let Some(answers) = &mut self.answers else {
                let Some((slot, range)) = self.parts.pop_front() else { return Ok(None) };
                let part = within(&self.request, &range, limit, self.sent).encode_to_vec().into();
                self.answers = Some(Answers::of(
                    self.client.send(slot, Method::RangeStream, &part, &Wanted::reading(&[range])).await?,
                )?);
                continue;
            };
            let Some(Chunk { list }) = answers.decoded().await? else {
                self.answers = None;
                continue;
            };
            let List { header, mut kvs, more, count } = list.unwrap_or_default();
            let room = if limit == 0 { usize::MAX } else { limit - self.sent };
            self.end.more |= more || kvs.len() > room;
            self.end.count += count;
            kvs.truncate(room);
            self.sent += kvs.len();
            let list = match header.filter(|_| self.parts.is_empty()) {
                Some(header) => {
                    List { header: Some(pb::ResponseHeader { revision: self.revision.0, ..header }), kvs, ..self.end }
                }
                None if kvs.is_empty() => continue,
                None => List { kvs, ..List::default() },
            };
            return Ok(Some(framed(&Chunk { list: Some(list) })));
        }
    }
}

fn barrier(request: &pb::RangeRequest) -> ConsultRequest {
    ConsultRequest { linearizable: !request.serializable, ..ConsultRequest::default() }
}

/// Pins a request to a revision. The cells have already been consulted, so they need no further barrier.
fn at(request: &pb::RangeRequest, revision: Revision) -> pb::RangeRequest {
    let revision = if request.revision > 0 { request.revision } else { revision.0 };
    pb::RangeRequest { revision, serializable: true, ..request.clone() }
}

/// Narrows a request to one part of the range. The list has `taken` keys so far, out of a maximum of `limit`. If the
/// list is full, the request still asks for one key, to find out whether there are more.
fn within(request: &pb::RangeRequest, part: &KeyRange, limit: usize, taken: usize) -> pb::RangeRequest {
    let (key, range_end) = part.to_etcd();
    let left = if limit == 0 { 0 } else { limit.saturating_sub(taken).max(1) };
    pb::RangeRequest { key, range_end, limit: i64::try_from(left).unwrap_or(i64::MAX), ..request.clone() }
}
