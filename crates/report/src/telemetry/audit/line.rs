//! The fields of an audit line. A line lists every key that was written. Other keys and arguments are subject to a size
//! limit.

use bytes::Bytes;
use serde_json::{Map, Value, json};
use tailwater_consensus::LeaseEnd;
use tailwater_model::{KeyRange, LeaseId, Revision, readable};
use tailwater_service::server::tenants::{CallRecord, Effect, Operation};

/// Longer keys are truncated.
const KEY_BYTES_MAX: usize = 1024;
/// Size limit for keys that the call didn't write. The same limit applies to the arguments of a call that changed
/// nothing.
const UNWRITTEN_BYTES_MAX: usize = 4 << 10;
/// The per-key overhead in a line, in bytes: the punctuation and the operation.
const ENTRY_BYTES: usize = 20;
/// Maximum number of lease keys per line. A lease with more keys is logged across several lines.
const LEASE_KEYS_MAX: usize = 1000;

/// The number of bytes still available in one part of a line.
struct Room(usize);

impl Room {
    /// Returns `None` if the line is full. The last value may exceed the remaining space, so that at least one value is
    /// always included.
    fn take(&mut self, value: impl FnOnce() -> Value) -> Option<Value> {
        let value = (self.0 > 0).then(value)?;
        self.0 = self.0.saturating_sub(value.to_string().len() + ENTRY_BYTES);
        Some(value)
    }
}

/// Describes a call. Keys for which `is_audited` is true get space first, so that other keys can't crowd them out.
pub(super) fn of_call(call: &CallRecord, is_audited: impl Fn(&KeyRange) -> bool) -> String {
    let is_change = call.effect() == Effect::Change;
    let all: Vec<_> = call.keys.iter().chain(&call.compared).collect();
    let is_written = |at| is_change && at < call.keys.len() && call.operations.get(at) != Some(&Operation::Read);
    let mut room = Room(UNWRITTEN_BYTES_MAX);
    let mut shown = vec![None; all.len()];
    let (first, second): (Vec<_>, Vec<_>) = (0..all.len()).partition(|at| is_audited(all[*at]));
    for at in first.into_iter().chain(second) {
        shown[at] = if is_written(at) { Some(range(all[at])) } else { room.take(|| range(all[at])) };
    }
    let (keys, compared) = shown.split_at(call.keys.len());
    let operations = call.operations.iter().zip(keys).filter(|(_, key)| key.is_some());
    let operations: Vec<_> = operations.map(|(operation, _)| name(*operation)).collect();
    let (request, fields_omitted) = arguments(call, is_change);
    let missing = |keys: &[Option<Value>]| keys.iter().filter(|key| key.is_none()).count();
    let omitted = json!({ "keys": missing(keys), "compared": missing(compared), "request": fields_omitted });
    let certificate = call.shown_certificate.as_deref().unwrap_or(&call.certificate);
    let fields = json!({
        "user": readable(call.user.as_bytes()),
        "certificate": readable(certificate.as_bytes()),
        "remote": call.remote.to_string(),
        "method": call.method.rsplit('.').next(),
        "keys": keys.iter().flatten().collect::<Vec<_>>(),
        "ops": operations,
        "compared": compared.iter().flatten().collect::<Vec<_>>(),
        "request": request,
        "omitted": without_empty(omitted),
        "outcome": call.outcome(),
        "code": call.code(),
        "revision": call.revision,
        "trace_id": call.traceparent.as_ref().and_then(|header| header.to_str().ok()?.get(3..35)),
    });
    without_empty(fields).to_string()
}

/// Describes a lease that has ended, causing `keys` to be deleted at `revision`.
pub(super) fn of_lease_end(
    id: LeaseId,
    keys: &[&Bytes],
    revision: Revision,
    cause: &LeaseEnd,
) -> impl Iterator<Item = String> {
    let (cause, user) = match cause {
        LeaseEnd::Expired => ("expired", ""),
        LeaseEnd::Revoked(user) => ("revoked", &**user),
        _ => ("elsewhere", ""),
    };
    keys.chunks(LEASE_KEYS_MAX).chain(keys.is_empty().then_some(keys)).map(move |keys| {
        let fields = json!({
            "user": readable(user.as_bytes()),
            "method": "Audit/LeaseEnd",
            "cause": cause,
            "keys": keys.iter().map(|key| range(&KeyRange::Key((*key).clone()))).collect::<Vec<_>>(),
            "request": { "ID": format!("{:x}", id.0) },
            "outcome": "ok",
            "revision": (!keys.is_empty()).then_some(revision.0),
        });
        without_empty(fields).to_string()
    })
}

/// Returns the arguments, and how many were left out.
fn arguments(call: &CallRecord, is_change: bool) -> (Map<String, Value>, usize) {
    let mut room = Room(UNWRITTEN_BYTES_MAX);
    let mut request = Map::new();
    let mut omitted = 0;
    for (name, value) in &call.fields {
        if is_change || room.take(|| value.as_str().into()).is_some() {
            let earlier = request.get(name).and_then(Value::as_str).map(|earlier| format!("{earlier},"));
            request.insert(name.clone(), (earlier.unwrap_or_default() + value).into());
        } else {
            omitted += 1;
        }
    }
    (request, omitted)
}

fn range(range: &KeyRange) -> Value {
    let ends = <[_; 2]>::from(range.to_etcd());
    let is_cut = ends.iter().any(|key| key.len() > KEY_BYTES_MAX).then_some(true);
    let [key, end] = ends.map(|key| readable(&key[..key.len().min(KEY_BYTES_MAX)]));
    without_empty(json!({ "key": key, "range_end": end, "is_cut": is_cut }))
}

fn name(operation: Operation) -> &'static str {
    match operation {
        Operation::Read => "read",
        Operation::Put => "put",
        Operation::Delete => "delete",
    }
}

fn without_empty(mut fields: Value) -> Value {
    let is_empty = |value: &Value| match value {
        Value::Array(values) => values.is_empty(),
        Value::Object(fields) => fields.is_empty(),
        _ => value.is_null() || *value == "" || *value == 0,
    };
    if let Some(fields) = fields.as_object_mut() {
        fields.retain(|_, value| !is_empty(value));
    }
    fields
}
