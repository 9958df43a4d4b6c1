//! Tells a cluster that was restored from a fanout's own from a stranger at the same addresses.
//!
//! A backup doesn't name its cluster, and a restore may choose any cluster ID. But it keeps each key's value and
//! revisions. So the two clusters are related if they have one key that is the same in all of that.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use tailwater_fanout::Fanout;
use tailwater_model::{History, HistoryError, MemberId, Revision, Scope, StateQuery};
use tailwater_transport::{LinkConfig, RemoteSource, RemoteSourceConfig};

use super::Found;

/// Of each range, this many keys are compared, up to this size.
const KEYS_MAX: usize = 10_000;
const BYTES_MAX: usize = 16 << 20;
/// Timeout for the other cluster's keys.
const SILENCE_MAX: Duration = Duration::from_secs(10);

/// Whether `fanout` has keys, and `other` has none of them.
///
/// # Errors
/// Fails if the keys of either can't be read.
pub(super) async fn is_stranger(other: &Found, fanout: Fanout, link: &LinkConfig) -> anyhow::Result<bool> {
    if fanout.source().transfer_begin().is_err() {
        // It has no state to lose.
        return Ok(false);
    }
    let revision = other.reports.values().map(|report| report.node.reached.revision).max().unwrap_or_default();
    let remote = RemoteSource::new(RemoteSourceConfig {
        cluster_id: other.cluster_id,
        ranges: fanout.scope().ranges().to_vec(),
        bulk_silence_max: SILENCE_MAX,
        link: link.clone(),
        ..RemoteSourceConfig::new(other.reports.keys().cloned().collect(), MemberId(0))
    })?;
    let compare = move || -> anyhow::Result<bool> {
        let own = first_keys(&*fanout.source(), fanout.scope(), fanout.snapshot().cursor.revision)?;
        Ok(!own.is_empty() && own.is_disjoint(&first_keys(&remote, fanout.scope(), revision)?))
    };
    tokio::task::spawn_blocking(compare).await?
}

/// Returns the encoded `KeyValue`s at the beginning of each range.
fn first_keys(source: &dyn History, scope: &Scope, at: Revision) -> Result<BTreeSet<Bytes>, HistoryError> {
    let mut keys = BTreeSet::new();
    for range in scope.spans().iter().cloned() {
        let query = StateQuery { keys_max: KEYS_MAX, ..StateQuery::new(range, at, BYTES_MAX) };
        keys.extend(source.state_at(&query)?.events.iter().map(|event| event.key_value()));
    }
    Ok(keys)
}
