//! Saves the keys of some prefixes, with their leases, users, roles and quotas.
//!
//! The keys are read by ordinary lists at one revision, so the cost depends only on them, in any layout of the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use tailwater_api::cells::Span;
use tailwater_api::mvccpb::KeyValue;
use tailwater_api::tenants::{ExportRequest, ExportResponse, Settings};
use tailwater_client::{Client, Error, api};
use tailwater_ctl::Connection;
use tailwater_node::peers::snapshots;
use tailwater_service::snapshot::Part;
use tailwater_snapshot::UNKNOWN_TTL;

use super::save::replaced;
use crate::commands::connection::plain;
use crate::commands::endpoints::Endpoints;
use crate::commands::keys::{check_folders, each_key, scope_of};
use crate::commands::print::{escaped, remark, say};

const EXPORT: &str = "/tailwater.tenants.v1.Tenants/Export";
const CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of questions about leases in flight.
const CALLS_MAX: usize = 16;

/// Reads the keys of `prefixes`, and what belongs to them. Also returns the cluster's ID.
pub(super) async fn read(connection: &Connection, prefixes: &[String]) -> anyhow::Result<(Part, u64)> {
    let scope = scope_of(prefixes);
    let request = ExportRequest { spans: scope.spans().iter().map(Span::from).collect() };
    let remedy = "--prefix needs a newer release on that node and on the members";
    let exported: ExportResponse = Endpoints::new(connection, remedy).impatient().ask(EXPORT, &request).await?;
    let client = connection.builder(CALL_TIMEOUT).build()?;
    let (key, range_end) = scope.spans()[0].to_etcd();
    let counted = client.range(api::RangeRequest { key, range_end, count_only: true, ..Default::default() }).await;
    let api::ResponseHeader { cluster_id, revision, .. } = counted.map_err(plain)?.header.unwrap_or_default();
    let mut keys = Vec::new();
    let listed = each_key(&client, &scope, revision, |found| keys.push(found.clone())).await;
    listed.map_err(plain).context("cannot read the keys, so nothing was saved")?;
    let ttls = ttls_of(&client, &keys).await.map_err(plain).context("cannot read the leases, so nothing was saved")?;
    let ExportResponse { settings, history_id } = exported;
    Ok((Part { scope, revision, history_id, keys, ttls, settings: settings.unwrap_or_default() }, cluster_id))
}

/// A lease that has ended since its keys were read gets the shortest TTL.
async fn ttls_of(client: &Client, keys: &[KeyValue]) -> Result<BTreeMap<i64, i64>, Error> {
    let ids: BTreeSet<_> = keys.iter().map(|key_value| key_value.lease).filter(|id| *id != 0).collect();
    let ask = |id| async move {
        let lease = client.lease_time_to_live(api::LeaseTimeToLiveRequest { id, keys: false }).await?;
        Ok((id, lease.granted_ttl.max(UNKNOWN_TTL + 1)))
    };
    stream::iter(ids).map(ask).buffer_unordered(CALLS_MAX).try_collect().await
}

/// Writes `part` to `file`, unless a prefix seems to be mistyped. Says what the file has.
pub(in crate::commands) async fn save(part: Part, prefixes: &[String], file: &Path) -> anyhow::Result<()> {
    check(&part, prefixes, file).context("nothing was saved")?;
    let (revision, settings) = (part.revision, &part.settings);
    let counts = format!(
        "Keys: {}, leases: {}, users: {}, roles: {}, quotas: {}",
        part.keys.len(),
        part.ttls.len(),
        settings.users.len(),
        settings.roles.len(),
        settings.quotas.len()
    );
    let pieces = snapshots::of_part(part)?;
    if replaced::earlier(file).is_some() {
        let new = file.with_added_extension("part");
        tailwater_client::store_snapshot(pieces, &new).await?;
        replaced::replace(file, &new, true)?;
    } else {
        tailwater_client::store_snapshot(pieces, file).await?;
    }
    say(&format!("Snapshot saved at {}", file.display()))?;
    say(&format!("Revision {revision}. {counts}."))
}

fn check(part: &Part, prefixes: &[String], file: &Path) -> anyhow::Result<()> {
    let keys = part.keys.iter().map(|key_value| &key_value.key);
    for prefix in prefixes.iter().map(String::as_bytes) {
        ensure!(keys.clone().any(|key| key.starts_with(prefix)), "no key begins with {}", escaped(prefix));
    }
    check_folders(prefixes, keys)?;
    let Settings { users, roles, .. } = &part.settings;
    // The steps of a move take the tenant's rights away after the save, and may be run twice.
    let had_users =
        replaced::earlier(file).is_some_and(|it| it.facts().is_ok_and(|facts| !facts.auth.users.is_empty()));
    ensure!(
        !had_users || !users.is_empty(),
        "{} has a user of these keys, but the cluster no longer does. Keep that file, or save to another",
        file.display()
    );
    let is_held = |name: &[u8]| users.iter().flat_map(|user| &user.roles).any(|held| held.as_bytes() == name);
    for role in roles.iter().filter(|role| !is_held(&role.name)) {
        remark(&format!(
            "note: the role {} is saved without a user. A user who also has rights to other keys is left out.",
            escaped(&role.name)
        ));
    }
    Ok(())
}
