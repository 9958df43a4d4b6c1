//! Replays the source's revisions and lease changes.

use std::collections::BTreeMap;

use tailwater_api::etcdserverpb as pb;
use tailwater_api::mirror::Lease;
use tailwater_api::mvccpb::{Event, event::EventType};
use tailwater_model::{LeaseId, StorageError};

use crate::machine::{LeaseChange, LeaseRecord, Machine, Values, encode};

impl Machine {
    /// Applies the source's new records (the events of one revision each), and stops at the first one that is
    /// inconsistent with the local keys. In that case, the leader notices that the mirror hasn't reached the expected
    /// revision, and copies the source again.
    pub(super) fn repeat(&mut self, values: &dyn Values, events: &[Event]) -> Result<(), StorageError> {
        for record in events.chunk_by(|one, other| one.revision() == other.revision()) {
            let revision = record[0].revision();
            if revision <= self.state.revision.0 {
                continue;
            }
            if revision != self.state.revision.next().0 || !self.follows_from_keys(record) {
                break;
            }
            self.repeat_record(values, record)?;
        }
        Ok(())
    }

    /// Whether this state machine could have produced these events: each deleted key exists, and each put has the key's
    /// next version.
    fn follows_from_keys(&self, record: &[Event]) -> bool {
        // The create revision and version of the keys that the record has changed so far.
        let mut changed: BTreeMap<&[u8], Option<(i64, i64)>> = BTreeMap::new();
        record.iter().all(|event| {
            let Some(kv) = event.kv.as_ref().filter(|kv| !kv.key.is_empty()) else { return false };
            let stored = || self.index.latest(&kv.key).map(|key| (key.create_revision.0, key.version));
            let before = changed.get(&kv.key[..]).copied().unwrap_or_else(stored);
            let after = (event.r#type() == EventType::Put).then_some((kv.create_revision, kv.version));
            changed.insert(&kv.key, after);
            match (before, after) {
                (before, None) => before.is_some(),
                (None, Some(after)) => after == (kv.mod_revision, 1),
                (Some((created, version)), Some(after)) => after == (created, version + 1),
            }
        })
    }

    fn repeat_record(&mut self, values: &dyn Values, record: &[Event]) -> Result<(), StorageError> {
        let mut step = self.begin();
        for event in record {
            let kv = event.kv.clone().expect("the record was checked");
            if event.r#type() == EventType::Delete {
                let live = self.index.latest(&kv.key).expect("the record was checked");
                self.delete_key(&mut step, &live);
                continue;
            }
            if kv.lease != 0 && !self.leases.contains_key(&LeaseId(kv.lease)) {
                // Granting a lease produces no event. The leader fetches the lease's TTL later.
                self.set_lease(LeaseId(kv.lease), 0);
            }
            let put = pb::PutRequest { key: kv.key, value: kv.value, lease: kv.lease, ..Default::default() };
            self.put_step(values, &mut step, put, false)?;
        }
        self.end(&step);
        Ok(())
    }

    pub(super) fn change_leases(&mut self, granted: &[Lease], gone: &[i64]) {
        for lease in granted.iter().filter(|lease| lease.id != 0) {
            self.set_lease(LeaseId(lease.id), lease.ttl);
        }
        for id in gone.iter().copied().map(LeaseId) {
            if self.attached.count(id) == 0 {
                self.revoke(id);
            }
        }
    }

    /// Adds a lease, or sets the TTL of a known one.
    fn set_lease(&mut self, id: LeaseId, ttl: i64) {
        match self.leases.get(&id) {
            Some(known) if (known.ttl, known.remaining) == (ttl, 0) => return,
            Some(_) => self.output.leases.push(LeaseChange::Gone(id)),
            None => {}
        }
        let lease: &mut LeaseRecord = self.leases.entry(id).or_default();
        lease.ttl = ttl;
        lease.remaining = 0;
        let row = encode::lease(lease);
        self.store(encode::lease_key(id), Some(row));
        self.output.leases.push(LeaseChange::Granted(id, ttl));
    }
}
