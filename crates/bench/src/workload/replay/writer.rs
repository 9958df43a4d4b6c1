//! Sends a replay's transactions as kube-apiserver does, and cleans up afterwards.

use anyhow::{Context, ensure};
use bytes::Bytes;
use tailwater_api::etcdserverpb as pb;
use tokio::sync::OnceCell;

use super::plan::{Key, Plan, Turn};
use crate::connection::Connection;
use crate::load::{answered, kv, prefix_end};
use crate::workload::writes::compare_and_put;

/// The TTL that Kubernetes uses for events. A recording contains no TTLs; each expiry appears in it as a delete.
const TTL_SECONDS: u64 = 3600;
/// Maximum number of keys to delete per cleanup request.
const DELETED_KEYS_MAX: usize = 1000;

/// Writes the copies of a plan. A recorded key becomes `ROOT/RESOURCE/COPY/KEY`, where `RESOURCE` and `COPY` are
/// numbers. This lets one watch cover a resource in all copies.
pub(super) struct Writer<'a> {
    plan: &'a Plan,
    channels: Vec<Connection>,
    /// The common prefix of all keys, including a trailing slash.
    root: String,
    copies: usize,
    /// The leases of all copies, grouped by copy. Each lease is granted when a put first needs it.
    leases: Vec<OnceCell<i64>>,
    ttl_seconds: i64,
}

impl<'a> Writer<'a> {
    pub(super) fn new(plan: &'a Plan, channels: Vec<Connection>, root: String, copies: usize) -> Self {
        // No lease may expire during the run, even at the recorded pace.
        let length = plan.steps.last().map_or(0, |step| step.offset.as_secs());
        let ttl_seconds = (TTL_SECONDS + length).cast_signed();
        Self { plan, channels, root, copies, leases: vec![OnceCell::new(); plan.leases * copies], ttl_seconds }
    }

    /// Returns the prefix of a resource's keys.
    pub(super) fn prefix(&self, resource: usize) -> String {
        format!("{}{resource}/", self.root)
    }

    fn key(&self, key: usize, copy: usize) -> Bytes {
        copied_key(&self.root, &self.plan.keys[key], copy)
    }

    /// Sends one transaction. Returns its revision, and the total size of its key and value.
    pub(super) async fn write(&self, turn: Turn) -> anyhow::Result<(i64, u64)> {
        let step = &self.plan.steps[turn.step];
        let channel = &self.channels[(step.key + turn.copy) % self.channels.len()];
        let key = self.key(step.key, turn.copy);
        let bytes = key.len() + step.value.as_ref().map_or(0, Bytes::len);
        let lease = match step.lease {
            Some(lease) => self.lease(channel, turn.copy * self.plan.leases + lease).await?,
            None => 0,
        };
        let request = transaction(key, turn.mod_revision, step.value.clone(), lease);
        let answer = answered(kv(channel).txn(request)).await?.into_inner();
        ensure!(
            answer.succeeded,
            "a key under {} was modified unexpectedly: its revision doesn't match the replay's last write",
            self.root
        );
        Ok((answer.header.context("a response has no header")?.revision, bytes as u64))
    }

    async fn lease(&self, channel: &Connection, number: usize) -> anyhow::Result<i64> {
        let grant = || async {
            let request = pb::LeaseGrantRequest { ttl: self.ttl_seconds, id: 0 };
            let granted = answered(pb::lease_client::LeaseClient::new(channel.clone()).lease_grant(request)).await;
            granted.map(|granted| granted.into_inner().id).context("granting a lease")
        };
        self.leases[number].get_or_try_init(grant).await.copied()
    }

    /// Deletes all keys under the root, a few at a time, and revokes the leases.
    pub(super) async fn clean_up(&self, channel: &Connection) -> anyhow::Result<()> {
        let of_copy = |copy| (0..self.plan.keys.len()).map(move |key| self.key(key, copy));
        let mut keys: Vec<_> = (0..self.copies).flat_map(of_copy).collect();
        keys.sort();
        let ends = keys.into_iter().step_by(DELETED_KEYS_MAX).skip(1).chain([prefix_end(self.root.as_bytes())]);
        let mut key = Bytes::from(self.root.clone());
        for range_end in ends {
            let key = std::mem::replace(&mut key, range_end.clone());
            answered(kv(channel).delete_range(pb::DeleteRangeRequest { key, range_end, prev_kv: false })).await?;
        }
        let mut leases = pb::lease_client::LeaseClient::new(channel.clone());
        for &id in self.leases.iter().filter_map(OnceCell::get) {
            match answered(leases.lease_revoke(pb::LeaseRevokeRequest { id })).await {
                Err(error) if error.downcast_ref().map(tonic::Status::code) != Some(tonic::Code::NotFound) => {
                    return Err(error);
                }
                Ok(_) | Err(_) => {}
            }
        }
        Ok(())
    }
}

/// Returns the name of a recorded key in one copy; see [`Writer`].
pub(crate) fn copied_key(root: &str, key: &Key, copy: usize) -> Bytes {
    let name = key.name.strip_prefix(b"/").unwrap_or(&key.name);
    // A name without a leading slash gets a different separator, so that `a` and `/a` remain distinct keys.
    let separator = if name.len() < key.name.len() { '/' } else { ':' };
    [format!("{root}{}/{copy}{separator}", key.resource).as_bytes(), name].concat().into()
}

/// Builds the transaction that Kubernetes uses for a create (if `mod_revision` is 0), an update, or a delete (if there
/// is no value). If the comparison fails, an update or delete reads the key, but a create doesn't.
pub(crate) fn transaction(key: Bytes, mod_revision: i64, value: Option<Bytes>, lease: i64) -> pb::TxnRequest {
    use pb::request_op::Request::{RequestDeleteRange, RequestPut};
    let mut request = compare_and_put(key.clone(), mod_revision, Bytes::new());
    request.success[0].request = Some(match value {
        Some(value) => RequestPut(pb::PutRequest { key, value, lease, ..Default::default() }),
        None => RequestDeleteRange(pb::DeleteRangeRequest { key, ..Default::default() }),
    });
    if mod_revision == 0 {
        request.failure.clear();
    }
    request
}

#[cfg(test)]
mod tests {
    use pb::request_op::Request::{RequestDeleteRange, RequestPut};

    use super::*;
    use crate::history::Record;

    #[test]
    fn every_key_of_every_copy_is_different_and_under_its_resource() {
        let names = ["a", "/a", "/registry/pods/default/a", "0/a", "\0"];
        let plan = Plan::new(names.map(|name| Record { key: name.into(), ..Record::default() }).into());
        let writer = Writer::new(&plan, Vec::new(), "/bench/replay/1f/".to_owned(), 11);
        let mut keys = std::collections::BTreeSet::new();
        for (key, copy) in (0..names.len()).flat_map(|key| (0..11).map(move |copy| (key, copy))) {
            assert!(writer.key(key, copy).starts_with(writer.prefix(plan.keys[key].resource).as_bytes()));
            assert!(keys.insert(writer.key(key, copy)));
        }
        assert_eq!(writer.key(2, 10), "/bench/replay/1f/2/10/registry/pods/default/a");
    }

    #[test]
    fn updates_and_deletes_read_the_key_on_failure_and_creates_do_not() {
        let create = transaction("a".into(), 0, Some("v".into()), 9);
        assert!(matches!(&create.success[0].request, Some(RequestPut(put)) if put.lease == 9 && put.value == "v"));
        assert!(create.failure.is_empty());
        assert_eq!(transaction("a".into(), 5, Some("v".into()), 0), compare_and_put("a".into(), 5, "v".into()));
        let delete = transaction("a".into(), 5, None, 0);
        assert!(matches!(&delete.success[0].request, Some(RequestDeleteRange(it)) if it.range_end.is_empty()));
        assert_eq!(delete.failure.len(), 1);
    }
}
