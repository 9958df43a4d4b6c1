//! `tailwater restore`: finds the earlier state of some keys, which `put_back` then writes.

mod checks;
pub(crate) mod flags;
pub(super) mod origin;
pub(super) mod plan;
pub(super) mod put_back;
mod rescue;
mod steps;
mod writes;

use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use tailwater_api::errors::COMPACTED;
use tailwater_api::etcdserverpb::{WatchCreateRequest, watch_create_request::FilterType};
use tailwater_api::mvccpb::KeyValue;
use tailwater_api::tenants::Settings;
use tailwater_config::log::LogConfig;
use tailwater_model::{CellTable, KeyRange, OpenMove, Revision, Scope};
use tailwater_report::telemetry;
use tailwater_snapshot::{Change, Shape, UNKNOWN_TTL};
use tailwater_state::machine::settings_within;
use tokio::time::timeout;

use self::origin::{FileOrigin, Origin};
use self::plan::Version;
use self::put_back::{Earlier, PutBack};
use super::connection::plain;
use super::history::AFTER_A_MOVE;
use super::history::replay::replay_all;
use super::keys::each_key;
use super::print::{escaped, remark};
use super::snapshot::{Partial, SnapshotFile};
use crate::commands::restore::flags::{KeysFlags, PutBackFlags};

/// How long the search for deletes may delay a restore.
const SEARCH_MAX: Duration = Duration::from_secs(10);

/// Runs the command.
pub(crate) fn run(flags: &PutBackFlags) -> ExitCode {
    telemetry::start_log(&LogConfig::warnings());
    super::block_on(Box::pin(restore(flags)))
}

async fn restore(flags: &PutBackFlags) -> anyhow::Result<()> {
    let flags = &flags.clone().with_single_keys()?;
    if !flags.store.archive.is_empty() {
        return Box::pin(super::archive::put_back(flags)).await;
    }
    let put_back = PutBack::connect(&flags.keys, &flags.cluster).await?;
    let plan = match (&flags.snapshot, flags.revision) {
        (Some(path), revision) => {
            let file = SnapshotFile::open(path, false)?;
            let (earlier, origin) = of_snapshot(&file, revision, &put_back.scope, &flags.keys)?;
            let mut plan = put_back.preview(earlier).await?;
            if file.reader.facts()?.is_from_memory() {
                ensure!(
                    !flags.keys.with_users_and_quotas,
                    "a snapshot from a fanout's memory has no passwords or quotas"
                );
                rescue::warn_of_later_writes(&origin.origin, &put_back, &mut plan).await;
            } else {
                origin.judge(&put_back, &mut plan).await;
            }
            if let Err(lack) = file.check_is_newest() {
                plan.warn(&format!("{lack:#}"));
            }
            plan
        }
        (None, Some(revision)) => {
            ensure!(!flags.keys.with_users_and_quotas, "--with-users-and-quotas requires --snapshot or --archive");
            let earlier = of_history(&put_back, revision).await?;
            let deleted = deleted_until(&put_back, &flags.keys.prefix, revision).await;
            put_back.preview(Earlier { deleted, ..earlier }).await?
        }
        (None, None) => bail!("--time requires --archive"),
    };
    put_back.finish(plan).await
}

async fn of_history(put_back: &PutBack<'_>, revision: i64) -> anyhow::Result<Earlier> {
    let mut keys = BTreeMap::new();
    let keep = |found: &KeyValue| drop(keys.insert(found.key.clone(), found.into()));
    let read = each_key(&put_back.client, &put_back.scope, revision, keep).await;
    ensure!(
        !read.as_ref().is_err_and(|error| error.reason() == COMPACTED),
        "the cluster has compacted revision {revision}; use --snapshot or --archive to restore the keys from a backup. \
         {AFTER_A_MOVE}"
    );
    read.map_err(plain).with_context(|| format!("cannot read revision {revision}"))?;
    Ok(Earlier { name: format!("revision {revision}"), keys, ..Earlier::default() })
}

/// See [`Earlier::deleted`].
async fn deleted_until(put_back: &PutBack<'_>, prefixes: &[String], revision: i64) -> BTreeMap<Bytes, i64> {
    let mut deleted = BTreeMap::new();
    let mut note = |delete: &KeyValue, before: Option<&KeyValue>| {
        if before.is_none_or(|before| before.lease == 0) {
            deleted.insert(Bytes::copy_from_slice(&delete.key), delete.mod_revision);
        }
    };
    let search = async {
        for prefix in prefixes {
            let (key, range_end) = KeyRange::prefixed(prefix.clone().into()).to_etcd();
            let filters = vec![FilterType::Noput.into()];
            let watch = WatchCreateRequest { key, range_end, filters, prev_kv: true, ..Default::default() };
            replay_all(&put_back.client, &watch, revision, &mut note).await?;
        }
        anyhow::Ok(())
    };
    if !matches!(timeout(SEARCH_MAX, search).await, Ok(Ok(()))) {
        remark("note: the search for keys that were deleted earlier failed; try `tailwater history --prefix`");
    }
    deleted
}

fn of_snapshot(
    file: &SnapshotFile,
    revision: Option<i64>,
    scope: &Scope,
    flags: &KeysFlags,
) -> anyhow::Result<(Earlier, FileOrigin)> {
    file.check()?;
    let (name, reader) = (file.name(), &file.reader);
    let mut incomplete = None;
    if let Some(mut table) = reader.cells()?.map(CellTable::new).transpose().map_err(anyhow::Error::msg)? {
        if let Some(held) = held_copy(&table).cloned() {
            remark(&format!(
                "{name} has the copy that the cell {} kept after a move. It may lack keys, so none of the moved keys \
                 are deleted.",
                table[held.other()].name
            ));
            table =
                CellTable::new(table.with_moved(&held.range, held.other(), Revision(0))).map_err(anyhow::Error::msg)?;
            incomplete = Some(held.range);
        }
        let owners = scope.spans().iter().flat_map(|span| table.split(span)).map(|(slot, _)| &table[slot]);
        if let Some(cell) = owners.into_iter().find(|cell| cell.is_left_out) {
            let lack = format!("{name} was saved without the cell {}, which holds some of these keys", cell.name);
            ensure!(
                flags.missing,
                "{lack}. Restoring would delete them; select different keys, or add --missing to restore only keys \
                 that no longer exist"
            );
            remark(&format!("note: {lack}"));
        }
    }
    let facts = reader.facts()?;
    if let Some(partial) = Partial::lacking(&facts, scope.ranges()) {
        ensure!(
            flags.missing,
            "{name} has {partial}. Restoring would delete the others; select only those keys, or add --missing to \
             restore only keys that no longer exist"
        );
    }
    let shape = Shape::of(reader, &facts)?;
    let revision = revision.unwrap_or(shape.revision);
    // In our own files, a gap in the revisions is a jump, and no sign that history is missing.
    let oldest = if facts.history == 0 { shape.compacted } else { facts.compacted().unwrap_or(0) }.max(1);
    ensure!(
        (oldest..=shape.revision).contains(&revision),
        "{name} contains only revisions {oldest} to {}",
        shape.revision
    );
    let mut keys = BTreeMap::new();
    let mut deleted = BTreeMap::new();
    // The prefix `/` is usually meant to select all keys.
    let is_meant_for_all = flags.prefix.iter().any(|prefix| prefix == "/");
    let mut unselected = BTreeSet::new();
    let mut history = reader.history()?;
    while let Some((at, change)) = history.next()?.filter(|(at, _)| at.main <= revision) {
        match change {
            Change::Put { key_value, .. } if scope.contains(&key_value.key) => {
                keys.insert(key_value.key.clone(), Version::from(&key_value));
            }
            Change::Put { key_value, .. } if is_meant_for_all => {
                unselected.insert(key_value.key.clone());
            }
            Change::Delete { key } => {
                unselected.remove(key.as_slice());
                let removed = keys.remove_entry(key.as_slice()).filter(|(_, version)| version.lease == 0);
                deleted.extend(removed.map(|(key, _)| (key, at.main)));
            }
            Change::Put { .. } | Change::Bump => {}
        }
    }
    if let Some(first) = unselected.first() {
        remark(&format!(
            "note: keys of {name} that don't begin with / are not restored: {}. The first is {}; add --prefix or --key \
             for those that you need",
            unselected.len(),
            escaped(first)
        ));
    }
    if keys.is_empty() && oldest < revision {
        remark(&format!("{name} also has earlier revisions, from {oldest} on; --revision chooses one."));
    }
    let mut ttls = BTreeMap::new();
    let mut leases = reader.leases()?;
    while let Some(lease) = leases.next()? {
        if lease.ttl > UNKNOWN_TTL {
            ttls.insert(lease.id, lease.ttl);
        }
    }
    let all = Settings { users: facts.auth.users, roles: facts.auth.roles, quotas: reader.quotas()? };
    let settings = settings_within(scope, all);
    let earlier = Earlier { name: format!("revision {revision} of {name}"), keys, ttls, incomplete, deleted, settings };
    let cells = reader.cells()?.unwrap_or_default().cells;
    let origin = Origin { name, revision, history_id: facts.history };
    Ok((earlier, FileOrigin { origin, newest: shape.revision, members: facts.members, cells }))
}

/// Returns the held move if a snapshot with this table has its leftover copy instead of the owner's keys.
fn held_copy(table: &CellTable) -> Option<&OpenMove> {
    table.open_move().filter(|open| open.is_held && table[open.owner()].is_left_out && !table[open.other()].is_left_out)
}
