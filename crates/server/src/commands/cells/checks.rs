//! Preflight checks for `tailwater cells add`. They run before the new cell joins, because joining drops its history.
//! They verify that the home cell will accept the new cell, and that the new cell loses nothing when it adopts the home
//! cell's leases and users. The checks are read-only, and work with every release.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{bail, ensure};
use bytes::Bytes;
use tailwater_api::cells::repair_request::Action;
use tailwater_api::cells::{Cell, RepairRequest, RepairResponse, Span, Table};
use tailwater_api::tenants::{QuotasRequest, QuotasResponse};
use tailwater_api::{errors, etcdserverpb as pb};
use tailwater_ctl::Connection;
use tailwater_ctl::complain;
use tailwater_model::{CellTable, KeyRange, Scope};
use tailwater_text::without_controls;

use super::repair::{own_cell, status_pages};
use crate::commands::endpoints::{AskError, Endpoints};
use crate::commands::tenants::QUOTAS;

const RANGE: &str = "/etcdserverpb.KV/Range";

/// Returns `false` if the table already has this cell, and fails if the cell conflicts with the table. `cluster_id` is
/// only set while the cell is still a separate cluster.
pub(super) fn is_new(table: &Table, new: &Cell, cluster_id: Option<u64>) -> anyhow::Result<bool> {
    if let Some(known) = table.cells.iter().find(|known| known.name == new.name && !known.is_removed) {
        ensure!(
            known.spans == new.spans,
            "the cell {} already exists with different key ranges; to change them, use `tailwater cells move`",
            new.name
        );
        ensure!(
            cluster_id.is_none(),
            "the cell {} already exists with different members or data; if it is lost, use `tailwater cells replace`",
            new.name
        );
        return Ok(false);
    }
    if let Some(known) = table.cells.iter().find(|known| Some(known.cluster_id) == cluster_id) {
        bail!(
            "the new cell has the same cluster ID as existing cell {}; recreate the new cell with different peer URLs",
            known.name
        );
    }
    let cells = table.cells.iter().chain([new]).cloned().collect();
    CellTable::new(Table { cells, ..Table::default() }).map_err(anyhow::Error::msg)?;
    Ok(true)
}

/// Fails if the URLs of `--cell` lead to different clusters. Warns if the URLs that the cell advertises don't answer;
/// they may still be reachable from the other nodes.
pub(super) async fn urls_fit(cell: &Connection) -> anyhow::Result<()> {
    let pages = status_pages(cell).await;
    let is_one = pages.windows(2).all(|pair| pair[0].node.cluster_id == pair[1].node.cluster_id);
    ensure!(is_one, "the URLs of --cell belong to different clusters; specify only the members of the new cell");
    let advertised: Vec<_> = pages.iter().flat_map(|page| page.node.client_urls.clone()).collect();
    let advertised = advertised.join(",");
    if !advertised.is_empty() && status_pages(&cell.at(&advertised)).await.is_empty() {
        complain(&format!(
            "warning: the new cell advertises {}, which doesn't answer from here; all nodes must reach it there",
            without_controls(&advertised, &[])
        ));
    }
    Ok(())
}

/// Fails if `cell` already is a cell of `table`, but not the cell `name`.
pub(super) async fn has_no_other_name(table: &Table, cell: &mut Endpoints, name: &str) -> anyhow::Result<()> {
    // If the cell doesn't identify itself, the home cell still refuses it later if its ranges differ.
    let Ok(own) = own_cell(cell).await else { return Ok(()) };
    let is_known = table.cells.iter().skip(1).any(|it| it.cluster_id == own.cluster_id && it.name == own.name);
    ensure!(
        !is_known || own.name == name,
        "--cell points to the cell {}, which is already part of this cluster",
        own.name
    );
    Ok(())
}

/// Returns the current ranges of the cell `name`, if moves explain why they differ from the `spans` that it was added
/// with.
pub(super) fn ranges_after_moves(table: &Table, name: &str, spans: &[Span]) -> Option<Vec<Span>> {
    let known = table.cells.iter().skip(1).find(|known| known.name == name && !known.is_removed)?;
    let moved: Vec<_> = table.moved.iter().filter_map(|moved| moved.span.as_ref()).collect();
    let is_kept_or_moved = |ranges: &[Span], others: &[Span]| {
        let explained: Vec<_> = others.iter().chain(moved.iter().copied()).map(KeyRange::from).collect();
        let explained = Scope::new(&explained);
        ranges.iter().all(|span| explained.covers(&span.into()))
    };
    let has_changed = !moved.is_empty() && known.spans != spans;
    (has_changed && is_kept_or_moved(spans, &known.spans) && is_kept_or_moved(&known.spans, spans))
        .then(|| known.spans.clone())
}

/// Fails unless the home cell and the new cell can reach each other, and the home cell's archive would cover the new
/// cell.
pub(super) async fn links_work(home: &mut Endpoints, cell: Cell) -> anyhow::Result<()> {
    let request = RepairRequest { action: Action::Check.into(), cells: vec![cell], ..RepairRequest::default() };
    match home.ask::<RepairResponse>(super::repair::REPAIR, &request).await {
        Err(error) if !matches!(error.downcast_ref(), Some(AskError::UnknownMethod { .. })) => Err(error),
        _ => Ok(()),
    }
}

pub(super) async fn ranges_are_empty(home: &mut Endpoints, spans: &[Span]) -> anyhow::Result<()> {
    for span in spans {
        if let Some(key) = first_key(home, span).await? {
            bail!(
                "the range is not empty: the home cell contains the key \"{}\". Add the cell without --prefix and \
                 --range, and then give it the keys with `tailwater cells move`",
                key.escape_ascii()
            );
        }
    }
    Ok(())
}

pub(super) async fn first_key(cluster: &mut Endpoints, span: &Span) -> anyhow::Result<Option<Bytes>> {
    let (key, range_end) = KeyRange::from(span).to_etcd();
    let request = pb::RangeRequest { key, range_end, limit: 1, keys_only: true, ..Default::default() };
    Ok(cluster.ask::<pb::RangeResponse>(RANGE, &request).await?.kvs.pop().map(|kv| kv.key))
}

/// Fails if a quota in the home cell covers any of the new cell's keys.
pub(super) async fn quotas_stay(home: &mut Endpoints, spans: &[Span]) -> anyhow::Result<()> {
    // Ignore failures: the home cell repeats this check when the cell is added.
    let asking = tokio::time::timeout(Duration::from_secs(5), home.ask(QUOTAS, &QuotasRequest { change: None }));
    let Ok(Ok(QuotasResponse { quotas })) = asking.await else { return Ok(()) };
    for prefix in quotas.into_iter().filter_map(|it| it.quota).map(|it| it.prefix).filter(|it| !it.is_empty()) {
        let meets = |span: &Span| span.start.starts_with(&prefix) || KeyRange::from(span).contains(&prefix);
        ensure!(!spans.iter().any(meets), tailwater_state::machine::quota_in_the_way(&prefix));
    }
    Ok(())
}

/// Fails if the cell has a key whose lease never existed in the home cell. `compacted` is the home cell's compacted
/// revision.
pub(super) async fn leased_keys_stay(home: &mut Endpoints, cell: &mut Endpoints, compacted: i64) -> anyhow::Result<()> {
    let own = leases(cell).await?;
    // Avoid listing the home cell's leases needlessly: with auth enabled, that only works while all cells are
    // responding.
    if own.is_empty() {
        return Ok(());
    }
    for id in &own - &leases(home).await? {
        let request = pb::LeaseTimeToLiveRequest { id, keys: true };
        let lease: pb::LeaseTimeToLiveResponse = cell.ask("/etcdserverpb.Lease/LeaseTimeToLive", &request).await?;
        let Some(key) = lease.keys.first() else { continue };
        // Cells restored from one snapshot have the same leases, and their histories begin at the same revision. In
        // that case the lease has simply expired earlier in the home cell.
        let is_restored = compacted > 1
            && lease_at(cell, key, compacted).await? == Some(id)
            && lease_at(cell, key, compacted - 1).await?.is_none();
        ensure!(
            is_restored,
            "the new cell would lose the key \"{}\", because the home cell doesn't have its lease {id:016x}; add an \
             empty cluster instead, or wait until such leases have ended",
            key.escape_ascii()
        );
    }
    Ok(())
}

/// Fails if adopting the home cell's auth settings would drop one of the cell's users or roles, or would expose the
/// cell's keys to everyone.
pub(super) async fn users_stay(home: &mut Endpoints, cell: &mut Endpoints) -> anyhow::Result<()> {
    if let Some(lost) = (&auth(cell).await? - &auth(home).await?).first() {
        bail!(
            "the new cell would lose {lost}, which the home cell doesn't have; add it to the home cell, or remove it \
             from the new cell"
        );
    }
    Ok(())
}

async fn leases(cluster: &mut Endpoints) -> anyhow::Result<BTreeSet<i64>> {
    // A member lists only the leases that it has applied, so do a linearizable read first to make it catch up.
    lease_at(cluster, &Bytes::from_static(&[0]), 0).await?;
    let all: pb::LeaseLeasesResponse = cluster.ask("/etcdserverpb.Lease/LeaseLeases", &()).await?;
    Ok(all.leases.iter().map(|lease| lease.id).collect())
}

/// Returns a key's lease at a revision, or 0 if it had none. Returns `None` if the revision is outside the history.
async fn lease_at(cluster: &mut Endpoints, key: &Bytes, revision: i64) -> anyhow::Result<Option<i64>> {
    let request = pb::RangeRequest { key: key.clone(), revision, ..Default::default() };
    let is_outside = |text: &str| text.ends_with(errors::COMPACTED) || text.ends_with(errors::FUTURE_REVISION);
    match cluster.ask::<pb::RangeResponse>(RANGE, &request).await {
        Ok(found) => Ok(Some(found.kvs.first().map_or(0, |kv| kv.lease))),
        Err(error) if AskError::refusal(&error).is_some_and(is_outside) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Lists a cluster's users and roles for use in messages, plus "authentication" if it is enabled.
async fn auth(cluster: &mut Endpoints) -> anyhow::Result<BTreeSet<String>> {
    let users: pb::AuthUserListResponse = cluster.ask("/etcdserverpb.Auth/UserList", &()).await?;
    let roles: pb::AuthRoleListResponse = cluster.ask("/etcdserverpb.Auth/RoleList", &()).await?;
    let status: pb::AuthStatusResponse = cluster.ask("/etcdserverpb.Auth/AuthStatus", &()).await?;
    let users = users.users.iter().map(|name| format!("the user {name:?}"));
    // Skip the root role, which works even if it was never created.
    let roles = roles.roles.iter().filter(|name| *name != "root").map(|name| format!("the role {name:?}"));
    Ok(users.chain(roles).chain(status.enabled.then(|| "authentication".to_owned())).collect())
}
