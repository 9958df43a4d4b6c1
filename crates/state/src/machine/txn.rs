//! Txns: the branches are chosen up front, then all their operations are checked, and then they are executed.

use tailwater_api::compare::{Compared, holds};
use tailwater_api::etcdserverpb as pb;
use tailwater_api::etcdserverpb::compare::CompareTarget;
use tailwater_api::etcdserverpb::{request_op::Request, response_op::Response};
use tailwater_model::{Candidate, KeyRange, StorageError};

use super::found::Found;
use super::kv::Step;
use super::{Machine, MachineError, Values, header};
use crate::Answer;

/// The branch taken by a txn, and by each nested txn in that branch, in order.
struct Path {
    succeeded: bool,
    nested: Vec<Path>,
}

impl Path {
    fn branch<'a>(&self, txn: &'a pb::TxnRequest) -> &'a [pb::RequestOp] {
        if self.succeeded { &txn.success } else { &txn.failure }
    }

    /// Returns the operations that will run, with nested txns flattened.
    fn operations<'a>(&self, txn: &'a pb::TxnRequest) -> Vec<&'a Request> {
        let mut nested = self.nested.iter();
        let mut all = Vec::new();
        for request in self.branch(txn).iter().filter_map(|op| op.request.as_ref()) {
            match request {
                Request::RequestTxn(inner) => {
                    all.extend(nested.next().expect("one path per nested txn").operations(inner))
                }
                request => all.push(request),
            }
        }
        all
    }
}

impl Machine {
    pub(super) fn txn(
        &mut self,
        values: &dyn Values,
        request: pb::TxnRequest,
        waiting: bool,
    ) -> Result<Answer, MachineError> {
        let path = self.path(values, &request)?;
        self.check_ops(&path, &request)?;
        if self.has_prefix_quotas() {
            self.check_growth(&path.operations(&request))?;
        }
        let mut step = self.begin();
        let mut response = self.execute(values, &mut step, &path, request, waiting)?;
        response.header = header(self.end(&step));
        Ok(Answer::Txn(response))
    }

    /// Chooses the branches to execute. All compares, including nested ones, see the state before the txn.
    fn path(&self, values: &dyn Values, txn: &pb::TxnRequest) -> Result<Path, StorageError> {
        let mut path = Path { succeeded: true, nested: Vec::new() };
        for compare in &txn.compare {
            if !self.holds(values, compare)? {
                path.succeeded = false;
                break;
            }
        }
        for op in path.branch(txn) {
            if let Some(Request::RequestTxn(inner)) = &op.request {
                let inner = self.path(values, inner)?;
                path.nested.push(inner);
            }
        }
        Ok(path)
    }

    /// Checks the puts and ranges on the path in execution order, including nested txns. The first error fails the txn.
    fn check_ops(&self, path: &Path, txn: &pb::TxnRequest) -> Result<(), MachineError> {
        let mut nested = path.nested.iter();
        for op in path.branch(txn) {
            match &op.request {
                Some(Request::RequestRange(range)) => self.check_range(range)?,
                Some(Request::RequestPut(put)) => {
                    self.check_exists(put)?;
                    self.check_lease(put.lease)?;
                }
                Some(Request::RequestTxn(inner)) => {
                    self.check_ops(nested.next().expect("one path per nested txn"), inner)?;
                }
                _ => {}
            }
        }
        Ok(())
    }

    fn execute(
        &mut self,
        values: &dyn Values,
        step: &mut Step,
        path: &Path,
        txn: pb::TxnRequest,
        waiting: bool,
    ) -> Result<pb::TxnResponse, StorageError> {
        let mut nested = path.nested.iter();
        let ops = if path.succeeded { txn.success } else { txn.failure };
        let mut responses = Vec::with_capacity(ops.len());
        for op in ops {
            let response = match op.request {
                Some(Request::RequestRange(_)) if !waiting => continue,
                Some(Request::RequestRange(range)) => {
                    Some(Response::ResponseRange(self.range_step(values, step, &range)?))
                }
                Some(Request::RequestPut(put)) => {
                    let mut response = self.put_step(values, step, put, waiting)?;
                    response.header = header(step.revision());
                    Some(Response::ResponsePut(response))
                }
                Some(Request::RequestDeleteRange(delete)) => {
                    let mut response = self.delete_step(values, step, delete, waiting)?;
                    response.header = header(step.revision());
                    Some(Response::ResponseDeleteRange(response))
                }
                Some(Request::RequestTxn(inner)) => {
                    let path = nested.next().expect("one path per nested txn");
                    let mut response = self.execute(values, step, path, inner, waiting)?;
                    // As in etcd, a nested txn's header is present but empty.
                    response.header = Some(pb::ResponseHeader::default());
                    Some(Response::ResponseTxn(response))
                }
                // Empty operations are rejected before they are proposed, but are harmless if one gets through.
                None => None,
            };
            responses.push(pb::ResponseOp { response });
        }
        Ok(pb::TxnResponse { header: None, succeeded: path.succeeded, responses })
    }

    /// Whether every key of the compare's range satisfies it.
    fn holds(&self, values: &dyn Values, compare: &pb::Compare) -> Result<bool, StorageError> {
        let by_value = compare.target == CompareTarget::Value as i32;
        let all_hold = |found: &mut [Found]| {
            if by_value {
                self.load_values(values, found)?;
            }
            Ok(found.iter().all(|found| holds(compare, found.fields())))
        };
        // A missing key has no value to compare, and its numeric fields are 0.
        let holds_for_none = || Ok(!by_value && holds(compare, Compared::default()));
        if compare.range_end.is_empty() {
            let found = self.index.get_shared(&compare.key, self.state.revision);
            return found.map_or_else(holds_for_none, |meta| all_hold(&mut [meta.into()]));
        }
        let range = KeyRange::from_etcd(compare.key.clone(), compare.range_end.clone());
        if self.index.count(&range, self.state.revision) == 0 {
            return holds_for_none();
        }
        let mut batches = self.batches(&range, self.state.revision);
        while let Some(mut found) = batches.next(usize::MAX) {
            if !all_hold(&mut found)? {
                return Ok(false);
            }
        }
        Ok(true)
    }
}
