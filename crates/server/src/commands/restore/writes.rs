//! Carries out the plan of a restore. A write compares the key's revision, unless its value is too large for a txn.

use std::collections::BTreeMap;

use anyhow::anyhow;
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use tailwater_api::errors::{LEASE_EXISTS, LEASE_NOT_FOUND, REQUEST_TOO_LARGE};
use tailwater_client::{Client, Error, api};
use tailwater_ctl::complain;
use tokio::sync::OnceCell;
use tonic::Code;

use super::plan::{LeftOut, Plan, Reason, Repair, Version};
use crate::commands::connection::reason;
use crate::commands::print::escaped;

/// Maximum number of calls in flight.
pub(super) const CALLS_MAX: usize = 64;
const PARTLY: &str = "the keys may be only partly restored";

struct Writer<'a> {
    client: &'a Client,
    plan: &'a Plan,
    /// The ID of each lease, once it is granted. That is done just before its first key is written, or a short one would
    /// end first.
    granted: BTreeMap<i64, OnceCell<i64>>,
}

/// Returns the keys that couldn't be written.
pub(super) async fn apply(client: &Client, plan: &Plan) -> anyhow::Result<LeftOut> {
    let writer = Writer { client, plan, granted: plan.grants.keys().map(|id| (*id, OnceCell::new())).collect() };
    let written = tokio::select! {
        written = writer.write_all(plan) => written,
        Ok(()) = tokio::signal::ctrl_c() => return Err(anyhow!("{PARTLY}; run the command again: interrupted")),
    };
    let (key, error) = match written {
        Ok(left_out) => return Ok(left_out),
        Err(failure) => failure,
    };
    let cause = format!("cannot write {}: {}", escaped(key), reason(&error));
    let Some(remedy) = remedy(&error) else { return Err(anyhow!("{PARTLY}; run the command again: {cause}")) };
    if let Err(error) = writer.revoke_unused().await {
        complain(&format!("warning: leases without keys may be left behind: {}", reason(&error)));
    }
    Err(anyhow!("{PARTLY}; {remedy}, and run the command again: {cause}"))
}

impl Writer<'_> {
    /// Deletes first, to free up quota. Then writes the keys without leases, and then those of one lease after another.
    async fn write_all<'p>(&self, plan: &'p Plan) -> Result<LeftOut, (&'p Bytes, Error)> {
        let stage = |repair: &Repair| (repair.put.is_some(), repair.lease() != 0);
        let mut repairs = Vec::from_iter(&plan.repairs);
        repairs.sort_by_key(|(_, repair)| (stage(repair), repair.lease()));
        let mut left_out = LeftOut::default();
        for repairs in repairs.chunk_by(|one, next| stage(one.1) == stage(next.1)) {
            let writes =
                stream::iter(repairs).map(|&(key, repair)| async move { (key, self.write(key, repair).await) });
            let mut writes = writes.buffer_unordered(CALLS_MAX);
            while let Some((key, written)) = writes.next().await {
                let reason = match written {
                    Ok(true) => continue,
                    Ok(false) => Reason::Overtaken,
                    Err(error) if error.reason() == LEASE_NOT_FOUND => Reason::EndedLease,
                    Err(error) if is_too_large(&error) => Reason::TooLarge,
                    Err(error) => return Err((key, error)),
                };
                left_out.add(reason, key.clone());
            }
        }
        Ok(left_out)
    }

    /// Returns `false` if a client has modified the key since it was read.
    async fn write(&self, key: &Bytes, repair: &Repair) -> Result<bool, Error> {
        let Some(mut version) = repair.put.clone() else {
            return Ok(self.client.compare_and_delete(key.clone(), repair.mod_revision).await?.is_some());
        };
        if let Some(granted) = self.granted.get(&version.lease) {
            version.lease = *granted.get_or_try_init(|| self.grant(version.lease)).await?;
        }
        let version = &version;
        match self.client.compare_and_put(put(key, version), repair.mod_revision).await {
            Err(error) if is_too_large(&error) => self.put_without_txn(key, version, repair.mod_revision).await,
            written => Ok(written?.is_some()),
        }
    }

    async fn grant(&self, earlier_id: i64) -> Result<i64, Error> {
        let (id, ttl) = (self.plan.grants[&earlier_id], self.plan.ttls[&earlier_id]);
        match self.client.lease_grant(api::LeaseGrantRequest { id, ttl }).await {
            Err(error) if error.reason() == LEASE_EXISTS => Ok(id),
            granted => Ok(granted?.id),
        }
    }

    /// Writes a value that fits the request limit only in a plain put. If a client writes the key between the check and
    /// the put, its write is put back.
    async fn put_without_txn(&self, key: &Bytes, version: &Version, mod_revision: i64) -> Result<bool, Error> {
        let found =
            self.client.range(api::RangeRequest { key: key.clone(), keys_only: true, ..Default::default() }).await?;
        if found.kvs.first().map_or(0, |found| found.mod_revision) != mod_revision {
            return Ok(false);
        }
        let written = self.client.put(api::PutRequest { prev_kv: true, ..put(key, version) }).await?;
        let replaced = written.prev_kv.as_ref();
        if replaced.map_or(0, |replaced| replaced.mod_revision) == mod_revision {
            return Ok(true);
        }
        let mod_revision = written.header.unwrap_or_default().revision;
        let undo = Repair {
            mod_revision,
            held_by: version.lease,
            held_bytes: version.value.len(),
            put: replaced.map(Version::from),
        };
        Box::pin(self.write(key, &undo)).await.map(|_| false)
    }

    /// Revokes the newly granted leases that have no keys, because they count towards the user's quota.
    async fn revoke_unused(&self) -> Result<(), Error> {
        for &id in self.granted.values().filter_map(OnceCell::get) {
            let lease = self.client.lease_time_to_live(api::LeaseTimeToLiveRequest { id, keys: true }).await?;
            if lease.ttl >= 0 && lease.keys.is_empty() {
                self.client.lease_revoke(api::LeaseRevokeRequest { id }).await?;
            }
        }
        Ok(())
    }
}

pub(super) fn put(key: &Bytes, version: &Version) -> api::PutRequest {
    api::PutRequest { key: key.clone(), value: version.value.clone(), lease: version.lease, ..Default::default() }
}

/// Whether the request exceeds the server's limit, or the higher one of gRPC.
fn is_too_large(error: &Error) -> bool {
    error.reason() == REQUEST_TOO_LARGE || error.reason().contains("received message larger than max")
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
