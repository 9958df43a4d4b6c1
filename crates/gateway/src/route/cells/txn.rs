//! Read-only txns that span several cells. All compares and ranges see the same revision.

use axum::body::Body;
use futures_util::future::BoxFuture;
use http::Response;
use prost::{Message, Oneof};
use tailwater_api::cells::ConsultRequest;
use tailwater_api::etcdserverpb as pb;
use tailwater_api::etcdserverpb::request_op::Request;
use tailwater_model::{Candidate, Revision, Slots};
use tailwater_rpc::methods::Method;
use tailwater_rpc::status::Fault;
use tailwater_service::txn::{check_revision, holds_for, is_read_only, is_serializable};

use super::Client;
use super::list::List;
use super::reply::Held;

/// A `TxnResponse` whose keys are left encoded.
#[derive(Clone, PartialEq, Message)]
struct Outcome {
    #[prost(message, optional, tag = "1")]
    header: Option<pb::ResponseHeader>,
    #[prost(bool, tag = "2")]
    succeeded: bool,
    #[prost(message, repeated, tag = "3")]
    responses: Vec<Op>,
}

/// A `ResponseOp`.
#[derive(Clone, PartialEq, Message)]
struct Op {
    #[prost(oneof = "Read", tags = "1, 4")]
    read: Option<Read>,
}

#[derive(Clone, PartialEq, Oneof)]
enum Read {
    #[prost(message, tag = "1")]
    Range(List),
    #[prost(message, tag = "4")]
    Txn(Outcome),
}

/// One attempt at a txn.
struct Reading<'a> {
    client: &'a Client,
    revision: Revision,
    compacted: Revision,
    held: Held,
    /// The most recent response header received from a cell.
    header: Option<pb::ResponseHeader>,
}

impl Client {
    /// Serves a `KV.Txn` that spans the cells in `owners`. When consulted, each cell validates the txn and checks the
    /// client's permissions.
    pub(super) async fn read_txn(&self, owners: Slots, txn: &pb::TxnRequest) -> Result<Response<Body>, Fault> {
        let linearizable = !is_read_only(txn) || !is_serializable(txn);
        let request = ConsultRequest { linearizable, txn: Some(txn.clone()), ..ConsultRequest::default() };
        let read = |revision, compacted| async move {
            let held = Held::new(&self.routes.cells);
            let mut reading = Reading { client: self, revision, compacted, held, header: None };
            let outcome = reading.txn(txn).await?;
            // If the chosen branch reads nothing, no cell has returned a header.
            let header = match reading.header {
                Some(header) => header,
                None => self.header_at(owners, revision).await?,
            };
            reading.held.reply(&Outcome { header: Some(header), ..outcome })
        };
        self.read_at(owners, &request, read).await
    }

    async fn header_at(&self, owners: Slots, revision: Revision) -> Result<pb::ResponseHeader, Fault> {
        let slot = owners.iter().next().unwrap_or_default();
        let empty: pb::TxnResponse = self.unary(slot, Method::Txn, &pb::TxnRequest::default(), &[]).await?;
        Ok(pb::ResponseHeader { revision: revision.0, ..empty.header.unwrap_or_default() })
    }
}

impl Reading<'_> {
    /// Runs a txn. As in etcd, a nested txn's header is empty, and a range response's header contains only the
    /// revision.
    fn txn<'a>(&'a mut self, txn: &'a pb::TxnRequest) -> BoxFuture<'a, Result<Outcome, Fault>> {
        Box::pin(async move {
            let mut outcome = Outcome { header: Some(Default::default()), succeeded: true, responses: Vec::new() };
            for compare in &txn.compare {
                outcome.succeeded = outcome.succeeded && self.holds(compare).await?;
            }
            for op in if outcome.succeeded { &txn.success } else { &txn.failure } {
                let read = match &op.request {
                    Some(Request::RequestRange(range)) => Read::Range(self.range(range).await?),
                    Some(Request::RequestTxn(inner)) => Read::Txn(self.txn(inner).await?),
                    _ => return Err(Fault::KeyNotFound),
                };
                outcome.responses.push(Op { read: Some(read) });
            }
            Ok(outcome)
        })
    }

    async fn range(&mut self, range: &pb::RangeRequest) -> Result<List, Fault> {
        check_revision(range.revision, self.revision, self.compacted)?;
        let mut list = self.client.list(range, self.revision, &mut self.held).await?;
        self.header = list.header.replace(pb::ResponseHeader { revision: self.revision.0, ..Default::default() });
        Ok(list)
    }

    async fn holds(&mut self, compare: &pb::Compare) -> Result<bool, Fault> {
        let key = compare.key.clone();
        let range_end = compare.range_end.clone();
        let keys_only = compare.target != pb::compare::CompareTarget::Value as i32;
        let kvs = self.range(&pb::RangeRequest { key, range_end, keys_only, ..Default::default() }).await?.decoded()?;
        Ok(holds_for(compare, kvs.iter().map(Candidate::fields)))
    }
}
