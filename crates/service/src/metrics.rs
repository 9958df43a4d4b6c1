//! This crate's metric names and per-call accounting. Names and labels follow etcd's.

use std::collections::BTreeMap;
use std::time::Duration;

use metrics::{Counter, Histogram, counter, gauge, histogram};
use parking_lot::Mutex;
use tailwater_api::grpc;
use tailwater_rpc::methods::Method;
use tailwater_rpc::status::code_name;

use crate::probe::Kind;

/// Calls started. Labels: grpc_type, grpc_service, grpc_method.
pub(crate) const STARTED: &str = "grpc_server_started_total";
/// Calls completed. Labels: grpc_type, grpc_service, grpc_method, grpc_code.
pub(crate) const HANDLED: &str = "grpc_server_handled_total";
/// Messages received from clients. Labels: grpc_type, grpc_service, grpc_method.
pub(crate) const MESSAGES_RECEIVED: &str = "grpc_server_msg_received_total";
/// Messages passed to the transport. Labels: grpc_type, grpc_service, grpc_method.
pub(crate) const MESSAGES_SENT: &str = "grpc_server_msg_sent_total";
/// Total size of the messages sent to clients, without their gRPC prefixes.
pub(crate) const SENT_BYTES: &str = "etcd_network_client_grpc_sent_bytes_total";
/// Total size of the messages received from clients, without their gRPC prefixes.
pub(crate) const RECEIVED_BYTES: &str = "etcd_network_client_grpc_received_bytes_total";
/// Calls by client version. Labels: type (unary, stream), client_api_version.
pub(crate) const CLIENT_REQUESTS: &str = "etcd_server_client_requests_total";
/// Successful health checks.
pub(crate) const HEALTH_SUCCESS: &str = "etcd_server_health_success";
/// Failed health checks, the counterpart of [`HEALTH_SUCCESS`].
pub(crate) const HEALTH_FAILURES: &str = "etcd_server_health_failures";
/// The latest result of each health check, 0 or 1. Labels: type (livez, readyz), name.
pub(crate) const HEALTHCHECK: &str = "etcd_server_healthcheck";
/// Health checks run. Labels: type, name, status (success, error).
pub(crate) const HEALTHCHECKS: &str = "etcd_server_healthchecks_total";
/// Proposals that failed because there was no leader, or because of a timeout or shutdown. Rejected commands aren't
/// counted.
pub(crate) const PROPOSALS_FAILED: &str = "etcd_server_proposals_failed_total";
/// Time until the first byte of a range response is ready, in seconds. Label: success.
pub(crate) const RANGE_SECONDS: &str = "etcd_server_range_duration_seconds";
/// Call duration in seconds, with `--metrics=extensive`. Labels: grpc_type, grpc_service, grpc_method.
pub(crate) const HANDLING_SECONDS: &str = "grpc_server_handling_seconds";
/// Range requests received by this node.
pub(crate) const RANGES: &str = "etcd_mvcc_range_total";
/// Reads that the leader did not confirm in time.
const SLOW_BARRIERS: &str = "etcd_server_slow_read_indexes_total";
/// Lease renewals made through this node.
const LEASES_RENEWED: &str = "etcd_debugging_lease_renewed_total";
/// Time taken to hash the store, in seconds.
pub(crate) const HASH_SECONDS: &str = "etcd_mvcc_hash_rev_duration_seconds";
/// Time taken to defragment the store's files, in seconds.
pub(crate) const DEFRAG_SECONDS: &str = "etcd_disk_backend_defrag_duration_seconds";
/// Whether a defragmentation is running, 0 or 1.
pub(crate) const DEFRAG_INFLIGHT: &str = "etcd_disk_defrag_inflight";
/// Time taken to send a whole snapshot to a client, in seconds.
pub(crate) const SNAPSHOT_SECONDS: &str = "etcd_disk_backend_snapshot_duration_seconds";
/// Whether each alarm is raised, 0 or 1. Labels: server_id, alarm_type.
pub(crate) const ALARMS: &str = "etcd_debugging_server_alarms";
/// All gRPC status codes.
const CODES: std::ops::RangeInclusive<i32> = 0..=16;
/// Whether this process is ready, 0 or 1. Like `/readyz`, but without performing a read.
const READY: &str = "tailwater_ready";
/// Maximum number of distinct client version labels. Further versions count as "other", so that clients can't create
/// unlimited labels.
const CLIENT_VERSIONS_MAX: usize = 32;

/// Cached metric handles for all methods.
pub(crate) struct Calls {
    methods: Vec<MethodCounters>,
    sent_bytes: Counter,
    received_bytes: Counter,
    proposals_failed: Counter,
    leases_renewed: Counter,
    slow_barriers: Counter,
    ranges: Counter,
    range_seconds: [Histogram; 2],
    /// Counters by client version: one map for streams and one for unary calls.
    client_versions: [Mutex<BTreeMap<String, Counter>>; 2],
}

struct MethodCounters {
    started: Counter,
    succeeded: Counter,
    messages_received: Counter,
    messages_sent: Counter,
    /// Call durations. Only set with extensive metrics.
    seconds: Option<Histogram>,
}

impl Calls {
    /// Registers the metrics. `is_extensive` enables call durations, and `has_store` enables the store's metrics.
    pub(crate) fn new(is_extensive: bool, has_store: bool) -> Self {
        register_checks();
        let methods = Method::ALL.iter().map(|&method| {
            // Export every code's counter starting at zero, as etcd does. If a counter only appeared with its first
            // failure, its rate would miss that failure.
            for code in CODES {
                handled(method, code).increment(0);
            }
            MethodCounters {
                started: per_method(STARTED, method),
                succeeded: handled(method, 0),
                messages_received: per_method(MESSAGES_RECEIVED, method),
                messages_sent: per_method(MESSAGES_SENT, method),
                seconds: is_extensive.then(|| handling_seconds(method)),
            }
        });
        for name in [HEALTH_SUCCESS, HEALTH_FAILURES] {
            counter!(name).increment(0);
        }
        for kind in ["unary", "stream"] {
            counter!(CLIENT_REQUESTS, "type" => kind, "client_api_version" => "unknown").increment(0);
        }
        if has_store {
            gauge!(DEFRAG_INFLIGHT).increment(0.0);
            for name in [HASH_SECONDS, DEFRAG_SECONDS, SNAPSHOT_SECONDS] {
                drop(histogram!(name));
            }
        }
        Self {
            methods: methods.collect(),
            sent_bytes: counter!(SENT_BYTES),
            received_bytes: counter!(RECEIVED_BYTES),
            proposals_failed: counter!(PROPOSALS_FAILED),
            leases_renewed: counter!(LEASES_RENEWED),
            slow_barriers: counter!(SLOW_BARRIERS),
            ranges: counter!(RANGES),
            range_seconds: ["false", "true"].map(|success| histogram!(RANGE_SECONDS, "success" => success)),
            client_versions: Default::default(),
        }
    }

    pub(crate) fn started(&self, method: Method) {
        self.methods[method as usize].started.increment(1);
    }

    pub(crate) fn sent(&self, method: Method, messages: u64, bytes: u64) {
        self.sent_bytes.increment(bytes);
        self.methods[method as usize].messages_sent.increment(messages);
    }

    pub(crate) fn ended(&self, method: Method, code: i32, duration: Duration) {
        let counters = &self.methods[method as usize];
        if code == 0 {
            counters.succeeded.increment(1)
        } else {
            handled(method, code).increment(1)
        }
        if let Some(seconds) = &counters.seconds {
            seconds.record(duration);
        }
    }

    /// Counts a message from a client. `bytes` is its size.
    pub(crate) fn received(&self, method: Method, bytes: usize) {
        self.methods[method as usize].messages_received.increment(1);
        self.received_bytes.increment(bytes as u64);
    }

    /// Counts a proposal that was not applied.
    pub(crate) fn proposal_failed(&self) {
        self.proposals_failed.increment(1);
    }

    /// Counts leases that were renewed.
    pub(crate) fn leases_renewed(&self, count: usize) {
        self.leases_renewed.increment(count as u64);
    }

    /// Counts a read that the leader did not confirm in time.
    pub(crate) fn barrier_timed_out(&self) {
        self.slow_barriers.increment(1);
    }

    /// Records how long a range request took.
    pub(crate) fn range(&self, duration: Duration, is_success: bool) {
        self.ranges.increment(1);
        self.range_seconds[usize::from(is_success)].record(duration);
    }

    /// Counts a call, labelled by client version.
    pub(crate) fn client(&self, is_unary: bool, version: &str) {
        let kind = if is_unary { "unary" } else { "stream" };
        let counter =
            |version: &str| counter!(CLIENT_REQUESTS, "type" => kind, "client_api_version" => version.to_owned());
        let mut versions = self.client_versions[usize::from(is_unary)].lock();
        if let Some(known) = versions.get(version) {
            known.increment(1);
        } else if versions.len() < CLIENT_VERSIONS_MAX {
            versions.entry(version.to_owned()).or_insert_with(|| counter(version)).increment(1);
        } else {
            counter("other").increment(1);
        }
    }
}

fn per_method(metric: &'static str, method: Method) -> Counter {
    let kind = method.kind().label();
    let service = method.service();
    let name = method.name();
    counter!(metric, "grpc_type" => kind, "grpc_service" => service, "grpc_method" => name)
}

fn handling_seconds(method: Method) -> Histogram {
    let kind = method.kind().label();
    let service = method.service();
    let name = method.name();
    histogram!(HANDLING_SECONDS, "grpc_type" => kind, "grpc_service" => service, "grpc_method" => name)
}

fn handled(method: Method, code: i32) -> Counter {
    let kind = method.kind().label();
    let service = method.service();
    let name = method.name();
    counter!(HANDLED, "grpc_type" => kind, "grpc_service" => service, "grpc_method" => name,
        "grpc_code" => code_name(code))
}

/// Counts the messages in a response, regardless of how the response is split into chunks.
#[derive(Debug, Default)]
pub(crate) struct Meter {
    /// Number of bytes of the current prefix seen so far.
    prefix_bytes: usize,
    /// The part of the current prefix's length field that has been decoded so far.
    len: usize,
    /// Bytes remaining in the current message.
    remaining: usize,
}

impl Meter {
    /// Returns the number of messages that start in `piece`, and the size of `piece` without the gRPC prefixes.
    pub(crate) fn push(&mut self, mut piece: &[u8]) -> (u64, u64) {
        let mut messages = 0;
        let mut payload_bytes = 0;
        while let Some((&byte, rest)) = piece.split_first() {
            if self.remaining > 0 {
                let passed = self.remaining.min(piece.len());
                self.remaining -= passed;
                payload_bytes += passed as u64;
                piece = &piece[passed..];
                continue;
            }
            // The first byte is the flag. The next four are the length.
            if self.prefix_bytes > 0 {
                self.len = self.len << 8 | usize::from(byte);
            }
            self.prefix_bytes += 1;
            if self.prefix_bytes == grpc::PREFIX_BYTES {
                messages += 1;
                *self = Self { remaining: self.len, ..Self::default() };
            }
            piece = rest;
        }
        (messages, payload_bytes)
    }
}

/// Sets the gauge `tailwater_ready`.
pub fn tell_whether_ready(is_ready: bool) {
    gauge!(READY).set(f64::from(u8::from(is_ready)));
}

/// Sets the cluster version gauge. As in etcd, the label omits the patch number. The previous version's gauge is set to
/// 0.
pub(crate) fn tell_cluster_version(version: &str) {
    static TOLD: Mutex<String> = Mutex::new(String::new());
    let label = version.rsplit_once('.').map_or(version, |(minor, _)| minor);
    let mut told = TOLD.lock();
    let show =
        |label: &str, value: f64| gauge!("etcd_cluster_version", "cluster_version" => label.to_owned()).set(value);
    if !told.is_empty() && *told != label {
        show(&told, 0.0);
    }
    if !label.is_empty() {
        show(label, 1.0);
        label.clone_into(&mut told);
    }
}

/// Registers the health check counters, so that they are exported from startup.
fn register_checks() {
    for kind in [Kind::Live, Kind::Ready] {
        for (check, status) in kind.checks().iter().flat_map(|check| [(check, "success"), (check, "error")]) {
            counter!(HEALTHCHECKS, "type" => kind.name(), "name" => check.name(), "status" => status).increment(0);
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::{BufMut, BytesMut};

    use super::*;

    #[test]
    fn messages_are_counted_however_a_response_is_split() {
        let mut answer = BytesMut::new();
        for len in [3, 0, 700] {
            grpc::put_prefix(&mut answer, len);
            answer.put_bytes(9, len);
        }
        for step in 1..=answer.len() {
            let mut meter = Meter::default();
            let counts = answer.chunks(step).map(|piece| meter.push(piece));
            let total = counts.fold((0, 0), |sum, part| (sum.0 + part.0, sum.1 + part.1));
            assert_eq!(total, (3, 703), "step {step}");
        }
    }
}
