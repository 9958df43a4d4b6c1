//! Request validation that needs no state. The checks run in the same order as in etcd.

use std::collections::{BTreeMap, HashSet};

use tailwater_api::etcdserverpb as pb;

use crate::status::{Code, Fault};

/// Checks a range request.
///
/// # Errors
/// Fails if the key is empty (`EmptyKey`), or if the sort order or target is unknown (`InvalidSortOption`).
pub fn range(request: &pb::RangeRequest) -> Result<(), Fault> {
    if request.key.is_empty() {
        return Err(Fault::EmptyKey);
    }
    let order = pb::range_request::SortOrder::try_from(request.sort_order);
    let target = pb::range_request::SortTarget::try_from(request.sort_target);
    if order.is_err() || target.is_err() {
        return Err(Fault::InvalidSortOption);
    }
    Ok(())
}

/// Checks a streaming range request. Its results are always in key order and unfiltered.
///
/// # Errors
/// Fails if [`range`] does. Also fails, with etcd's errors, if the request has a custom sort order or a revision
/// filter.
pub fn range_stream(request: &pb::RangeRequest) -> Result<(), Fault> {
    range(request)?;
    let is_default = match pb::range_request::SortOrder::try_from(request.sort_order) {
        Ok(pb::range_request::SortOrder::None) => true,
        Ok(pb::range_request::SortOrder::Ascend) => request.sort_target == pb::range_request::SortTarget::Key as i32,
        _ => false,
    };
    if !is_default {
        return Err(Fault::Other(Code::Unimplemented, "RangeStream does not support custom sort orders".into()));
    }
    let bounds =
        [request.min_mod_revision, request.max_mod_revision, request.min_create_revision, request.max_create_revision];
    if bounds != [0; 4] {
        return Err(Fault::Other(Code::Unimplemented, "RangeStream does not support revision filters".into()));
    }
    Ok(())
}

/// Checks a put request.
///
/// # Errors
/// Fails if the key is empty (`EmptyKey`), if a value is given with `ignore_value` (`ValueProvided`), or if a lease is
/// given with `ignore_lease` (`LeaseProvided`).
pub fn put(request: &pb::PutRequest) -> Result<(), Fault> {
    if request.key.is_empty() {
        return Err(Fault::EmptyKey);
    }
    if request.ignore_value && !request.value.is_empty() {
        return Err(Fault::ValueProvided);
    }
    if request.ignore_lease && request.lease != 0 {
        return Err(Fault::LeaseProvided);
    }
    Ok(())
}

/// Checks a delete request.
///
/// # Errors
/// Fails with `EmptyKey` if the key is empty.
pub fn delete_range(request: &pb::DeleteRangeRequest) -> Result<(), Fault> {
    if request.key.is_empty() { Err(Fault::EmptyKey) } else { Ok(()) }
}

/// Checks a txn's size and each of its parts, and then verifies that no key is written twice.
///
/// # Errors
/// Fails if the txn is too large (`TooManyOps`), a key is empty (`EmptyKey`), an operation fails its own check, an
/// operation has no request (`KeyNotFound`), or a key is written twice (`DuplicateKey`).
pub fn txn(request: &pb::TxnRequest, ops_max: usize) -> Result<(), Fault> {
    txn_parts(request, ops_max)?;
    for branch in [&request.success, &request.failure] {
        // A single operation can't conflict with anything, unless it is a txn.
        if branch.len() > 1
            || branch.iter().any(|op| matches!(op.request, Some(pb::request_op::Request::RequestTxn(_))))
        {
            intervals(branch)?;
        }
    }
    Ok(())
}

/// Checks the size and parts of a txn. A nested txn's limit is `ops_max` minus the length of its parent's longest list,
/// so the nesting depth is bounded too.
fn txn_parts(request: &pb::TxnRequest, ops_max: usize) -> Result<(), Fault> {
    let longest = request.compare.len().max(request.success.len()).max(request.failure.len());
    if longest > ops_max {
        return Err(Fault::TooManyOps);
    }
    if request.compare.iter().any(|compare| compare.key.is_empty()) {
        return Err(Fault::EmptyKey);
    }
    request.success.iter().chain(&request.failure).try_for_each(|op| operation(op, ops_max - longest))
}

fn operation(op: &pb::RequestOp, ops_max: usize) -> Result<(), Fault> {
    use pb::request_op::Request;
    match &op.request {
        Some(Request::RequestRange(request)) => range(request),
        Some(Request::RequestPut(request)) => put(request),
        Some(Request::RequestDeleteRange(request)) => delete_range(request),
        Some(Request::RequestTxn(request)) => txn_parts(request, ops_max),
        None => Err(Fault::KeyNotFound),
    }
}

/// The keys that a list of operations puts and the ranges that it deletes, including those of nested txns.
#[derive(Default)]
struct Written<'a> {
    puts: HashSet<&'a [u8]>,
    deletes: Deleted<'a>,
}

impl<'a> Written<'a> {
    /// Whether any key in `other` is also put or deleted by `self`.
    fn clashes(&self, other: &HashSet<&'a [u8]>) -> bool {
        !self.puts.is_disjoint(other) || !self.deletes.is_empty() && other.iter().any(|key| self.deletes.contains(key))
    }

    /// Merges in the writes from `part`, always moving the smaller set into the larger one.
    fn add(&mut self, mut part: Self) {
        if part.puts.len() > self.puts.len() {
            std::mem::swap(&mut part.puts, &mut self.puts);
        }
        self.puts.extend(part.puts);
        if part.deletes.len() > self.deletes.len() {
            std::mem::swap(&mut part.deletes, &mut self.deletes);
        }
        #[expect(clippy::iter_over_hash_type, reason = "they are added to another set")]
        for key in part.deletes.keys {
            self.deletes.insert_key(key);
        }
        for (start, end) in part.deletes.spans {
            self.deletes.insert_span(start, end);
        }
    }
}

/// An index of deleted keys. A request may contain a hundred thousand keys, too many to compare pairwise.
#[derive(Default)]
struct Deleted<'a> {
    keys: HashSet<&'a [u8]>,
    /// Maps each span's start to its end. Spans neither overlap nor touch.
    spans: BTreeMap<&'a [u8], &'a [u8]>,
}

impl<'a> Deleted<'a> {
    /// Adds a delete. Like etcd's check, this treats an open end ("\0") as an ordinary key, so such a delete covers
    /// nothing and never conflicts.
    fn insert(&mut self, delete: &'a pb::DeleteRangeRequest) {
        if delete.range_end.is_empty() {
            self.insert_key(&delete.key);
        } else {
            self.insert_span(&delete.key, &delete.range_end);
        }
    }

    fn insert_key(&mut self, key: &'a [u8]) {
        self.keys.insert(key);
    }

    fn insert_span(&mut self, mut start: &'a [u8], mut end: &'a [u8]) {
        if start >= end {
            return;
        }
        if let Some((before, until)) = self.spans.range::<&[u8], _>(..=start).next_back()
            && *until >= start
        {
            start = before;
            end = end.max(until);
        }
        while let Some((&from, &until)) = self.spans.range::<&[u8], _>(start..=end).next() {
            self.spans.remove(from);
            end = end.max(until);
        }
        self.spans.insert(start, end);
    }

    fn contains(&self, key: &[u8]) -> bool {
        let is_inside = || self.spans.range::<&[u8], _>(..=key).next_back().is_some_and(|(_, end)| key < *end);
        self.keys.contains(key) || is_inside()
    }

    fn len(&self) -> usize {
        self.keys.len() + self.spans.len()
    }

    fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// The equivalent of etcd's `checkIntervals`. Nested txns are checked from left to right, and their deletes only
/// conflict with puts that are checked later. So a nested put passes even if a *later* sibling deletes its key. This
/// quirk is kept because clients can observe it.
fn intervals(ops: &[pb::RequestOp]) -> Result<Written<'_>, Fault> {
    use pb::request_op::Request;
    let mut all = Written::default();
    for op in ops {
        if let Some(Request::RequestDeleteRange(delete)) = &op.request {
            all.deletes.insert(delete);
        }
    }
    for op in ops {
        if let Some(Request::RequestTxn(txn)) = &op.request {
            let success = intervals(&txn.success)?;
            let failure = intervals(&txn.failure)?;
            // Only one branch runs, so both may put the same key.
            if all.clashes(&success.puts) || all.clashes(&failure.puts) {
                return Err(Fault::DuplicateKey);
            }
            all.add(success);
            all.add(failure);
        }
    }
    for op in ops {
        if let Some(Request::RequestPut(put)) = &op.request
            && (all.deletes.contains(&put.key) || !all.puts.insert(&put.key))
        {
            return Err(Fault::DuplicateKey);
        }
    }
    Ok(all)
}

#[cfg(test)]
mod tests;
