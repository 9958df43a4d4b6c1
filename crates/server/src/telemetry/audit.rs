//! The audit log: one JSON line for each audited call. Calls only add their line to a queue, which a thread writes out.

mod writer;

use std::sync::Arc;
use std::time::SystemTime;

use parking_lot::{Condvar, Mutex};
use serde_json::{Map, Value, json};
use tailwater_gateway::{AuditLevel, Auditor, CallRecord, Code};
use tailwater_model::{KeyRange, readable};

use super::rotation::Settings;
use super::timestamp;
use crate::config::roles::Roles;
use crate::flags::Flags;

const QUEUE_BYTES_MAX: usize = 16 << 20;
/// Longer keys are cut.
const KEY_BYTES_MAX: usize = 1024;

#[derive(Debug)]
pub(crate) struct AuditLog {
    path: String,
    rotation: Settings,
    /// This node's name.
    node: Value,
    level: AuditLevel,
    prefixes: Vec<KeyRange>,
    refuses: bool,
    queue: Mutex<Queue>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct Queue {
    lines: Vec<u8>,
    /// The number of the last line, written or lost.
    seq: u64,
    lost: u64,
    is_failing: bool,
    is_stopping: bool,
}

impl AuditLog {
    /// Checks the flags, without opening the file. Returns `None` if there is no audit log.
    pub(crate) fn from_flags(roles: Roles, flags: &Flags) -> Result<Option<Arc<Self>>, String> {
        let audit = &flags.audit;
        let level = match audit.audit_level.as_deref() {
            Some("all") => AuditLevel::All,
            Some("writes") => AuditLevel::Writes,
            _ => AuditLevel::Admin,
        };
        if audit.audit_log.is_empty() {
            let is_meant =
                audit.audit_level.is_some() || audit.audit_on_failure.is_some() || !audit.audit_prefix.is_empty();
            return if is_meant { Err("the other --audit flags need --audit-log".into()) } else { Ok(None) };
        }
        if roles == Roles::Gateway {
            return Err(
                "--audit-log: a gateway knows no users; set it on the members and fanouts, which log its clients"
                    .into(),
            );
        }
        if level == AuditLevel::Admin && !audit.audit_prefix.is_empty() {
            return Err("--audit-prefix needs --audit-level=writes or --audit-level=all".into());
        }
        let others = flags.log_outputs.split(',').chain(["stderr", "/dev/stderr", "default"]);
        if others.map(str::trim).any(|other| other == audit.audit_log) {
            return Err(
                "--audit-log: that is where the ordinary log goes; name a file of its own, or \"stdout\"".into()
            );
        }
        let rotation = Settings::parse_strictly(&audit.audit_rotation_config_json);
        Ok(Some(Arc::new(Self {
            path: audit.audit_log.clone(),
            rotation: rotation.map_err(|error| format!("--audit-rotation-config-json: {error}"))?,
            node: flags.name.as_str().into(),
            level,
            prefixes: audit.audit_prefix.iter().map(|prefix| KeyRange::prefixed(prefix.clone().into())).collect(),
            refuses: audit.audit_on_failure.as_deref() == Some("refuse"),
            queue: Mutex::default(),
            changed: Condvar::new(),
        })))
    }

    /// Queues a line with the fields of an object. If the queue is full, it is lost unless it `must_stay`.
    fn push(&self, fields: &Value, must_stay: bool) {
        let head = format!(r#"{{"time":"{}","node":{},"seq":"#, timestamp(SystemTime::now()), self.node);
        let (fields, mut queue) = (fields.to_string(), self.queue.lock());
        queue.seq += 1;
        if queue.lines.len() >= QUEUE_BYTES_MAX && !must_stay {
            queue.lost += 1;
            return metrics::counter!(writer::LOST).absolute(queue.lost);
        }
        if queue.lines.is_empty() {
            self.changed.notify_one();
        }
        for part in [&head, &queue.seq.to_string(), ",", &fields[1..], "\n"] {
            queue.lines.extend_from_slice(part.as_bytes());
        }
    }
}

impl Auditor for AuditLog {
    fn level(&self) -> AuditLevel {
        self.level
    }

    /// A call that names no key may still delete some, by revoking their lease.
    fn wants(&self, call: &CallRecord) -> bool {
        let meets =
            |keys: &KeyRange| self.prefixes.iter().any(|it| it.contains(keys.start()) || keys.contains(it.start()));
        let read = call.compared.iter().filter(|_| self.level == AuditLevel::All);
        self.prefixes.is_empty() || call.keys.is_empty() || call.keys.iter().chain(read).any(meets)
    }

    fn is_blocked(&self) -> bool {
        self.refuses && {
            let queue = self.queue.lock();
            queue.is_failing || queue.lines.len() >= QUEUE_BYTES_MAX
        }
    }

    fn write(&self, call: &CallRecord) {
        let mut request = Map::new();
        for (name, value) in &call.fields {
            let earlier = request.get(name).and_then(Value::as_str).map(|earlier| format!("{earlier},"));
            request.insert(name.clone(), (earlier.unwrap_or_default() + value).into());
        }
        let trace_id = call.traceparent.as_ref().and_then(|header| header.to_str().ok()?.get(3..35));
        let fields = json!({
            "user": readable(call.user.as_bytes()),
            "certificate": readable(call.certificate.as_bytes()),
            "remote": call.remote.to_string(),
            "method": call.method.rsplit('.').next(),
            "keys": ranges(&call.keys),
            "compared": ranges(&call.compared),
            "request": (!request.is_empty()).then_some(request),
            "outcome": outcome(call),
            "code": call.code(),
            "revision": (call.revision != 0).then_some(call.revision),
            "trace_id": trace_id,
        });
        // A call that was let in has been promised its line.
        self.push(&without_empty(fields), self.refuses && !call.is_denied());
    }
}

fn ranges(ranges: &[KeyRange]) -> Option<Value> {
    let range = |range: &KeyRange| {
        let ends = <[_; 2]>::from(range.to_etcd());
        let is_cut = ends.iter().any(|key| key.len() > KEY_BYTES_MAX).then_some(true);
        let [key, end] = ends.map(|key| readable(&key[..key.len().min(KEY_BYTES_MAX)]));
        without_empty(json!({ "key": key, "range_end": end, "is_cut": is_cut }))
    };
    (!ranges.is_empty()).then(|| ranges.iter().map(range).collect())
}

fn without_empty(mut fields: Value) -> Value {
    fields.as_object_mut().into_iter().for_each(|fields| fields.retain(|_, value| !value.is_null() && *value != ""));
    fields
}

fn outcome(call: &CallRecord) -> &'static str {
    match call.fault.as_ref().map(|fault| fault.status().0) {
        None => "ok",
        _ if call.is_denied() => "denied",
        Some(Code::Canceled | Code::DeadlineExceeded | Code::Unavailable | Code::Unknown | Code::Internal)
            if call.level < Some(AuditLevel::All) =>
        {
            "unknown"
        }
        _ => "failed",
    }
}
