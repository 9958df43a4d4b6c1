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
use tailwater_archive::Difference;
use tailwater_client::{Client, Error, api};
use tailwater_ctl::complain;
use tailwater_model::{KeyRange, Scope};
use tonic::Code;

use crate::commands::connection::flags::ClusterFlags;
use crate::commands::connection::{self, Purpose};
use crate::commands::prefix;
use crate::commands::print::{escaped, say, say_difference};
use crate::commands::question;
use crate::commands::restore::flags::KeysFlags;

const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Number of keys to fetch per range request.
const PAGE_KEYS: i64 = 500;
/// Maximum number of writes in flight.
const WRITES_MAX: usize = 64;

/// The earlier state of the chosen keys.
pub(crate) struct Earlier {
    /// Describes the point in the history, such as "revision 7".
    pub(crate) name: String,
    pub(crate) keys: BTreeMap<Bytes, Version>,
    /// The known lease TTLs, by lease ID.
    pub(crate) ttls: BTreeMap<i64, i64>,
    /// A range in which `keys` may lack keys that existed. Nothing is deleted there.
    pub(crate) incomplete: Option<KeyRange>,
}

#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Version {
    pub(crate) value: Bytes,
    pub(crate) lease: i64,
}

impl From<&KeyValue> for Version {
    fn from(key_value: &KeyValue) -> Self {
        Self { value: key_value.value.clone(), lease: key_value.lease }
    }
}

/// A connection to a cluster, and the keys to restore in it.
pub(in crate::commands) struct PutBack<'a> {
    flags: &'a KeysFlags,
    client: Client,
    pub(in crate::commands) scope: Scope,
    pub(in crate::commands) endpoints: String,
    pub(in crate::commands) cluster_id: u64,
}

/// The writes that restore the earlier state.
pub(in crate::commands) struct Plan {
    /// See [`Earlier::name`].
    name: String,
    repairs: BTreeMap<Bytes, Repair>,
    /// Expired or revoked leases, to be granted again with their original IDs and full TTLs.
    grants: Vec<api::LeaseGrantRequest>,
}

/// The change to make to one key.
struct Repair {
    /// The key's current revision; 0 if it doesn't exist.
    mod_revision: i64,
    /// `None` deletes the key.
    put: Option<Version>,
}

impl Repair {
    fn difference(&self) -> Difference {
        match (self.mod_revision, &self.put) {
            (_, None) => Difference::Deleted,
            (0, Some(_)) => Difference::Added,
            (_, Some(_)) => Difference::Changed,
        }
    }

    fn lease(&self) -> i64 {
        self.put.as_ref().map_or(0, |put| put.lease)
    }
}

impl Plan {
    /// Returns the highest revision of any value that the plan overwrites or deletes.
    pub(in crate::commands) fn newest_replaced(&self) -> i64 {
        self.repairs.values().map(|repair| repair.mod_revision).max().unwrap_or(0)
    }

    fn counts(&self) -> String {
        let count = |difference| self.repairs.values().filter(|repair| repair.difference() == difference).count();
        let [added, changed, deleted] = [Difference::Added, Difference::Changed, Difference::Deleted].map(count);
        format!("{added} to add, {changed} to change, {deleted} to delete")
    }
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
        let cluster_id = answer.map_err(unread)?.header.unwrap_or_default().cluster_id;
        Ok(Self { flags, client, scope: Scope::new(&ranges), endpoints, cluster_id })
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
    pub(in crate::commands) async fn preview(&self, earlier: Earlier) -> anyhow::Result<Plan> {
        let Earlier { name, keys, ttls, incomplete } = earlier;
        if self.flags.missing
            && let Some(absent) = self.first_absent(&keys)
        {
            bail!("{absent} at {name}; nothing was written");
        }
        let chosen = keys.len();
        let mut repairs = self.compare(keys).await.context("cannot read from the cluster")?;
        if let Some(incomplete) = incomplete {
            repairs.retain(|key, repair| repair.put.is_some() || !incomplete.contains(key));
        }
        // Only warn, because an earlier run may already have deleted the keys.
        if chosen == 0 && repairs.is_empty() {
            complain("warning: no key has this prefix or name, either now or at that point");
        }
        let mut plan = Plan { name, repairs, grants: Vec::new() };
        let left_out = self.find_leases(&mut plan, &ttls).await.context("cannot read the cluster's leases")?;
        for (key, repair) in &plan.repairs {
            say_difference(key, repair.difference())?;
        }
        for key in &left_out {
            say(&format!("! {}", escaped(key)))?;
        }
        if !left_out.is_empty() {
            say(&format!(
                "Keys left out (!), because their leases have ended and the TTLs are unknown: {}.",
                left_out.len()
            ))?;
            ensure!(left_out.len() < chosen || !plan.repairs.is_empty(), "none of the selected keys can be restored");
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

    /// Asks for confirmation if there is a terminal, then applies the plan.
    pub(in crate::commands) async fn finish(&self, plan: &Plan) -> anyhow::Result<()> {
        let Plan { name, repairs, .. } = plan;
        if self.flags.dry_run {
            return say(&format!("Keys that differ from {name}: {}. Nothing was written.", repairs.len()));
        }
        if question::is_terminal() && !self.flags.yes && !repairs.is_empty() {
            ensure!(question::confirm("Write these changes?").await?, "cancelled; nothing was written");
        }
        let overtaken = self.apply(plan).await?;
        say(&format!("Keys restored to {name}: {}.", repairs.len() - overtaken.len()))?;
        let first = overtaken.first().map(|key| escaped(key)).unwrap_or_default();
        ensure!(
            overtaken.is_empty(),
            "clients wrote {} keys during the restore, such as {first}; those keys were not restored",
            overtaken.len()
        );
        Ok(())
    }

    /// Describes the first prefix or key in the flags that matches none of `keys`, and so may be a typo.
    fn first_absent(&self, keys: &BTreeMap<Bytes, Version>) -> Option<String> {
        let first_from = |name: &String| keys.range(Bytes::from(name.clone())..).next().map(|(key, _)| key);
        let has_prefix = |prefix: &&String| first_from(prefix).is_some_and(|key| key.starts_with(prefix.as_bytes()));
        if let Some(prefix) = self.flags.prefix.iter().find(|prefix| !has_prefix(prefix)) {
            return Some(format!("no key begins with {}", escaped(prefix.as_bytes())));
        }
        let key = self.flags.single.iter().find(|key| !keys.contains_key(key.as_bytes()))?;
        Some(format!("there is no key {}", escaped(key.as_bytes())))
    }

    /// Returns the writes needed to make the cluster's keys match `wanted`.
    async fn compare(&self, mut wanted: BTreeMap<Bytes, Version>) -> Result<BTreeMap<Bytes, Repair>, Error> {
        let mut repairs = BTreeMap::new();
        let compare = |now: &KeyValue| {
            let put = wanted.remove(&now.key);
            if !self.flags.missing && put != Some(now.into()) {
                repairs.insert(Bytes::copy_from_slice(&now.key), Repair { mod_revision: now.mod_revision, put });
            }
        };
        self.each_key(0, compare).await?;
        repairs.extend(wanted.into_iter().map(|(key, put)| (key, Repair { mod_revision: 0, put: Some(put) })));
        Ok(repairs)
    }

    /// Adds expired and revoked leases to the plan, to be granted again. If a lease's TTL is unknown, its keys are
    /// removed from the plan and returned.
    async fn find_leases(&self, plan: &mut Plan, ttls: &BTreeMap<i64, i64>) -> Result<Vec<Bytes>, Error> {
        let needed: BTreeSet<_> = plan.repairs.values().map(Repair::lease).filter(|id| *id != 0).collect();
        let mut unknown = BTreeSet::new();
        for id in needed {
            if self.client.lease_time_to_live(api::LeaseTimeToLiveRequest { id, keys: false }).await?.ttl >= 0 {
                continue;
            }
            if let Some(&ttl) = ttls.get(&id) {
                plan.grants.push(api::LeaseGrantRequest { id, ttl });
            } else {
                unknown.insert(id);
            }
        }
        Ok(plan.repairs.extract_if(.., |_, repair| unknown.contains(&repair.lease())).map(|(key, _)| key).collect())
    }

    /// Applies the repairs, and returns any keys that clients have modified in the meantime.
    async fn apply<'p>(&self, plan: &'p Plan) -> anyhow::Result<Vec<&'p Bytes>> {
        if let Some(key) = plan.repairs.keys().next() {
            // No key has this revision, so the comparison fails and nothing is deleted. The call only checks the user's
            // permissions.
            let checked = self.client.compare_and_delete(key.clone(), i64::MAX).await;
            checked.with_context(|| unwritable(key) + ", so nothing was written")?;
        }
        let writing = async {
            // Apply the deletes first, to free up quota.
            let mut overtaken = self.write_all(plan.repairs.iter().filter(|(_, repair)| repair.put.is_none())).await?;
            for grant in &plan.grants {
                self.client.lease_grant(*grant).await.context("cannot grant a lease")?;
            }
            overtaken.extend(self.write_all(plan.repairs.iter().filter(|(_, repair)| repair.put.is_some())).await?);
            Ok(overtaken)
        };
        let written = tokio::select! {
            written = writing => written,
            Ok(()) = tokio::signal::ctrl_c() => Err(anyhow!("interrupted")),
        };
        let Err(error) = written else { return written };
        let Some(remedy) = error.downcast_ref().and_then(remedy) else {
            return Err(error.context("the keys may be only partly restored; run the command again"));
        };
        if let Err(error) = self.revoke_unused(&plan.grants).await {
            complain(&format!("warning: leases without keys may be left behind: {error}"));
        }
        Err(error.context(format!("the keys may be only partly restored; {remedy}, and run the command again")))
    }

    /// Revokes the newly granted leases that have no keys, because they count towards the user's quota.
    async fn revoke_unused(&self, grants: &[api::LeaseGrantRequest]) -> Result<(), Error> {
        for &api::LeaseGrantRequest { id, .. } in grants {
            let lease = self.client.lease_time_to_live(api::LeaseTimeToLiveRequest { id, keys: true }).await?;
            if lease.ttl >= 0 && lease.keys.is_empty() {
                self.client.lease_revoke(api::LeaseRevokeRequest { id }).await?;
            }
        }
        Ok(())
    }

    /// Returns any keys that clients have modified since we read them.
    async fn write_all<'p>(
        &self,
        repairs: impl Iterator<Item = (&'p Bytes, &'p Repair)>,
    ) -> anyhow::Result<Vec<&'p Bytes>> {
        let writes = stream::iter(repairs)
            .map(|(key, repair)| async move { self.write(key, repair).await.with_context(|| unwritable(key)) });
        writes.buffer_unordered(WRITES_MAX).try_filter_map(async |key| Ok(key)).try_collect().await
    }

    /// Returns the key if a client has modified it since we read it.
    async fn write<'p>(&self, key: &'p Bytes, repair: &Repair) -> Result<Option<&'p Bytes>, Error> {
        let written = match repair.put.clone() {
            Some(Version { value, lease }) => {
                let put = api::PutRequest { key: key.clone(), value, lease, ..Default::default() };
                self.client.compare_and_put(put, repair.mod_revision).await?
            }
            None => self.client.compare_and_delete(key.clone(), repair.mod_revision).await?,
        };
        Ok(written.is_none().then_some(key))
    }
}

fn unwritable(key: &Bytes) -> String {
    format!("cannot write {}", escaped(key))
}

/// Returns advice, if any, for a write that the cluster rejected.
fn remedy(error: &Error) -> Option<&'static str> {
    match error.code()? {
        Code::PermissionDenied => Some("use an account that may write this key and all others on its lease"),
        Code::ResourceExhausted if error.reason().ends_with("space exceeded") => {
            Some("make room in the quota or the database (see `tailwater quota list` and `tailwater alarm list`)")
        }
        _ => None,
    }
}
