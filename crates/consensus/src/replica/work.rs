//! Estimates how much work a command will cause from its structure, and derives its actual cost from its response.
//! `core/costs.rs` uses both to schedule clients fairly.

use std::time::Duration;

use prost::Message as _;
use tailwater_api::etcdserverpb as pb;
use tailwater_api::etcdserverpb::compare::CompareTarget;
use tailwater_api::etcdserverpb::request_op::Request;
use tailwater_api::write::{Caller, command::Command};
use tailwater_model::LeaseId;
use tailwater_model::fair::Flow;
use tailwater_state::Answer;

/// The weight of a single-key operation.
const KEY_WEIGHT: u32 = 1;
/// The weight of an operation that reads a stored value.
const VALUE_WEIGHT: u32 = 4;
/// Commands up to this weight aren't timed. That includes the commands that Kubernetes sends.
const LIGHT_WEIGHT_MAX: u32 = 8;
/// The weight of an operation that is usually quick, although its work isn't bounded by the request size.
const OPEN_ENDED_WEIGHT: u32 = 16;
/// The weight of an operation on a range of keys.
pub(crate) const RANGE_WEIGHT: u32 = 64;
/// Responses up to this size add nothing to a command's cost.
const FREE_ANSWER_BYTES: usize = 64 << 10;

/// The work that a command may cause.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Work {
    /// The sum of the weights of the command's operations.
    pub(crate) weight: u32,
    /// The lease that the command revokes.
    pub(crate) revokes: Option<LeaseId>,
}

/// The actual cost of a command.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Charge {
    pub(crate) client: Flow,
    pub(crate) weight: u32,
    pub(crate) time: Duration,
}

impl Work {
    #[inline]
    pub(crate) fn of(caller: Option<&Caller>, command: &Command) -> Self {
        let has_user = caller.is_some_and(|caller| !caller.user.is_empty());
        let weight = match command {
            Command::Put(put) => of_put(put, has_user),
            Command::DeleteRange(delete) => of_keys(&delete.range_end, delete.prev_kv),
            Command::Txn(txn) => of_txn(txn, has_user),
            Command::LeaseRevoke(revoke) => return Self { weight: RANGE_WEIGHT, revokes: Some(LeaseId(revoke.id)) },
            _ => KEY_WEIGHT,
        };
        Self { weight, revokes: None }
    }

    /// Whether the work is bounded by the request size.
    pub(crate) fn is_plain(self) -> bool {
        self.weight <= KEY_WEIGHT
    }

    /// Whether the command is timed, and always waits for its client's turn.
    pub(crate) fn is_heavy(self) -> bool {
        self.weight > LIGHT_WEIGHT_MAX
    }
}

/// Returns the time charged for the size of a response: one nanosecond per byte.
pub(crate) fn time_of(answer: &Answer) -> Duration {
    let bytes = match answer {
        Answer::Put(response) => response.encoded_len(),
        Answer::DeleteRange(response) => response.encoded_len(),
        Answer::Txn(response) => response.encoded_len(),
        _ => 0,
    };
    Duration::from_nanos(if bytes > FREE_ANSWER_BYTES { bytes as u64 } else { 0 })
}

fn of_keys(range_end: &[u8], reads_value: bool) -> u32 {
    if !range_end.is_empty() {
        RANGE_WEIGHT
    } else if reads_value {
        VALUE_WEIGHT
    } else {
        KEY_WEIGHT
    }
}

fn of_put(put: &pb::PutRequest, has_user: bool) -> u32 {
    // `ignore_value` rewrites a stored value. A put with a lease checks the user's permission for every key attached to
    // that lease.
    if put.ignore_value || put.lease != 0 && has_user { OPEN_ENDED_WEIGHT } else { of_keys(&[], put.prev_kv) }
}

fn of_txn(txn: &pb::TxnRequest, has_user: bool) -> u32 {
    let of_compare = |compare: &pb::Compare| of_keys(&compare.range_end, compare.target == CompareTarget::Value as i32);
    let of_operation = |operation: &pb::RequestOp| match &operation.request {
        Some(Request::RequestRange(range)) => of_keys(&range.range_end, true),
        Some(Request::RequestPut(put)) => of_put(put, has_user),
        Some(Request::RequestDeleteRange(delete)) => of_keys(&delete.range_end, delete.prev_kv),
        Some(Request::RequestTxn(inner)) => of_txn(inner, has_user),
        None => 0,
    };
    let of_branch = |branch: &[pb::RequestOp]| branch.iter().map(of_operation).fold(0, u32::saturating_add);
    let branch = of_branch(&txn.success).max(of_branch(&txn.failure));
    txn.compare.iter().map(of_compare).fold(branch, u32::saturating_add)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_commands_whose_size_says_little_about_their_work_are_heavy() {
        let operation = |request| vec![pb::RequestOp { request: Some(request) }];
        let update = pb::TxnRequest {
            compare: vec![pb::Compare::default()],
            success: operation(Request::RequestPut(pb::PutRequest { lease: 7, ..Default::default() })),
            failure: operation(Request::RequestRange(pb::RangeRequest::default())),
        };
        let is_heavy = |user: &str, txn: &pb::TxnRequest| {
            Work::of(Some(&Caller { user: user.into(), ..Default::default() }), &Command::Txn(txn.clone())).is_heavy()
        };
        assert!(!is_heavy("", &update) && is_heavy("tenant", &update));
        let of_range = pb::Compare { range_end: "z".into(), ..Default::default() };
        let compares = pb::TxnRequest { compare: vec![of_range], ..Default::default() };
        assert!(is_heavy("", &pb::TxnRequest { failure: operation(Request::RequestTxn(compares)), ..update }));
        assert!(Work::of(None, &Command::Put(pb::PutRequest::default())).is_plain());
    }
}
