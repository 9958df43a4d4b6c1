//! Restores selected keys in a running cluster to an earlier state, regardless of where that state comes from.
//!
//! The changes are ordinary writes, so watchers see them and the cluster keeps serving. They aren't atomic, but the
//! command is safe to repeat. A key that a client writes during the restore is left alone.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use tailwater_api::grpc::RESTORING;
use tailwater_api::mvccpb::KeyValue;
use tailwater_api::tenants::{RestoreResponse, Settings};
use tailwater_client::{Client, Error, api};
use tailwater_ctl::complain;
use tailwater_model::{KeyRange, Scope};
use tailwater_text::prefix::Doubt;

use super::checks;
use super::plan::{Plan, Reason, Repair, Version};
use super::steps::{self, Leader};
use super::writes::{self, CALLS_MAX};
use crate::commands::connection::flags::ClusterFlags;
use crate::commands::connection::{self, Purpose, plain};
use crate::commands::keys::{check_folders, each_key};
use crate::commands::prefix;
use crate::commands::print::{escaped, lease_mark, say, sign};
use crate::commands::question;
use crate::commands::restore::flags::KeysFlags;

const CALL_TIMEOUT: Duration = Duration::from_secs(5);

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
    /// The users, roles and quotas that belonged to the keys.
    pub(crate) settings: Settings,
}

/// A connection to a cluster, and the keys to restore in it.
pub(in crate::commands) struct PutBack<'a> {
    pub(super) flags: &'a KeysFlags,
    pub(super) client: Client,
    leader: Leader,
    /// `None` if the cluster doesn't tell.
    limits: Option<RestoreResponse>,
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
        let client = connection.builder(CALL_TIMEOUT).metadata(RESTORING, "true".parse()?).build()?;
        let endpoints = connection.endpoints().join(",");
        let answer = client.range(api::RangeRequest { key, range_end, count_only: true, ..Default::default() }).await;
        let unread = |error| anyhow!("cannot read from the cluster at {endpoints}: {}", connection::reason(&error));
        let api::ResponseHeader { cluster_id, revision, .. } = answer.map_err(unread)?.header.unwrap_or_default();
        let scope = Scope::new(&ranges);
        let leader = Leader::new(connection, &scope);
        let limits = leader.limits().await.context("cannot read from the cluster")?;
        Ok(Self { flags, client, leader, limits, scope, endpoints, cluster_id, revision })
    }

    /// The ID of the cluster's history, or 0 if it doesn't tell.
    pub(super) fn history_id(&self) -> u64 {
        self.limits.as_ref().map_or(0, |limits| limits.history_id)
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
        let earlier_keys: Vec<_> = earlier.keys.keys().cloned().collect();
        let mut plan = self.compare(&mut earlier).await.map_err(plain).context("cannot read from the cluster")?;
        check_folders(&self.flags.prefix, earlier_keys.iter().chain(plan.repairs.keys()))
            .context("nothing was written")?;
        plan.has_warning = self.flags.prefix.iter().any(|prefix| Doubt::about(prefix).next().is_some());
        // This is no error, because an earlier run may already have deleted the keys.
        if chosen == 0 && plan.repairs.is_empty() {
            plan.warn("no key has this prefix or name, either now or at that point");
        }
        let is_named = |key: &Bytes| self.flags.single.iter().any(|named| key == named);
        plan.leave_out(Reason::Lock, |key, repair| repair.changes_lock(key) && !is_named(key));
        self.find_leases(&mut plan).await.map_err(plain).context("cannot read the cluster's leases")?;
        if let Some(limits) = &self.limits {
            checks::leave_out_large(&mut plan, limits);
        }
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

    /// Checks the plan, and applies it if [`question::confirm`] allows that.
    pub(in crate::commands) async fn finish(&self, mut plan: Plan) -> anyhow::Result<()> {
        let must_pass = self.check(&mut plan).await.context("nothing was written")?;
        let plan = &plan;
        let Plan { name, repairs, .. } = plan;
        if self.flags.dry_run {
            say(&format!("Keys that differ from {name}: {}. Nothing was written.", repairs.len()))?;
            let Some(first) = plan.left_out.keys().next() else { return Ok(()) };
            bail!("the keys that are listed with ! would be left out, such as {}", escaped(first));
        }
        let changes_anything =
            !repairs.is_empty() || plan.foreign_revision != 0 || plan.settings != Settings::default();
        if !self.flags.yes && changes_anything {
            let safe_way = plan.has_warning.then_some("Check the cluster, the backup and the keys that you have named");
            question::confirm("Write these changes?", safe_way).await?;
        }
        self.leader.begin(plan, must_pass).await?;
        let unwritten = writes::apply(&self.client, plan).await?;
        self.leader.end(plan).await?;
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

    /// Completes the plan, and fails if the cluster would refuse a part of it. Returns whether the writes must pass a
    /// quota.
    async fn check(&self, plan: &mut Plan) -> anyhow::Result<bool> {
        if !self.flags.with_users_and_quotas {
            let names = steps::names(&std::mem::take(&mut plan.settings));
            if let Some(first) = names.first().filter(|_| plan.is_foreign) {
                complain(&format!("note: the backup also has {first}. --with-users-and-quotas adds all that it has"));
            }
        } else {
            checks::check_arrival(plan)?;
        }
        if plan.is_foreign {
            self.avoid_others_leases(plan).await.map_err(plain).context("cannot read the cluster's leases")?;
        }
        // Without an obstacle, the user is root.
        if self.limits.as_ref().is_none_or(|limits| !limits.obstacle.is_empty()) {
            checks::check_rights(&self.client, plan).await?;
        }
        let must_pass = self.limits.as_ref().map_or(Ok(false), |limits| checks::check_room(plan, limits))?;
        self.leader.check(plan).await.map(|()| must_pass)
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
        let mut plan = Plan {
            name: earlier.name.clone(),
            has_keys: !earlier.keys.is_empty(),
            ttls: std::mem::take(&mut earlier.ttls),
            settings: std::mem::take(&mut earlier.settings),
            ..Plan::default()
        };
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
                if put.as_ref().is_none_or(|version| version.value != now.value) {
                    plan.first_lost.get_or_insert_with(|| key.clone());
                }
                plan.repairs.insert(
                    key,
                    Repair { mod_revision: now.mod_revision, held_by: now.lease, held_bytes: now.value.len(), put },
                );
            }
        };
        each_key(&self.client, &self.scope, 0, compare).await?;
        let create = |(key, put)| (key, Repair { mod_revision: 0, held_by: 0, held_bytes: 0, put: Some(put) });
        plan.repairs.extend(wanted.into_iter().map(create));
        Ok(plan)
    }

    /// Adds expired and revoked leases to the plan, to be granted again. If a lease's TTL is unknown, its keys are left
    /// out.
    async fn find_leases(&self, plan: &mut Plan) -> Result<(), Error> {
        let ended = self.leases_where(plan, false, |lease| lease.ttl < 0).await?;
        plan.grants = ended.iter().filter(|id| plan.ttls.contains_key(id)).map(|id| (*id, *id)).collect();
        let unknown: BTreeSet<_> = ended.into_iter().filter(|id| !plan.grants.contains_key(id)).collect();
        plan.leave_out(Reason::UnknownTtl, |_, repair| unknown.contains(&repair.lease()));
        Ok(())
    }

    /// Plans new IDs for another cluster's leases whose IDs someone here has. That client couldn't use its lease with
    /// these keys attached.
    async fn avoid_others_leases(&self, plan: &mut Plan) -> Result<(), Error> {
        let is_others = |lease: &api::LeaseTimeToLiveResponse| {
            lease.ttl >= 0 && (lease.keys.is_empty() || lease.keys.iter().any(|key| !self.scope.contains(key)))
        };
        let taken = self.leases_where(plan, true, is_others).await?;
        plan.grants.extend(taken.into_iter().filter(|id| plan.ttls.contains_key(id)).map(|id| (id, 0)));
        Ok(())
    }

    /// Returns the leases that the plan's keys need and that it doesn't grant yet, if `is_wanted` selects them.
    async fn leases_where(
        &self,
        plan: &Plan,
        keys: bool,
        is_wanted: impl Fn(&api::LeaseTimeToLiveResponse) -> bool,
    ) -> Result<BTreeSet<i64>, Error> {
        let needed = plan.repairs.values().map(Repair::lease).filter(|id| *id != 0 && !plan.grants.contains_key(id));
        let find = async |id| {
            let lease = self.client.lease_time_to_live(api::LeaseTimeToLiveRequest { id, keys }).await?;
            Ok::<_, Error>(is_wanted(&lease).then_some(id))
        };
        let found = stream::iter(BTreeSet::from_iter(needed)).map(&find).buffer_unordered(CALLS_MAX);
        found.try_filter_map(async |id| Ok(id)).try_collect().await
    }
}
