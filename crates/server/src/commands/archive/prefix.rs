//! Restores keys from the archive into a running cluster.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::ensure;
use bytes::Bytes;
use tailwater_archive::{Sink, Target};
use tailwater_model::{Event, KeyRange, Scope, StorageError};
use tokio::time::{Instant, sleep};

use super::Chosen;
use super::cells::describe;
use crate::commands::connection::flags::ClusterFlags;
use crate::commands::restore::flags::KeysFlags;
use crate::commands::restore::plan::{Plan, Version};
use crate::commands::restore::put_back::{Earlier, PutBack};

pub(super) const FINDS_CELLS: &str =
    "--prefix finds the cells automatically; specify the home cell's archive, without --cell or --without";
/// How long a healthy archive may take to store a write.
const LAG_MAX: Duration = Duration::from_secs(3);

/// Keeps only the selected keys during a replay.
struct Within<'a>(&'a Scope, BTreeMap<Bytes, Event>);

impl Sink for Within<'_> {
    fn overlay(&mut self, event: Event) -> Result<(), StorageError> {
        if self.0.contains(event.key()) { self.1.overlay(event) } else { Ok(()) }
    }
}

pub(super) async fn run(
    archive: &Chosen<'_>,
    point: (Option<u64>, Target),
    keys: &KeysFlags,
    cluster: &ClusterFlags,
) -> anyhow::Result<()> {
    let put_back = PutBack::connect(keys, cluster).await?;
    let scope = &put_back.scope;
    // Use a single replay, so that all keys are read at the same point.
    let replayed = archive.replay((point, &[]), &covering(scope), || Ok(Within(scope, BTreeMap::new()))).await?;
    ensure!(replayed.part()?.is_none(), FINDS_CELLS);
    let archived_id = archive.first.cluster_id(replayed.incarnation).await?;
    let version = |event: &Event| Version { value: event.bytes().slice_ref(event.value()), lease: event.lease().0 };
    let earlier = Earlier {
        name: describe(&replayed),
        keys: replayed.sink.1.iter().map(|(key, event)| (key.clone(), version(event))).collect(),
        ttls: replayed.state()?.leases.iter().map(|lease| (lease.id.0, lease.ttl)).collect(),
        ..Earlier::default()
    };
    let mut plan = put_back.preview(earlier).await?;
    plan.has_warning |= !replayed.warnings.is_empty();
    match archived_id.filter(|archived| *archived != put_back.cluster_id) {
        Some(other) => plan.warn(&format!(
            "the archive belongs to cluster {other:x}, but {} is cluster {:x}",
            put_back.endpoints, put_back.cluster_id
        )),
        None => warn_of_unarchived(archive, &mut plan).await?,
    }
    put_back.finish(&plan).await
}

/// Returns the smallest range that contains all keys of `scope`.
fn covering(scope: &Scope) -> KeyRange {
    match scope.spans() {
        [first, .., last] => KeyRange::from_etcd(first.start().clone(), last.to_etcd().1),
        spans => spans.first().cloned().unwrap_or_else(KeyRange::all),
    }
}

/// Warns if the archive lacks values that `plan` replaces, because the archive then can't be used to undo this restore.
async fn warn_of_unarchived(archive: &Chosen<'_>, plan: &mut Plan) -> anyhow::Result<()> {
    let newest = plan.newest_replaced();
    let deadline = Instant::now() + LAG_MAX;
    while let end = archive.highest_revision().await?
        && end.0 < newest
    {
        if Instant::now() >= deadline {
            plan.warn(&format!(
                "the archive ends at revision {end}, so it lacks some of the values that this restore \
                 replaces. Until the next compaction, `tailwater get --rev={newest}` reads them; `tailwater status` \
                 says why the archive lags"
            ));
            break;
        }
        sleep(LAG_MAX / 10).await;
    }
    Ok(())
}
