//! Restores selected keys in a running cluster to an earlier state, regardless of where that state comes from.
//!
//! The changes are ordinary writes, so watchers see them and the cluster keeps serving. They aren't atomic, but the
//! command is safe to repeat. A key that a client writes during the restore is left alone.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use tailwater_api::mvccpb::KeyValue;
use tailwater_client::{Client, Error, api};
use tailwater_ctl::complain;
use tailwater_model::{KeyRange, Scope};
use tailwater_text::prefix::Doubt;

use super::plan::{Plan, Reason, Repair, Version};
use super::writes::{self, CALLS_MAX};
use crate::commands::connection::flags::ClusterFlags;
use crate::commands::connection::{self, Purpose, plain};
use crate::commands::prefix;
use crate::commands::print::{escaped, lease_mark, say, sign};
use crate::commands::question;
use crate::commands::restore::flags::KeysFlags;

const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Number of keys to fetch per range request.
const PAGE_KEYS: i64 = 500;

/// The earlier state of the chosen keys.
#[derive(Default)]
pub(crate) struct Earlier {
    /// Describes the point in the history, such as "revision 7".
    pub(crate) name: String,
    pub(crate) keys: BTreeMap<Bytes, Version>,
    /// The known lease TTLs, by lease ID.
    pub(crate) ttls: BTreeMap<i64, i64>,
    /// A range in which `keys` may lack keys that existed. Nothing is deleted there.
    pub(crate) incomplete: Option<KeyRange>,
    /// The keys without leases that are known to have been deleted before that point, and when.
    pub(crate) deleted: BTreeMap<Bytes, i64>,
}

/// A connection to a cluster, and the keys to restore in it.
pub(in crate::commands) struct PutBack<'a> {
    flags: &'a KeysFlags,
    pub(super) client: Client,
    pub(in crate::commands) scope: Scope,
    pub(in crate::commands) endpoints: String,
    pub(in crate::commands) cluster_id: u64,
    /// The cluster's revision when the connection was made.
    pub(super) revision: i64,
}

impl<'a> PutBack<'a> {
    /// Connects, and checks that the user has read permission. The `ETCDCTL_*` variables can select the cluster only if
    /// the user will be asked for confirmation.
    pub(in crate::commands) async fn connect(flags: &'a KeysFlags, cluster: &ClusterFlags) -> anyhow::Result<Self> {
        prefix::warn(&flags.prefix);
        let connection = if question::is_terminal() {
            connection::with_variables(cluster, Purpose::Read)?
        } else if flags.yes {
            connection::with_variables(cluster, Purpose::Change)?
        } else {
            connection::open(cluster, Purpose::Change).await?
        };
        connection::check_one_cluster(&connection).await?;
        let prefixes = flags.prefix.iter().map(|prefix| KeyRange::prefixed(prefix.clone().into()));
        let keys = flags.single.iter().map(|key| KeyRange::Key(key.clone().into()));
        let ranges: Vec<_> = prefixes.chain(keys).collect();
        let (key, range_end) = ranges.first().context("specify the keys to restore with --prefix or --key")?.to_etcd();
        let client = connection.builder(CALL_TIMEOUT).build()?;
        let endpoints = connection.endpoints().join(",");
        let answer = client.range(api::RangeRequest { key, range_end, count_only: true, ..Default::default() }).await;
        let unread = |error| anyhow!("cannot read from the cluster at {endpoints}: {}", connection::reason(&error));
        let api::ResponseHeader { cluster_id, revision, .. } = answer.map_err(unread)?.header.unwrap_or_default();
        Ok(Self { flags, client, scope: Scope::new(&ranges), endpoints, cluster_id, revision })
    }

    /// Calls `each` with every selected key as of `revision`. 0 means the current revision.
    pub(super) async fn each_key(&self, revision: i64, mut each: impl FnMut(&KeyValue)) -> Result<(), Error> {
        for (key, range_end) in self.scope.spans().iter().map(KeyRange::to_etcd) {
            let mut request = api::RangeRequest { key, range_end, revision, limit: PAGE_KEYS, ..Default::default() };
            loop {
                let page = self.client.range(request.clone()).await?;
                page.kvs.iter().for_each(&mut each);
                let Some(last) = page.kvs.last().filter(|_| page.more) else { break };
                request.key = [&last.key[..], &[0]].concat().into();
            }
        }
        Ok(())
    }

    /// Prints what would change. On a terminal, also shows which cluster is affected, and how many keys would be added,
    /// changed and deleted.
    pub(in crate::commands) async fn preview(&self, mut earlier: Earlier) -> anyhow::Result<Plan> {
        if self.flags.missing
            && let Some(absent) = self.first_absent(&earlier.keys)
        {
            bail!("{absent} at {}; nothing was written", earlier.name);
        }
        let chosen = earlier.keys.len();
        let absent: Vec<_> = self.absent_prefixes(&earlier.keys).collect();
        let mut plan = self.compare(&mut earlier).await.map_err(plain).context("cannot read from the cluster")?;
        plan.has_warning = self.flags.prefix.iter().any(|prefix| Doubt::about(prefix).next().is_some());
        // This is no error, because an earlier run may already have deleted the keys.
        if chosen == 0 && plan.repairs.is_empty() {
            plan.warn("no key has this prefix or name, either now or at that point");
        }
        let is_named = |key: &Bytes| self.flags.single.iter().any(|named| key == named);
        plan.leave_out(Reason::Lock, |key, repair| repair.changes_lock(key) && !is_named(key));
        self.find_leases(&mut plan, &earlier.ttls).await.map_err(plain).context("cannot read the cluster's leases")?;
        for (key, repair) in &plan.repairs {
            let lease = if repair.lease() == 0 { repair.held_by } else { repair.lease() };
            say(&format!("{} {}{}", sign(repair.difference()), escaped(key), lease_mark(lease)))?;
        }
        plan.left_out.print()?;
        for prefix in absent {
            if plan.repairs.keys().any(|key| key.starts_with(prefix)) {
                plan.warn(&format!("{} was empty at {}, so this deletes all its keys", escaped(prefix), earlier.name));
            }
        }
        let are_all_left_out = plan.repairs.is_empty() && plan.left_out.keys().count() >= chosen.max(1);
        ensure!(!are_all_left_out, "none of the selected keys can be restored");
        if let Some((first, revision)) = earlier.deleted.iter().min_by_key(|(_, revision)| **revision) {
            complain(&format!(
                "note: keys that were deleted earlier don't come back: {}. The first, {}, went at revision \
                 {revision}; `tailwater history --prefix` lists them",
                earlier.deleted.len(),
                escaped(first)
            ));
        }
        if question::is_terminal() {
            let prefixes = self.flags.prefix.iter().map(|prefix| format!("Prefix:  {}\n", escaped(prefix.as_bytes())));
            let (prefixes, counts): (String, _) = (prefixes.collect(), plan.counts());
            let Self { cluster_id, endpoints, .. } = self;
            question::show(&format!(
                "Cluster: {cluster_id:x} at {endpoints}\n{prefixes}Back to: {}\nKeys:    {counts}\n",
                plan.name
            ))?;
        }
        Ok(plan)
    }

    /// Applies the plan, if [`question::confirm`] allows it.
    pub(in crate::commands) async fn finish(&self, plan: &Plan) -> anyhow::Result<()> {
        let Plan { name, repairs, .. } = plan;
        if self.flags.dry_run {
            say(&format!("Keys that differ from {name}: {}. Nothing was written.", repairs.len()))?;
            let Some(first) = plan.left_out.keys().next() else { return Ok(()) };
            bail!("the keys that are listed with ! would be left out, such as {}", escaped(first));
        }
        if !self.flags.yes && !repairs.is_empty() {
            let safe_way = plan.has_warning.then_some("Check the cluster, the backup and the keys that you have named");
            question::confirm("Write these changes?", safe_way).await?;
        }
        let unwritten = writes::apply(&self.client, plan).await?;
        unwritten.print()?;
        let restored = repairs.len() - unwritten.keys().count();
        let left_out: Vec<_> = plan.left_out.keys().chain(unwritten.keys()).collect();
        let Some(first) = left_out.first() else { return say(&format!("Keys restored to {name}: {restored}.")) };
        bail!(
            "only {restored} of {} keys were restored to {name}; the others are listed with !, such as {}",
            restored + left_out.len(),
            escaped(first)
        )
    }

    /// Describes the first prefix or key in the flags that matches none of `keys`, and so may be a typo.
    fn first_absent(&self, keys: &BTreeMap<Bytes, Version>) -> Option<String> {
        if let Some(prefix) = self.absent_prefixes(keys).next() {
            return Some(format!("no key begins with {}", escaped(prefix)));
        }
        let key = self.flags.single.iter().find(|key| !keys.contains_key(key.as_bytes()))?;
        Some(format!("there is no key {}", escaped(key.as_bytes())))
    }

    /// Returns the prefixes in the flags that match none of `keys`.
    fn absent_prefixes(&self, keys: &BTreeMap<Bytes, Version>) -> impl Iterator<Item = &'a [u8]> {
        let first_from = |prefix: &[u8]| keys.range(Bytes::copy_from_slice(prefix)..).next().map(|(key, _)| key);
        let prefixes = self.flags.prefix.iter().map(String::as_bytes);
        prefixes.filter(move |prefix| !first_from(prefix).is_some_and(|key| key.starts_with(prefix)))
    }

    /// Plans the writes that make the cluster's keys match `earlier`. Takes its keys, and keeps only those of its deleted
    /// keys that are still gone.
    async fn compare(&self, earlier: &mut Earlier) -> Result<Plan, Error> {
        let mut plan = Plan { name: earlier.name.clone(), ..Plan::default() };
        let mut wanted = std::mem::take(&mut earlier.keys);
        earlier.deleted.retain(|key, _| !wanted.contains_key(key));
        let compare = |now: &KeyValue| {
            earlier.deleted.remove(&now.key);
            let put = wanted.remove(&now.key);
            let is_unknown = put.is_none() && earlier.incomplete.iter().any(|range| range.contains(&now.key));
            if is_unknown || put == Some(now.into()) {
                return;
            }
            let key = Bytes::copy_from_slice(&now.key);
            if plan.oldest_difference.as_ref().is_none_or(|(oldest, _)| now.mod_revision < *oldest) {
                plan.oldest_difference = Some((now.mod_revision, key.clone()));
            }
            if !self.flags.missing {
                plan.repairs.insert(key, Repair { mod_revision: now.mod_revision, held_by: now.lease, put });
            }
        };
        self.each_key(0, compare).await?;
        let create = |(key, put)| (key, Repair { mod_revision: 0, held_by: 0, put: Some(put) });
        plan.repairs.extend(wanted.into_iter().map(create));
        Ok(plan)
    }

    /// Adds expired and revoked leases to the plan, to be granted again. If a lease's TTL is unknown, its keys are left
    /// out.
    async fn find_leases(&self, plan: &mut Plan, ttls: &BTreeMap<i64, i64>) -> Result<(), Error> {
        let needed: BTreeSet<_> = plan.repairs.values().map(Repair::lease).filter(|id| *id != 0).collect();
        let find = |id| async move {
            let lease = self.client.lease_time_to_live(api::LeaseTimeToLiveRequest { id, keys: false }).await?;
            Ok::<_, Error>((lease.ttl < 0).then_some(id))
        };
        let found = stream::iter(needed).map(find).buffer_unordered(CALLS_MAX);
        let ended: BTreeSet<i64> = found.try_filter_map(async |id| Ok(id)).try_collect().await?;
        plan.grants = ended.iter().filter_map(|id| Some((*id, *ttls.get(id)?))).collect();
        plan.leave_out(Reason::UnknownTtl, |_, it| ended.contains(&it.lease()) && !ttls.contains_key(&it.lease()));
        Ok(())
    }
}
