//! The permissions that each command requires.

use std::collections::BTreeSet;

use bytes::Bytes;
use tailwater_api::CommandKind;
use tailwater_api::etcdserverpb as pb;
use tailwater_api::etcdserverpb::alarm_request::AlarmAction;
use tailwater_api::etcdserverpb::request_op::Request;
use tailwater_api::write::{Caller, command::Command};
use tailwater_model::LeaseId;

use super::{Auth, AuthError, Right};

/// Looks up the keys attached to a lease. Returns `None` if they aren't known.
pub type LeaseKeys<'a> = &'a dyn Fn(LeaseId) -> Option<&'a BTreeSet<Bytes>>;

impl Auth {
    /// Checks that the caller is allowed to run a command. The check runs when the command is proposed and again when
    /// it is applied. Only the second check covers keys attached to leases.
    ///
    /// # Errors
    /// Fails if any permission check fails, and returns the first error.
    pub fn check_command(
        &self,
        caller: &Caller,
        command: &Command,
        lease_keys: LeaseKeys<'_>,
    ) -> Result<(), AuthError> {
        if !self.enabled {
            return Ok(());
        }
        match command {
            Command::Put(put) => self.check_put(caller, put, lease_keys),
            Command::DeleteRange(delete) => self.check_delete(caller, delete),
            Command::Txn(txn) => self.check_txn(caller, txn, lease_keys),
            Command::LeaseGrant(_) => self.check_known(caller),
            Command::LeaseRevoke(revoke) => {
                self.check_known(caller)?;
                self.check_lease(caller, Right::Write, LeaseId(revoke.id), lease_keys)
            }
            Command::Alarm(alarm) if alarm.action == AlarmAction::Get as i32 => self.check_known(caller),
            // Clients may not send internal commands. A client's downgrade request doesn't get here: the API server
            // checks the client's permission, and then proposes the command as an internal one.
            _ if command.kind() == CommandKind::Internal => Err(AuthError::PermissionDenied),
            _ => self.check_root(caller),
        }
    }

    /// Checks every operation in both branches, including nested operations and those that won't be executed.
    ///
    /// # Errors
    /// See [`Auth::check_range`].
    pub fn check_txn(&self, caller: &Caller, txn: &pb::TxnRequest, lease_keys: LeaseKeys<'_>) -> Result<(), AuthError> {
        for compare in &txn.compare {
            self.check_range(caller, Right::Read, &compare.key, &compare.range_end)?;
        }
        for op in txn.success.iter().chain(&txn.failure) {
            match &op.request {
                Some(Request::RequestRange(range)) => {
                    self.check_range(caller, Right::Read, &range.key, &range.range_end)?;
                }
                Some(Request::RequestPut(put)) => self.check_put(caller, put, lease_keys)?,
                Some(Request::RequestDeleteRange(delete)) => self.check_delete(caller, delete)?,
                Some(Request::RequestTxn(inner)) => self.check_txn(caller, inner, lease_keys)?,
                None => {}
            }
        }
        Ok(())
    }

    /// Checks the permissions for a put. Attaching a key to a lease requires the same permission as revoking the lease:
    /// write access to all of its keys.
    fn check_put(&self, caller: &Caller, put: &pb::PutRequest, lease_keys: LeaseKeys<'_>) -> Result<(), AuthError> {
        self.check_range(caller, Right::Write, &put.key, &[])?;
        self.check_lease(caller, Right::Write, LeaseId(put.lease), lease_keys)?;
        if put.prev_kv { self.check_range(caller, Right::Read, &put.key, &[]) } else { Ok(()) }
    }

    fn check_delete(&self, caller: &Caller, delete: &pb::DeleteRangeRequest) -> Result<(), AuthError> {
        self.check_range(caller, Right::Write, &delete.key, &delete.range_end)?;
        if delete.prev_kv {
            return self.check_range(caller, Right::Read, &delete.key, &delete.range_end);
        }
        Ok(())
    }

    /// Checks that the caller may read or write every key attached to a lease. A lease that doesn't exist has no keys.
    ///
    /// # Errors
    /// See [`Auth::check_range`].
    pub fn check_lease(
        &self,
        caller: &Caller,
        right: Right,
        lease: LeaseId,
        lease_keys: LeaseKeys<'_>,
    ) -> Result<(), AuthError> {
        if self.check_root(caller).is_ok() {
            return Ok(());
        }
        let keys = lease_keys(lease).into_iter().flatten();
        keys.map(|key| self.check_range(caller, right, key, &[])).find(Result::is_err).unwrap_or(Ok(()))
    }
}
