//! What a txn or a delete reads, writes and returns. These functions look only at the request.

use tailwater_api::compare::{Compared, holds};
use tailwater_api::etcdserverpb as pb;
use tailwater_api::etcdserverpb::compare::CompareTarget;
use tailwater_api::etcdserverpb::request_op::Request;
use tailwater_model::Revision;
use tailwater_rpc::status::Fault;

/// Whether every operation in both branches is a range request.
pub fn is_read_only(request: &pb::TxnRequest) -> bool {
    operations(request).all(|op| matches!(op.request, Some(Request::RequestRange(_))))
}

/// Whether any branch of a txn, at any nesting depth, has a put or a delete.
pub fn writes(txn: &pb::TxnRequest) -> bool {
    operations(txn).any(|op| match &op.request {
        Some(Request::RequestPut(_) | Request::RequestDeleteRange(_)) => true,
        Some(Request::RequestTxn(inner)) => writes(inner),
        Some(Request::RequestRange(_)) | None => false,
    })
}

/// Whether the txn can be served without confirmation from the leader. That is the case if all of its range requests
/// are serializable, or if it has none.
pub fn is_serializable(request: &pb::TxnRequest) -> bool {
    ranges(operations(request)).all(|range| range.serializable)
}

/// Returns the highest revision requested by a range in any branch, or 0.
pub fn named_revision(request: &pb::TxnRequest) -> i64 {
    let named = operations(request).map(|op| match &op.request {
        Some(Request::RequestRange(range)) => range.revision,
        Some(Request::RequestTxn(inner)) => named_revision(inner),
        _ => 0,
    });
    named.fold(0, i64::max)
}

/// Whether a comparison holds for all `keys` in its range.
pub fn holds_for<'a>(compare: &pb::Compare, mut keys: impl ExactSizeIterator<Item = Compared<'a>>) -> bool {
    if keys.len() == 0 {
        // A missing key has no value to compare. Its numeric fields count as 0.
        return compare.target != CompareTarget::Value as i32 && holds(compare, Compared::default());
    }
    keys.all(|key| holds(compare, key))
}

pub(crate) fn operations(request: &pb::TxnRequest) -> impl Iterator<Item = &pb::RequestOp> {
    request.success.iter().chain(&request.failure)
}

pub(crate) fn ranges<'a>(ops: impl Iterator<Item = &'a pb::RequestOp>) -> impl Iterator<Item = &'a pb::RangeRequest> {
    ops.filter_map(|op| match &op.request {
        Some(Request::RequestRange(range)) => Some(range),
        _ => None,
    })
}

/// Checks the revision of a range inside a txn, as etcd does. etcd's compacted revision is -1 before the first
/// compaction.
pub fn check_revision(asked: i64, current: Revision, compacted: Revision) -> Result<(), Fault> {
    let compacted = if compacted.0 == 0 { -1 } else { compacted.0 };
    if asked > current.0 {
        return Err(Fault::FutureRevision);
    }
    if asked != 0 && asked < compacted {
        return Err(Fault::Compacted);
    }
    Ok(())
}

/// The revision that a range reads, in a txn that runs at `now`.
pub(crate) fn revision_of(range: &pb::RangeRequest, now: Revision) -> Revision {
    if range.revision > 0 { Revision(range.revision) } else { now }
}

/// Whether a delete returns the keys of a range.
pub fn returns_list(request: &pb::DeleteRangeRequest) -> bool {
    request.prev_kv && !request.range_end.is_empty()
}

/// Returns the maximum number of values in the txn's response, or `usize::MAX` if it may contain a list.
pub fn values_max(request: &pb::TxnRequest) -> usize {
    let of_op = |op: &pb::RequestOp| match &op.request {
        Some(Request::RequestTxn(request)) => values_max(request),
        Some(request) => list(request).map_or(0, |read| if read.range_end.is_empty() { 1 } else { usize::MAX }),
        None => 0,
    };
    let of_branch = |ops: &[pb::RequestOp]| ops.iter().map(of_op).fold(0, usize::saturating_add);
    of_branch(&request.success).max(of_branch(&request.failure))
}

/// Builds a range request that reads the values in the operation's response. Returns `None` if there are no such
/// values.
pub(crate) fn list(request: &Request) -> Option<pb::RangeRequest> {
    match request {
        Request::RequestRange(range) if !range.count_only => Some(range.clone()),
        Request::RequestPut(put) if put.prev_kv => {
            Some(pb::RangeRequest { key: put.key.clone(), ..Default::default() })
        }
        Request::RequestDeleteRange(request) => deleted(request),
        _ => None,
    }
}

/// Builds a range request for the keys that the delete removes. Returns `None` unless `prev_kv` is set.
pub(crate) fn deleted(request: &pb::DeleteRangeRequest) -> Option<pb::RangeRequest> {
    let pb::DeleteRangeRequest { key, range_end, prev_kv } = request;
    prev_kv.then(|| pb::RangeRequest { key: key.clone(), range_end: range_end.clone(), ..Default::default() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revisions_are_checked_as_etcd_does_inside_a_txn() {
        let check = |asked, compacted| check_revision(asked, Revision(10), Revision(compacted));
        assert_eq!(check(0, 5), Ok(()));
        assert_eq!(check(11, 0), Err(Fault::FutureRevision));
        assert_eq!(check(-1, 0), Ok(()));
        assert_eq!(check(-2, 0), Err(Fault::Compacted));
        assert_eq!(check(-1, 5), Err(Fault::Compacted));
        assert_eq!(check(4, 5), Err(Fault::Compacted));
        assert_eq!(check(5, 5), Ok(()));
    }
}
