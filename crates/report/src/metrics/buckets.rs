//! The buckets of each histogram. Durations have etcd's buckets, and other metrics become summaries.

use metrics_exporter_prometheus::{DistributionBuilder, Matcher};
use metrics_util::parse_quantiles;

/// Prometheus's default buckets, which grpc-go's metrics use.
const CALL_BUCKETS: [f64; 11] = [0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];
const QUANTILES: [f64; 7] = [0.0, 0.5, 0.9, 0.95, 0.99, 0.999, 1.0];

pub(super) fn distributions() -> DistributionBuilder {
    let named = |name: &str| Matcher::Full(name.to_owned());
    let buckets = [
        (named("grpc_server_handling_seconds"), CALL_BUCKETS.to_vec()),
        // These operations may take minutes.
        (named("etcd_disk_backend_snapshot_duration_seconds"), doubling(0.01, 17)),
        (named("etcd_mvcc_hash_rev_duration_seconds"), doubling(0.01, 15)),
        (named("etcd_disk_backend_defrag_duration_seconds"), doubling(0.1, 13)),
        // Range requests are faster than the other measured operations.
        (named("etcd_server_range_duration_seconds"), doubling(0.0001, 20)),
        (Matcher::Suffix("_seconds".to_owned()), doubling(0.001, 14)),
    ];
    DistributionBuilder::new(parse_quantiles(&QUANTILES), None, None, None, Some(buckets.into()), None)
}

fn doubling(first: f64, count: u32) -> Vec<f64> {
    (0..count).map(|exponent| first * f64::from(1_u32 << exponent)).collect()
}
