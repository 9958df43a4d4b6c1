//! The queue of a lock or an election. It has one key per lease under a common prefix, and the oldest key holds the
//! lock.
//!
//! As in etcd, the server acts as its own client here, so errors keep their message but their code becomes Unknown.

use bytes::Bytes;
use tailwater_api::etcdserverpb as pb;
use tailwater_api::mvccpb::KeyValue;
use tailwater_api::mvccpb::event::EventType;
use tailwater_rpc::call::decode;
use tailwater_rpc::methods::Method;
use tailwater_rpc::status::{Code, Fault};

use crate::answer::Answer;
use crate::caller::Caller;

mod clean_up;
mod election;
mod lock;
mod outage;
mod waiter;
mod watching;

pub(crate) use waiter::{Purpose, Waiter};
pub(crate) use watching::{Watching, is_interrupted};

/// TTL in seconds of the lease that is granted if the caller doesn't provide one.
const SESSION_TTL: i64 = 60;

/// Runs a method that [uses a queue](Method::uses_queue). `convert` gets the errors of the calls that it makes.
pub async fn serve(
    caller: &Caller,
    method: Method,
    message: Bytes,
    convert: fn(Fault) -> Fault,
) -> Result<Answer, Fault> {
    match method {
        Method::Campaign => Answer::message(&election::campaign(caller, decode(message)?).await.map_err(convert)?),
        Method::Proclaim => Answer::message(&election::proclaim(caller, decode(message)?).await.map_err(convert)?),
        Method::Leader => Answer::message(&election::leader(caller, &decode(message)?).await.map_err(convert)?),
        Method::Observe => Ok(Answer::Stream(Box::new(election::observe(caller, &decode(message)?)))),
        Method::Resign => Answer::message(&election::resign(caller, decode(message)?).await.map_err(convert)?),
        Method::Lock => Answer::message(&lock::lock(caller, decode(message)?).await.map_err(convert)?),
        Method::Unlock => Answer::message(&lock::unlock(caller, decode(message)?).await.map_err(convert)?),
        _ => unreachable!("{method:?} uses no queue"),
    }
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
#[derive(Clone)]
pub(crate) struct Queue {
    pub(crate) caller: Caller,
    prefix: Vec<u8>,
}

impl Queue {
    pub(crate) fn new(caller: &Caller, name: &[u8]) -> Self {
        Self { caller: caller.clone(), prefix: [name, b"/"].concat() }
    }

    /// Goes on without the token, after a step has accepted it; see [`Caller::admitted`].
    pub(crate) fn admit(&mut self) {
        self.caller = self.caller.admitted();
    }

    /// Returns the queue key for a lease.
    fn key(&self, lease: i64) -> Vec<u8> {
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

    /// Reads for a call that waits.
    pub(crate) async fn get(&self, request: &pb::RangeRequest) -> Result<pb::RangeResponse, Fault> {
        outage::repeat(&self.caller, Method::Range, request).await
    }

    /// Waits until all keys created at or before this revision have been deleted.
    async fn wait_for_first(&self, max_create_revision: i64) -> Result<(), Fault> {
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

/// Converts an error as etcd's in-process client does, which loses the gRPC code.
pub fn as_client(fault: Fault) -> Fault {
    Fault::Other(Code::Unknown, fault.status().1.to_owned())
}

/// Returns the first key of the range response at index `at` of a txn response.
fn found(done: &pb::TxnResponse, at: usize) -> Option<&KeyValue> {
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
