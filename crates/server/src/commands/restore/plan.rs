//! The writes that restore an earlier state, and the keys that are left out.

use std::collections::BTreeMap;

use bytes::Bytes;
use tailwater_api::mvccpb::KeyValue;
use tailwater_api::tenants::Settings;
use tailwater_archive::Difference;
use tailwater_ctl::complain;
use tailwater_model::{LeaseId, Lock};

use crate::commands::print::{escaped, say};

#[derive(Default)]
pub(in crate::commands) struct Plan {
    /// Describes the point in the history, such as "revision 7".
    pub(super) name: String,
    pub(super) repairs: BTreeMap<Bytes, Repair>,
    /// Whether the earlier state has any of the selected keys.
    pub(super) has_keys: bool,
    /// The first key whose value the plan overwrites or deletes.
    pub(super) first_lost: Option<Bytes>,
    /// The known TTLs of the earlier state's leases, by ID.
    pub(super) ttls: BTreeMap<i64, i64>,
    /// The leases to grant, by their earlier IDs. Each has the ID to ask for, or 0 if another client has that one.
    pub(super) grants: BTreeMap<i64, i64>,
    /// The users, roles and quotas that belonged to the keys.
    pub(super) settings: Settings,
    /// Whether the earlier state may be that of another cluster.
    pub(super) is_foreign: bool,
    /// The revision that this cluster must jump above; 0 if it needn't.
    pub(super) foreign_revision: i64,
    pub(super) left_out: LeftOut,
    /// Of the cluster's keys that differ from the earlier state, the one that was written first, with its revision.
    pub(super) oldest_difference: Option<(i64, Bytes)>,
    /// Whether the plan needs consent even in a script.
    pub(in crate::commands) has_warning: bool,
}

#[derive(Default)]
pub(super) struct LeftOut(BTreeMap<Reason, Vec<Bytes>>);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Reason {
    Lock,
    UnknownTtl,
    EndedLease,
    Overtaken,
    TooLarge,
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

/// The change to make to one key.
pub(super) struct Repair {
    /// The key's current revision; 0 if it doesn't exist.
    pub(super) mod_revision: i64,
    /// The key's current lease.
    pub(super) held_by: i64,
    /// The size of the key's current value.
    pub(super) held_bytes: usize,
    /// `None` deletes the key.
    pub(super) put: Option<Version>,
}

impl Repair {
    pub(super) fn difference(&self) -> Difference {
        match (self.mod_revision, &self.put) {
            (_, None) => Difference::Deleted,
            (0, Some(_)) => Difference::Added,
            (_, Some(_)) => Difference::Changed,
        }
    }

    pub(super) fn lease(&self) -> i64 {
        self.put.as_ref().map_or(0, |put| put.lease)
    }

    /// Creating a lock's key blocks all other clients, and deleting it lets one in beside its holder.
    pub(super) fn changes_lock(&self, key: &[u8]) -> bool {
        [self.lease(), self.held_by].into_iter().any(|lease| Lock::of(key, LeaseId(lease)).is_some())
    }
}

impl Plan {
    /// Prints why this plan may write the wrong data, or lose some.
    pub(in crate::commands) fn warn(&mut self, text: &str) {
        complain(&format!("warning: {text}"));
        self.has_warning = true;
    }

    pub(super) fn leave_out(&mut self, reason: Reason, is_affected: impl Fn(&Bytes, &Repair) -> bool) {
        for (key, _) in self.repairs.extract_if(.., |key, repair| is_affected(key, repair)) {
            self.left_out.add(reason, key);
        }
    }

    /// Returns the highest revision of any value that the plan overwrites or deletes.
    pub(in crate::commands) fn newest_replaced(&self) -> i64 {
        self.repairs.values().map(|repair| repair.mod_revision).max().unwrap_or(0)
    }

    pub(super) fn counts(&self) -> String {
        let count = |difference| self.repairs.values().filter(|repair| repair.difference() == difference).count();
        let [added, changed, deleted] = [Difference::Added, Difference::Changed, Difference::Deleted].map(count);
        format!("{added} to add, {changed} to change, {deleted} to delete")
    }
}

impl LeftOut {
    pub(super) fn add(&mut self, reason: Reason, key: Bytes) {
        self.0.entry(reason).or_default().push(key);
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &Bytes> {
        self.0.values().flatten()
    }

    pub(super) fn print(&self) -> anyhow::Result<()> {
        for (reason, keys) in &self.0 {
            for key in keys {
                say(&format!("! {}", escaped(key)))?;
            }
            let because = match reason {
                Reason::Lock => "they belong to locks or elections, which change only if --key names them",
                Reason::UnknownTtl => "their leases have ended and the TTLs are unknown",
                Reason::EndedLease => "their leases ended during the restore",
                Reason::Overtaken => "clients wrote them during the restore",
                Reason::TooLarge => "they exceed the cluster's --max-request-bytes",
            };
            say(&format!("Keys left out (!), because {because}: {}.", keys.len()))?;
        }
        Ok(())
    }
}
