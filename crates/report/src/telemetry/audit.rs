//! The audit log: one JSON line for each audited call. Calls only add their line to a queue, which a thread writes out.
//!
//! A fanout also audits what its members do. Without `--audit-log`, it writes those lines to its ordinary log. So
//! does any node while its audit log can't be written.

mod line;
mod share;
mod writer;

use std::sync::Arc;
use std::time::{Instant, SystemTime};

use parking_lot::{Condvar, Mutex, RwLock};
use serde_json::Value;
use tailwater_api::tail::AuditPolicy;
use tailwater_config::audit::{AuditConfig, Scope};
use tailwater_consensus::LeaseEnd;
use tailwater_model::KeyRange;
use tailwater_service::server::tenants::{AuditLevel, Auditor, CallRecord, Effect};
use tailwater_state::machine::EndedLease;

use self::share::Share;
use self::writer::Thread;
use super::timestamp;
use crate::health::Health;

const QUEUE_BYTES_MAX: usize = 16 << 20;
/// The assumed total size of the rotated log files, if the rotation settings don't limit it.
const KEPT_BYTES: u64 = 1000 << 20;
/// File names that stand for standard output.
const STDOUT: [&str; 3] = ["stdout", "/dev/stdout", "-"];

/// A node's audit log, with the lines that wait to be written.
#[derive(Debug)]
pub struct AuditLog {
    /// `None` if lines go to the ordinary log.
    config: Option<AuditConfig>,
    /// This node's name.
    node: Value,
    /// A call is audited if any of them wants it.
    scopes: RwLock<Vec<Scope>>,
    /// It starts when there is first something to audit.
    thread: Mutex<Option<Thread>>,
    /// The share of the log available to reads. `None` if new lines never push out old ones.
    reads: Option<Mutex<Share>>,
    /// The share of the log available to denied and failed calls, which anyone can cause.
    failures: Mutex<Share>,
    queue: Mutex<Queue>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct Queue {
    lines: Vec<u8>,
    /// The sequence number of the last line, whether it was written or lost.
    seq: u64,
    lost: u64,
    is_failing: bool,
    is_stopping: bool,
}

impl AuditLog {
    /// Creates the queue of the node `name`. [`AuditLog::start`] opens the file.
    pub fn new(config: Option<AuditConfig>, name: &str) -> Self {
        let file = config.as_ref().filter(|config| !STDOUT.contains(&config.path.as_str()));
        let kept_bytes = file.and_then(|config| config.rotation.kept_bytes());
        Self {
            node: name.into(),
            scopes: RwLock::new(config.iter().map(|config| Scope::of(&config.policy)).collect()),
            config,
            thread: Mutex::default(),
            reads: kept_bytes.map(|bytes| Share::new("reads", bytes / 4).into()),
            failures: Share::new("failures", kept_bytes.unwrap_or(KEPT_BYTES) / 8).into(),
            queue: Mutex::default(),
            changed: Condvar::new(),
        }
    }

    /// Audits what the members audit, besides what this node's own flags ask for.
    pub fn inherit(self: &Arc<Self>, of_members: Option<&AuditPolicy>, health: &Health) {
        let own = self.config.as_ref().map(|config| &config.policy);
        *self.scopes.write() = own.into_iter().chain(of_members).map(Scope::of).collect();
        self.start(health).expect("without a file to open, only a lack of threads fails a start");
    }

    /// Whether any calls are audited.
    pub fn is_on(&self) -> bool {
        !self.scopes.read().is_empty()
    }

    /// Whether calls that must be audited are currently rejected.
    pub fn refuses_calls(&self) -> bool {
        self.refuses_on_failure() && {
            let queue = self.queue.lock();
            queue.is_failing || queue.lines.len() >= QUEUE_BYTES_MAX
        }
    }

    fn refuses_on_failure(&self) -> bool {
        self.scopes.read().iter().any(|scope| scope.refuses)
    }

    /// Logs the keys that were deleted with a lease. A lease without keys is logged only if it expired, because a
    /// revocation has its own line.
    pub fn write_lease_end(&self, lease: &EndedLease, cause: &LeaseEnd) {
        let is_wanted = if lease.keys.is_empty() {
            *cause == LeaseEnd::Expired
        } else {
            lease.keys.iter().any(|key| self.is_audited(&KeyRange::Key(key.clone())))
        };
        if is_wanted && self.level() >= AuditLevel::Writes {
            let keys: Vec<_> = lease.keys.iter().collect();
            for line in line::of_lease_end(lease.id, &keys, lease.revision, cause) {
                self.push(&line, false);
            }
        }
    }

    fn is_audited(&self, keys: &KeyRange) -> bool {
        self.scopes.read().iter().any(|scope| scope.touches(keys))
    }

    /// Logs how many calls were omitted from the log, if a report is due or `is_last` is true.
    fn report_omitted(&self, is_last: bool) {
        for share in self.reads.iter().chain([&self.failures]) {
            let report = share.lock().take_report(Instant::now(), is_last);
            if let Some(report) = &report {
                self.push(&report.to_string(), is_last);
            }
        }
    }

    /// Queues a line with the fields of a JSON object. If the queue is full, the line is dropped unless `must_stay` is
    /// true.
    fn push(&self, fields: &str, must_stay: bool) {
        let mut queue = self.queue.lock();
        queue.seq += 1;
        if queue.lines.len() >= QUEUE_BYTES_MAX && !must_stay {
            queue.lost += 1;
            return metrics::counter!(writer::LOST).absolute(queue.lost);
        }
        if queue.lines.is_empty() {
            self.changed.notify_one();
        }
        // The lock keeps the timestamps in the same order as the sequence numbers.
        let head = format!(r#"{{"time":"{}","node":{},"seq":{},"#, timestamp(SystemTime::now()), self.node, queue.seq);
        for part in [&head, &fields[1..], "\n"] {
            queue.lines.extend_from_slice(part.as_bytes());
        }
    }
}

impl Auditor for AuditLog {
    fn level(&self) -> AuditLevel {
        self.scopes.read().iter().map(|scope| scope.level).max().unwrap_or(AuditLevel::Admin)
    }

    fn wants(&self, call: &CallRecord) -> bool {
        self.scopes.read().iter().any(|scope| scope.wants(call))
    }

    fn is_blocked(&self) -> bool {
        self.refuses_calls()
    }

    fn write(&self, call: &CallRecord) {
        if !self.is_on() {
            return;
        }
        let line = line::of_call(call, |keys| self.is_audited(keys));
        let share = match call.effect() {
            Effect::Change => None,
            Effect::Read => self.reads.as_ref(),
            Effect::Failure => Some(&self.failures),
        };
        let client = || if call.client().is_empty() { call.remote.ip().to_string() } else { call.client().to_owned() };
        if share.is_some_and(|share| !share.lock().admit(&client(), line.len(), Instant::now())) {
            return metrics::counter!(writer::OMITTED).increment(1);
        }
        // If the node rejects calls that it can't log, the line for an admitted call must not be dropped.
        self.push(&line, self.refuses_on_failure() && !call.is_denied());
    }
}
