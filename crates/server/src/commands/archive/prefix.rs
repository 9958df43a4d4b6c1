//! Restores some keys from the archive, into a running cluster or a file.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use anyhow::ensure;
use bytes::Bytes;
use prost::Message;
use tailwater_api::mvccpb::KeyValue;
use tailwater_api::tenants::Settings;
use tailwater_archive::{Replayed, Sink, Target};
use tailwater_model::{Event, KeyRange, Scope, StorageError};
use tailwater_service::snapshot::Part;
use tailwater_snapshot::UNKNOWN_TTL;
use tailwater_state::machine::settings_within;
use tokio::time::{Instant, sleep};

use super::Chosen;
use super::cells::describe;
use crate::commands::connection::flags::ClusterFlags;
use crate::commands::keys::scope_of;
use crate::commands::restore::flags::KeysFlags;
use crate::commands::restore::origin::Origin;
use crate::commands::restore::plan::{Plan, Version};
use crate::commands::restore::put_back::{Earlier, PutBack};
use crate::commands::snapshot::part;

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
    let replayed = replay(archive, point, &put_back.scope).await?;
    let archived_id = archive.first.cluster_id(replayed.incarnation).await?;
    let version = |event: &Event| Version { value: event.bytes().slice_ref(event.value()), lease: event.lease().0 };
    let earlier = Earlier {
        name: describe(&replayed),
        keys: replayed.sink.1.iter().map(|(key, event)| (key.clone(), version(event))).collect(),
        ttls: replayed.state()?.leases.iter().map(|lease| (lease.id.0, lease.ttl)).collect(),
        settings: settings_of(&replayed)?,
        ..Earlier::default()
    };
    let mut plan = put_back.preview(earlier).await?;
    plan.has_warning |= !replayed.warnings.is_empty();
    let other = archived_id.filter(|archived| *archived != put_back.cluster_id);
    let doubt = other.map(|other| {
        format!("the archive belongs to cluster {other:x}, but this is cluster {:x}", put_back.cluster_id)
    });
    let origin = Origin {
        name: "the archive".to_owned(),
        revision: replayed.point.revision,
        history_id: replayed.point.history_id,
    };
    if !origin.judge(&put_back, doubt, &mut plan) {
        warn_of_unarchived(archive, &mut plan).await?;
    }
    put_back.finish(plan).await
}

/// Saves the keys of `prefixes` in `file`.
pub(super) async fn export(
    archive: &Chosen<'_>,
    point: (Option<u64>, Target),
    prefixes: &[String],
    file: &Path,
) -> anyhow::Result<()> {
    ensure!(!file.exists(), "{} already exists; specify a different file name", file.display());
    let scope = scope_of(prefixes);
    let replayed = replay(archive, point, &scope).await?;
    replayed.check_complete()?;
    let keys = replayed.sink.1.values().map(|event| KeyValue::decode(event.key_value()));
    let keys = keys.collect::<Result<Vec<_>, _>>()?;
    let all: BTreeMap<_, _> = replayed.state()?.leases.iter().map(|lease| (lease.id.0, lease.ttl)).collect();
    let leased = keys.iter().map(|key_value| key_value.lease).filter(|id| *id != 0);
    // With cells, a lease may have ended in the home just before its keys go.
    let ttls = leased.map(|id| (id, all.get(&id).copied().unwrap_or(UNKNOWN_TTL + 1))).collect();
    let (revision, history_id) = (replayed.point.revision, replayed.point.history_id);
    let part = Part { scope: scope.clone(), revision, history_id, keys, ttls, settings: settings_of(&replayed)? };
    part::save(part, prefixes, file).await
}

/// Uses a single replay, so that all keys are read at the same point.
async fn replay<'a>(
    archive: &Chosen<'_>,
    point: (Option<u64>, Target),
    scope: &'a Scope,
) -> anyhow::Result<Replayed<Within<'a>>> {
    let replayed = archive.replay((point, &[]), &covering(scope), || Ok(Within(scope, BTreeMap::new()))).await?;
    ensure!(replayed.part()?.is_none(), FINDS_CELLS);
    Ok(replayed)
}

fn settings_of(replayed: &Replayed<Within<'_>>) -> anyhow::Result<Settings> {
    let auth = replayed.state()?.auth;
    let all = Settings {
        users: auth.users.into_iter().map(Message::decode).collect::<Result<_, _>>()?,
        roles: auth.roles.into_iter().map(Message::decode).collect::<Result<_, _>>()?,
        quotas: replayed.quotas()?,
    };
    Ok(settings_within(replayed.sink.0, all))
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
