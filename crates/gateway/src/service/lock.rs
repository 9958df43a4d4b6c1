//! The Lock service, and the queue that it shares with elections. A queue has one key per lease under a common prefix,
//! and the oldest key holds the lock.
//!
//! As in etcd, the server acts as its own client here, so errors keep their message but their code becomes Unknown.
//! Calls are made in the same order as in etcd's client library (`client/v3/concurrency`).

use http::request::Parts;
use prost::Message as _;
use tailwater_api::etcdserverpb as pb;
use tailwater_api::mvccpb::{KeyValue, event::EventType};
use tailwater_api::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};

use crate::Gateway;
use crate::service::caller::Caller;
use crate::wire::answers::Answers;
use crate::wire::methods::Method;
use crate::wire::status::{Code, Fault};

/// TTL in seconds of the lease that is granted if the caller doesn't provide one.
const SESSION_TTL: i64 = 60;

impl Gateway {
    /// `Lock.Lock`: waits until the lock is acquired. If the client gives up first, its key is deleted.
    pub(crate) async fn lock(&self, head: &Parts, request: LockRequest) -> Result<LockResponse, Fault> {
        let caller = Caller::of(self, head);
        let lock = async {
            let lease = session(&caller, request.lease).await?;
            let queue = Queue::new(&caller, &request.name);
            let key = queue.key(lease);
            let mut acquire = acquire(&queue, &key, lease).await?;
            let own = acquire.own_revision;
            let owner = acquire.owner_revision;
            if owner.is_none_or(|owner| owner == own) {
                return Ok(LockResponse { header: acquire.header.take(), key });
            }
            let abandoned = Abandoned::new(&caller, key.clone(), None);
            queue.wait_for_first(own - 1).await?;
            let found = queue.get(&pb::RangeRequest { key: key.clone().into(), ..Default::default() }).await?;
            abandoned.keep();
            if found.kvs.is_empty() {
                return Err(Fault::Other(Code::Unknown, "mutex: session is expired".to_owned()));
            }
            Ok(LockResponse { header: found.header, key })
        };
        lock.await.map_err(as_client)
    }

    /// `Lock.Unlock`: deletes the key, even if someone else holds it.
    pub(crate) async fn unlock(&self, head: &Parts, request: UnlockRequest) -> Result<UnlockResponse, Fault> {
        let delete = pb::DeleteRangeRequest { key: request.key.into(), ..Default::default() };
        let deleted = Caller::of(self, head).unary::<pb::DeleteRangeResponse>(Method::DeleteRange, &delete).await;
        Ok(UnlockResponse { header: deleted.map_err(as_client)?.header })
    }
}

/// The result of adding a key to the queue.
struct Acquired {
    header: Option<pb::ResponseHeader>,
    own_revision: i64,
    /// The revision of the first key in the queue; `None` if the queue is empty.
    owner_revision: Option<i64>,
}

async fn acquire(queue: &Queue, key: &[u8], lease: i64) -> Result<Acquired, Fault> {
    let owner = queue.first();
    let txn = pb::TxnRequest {
        compare: vec![is_created_at(key, 0)],
        success: vec![put(key, b"", lease), range(owner.clone())],
        failure: vec![range(pb::RangeRequest { key: key.to_vec().into(), ..Default::default() }), range(owner)],
    };
    let done = queue.caller.unary::<pb::TxnResponse>(Method::Txn, &txn).await?;
    let first_of = |at: usize| found(&done, at).map(|found| found.create_revision);
    let revision = done.header.as_ref().map_or(0, |header| header.revision);
    let own_revision = if done.succeeded { revision } else { first_of(0).unwrap_or(revision) };
    Ok(Acquired { own_revision, owner_revision: first_of(1), header: done.header })
}

/// Returns `lease`, or grants a new lease if it is 0.
pub(crate) async fn session(caller: &Caller, lease: i64) -> Result<i64, Fault> {
    if lease != 0 {
        return Ok(lease);
    }
    let grant = pb::LeaseGrantRequest { ttl: SESSION_TTL, id: 0 };
    Ok(caller.unary::<pb::LeaseGrantResponse>(Method::LeaseGrant, &grant).await?.id)
}

/// The keys that are queued for one lock or election.
pub(crate) struct Queue {
    pub(crate) caller: Caller,
    prefix: Vec<u8>,
}

impl Queue {
    pub(crate) fn new(caller: &Caller, name: &[u8]) -> Self {
        Self { caller: caller.clone(), prefix: [name, b"/"].concat() }
    }

    /// Returns the queue key for a lease.
    pub(crate) fn key(&self, lease: i64) -> Vec<u8> {
        // Go prints a negative number in hexadecimal with its sign.
        let sign = if lease < 0 { "-" } else { "" };
        [&self.prefix[..], format!("{sign}{:x}", lease.unsigned_abs()).as_bytes()].concat()
    }

    /// Builds a request for the oldest key in the queue.
    pub(crate) fn first(&self) -> pb::RangeRequest {
        self.ordered(pb::range_request::SortOrder::Ascend)
    }

    fn ordered(&self, order: pb::range_request::SortOrder) -> pb::RangeRequest {
        pb::RangeRequest {
            key: self.prefix.clone().into(),
            range_end: self.prefix_end().into(),
            limit: 1,
            sort_order: order as i32,
            sort_target: pb::range_request::SortTarget::Create as i32,
            ..Default::default()
        }
    }

    fn prefix_end(&self) -> Vec<u8> {
        let mut end = self.prefix.clone();
        // The prefix ends with a slash.
        *end.last_mut().expect("a prefix is not empty") += 1;
        end
    }

    pub(crate) async fn get(&self, request: &pb::RangeRequest) -> Result<pb::RangeResponse, Fault> {
        self.caller.unary(Method::Range, request).await
    }

    /// Waits until all keys created at or before this revision have been deleted.
    pub(crate) async fn wait_for_first(&self, max_create_revision: i64) -> Result<(), Fault> {
        let last = pb::RangeRequest { max_create_revision, ..self.ordered(pb::range_request::SortOrder::Descend) };
        loop {
            let found = self.get(&last).await?;
            let Some(before) = found.kvs.first() else { return Ok(()) };
            let revision = found.header.as_ref().map_or(0, |header| header.revision);
            match self.wait_for_delete(&before.key, revision).await {
                Err(fault) if !is_interrupted(&fault) => return Err(fault),
                _ => {}
            }
        }
    }

    async fn wait_for_delete(&self, key: &[u8], from: i64) -> Result<(), Fault> {
        let mut watch = Watching::open(&self.caller, key.to_vec(), Vec::new(), from).await?;
        while watch.next().await?.events.iter().all(|event| event.r#type() != EventType::Delete) {}
        Ok(())
    }

    /// Watches all keys in the queue.
    pub(crate) async fn watch(&self, from: i64) -> Result<Watching, Fault> {
        Watching::open(&self.caller, self.prefix.clone(), self.prefix_end(), from).await
    }
}

/// A watch opened on a client's behalf.
pub(crate) struct Watching(Answers);

impl Watching {
    pub(crate) async fn open(caller: &Caller, key: Vec<u8>, range_end: Vec<u8>, from: i64) -> Result<Self, Fault> {
        let create = pb::WatchCreateRequest {
            key: key.into(),
            range_end: range_end.into(),
            start_revision: from,
            ..Default::default()
        };
        let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
        Ok(Self(caller.stream(Method::Watch, &pb::WatchRequest { request_union }).await?))
    }

    /// Returns the next response that contains events.
    pub(crate) async fn next(&mut self) -> Result<pb::WatchResponse, Fault> {
        loop {
            let lost = || Fault::Other(Code::Unknown, "lost watcher waiting for delete".to_owned());
            let message = self.0.next().await?.ok_or_else(lost)?;
            let response =
                pb::WatchResponse::decode(message).map_err(|error| Fault::Other(Code::Internal, error.to_string()))?;
            if response.compact_revision != 0 {
                return Err(Fault::Compacted);
            }
            if response.canceled {
                return Err(Fault::Other(Code::Unknown, response.cancel_reason));
            }
            if !response.events.is_empty() {
                return Ok(response);
            }
        }
    }
}

/// Whether a watch has ended as it does when its keys move to another cell. The caller can read them and watch again.
pub(crate) fn is_interrupted(fault: &Fault) -> bool {
    *fault == Fault::Compacted || *fault == Fault::other_cell()
}

/// A guard that deletes a queue key if its client stops waiting.
pub(crate) struct Abandoned {
    caller: Option<Caller>,
    key: Vec<u8>,
    /// If set, the key is only deleted if it was created at this revision.
    create_revision: Option<i64>,
}

impl Abandoned {
    pub(crate) fn new(caller: &Caller, key: Vec<u8>, create_revision: Option<i64>) -> Self {
        Self { caller: Some(caller.clone()), key, create_revision }
    }

    /// Disarms the guard, so that the key is kept.
    pub(crate) fn keep(mut self) {
        self.caller = None;
    }
}

impl Drop for Abandoned {
    fn drop(&mut self) {
        let (Some(caller), key) = (self.caller.take(), std::mem::take(&mut self.key)) else { return };
        let compare = self.create_revision.map(|revision| is_created_at(&key, revision)).into_iter().collect();
        let txn = pb::TxnRequest { compare, success: vec![delete(&key)], failure: Vec::new() };
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        runtime.spawn(async move {
            // If this fails, the key is deleted when its lease expires or is revoked.
            if let Err(fault) = caller.unary::<pb::TxnResponse>(Method::Txn, &txn).await {
                tracing::debug!(reason = fault.status().1, "failed to delete an abandoned lock or election key");
            }
        });
    }
}

/// Converts an error as etcd's in-process client does, which loses the gRPC code.
pub(crate) fn as_client(fault: Fault) -> Fault {
    Fault::Other(Code::Unknown, fault.status().1.to_owned())
}

/// Returns the first key of the range response at index `at` of a txn response.
pub(crate) fn found(done: &pb::TxnResponse, at: usize) -> Option<&KeyValue> {
    match &done.responses.get(at)?.response {
        Some(pb::response_op::Response::ResponseRange(found)) => found.kvs.first(),
        _ => None,
    }
}

/// Builds a comparison that holds if the key was created at `revision`. With 0, it holds if the key doesn't exist.
pub(crate) fn is_created_at(key: &[u8], revision: i64) -> pb::Compare {
    pb::Compare {
        result: pb::compare::CompareResult::Equal as i32,
        target: pb::compare::CompareTarget::Create as i32,
        key: key.to_vec().into(),
        target_union: Some(pb::compare::TargetUnion::CreateRevision(revision)),
        ..Default::default()
    }
}

pub(crate) fn put(key: &[u8], value: &[u8], lease: i64) -> pb::RequestOp {
    let put = pb::PutRequest { key: key.to_vec().into(), value: value.to_vec().into(), lease, ..Default::default() };
    pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) }
}

pub(crate) fn range(request: pb::RangeRequest) -> pb::RequestOp {
    pb::RequestOp { request: Some(pb::request_op::Request::RequestRange(request)) }
}

pub(crate) fn delete(key: &[u8]) -> pb::RequestOp {
    let delete = pb::DeleteRangeRequest { key: key.to_vec().into(), ..Default::default() };
    pb::RequestOp { request: Some(pb::request_op::Request::RequestDeleteRange(delete)) }
}
