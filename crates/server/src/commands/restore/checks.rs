//! Checks that a cluster will take all writes of a restore, before the first is made.

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use prost::Message as _;
use tailwater_api::tenants::{QuotaStatus, RestoreResponse};
use tailwater_client::Client;
use tailwater_ctl::complain;
use tailwater_state::machine::history_bytes_of_put;
use tailwater_text::size::binary;

use super::plan::{Plan, Reason, Repair};
use super::writes::{CALLS_MAX, put};
use crate::commands::connection::plain;
use crate::commands::print::escaped;

/// What some of a plan's writes add and remove.
#[derive(Default)]
struct Sums {
    added_keys: u64,
    deleted_keys: u64,
    deleted_bytes: u64,
    /// By how much puts make values larger, and smaller.
    grown_bytes: u64,
    shrunk_bytes: u64,
    history_bytes: u64,
}

/// Checks a restore with users and quotas. Such a one brings a tenant here, and mustn't undo what it has written since.
pub(super) fn check_arrival(plan: &Plan) -> anyhow::Result<()> {
    ensure!(plan.has_keys, "the backup has none of these keys");
    if let Some(key) = plan.first_lost.as_ref().filter(|_| plan.is_foreign) {
        bail!(
            "this cluster has other data for these keys, such as {}, so their tenant may run here already. To replace that \
             data, first restore without --with-users-and-quotas",
            escaped(key)
        );
    }
    if plan.settings.users.is_empty() {
        complain("note: the backup has no user whose rights are only to these keys");
    }
    Ok(())
}

/// Leaves out the keys that no request can carry.
pub(super) fn leave_out_large(plan: &mut Plan, cluster: &RestoreResponse) {
    let is_too_large = |key: &Bytes, repair: &Repair| {
        repair.put.as_ref().is_some_and(|version| put(key, version).encoded_len() as u64 > cluster.put_bytes_max)
    };
    plan.has_warning |= plan.repairs.iter().any(|(key, repair)| is_too_large(key, repair));
    plan.leave_out(Reason::TooLarge, is_too_large);
}

/// Fails if the result wouldn't fit into the store or a quota. Returns whether the writes must pass a quota on their way.
pub(super) fn check_room(plan: &Plan, cluster: &RestoreResponse) -> anyhow::Result<bool> {
    let needed = Sums::of(plan, b"").history_bytes;
    if let Some(room) = cluster.room_bytes.filter(|room| *room < needed) {
        bail!(
            "the keys need {}, but the store has room for {}; compact, or raise --quota-backend-bytes",
            binary(needed),
            binary(room)
        );
    }
    let mut must_pass = false;
    for quota in &cluster.quotas {
        must_pass |= check_quota(plan, quota, &cluster.obstacle)?;
    }
    Ok(must_pass)
}

fn check_quota(plan: &Plan, status: &QuotaStatus, obstacle: &str) -> anyhow::Result<bool> {
    let quota = status.quota.clone().unwrap_or_default();
    let (limits, used) = (quota.limits.unwrap_or_default(), status.used.unwrap_or_default());
    let sums = Sums::of(plan, &quota.prefix);
    let name = escaped(&quota.prefix);
    let exceeds = |amount: u64, limit: Option<u64>| limit.is_some_and(|limit| amount > limit);
    let keys = (used.keys() + sums.added_keys).saturating_sub(sums.deleted_keys);
    ensure!(
        !exceeds(keys, limits.keys) || keys <= used.keys(),
        "{name} would have {keys} keys, but its quota is {}; raise that with `tailwater quota set --keys`",
        limits.keys()
    );
    // Deletes come first, and puts in any order.
    let most_bytes = (used.bytes() + sums.grown_bytes).saturating_sub(sums.deleted_bytes);
    let bytes = most_bytes.saturating_sub(sums.shrunk_bytes);
    ensure!(
        !exceeds(bytes, limits.bytes) || bytes <= used.bytes(),
        "{name} would have {}, but its quota is {}; raise that with `tailwater quota set --bytes`",
        binary(bytes),
        binary(limits.bytes())
    );
    let must_pass = sums.added_keys > 0 && exceeds(keys, limits.keys)
        || sums.grown_bytes > 0 && exceeds(most_bytes, limits.bytes)
        || sums.history_bytes > 0 && exceeds(used.history_bytes() + sums.history_bytes, limits.history_bytes);
    ensure!(
        !must_pass || obstacle.is_empty(),
        "the quota of {name} would refuse some of the writes, and {obstacle}; see `tailwater quota list`"
    );
    Ok(must_pass)
}

/// Fails unless the user may write every key of the plan.
pub(super) async fn check_rights(client: &Client, plan: &Plan) -> anyhow::Result<()> {
    // No key has this revision, so the comparison fails and nothing is deleted.
    let probe = async |key: &Bytes| {
        let checked = client.compare_and_delete(key.clone(), i64::MAX).await.map_err(plain);
        checked.map(drop).with_context(|| format!("cannot write {}", escaped(key)))
    };
    stream::iter(plan.repairs.keys()).map(probe).buffered(CALLS_MAX).try_collect().await
}

impl Sums {
    fn of(plan: &Plan, prefix: &[u8]) -> Self {
        let mut sums = Self::default();
        let from_prefix = plan.repairs.range(Bytes::copy_from_slice(prefix)..);
        for (key, repair) in from_prefix.take_while(|(key, _)| key.starts_with(prefix)) {
            let exists = repair.mod_revision != 0;
            let before = if exists { (key.len() + repair.held_bytes) as u64 } else { 0 };
            let Some(version) = &repair.put else {
                sums.deleted_keys += 1;
                sums.deleted_bytes += before;
                continue;
            };
            let after = (key.len() + version.value.len()) as u64;
            sums.added_keys += u64::from(!exists);
            sums.grown_bytes += after.saturating_sub(before);
            sums.shrunk_bytes += before.saturating_sub(after);
            sums.history_bytes += history_bytes_of_put(key.len(), version.value.len());
        }
        sums
    }
}
