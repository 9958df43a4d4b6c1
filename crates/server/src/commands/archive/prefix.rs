//! `tailwater archive restore --prefix`: makes the keys of one prefix in a running cluster what they once were.
//!
//! The changes are ordinary writes, so watchers see them and the rest of the cluster goes on. They aren't atomic, but
//! the command is safe to repeat. A key that a client writes meanwhile is left alone.

mod cluster;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use tailwater_archive::{Difference, Target};
use tailwater_client::{Client, Error, api};
use tailwater_consensus::StoredLease;
use tailwater_ctl::complain;
use tailwater_model::{Event, KeyRange};
use tokio::time::{Instant, sleep};

use self::cluster::Cluster;
use super::restore::describe;
use super::{Chosen, escaped, say, say_difference, with_prefix};
use crate::commands::question;
use crate::flags::PointFlags;

/// Number of keys in one read of the cluster.
const PAGE_KEYS: i64 = 500;
/// Number of writes in flight.
const WRITES_MAX: usize = 64;

/// How long a working archive may take to store a write.
const LAG_MAX: Duration = Duration::from_secs(3);

/// What must happen to one key.
struct Repair {
    /// The key's current revision; 0 if it doesn't exist.
    mod_revision: i64,
    /// `None` deletes the key.
    put: Option<Event>,
}

impl Repair {
    fn difference(&self) -> Difference {
        match (self.mod_revision, &self.put) {
            (_, None) => Difference::Deleted,
            (0, Some(_)) => Difference::Added,
            (_, Some(_)) => Difference::Changed,
        }
    }
}

pub(super) async fn run(
    archive: &Chosen<'_>,
    point: (Option<u64>, Target),
    prefix: &str,
    flags: &PointFlags,
) -> anyhow::Result<()> {
    let (range, is_terminal) = (with_prefix(prefix), question::is_terminal());
    let Cluster { client, endpoints, id } = Cluster::connect(flags, &range, is_terminal).await?;
    let replayed = archive.replay((point, &flags.without), &range, || Ok(BTreeMap::new())).await?;
    // The missing cells' keys would be deleted.
    ensure!(
        flags.without.is_empty() && replayed.part()?.is_none(),
        "--prefix finds its cells by itself; name the home's archive, without --cell or --without"
    );
    let (restored, leases) = (describe(&replayed), replayed.state()?.leases);
    let (archived_id, was_empty) = (archive.first.cluster_id(replayed.life).await?, replayed.sink.is_empty());
    let repairs = compare(&client, &range, replayed.sink).await.context("cannot read the cluster")?;
    repairs.iter().try_for_each(|(key, repair)| say_difference(key, repair.difference()))?;
    if is_terminal {
        let (prefix, counts) = (escaped(prefix.as_bytes()), counts(&repairs));
        question::show(&format!(
            "Cluster: {id:x} at {endpoints}\nPrefix:  {prefix}\nBack to: {restored}\nKeys:    {counts}\n"
        ))?;
    }
    if let Some(other) = archived_id.filter(|archived| *archived != id) {
        complain(&format!("warning: the archive belongs to cluster {other:x}, but {endpoints} is cluster {id:x}"));
    } else {
        warn_of_unarchived(archive, &repairs).await?;
    }
    if was_empty && repairs.is_empty() {
        complain("warning: no key has this prefix, neither now nor at that point");
    }
    if flags.running.dry_run {
        return say(&format!("Keys that differ from {restored}: {}. Nothing was written.", repairs.len()));
    }
    if is_terminal && !flags.running.yes && !repairs.is_empty() {
        ensure!(question::confirm("Write these changes?").await?, "cancelled; nothing was written");
    }
    let overtaken = apply(&client, &leases, &repairs).await?;
    say(&format!("Keys restored to {restored}: {}.", repairs.len() - overtaken.len()))?;
    let first = overtaken.first().map(|key| escaped(key)).unwrap_or_default();
    ensure!(
        overtaken.is_empty(),
        "clients wrote {} keys meanwhile, such as {first}; they were left alone",
        overtaken.len()
    );
    Ok(())
}

fn counts(repairs: &BTreeMap<Bytes, Repair>) -> String {
    let count = |difference| repairs.values().filter(|repair| repair.difference() == difference).count();
    let [added, changed, deleted] = [Difference::Added, Difference::Changed, Difference::Deleted].map(count);
    format!("{added} to add, {changed} to change, {deleted} to delete")
}

/// Warns if the repairs replace values that the archive lacks, so that it can't undo them.
async fn warn_of_unarchived(archive: &Chosen<'_>, repairs: &BTreeMap<Bytes, Repair>) -> anyhow::Result<()> {
    let newest = repairs.values().map(|repair| repair.mod_revision).max().unwrap_or(0);
    let deadline = Instant::now() + LAG_MAX;
    while let end = archive.highest_revision().await?
        && end.0 < newest
    {
        if Instant::now() >= deadline {
            complain(&format!(
                "warning: the archive ends at revision {end}, so it lacks some of the values that this replaces. Until \
                 the next compaction, `tailwater get --rev={newest}` reads them; `tailwater status` says why it lags"
            ));
            break;
        }
        sleep(LAG_MAX / 10).await;
    }
    Ok(())
}

/// Makes the repairs, and returns the keys that clients have written meanwhile.
async fn apply<'a>(
    client: &Client,
    leases: &[StoredLease],
    repairs: &'a BTreeMap<Bytes, Repair>,
) -> anyhow::Result<Vec<&'a Bytes>> {
    let unwritable = |key: &Bytes| format!("cannot write {}", escaped(key));
    if let Some(key) = repairs.keys().next() {
        // No key has this revision, so this only checks the user's rights.
        client
            .compare_and_delete(key.clone(), i64::MAX)
            .await
            .with_context(|| unwritable(key) + ", so nothing was written")?;
    }
    let writing = async {
        grant(client, leases, repairs).await?;
        let writes = stream::iter(repairs)
            .map(|(key, repair)| async move { write(client, key, repair).await.with_context(|| unwritable(key)) });
        writes.buffer_unordered(WRITES_MAX).try_filter_map(async |key| Ok(key)).try_collect().await
    };
    let written = tokio::select! {
        written = writing => written,
        Ok(()) = tokio::signal::ctrl_c() => Err(anyhow!("interrupted")),
    };
    written.context("the prefix may be partly restored; run the command again")
}

/// Returns the writes that turn the cluster's keys into `wanted`.
async fn compare(
    client: &Client,
    range: &KeyRange,
    mut wanted: BTreeMap<Bytes, Event>,
) -> Result<BTreeMap<Bytes, Repair>, Error> {
    let ((key, range_end), mut repairs) = (range.to_etcd(), BTreeMap::new());
    let mut request = api::RangeRequest { key, range_end, limit: PAGE_KEYS, ..Default::default() };
    loop {
        let page = client.range(request.clone()).await?;
        for now in &page.kvs {
            let put = wanted.remove(&now.key);
            if put.as_ref().is_none_or(|then| (then.value(), then.lease().0) != (&now.value[..], now.lease)) {
                repairs.insert(Bytes::copy_from_slice(&now.key), Repair { mod_revision: now.mod_revision, put });
            }
        }
        let Some(last) = page.kvs.last().filter(|_| page.more) else { break };
        request.key = [&last.key[..], &[0]].concat().into();
    }
    repairs.extend(wanted.into_iter().map(|(key, event)| (key, Repair { mod_revision: 0, put: Some(event) })));
    Ok(repairs)
}

/// Grants the leases of the restored keys again if they have ended, with their IDs and their full TTLs.
async fn grant(client: &Client, leases: &[StoredLease], repairs: &BTreeMap<Bytes, Repair>) -> Result<(), Error> {
    let needed: BTreeSet<_> = repairs.values().filter_map(|repair| Some(repair.put.as_ref()?.lease())).collect();
    for lease in leases.iter().filter(|lease| needed.contains(&lease.id)) {
        let id = lease.id.0;
        if client.lease_time_to_live(api::LeaseTimeToLiveRequest { id, keys: false }).await?.ttl < 0 {
            client.lease_grant(api::LeaseGrantRequest { id, ttl: lease.ttl }).await?;
        }
    }
    Ok(())
}

/// Returns the key if a client has written it since it was read.
async fn write<'a>(client: &Client, key: &'a Bytes, repair: &Repair) -> Result<Option<&'a Bytes>, Error> {
    let written = match &repair.put {
        Some(event) => {
            let (value, lease) = (Bytes::copy_from_slice(event.value()), event.lease().0);
            let put = api::PutRequest { key: key.clone(), value, lease, ..Default::default() };
            client.compare_and_put(put, repair.mod_revision).await?
        }
        None => client.compare_and_delete(key.clone(), repair.mod_revision).await?,
    };
    Ok(written.is_none().then_some(key))
}
