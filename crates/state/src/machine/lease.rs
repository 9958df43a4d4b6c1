//! Replicated lease state: the granted leases and their attached keys. Expiry is decided by the leader's timers, not by
//! the machine.

use std::collections::BTreeSet;

use bytes::Bytes;
use tailwater_api::etcdserverpb as pb;
use tailwater_api::write;
use tailwater_model::{LeaseId, Position, Revision};

use super::{Machine, MachineError, encode, header};
use crate::{Answer, ApplyError};

/// Maximum TTL in seconds, as in etcd.
const TTL_MAX: i64 = 9_000_000_000;

/// A lease.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct LeaseRecord {
    /// The granted TTL in seconds.
    pub(crate) ttl: i64,
    /// Seconds left at the last checkpoint; 0 if there is no checkpoint.
    pub(crate) remaining: i64,
    /// The log position of the grant, if this was the home cell of a multi-cell cluster at the time; otherwise 0.
    pub(crate) granted: Position,
    /// The user whose quota the lease counts against; empty if there is none.
    pub(crate) owner: Box<str>,
}

/// A change that affects the leader's lease timers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseChange {
    /// The lease was granted with this TTL in seconds.
    Granted(LeaseId, i64),
    /// The lease had this many seconds left at the leader's checkpoint; 0 means its full TTL.
    Checkpointed(LeaseId, i64),
    /// The lease was revoked or has expired.
    Gone(LeaseId),
}

/// A lease that a command has removed.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct EndedLease {
    /// The lease.
    pub id: LeaseId,
    /// The keys that were deleted with it.
    pub keys: BTreeSet<Bytes>,
    /// The revision at which the keys were deleted, if there were any.
    pub revision: Revision,
}

impl Machine {
    /// Starts collecting the leases that end, until [`Machine::take_ended_leases`] is called.
    pub fn collect_ended_leases(&mut self) {
        self.ended_leases = Some(Vec::new());
    }

    /// Returns the leases that have ended since [`Machine::collect_ended_leases`], and stops collecting them.
    pub fn take_ended_leases(&mut self) -> Vec<EndedLease> {
        self.ended_leases.take().unwrap_or_default()
    }

    pub(super) fn lease_grant(
        &mut self,
        request: &pb::LeaseGrantRequest,
        caller: Option<&write::Caller>,
    ) -> Result<Answer, MachineError> {
        let id = LeaseId(request.id);
        // The proposer chooses the ID, and 0 means no lease.
        if id == LeaseId(0) {
            return Err(ApplyError::LeaseNotFound.into());
        }
        if request.ttl > TTL_MAX {
            return Err(ApplyError::LeaseTtlTooLarge.into());
        }
        if self.leases.contains_key(&id) {
            return Err(ApplyError::LeaseExists.into());
        }
        let granted = if self.cells.membership.is_some() { self.state.applied } else { Position(0) };
        let lease = LeaseRecord {
            ttl: request.ttl,
            granted,
            owner: self.charge_lease(caller, request.ttl)?,
            ..Default::default()
        };
        self.store(encode::lease_key(id), Some(encode::lease(&lease)));
        self.leases.insert(id, lease);
        self.output.leases.push(LeaseChange::Granted(id, request.ttl));
        let header = header(self.state.revision);
        Ok(Answer::LeaseGrant(pb::LeaseGrantResponse { header, id: id.0, ttl: request.ttl, error: String::new() }))
    }

    pub(super) fn lease_revoke(&mut self, request: &pb::LeaseRevokeRequest) -> Result<Answer, MachineError> {
        if !self.revoke(LeaseId(request.id)) {
            return Err(ApplyError::LeaseNotFound.into());
        }
        Ok(Answer::LeaseRevoke(pb::LeaseRevokeResponse { header: header(self.state.revision) }))
    }

    pub(super) fn lease_expire(&mut self, request: &write::LeaseExpire) -> Answer {
        for id in &request.ids {
            self.revoke(LeaseId(*id));
        }
        Answer::Done
    }

    pub(super) fn lease_checkpoint(&mut self, request: &pb::LeaseCheckpointRequest) -> Answer {
        for checkpoint in &request.checkpoints {
            let id = LeaseId(checkpoint.id);
            let Some(lease) = self.leases.get_mut(&id) else { continue };
            lease.remaining = checkpoint.remaining_ttl;
            let row = encode::lease(lease);
            self.store(encode::lease_key(id), Some(row));
            self.output.leases.push(LeaseChange::Checkpointed(id, checkpoint.remaining_ttl));
        }
        Answer::Done
    }

    /// Removes the lease and deletes its keys in one revision, in key order. Returns `false` if the lease doesn't
    /// exist.
    pub(super) fn revoke(&mut self, id: LeaseId) -> bool {
        let Some(lease) = self.leases.remove(&id) else { return false };
        self.tenants.count_lease(&lease.owner, lease.ttl, -1);
        let mut step = self.begin();
        let mut keys = self.attached.take(id);
        for key in &keys {
            let meta = self.index.latest(key).expect("an attached key is live");
            self.delete_key(&mut step, &meta);
        }
        keys.retain(|key| !self.is_foreign(key));
        let revision = self.end(&step);
        if let Some(ended) = &mut self.ended_leases {
            ended.push(EndedLease { id, keys, revision });
        }
        self.store(encode::lease_key(id), None);
        self.output.leases.push(LeaseChange::Gone(id));
        self.note_ended(id);
        true
    }

    /// Moves a key from one lease to another. ID 0 means no lease.
    pub(super) fn attach(&mut self, key: &[u8], old: LeaseId, new: LeaseId) {
        if old == new {
            return;
        }
        if old != LeaseId(0) {
            self.attached.detach(old, key);
        }
        if self.leases.contains_key(&new) {
            self.attached.attach(new, Bytes::copy_from_slice(key));
        }
    }
}
