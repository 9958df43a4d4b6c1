//! The keys attached to each lease. Other threads can read them, so a keepalive's permission check doesn't have to wait
//! while commands are being applied.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::{RwLock, RwLockReadGuard};
use tailwater_api::write::Caller;
use tailwater_model::LeaseId;

use crate::{ApplyError, Auth, Right};

type Table = BTreeMap<LeaseId, BTreeSet<Bytes>>;

/// Maps each lease to its attached keys. Leases without keys are omitted. Clones share the table, and the machine holds
/// the lock for only one key at a time.
#[derive(Clone, Debug, Default)]
pub struct AttachedKeys(Arc<RwLock<Table>>);

impl AttachedKeys {
    /// Checks that a client may access the keys of a lease, or of all leases (`None`).
    ///
    /// # Errors
    /// Fails if `auth` denies the access.
    pub fn check(&self, auth: &Auth, caller: &Caller, right: Right, lease: Option<LeaseId>) -> Result<(), ApplyError> {
        auth.check_known(caller)?;
        if auth.check_root(caller).is_ok() {
            return Ok(());
        }
        let table = self.read();
        let check = |lease| auth.check_lease(caller, right, lease, &|lease| table.get(&lease));
        Ok(lease.map_or_else(|| table.keys().copied().try_for_each(check), check)?)
    }

    pub(super) fn read(&self) -> RwLockReadGuard<'_, Table> {
        self.0.read()
    }

    pub(super) fn count(&self, lease: LeaseId) -> usize {
        self.read().get(&lease).map_or(0, BTreeSet::len)
    }

    pub(super) fn attach(&self, lease: LeaseId, key: Bytes) {
        self.0.write().entry(lease).or_default().insert(key);
    }

    pub(super) fn detach(&self, lease: LeaseId, key: &[u8]) {
        let mut table = self.0.write();
        if table.get_mut(&lease).is_some_and(|keys| keys.remove(key) && keys.is_empty()) {
            table.remove(&lease);
        }
    }

    /// Detaches all of a lease's keys and returns them.
    pub(super) fn take(&self, lease: LeaseId) -> BTreeSet<Bytes> {
        self.0.write().remove(&lease).unwrap_or_default()
    }
}
