//! The steps of a move that change a cell's copy of a range that it doesn't own.
//!
//! A carried key is an ordinary put that keeps its create revision, version and lease. Carries may be late, repeated or
//! wrong, because the home switches only if both cells report equal copies.

use tailwater_api::cells::{Carry, range_move::Phase};
use tailwater_api::mvccpb::KeyValue;
use tailwater_api::tenants::Quota;
use tailwater_eventlog::KeyMeta;
use tailwater_model::{AlarmKind, CellTable, Envelope, Event, EventKind, KeyRange, LeaseId, Revision};

use super::moving::{copied_by, outdated};
use crate::ApplyError;
use crate::machine::kv::Step;
use crate::machine::{Machine, TENANTS_LEVEL};

/// The number of keys that one sweep deletes. This bounds how long it delays the cell's other writes.
const SWEPT_KEYS: usize = 1000;

impl Machine {
    pub(super) fn carry(&mut self, table: &CellTable, carry: Carry) -> Result<(), ApplyError> {
        let open = copied_by(table, table.slot_of(self.cluster_id))?;
        let Carry { id, mut kvs, deleted, whole, leases } = carry;
        if id != open.id || open.is_decided() || self.is_sealed() {
            return Err(outdated());
        }
        if self.raised(AlarmKind::Corrupt) {
            return Err(ApplyError::Corrupt);
        }
        if self.raised(AlarmKind::NoSpace) {
            return Err(ApplyError::NoSpace);
        }
        // A key's new mod revision must be higher than its old one.
        let floor = self.checked(Revision(kvs.iter().map(|kv| kv.mod_revision).max().unwrap_or(0)))?;
        self.state.revision = self.state.revision.max(floor);

        let has_ended = |lease: &i64| leases.contains(lease) && !self.leases.contains_key(&LeaseId(*lease));
        kvs.retain(|kv| open.range.contains(&kv.key) && !has_ended(&kv.lease));
        let mut gone: Vec<KeyMeta> = deleted.iter().filter_map(|key| self.index.latest(key)).collect();
        if let Some(whole) = &whole {
            gone.extend(self.index.range(&KeyRange::from(whole), self.state.revision, 0));
        }
        gone.retain(|held| open.range.contains(&held.key) && kvs.binary_search_by(|kv| kv.key.cmp(&held.key)).is_err());

        let mut step = self.begin();
        for held in &gone {
            self.delete_key(&mut step, held);
        }
        for kv in &kvs {
            self.put_carried(&mut step, kv);
        }
        self.end(&step);
        Ok(())
    }

    /// Stores one key, unless the cell has the same version of it.
    fn put_carried(&mut self, step: &mut Step, kv: &KeyValue) {
        let create_revision = Revision(kv.create_revision);
        let lease = LeaseId(kv.lease);
        let held = self.index.latest(&kv.key);
        let is_same = |it: &KeyMeta| (it.create_revision, it.version, it.lease) == (create_revision, kv.version, lease);
        if held.as_ref().is_some_and(is_same) {
            return;
        }
        let envelope = Envelope {
            kind: EventKind::Put,
            revision: step.next,
            sub: step.sub,
            create_revision,
            version: kv.version,
            lease,
            prev: held.as_ref().map(|held| (held.mod_revision, held.sub)),
        };
        self.index.insert_envelope(&kv.key, &envelope, kv.value.len());
        self.record(Event::put(envelope, &kv.key, &kv.value));
        step.sub += 1;
        self.attach(&kv.key, held.map_or(LeaseId(0), |held| held.lease), lease);
    }

    /// Makes the target's copy final for this freeze, at or above the source's revision `floor`. The range's
    /// `quotas` stay if the switch follows.
    pub(super) fn seal(
        &mut self,
        table: &CellTable,
        floor: Revision,
        mut quotas: Vec<Quota>,
    ) -> Result<(), ApplyError> {
        let open = copied_by(table, table.slot_of(self.cluster_id))?;
        if open.phase != Phase::Frozen {
            return Err(outdated());
        }
        self.raise_to(floor)?;
        self.cells.membership.as_mut().expect("the cell has a table").sealed = table.message().step;
        self.store_cells();
        quotas.retain(|quota| self.level >= TENANTS_LEVEL && open.range.contains(&quota.prefix));
        self.take_quotas(quotas);
        Ok(())
    }

    pub(super) fn is_sealed(&self) -> bool {
        self.cells.membership.as_ref().is_some_and(|cells| cells.sealed == cells.table.message().step)
    }

    /// Deletes some keys of the copy that is left over after a switch or a cancellation.
    pub(super) fn sweep(&mut self, table: &CellTable) -> Result<(), ApplyError> {
        let open = copied_by(table, table.slot_of(self.cluster_id))?;
        if !open.is_decided() || open.is_held {
            return Err(outdated());
        }
        let mut step = self.begin();
        for held in self.index.range(&open.range, self.state.revision, SWEPT_KEYS) {
            self.delete_key(&mut step, &held);
        }
        self.end(&step);
        Ok(())
    }
}
