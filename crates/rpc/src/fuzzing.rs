//! Checks that must hold for any client input. They are called by the fuzz targets, and by the tests that replay inputs
//! found by fuzzing.

use http::{HeaderMap, HeaderValue};
use tailwater_api::etcdserverpb as pb;
use tailwater_api::etcdserverpb::request_op::Request;
use tailwater_api::write::command::Command;
use tailwater_model::KeyRange;
use tailwater_state::check_limits;

use crate::methods::Method;
use crate::position::Place;
use crate::status::Fault;
use crate::{call, checks};

pub use crate::batch::fuzzing::batches;
pub use crate::json::fuzzing::{json_answer, json_request, json_values, methods};

/// The default value of `--max-txn-ops`.
const OPS_MAX: usize = 128;

/// Feeds the input to the parsers for header values and method paths.
#[must_use]
pub fn header(data: &[u8]) -> bool {
    let mut known = false;
    if let Ok(value) = HeaderValue::from_bytes(data) {
        known |= place(&value);
        known |= call::timeout(&HeaderMap::from_iter([(http::HeaderName::from_static("grpc-timeout"), value)])).is_ok();
    }
    if let Ok(text) = std::str::from_utf8(data) {
        known |= Method::find(text).is_ok();
    }
    known
}

/// Whether a client's command passes request validation.
#[must_use]
pub fn is_let_through(command: &Command) -> bool {
    let passes = match command {
        Command::Put(request) => checks::put(request).is_ok(),
        Command::DeleteRange(request) => checks::delete_range(request).is_ok(),
        Command::Txn(request) => checks::txn(request, OPS_MAX).is_ok(),
        _ => true,
    };
    passes && check_limits(command).is_ok()
}

/// Compares our duplicate key check with a naive version of etcd's check that looks at every pair of keys. Returns
/// `true` if the txn is accepted.
///
/// # Panics
/// Panics if the two checks disagree.
#[must_use]
pub fn txn(request: &pb::TxnRequest) -> bool {
    let found = checks::txn(request, OPS_MAX);
    if matches!(found, Ok(()) | Err(Fault::DuplicateKey)) {
        let twice = compared(&request.success).is_none() || compared(&request.failure).is_none();
        assert_eq!(found.is_err(), twice, "keys written twice in {request:?}");
    }
    found.is_ok()
}

/// The keys that a list of operations puts, and the ranges that it deletes.
type Written = (Vec<bytes::Bytes>, Vec<KeyRange>);

/// The naive duplicate key check. Returns `None` if a key is written twice.
fn compared(ops: &[pb::RequestOp]) -> Option<Written> {
    let (mut puts, mut deletes) = Written::default();
    let requests = || ops.iter().filter_map(|op| op.request.as_ref());
    for request in requests() {
        if let Request::RequestDeleteRange(delete) = request {
            deletes.push(if delete.range_end.is_empty() {
                KeyRange::Key(delete.key.clone())
            } else {
                KeyRange::Span(delete.key.clone(), delete.range_end.clone())
            });
        }
    }
    let is_written = |key: &bytes::Bytes, puts: &[bytes::Bytes], deletes: &[KeyRange]| {
        puts.contains(key) || deletes.iter().any(|range| range.contains(key))
    };
    for request in requests() {
        if let Request::RequestTxn(inner) = request {
            let success = compared(&inner.success)?;
            let failure = compared(&inner.failure)?;
            if success.0.iter().chain(&failure.0).any(|key| is_written(key, &puts, &deletes)) {
                return None;
            }
            puts.extend(success.0.into_iter().chain(failure.0));
            deletes.extend(success.1.into_iter().chain(failure.1));
        }
    }
    for request in requests() {
        if let Request::RequestPut(put) = request {
            if is_written(&put.key, &puts, &deletes) {
                return None;
            }
            puts.push(put.key.clone());
        }
    }
    Some((puts, deletes))
}

/// Parses a `Place` (a history ID and a position) from a header value.
///
/// # Panics
/// If formatting the result and parsing it again gives a different `Place`.
fn place(value: &HeaderValue) -> bool {
    let Some(found) = Place::parse(value) else { return false };
    assert_eq!(Place::parse(&found.to_header()), Some(found));
    true
}
