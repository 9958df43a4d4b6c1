//! What the tasks of one round share: connections to the gateways, a clock, and the record of their calls.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use anyhow::{bail, ensure};
use tailwater_api::errors;
use tailwater_api::etcdserverpb::{self as pb, kv_client::KvClient, request_op::Request, response_op::Response};
use tailwater_api::mvccpb::KeyValue;
use tailwater_testkit::PATIENCE;
use tailwater_tests::cluster::connect;
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::layout::{Keys, Span};
use super::record::{Action, Answer, Entry, Operation, Outcome, Record, text};

/// How long a task waits after a failure.
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// The longest time that any client waits for one answer.
pub(super) const CALL_TIMEOUT: Duration = Duration::from_millis(1500);

pub(super) struct Round {
    pub(super) keys: Keys,
    /// One for each gateway.
    pub(super) channels: Vec<Channel>,
    begun: Instant,
    values: AtomicU64,
    record: Mutex<Record>,
}

impl Round {
    pub(super) fn new(keys: Keys, gateways: &[String]) -> Self {
        Self {
            record: Mutex::new(Record::new(keys.clone())),
            keys,
            channels: gateways.iter().map(|url| connect(url).unwrap()).collect(),
            begun: Instant::now(),
            values: AtomicU64::new(0),
        }
    }

    pub(super) fn now(&self) -> Duration {
        self.begun.elapsed()
    }

    pub(super) fn record(&self) -> MutexGuard<'_, Record> {
        self.record.lock().unwrap()
    }

    /// Returns a put of a value that no other put has.
    pub(super) fn put(&self, lease: i64, expected: Option<i64>) -> Action {
        Action::Put { value: format!("v{}", self.values.fetch_add(1, Ordering::Relaxed)), lease, expected }
    }

    /// Performs and records one operation. Returns its answer, if it got one.
    ///
    /// # Errors
    /// When the operation fails in a way that no fault explains.
    pub(super) async fn perform(
        &self,
        gateway: usize,
        span: &Span,
        action: Action,
        patience: Duration,
    ) -> anyhow::Result<Option<Answer>> {
        let call = self.now();
        let outcome = match timeout(patience, self.ask(gateway, span, &action)).await {
            Ok(Ok(answer)) => Outcome::Answered(answer),
            Ok(Err(status)) if status.message() == errors::COMPACTED => Outcome::Compacted,
            Ok(Err(status)) if status.message() == errors::LEASE_NOT_FOUND => Outcome::LeaseNotFound,
            // The only cell that has reached the named revision may be away.
            Ok(Err(status)) if status.message() == errors::FUTURE_REVISION && matches!(action, Action::ReadAt(_)) => {
                Outcome::Unknown
            }
            Ok(Err(status)) if !is_outage(&status) => bail!("{action:?} of {span:?} failed: {status}"),
            Ok(Err(_)) | Err(_) => Outcome::Unknown,
        };
        let mut record = self.record();
        let operation = Operation { gateway, span: span.clone(), action, call, end: self.now(), outcome };
        let answer = operation.answer().cloned();
        record.operations.push(operation);
        Ok(answer)
    }

    /// Reads `span` through `gateway` until that succeeds.
    pub(super) async fn read(&self, gateway: usize, span: &Span) -> anyhow::Result<Answer> {
        self.insist(gateway, span, || Action::Read).await
    }

    /// Performs operations until one is answered.
    pub(super) async fn insist(
        &self,
        gateway: usize,
        span: &Span,
        next: impl Fn() -> Action,
    ) -> anyhow::Result<Answer> {
        let deadline = Instant::now() + PATIENCE;
        loop {
            if let Some(answer) = self.perform(gateway, span, next(), CALL_TIMEOUT).await? {
                return Ok(answer);
            }
            ensure!(Instant::now() < deadline, "{:?} of {span:?} got no answer for {PATIENCE:?}", next());
            sleep(RETRY_PAUSE).await;
        }
    }

    async fn ask(&self, gateway: usize, span: &Span, action: &Action) -> Result<Answer, Status> {
        let mut kv = KvClient::new(self.channels[gateway].clone());
        let key = bytes::Bytes::from(span.key.clone());
        let range = pb::RangeRequest { key: key.clone(), range_end: span.end.clone().into(), ..Default::default() };
        match action {
            Action::Read | Action::ReadLocally => {
                let serializable = *action == Action::ReadLocally;
                let read = kv.range(pb::RangeRequest { serializable, ..range }).await?.into_inner();
                Ok(self.answer(read.header, false, &read.kvs))
            }
            &Action::ReadAt(revision) => {
                let read = kv.range(pb::RangeRequest { revision, ..range }).await?.into_inner();
                Ok(Answer { revision, ..self.answer(read.header, false, &read.kvs) })
            }
            Action::Put { value, lease, expected } => {
                let value = value.clone().into();
                let put = pb::PutRequest { key, value, lease: *lease, prev_kv: true, ..Default::default() };
                let Some(expected) = *expected else {
                    let put = kv.put(put).await?.into_inner();
                    return Ok(self.answer(put.header, true, put.prev_kv.as_slice()));
                };
                let txn = kv.txn(swap(put, expected, range)).await?.into_inner();
                match &txn.responses[0].response {
                    Some(Response::ResponsePut(put)) => Ok(self.answer(txn.header, true, put.prev_kv.as_slice())),
                    Some(Response::ResponseRange(read)) => Ok(self.answer(txn.header, false, &read.kvs)),
                    other => panic!("a swap puts or reads, but got {other:?}"),
                }
            }
            Action::Delete => {
                let delete = pb::DeleteRangeRequest { key, prev_kv: true, ..Default::default() };
                let delete = kv.delete_range(delete).await?.into_inner();
                Ok(self.answer(delete.header, delete.deleted > 0, &delete.prev_kvs))
            }
        }
    }

    /// Leaves out the keys of earlier rounds.
    fn answer(&self, header: Option<pb::ResponseHeader>, wrote: bool, kvs: &[KeyValue]) -> Answer {
        assert!(kvs.is_sorted_by(|one, next| one.key < next.key), "a list has each key once, in order: {kvs:?}");
        let found = kvs.iter().map(|kv| (text(&kv.key), Entry::of(kv))).filter(|(key, _)| self.keys.contains(key));
        Answer { revision: header.unwrap().revision, wrote, found: found.collect() }
    }
}

/// Whether a dead node or a broken connection can cause this error.
pub(super) fn is_outage(status: &Status) -> bool {
    let is_from_connection = std::error::Error::source(status).is_some();
    is_from_connection || matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled)
}

fn swap(put: pb::PutRequest, expected: i64, otherwise: pb::RangeRequest) -> pb::TxnRequest {
    let compare = pb::Compare {
        result: pb::compare::CompareResult::Equal.into(),
        target: pb::compare::CompareTarget::Mod.into(),
        key: put.key.clone(),
        target_union: Some(pb::compare::TargetUnion::ModRevision(expected)),
        ..Default::default()
    };
    pb::TxnRequest {
        compare: vec![compare],
        success: vec![pb::RequestOp { request: Some(Request::RequestPut(put)) }],
        failure: vec![pb::RequestOp { request: Some(Request::RequestRange(otherwise)) }],
    }
}
