//! Determines how a call ended, and whether it may have changed anything.

use std::borrow::Cow;

use tailwater_api::errors;
use tailwater_rpc::methods::Method;
use tailwater_rpc::status::{Code, Fault};

use super::{AuditLevel, CallRecord, Operation};

/// Prefixes of the errors that locks and elections produce themselves.
const OF_QUEUES: [&str; 2] = ["mutex: ", "election: "];

/// A call's effect on the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// The call changed or may have changed something, or was a login or an administrative task.
    Change,
    /// The call only read data.
    Read,
    /// The call was denied, or failed without changing anything.
    Failure,
}

impl CallRecord {
    /// `ok`, `denied`, `failed`, or `unknown` for a change that may have been applied.
    #[must_use]
    pub fn outcome(&self) -> &'static str {
        match self.fault {
            None => "ok",
            _ if self.is_denied() => "denied",
            _ if self.is_in_doubt() => "unknown",
            _ => "failed",
        }
    }

    /// Returns the call's effect. A call that ends before its permissions are checked has no effect, regardless of its
    /// error.
    #[must_use]
    pub fn effect(&self) -> Effect {
        // UserGet and RoleGet count as reads, because any user may read their own name and roles.
        let is_read = self.level == Some(AuditLevel::All)
            || [Method::UserGet, Method::RoleGet].iter().any(|it| it.path() == self.method)
            || self.method == Method::Txn.path() && self.operations.iter().all(|it| *it == Operation::Read);
        match self.fault {
            None if is_read => Effect::Read,
            None => Effect::Change,
            _ if !is_read && self.is_authorized && self.outcome() == "unknown" => Effect::Change,
            _ => Effect::Failure,
        }
    }

    /// Whether the call failed because of the client's credentials or permissions.
    #[must_use]
    pub fn is_denied(&self) -> bool {
        self.cause().is_some_and(|fault| {
            let is_unknown = matches!(*fault, Fault::NoPasswordUser | Fault::AuthOldRevision);
            is_unknown
                || matches!(
                    fault.status(),
                    (Code::PermissionDenied | Code::Unauthenticated, _) | (_, errors::USER_EMPTY | errors::AUTH_FAILED)
                )
        })
    }

    /// Whether the call was denied, or hit a limit.
    pub(super) fn is_refused(&self) -> bool {
        let is_limit = |fault: &Fault| {
            matches!(fault, Fault::TooManyRequests | Fault::RequestTooLarge)
                || fault.status().0 == Code::ResourceExhausted
        };
        self.is_denied() || self.fault.as_ref().is_some_and(is_limit)
    }

    fn is_in_doubt(&self) -> bool {
        let Some(fault) = self.cause().filter(|_| self.level < Some(AuditLevel::All)) else { return false };
        match fault.status() {
            _ if matches!(*fault, Fault::TooManyRequests | Fault::NotEnoughStarted) => false,
            (Code::Unknown, text) => !OF_QUEUES.iter().any(|start| text.starts_with(start)),
            (code, _) => matches!(code, Code::Canceled | Code::DeadlineExceeded | Code::Unavailable | Code::Internal),
        }
    }

    /// Returns the error with its original code. Locks and elections only pass on the error text.
    fn cause(&self) -> Option<Cow<'_, Fault>> {
        match self.fault.as_ref()? {
            fault @ Fault::Other(Code::Unknown, text) => {
                Some(Fault::with_text(text).map_or(Cow::Borrowed(fault), Cow::Owned))
            }
            fault => Some(Cow::Borrowed(fault)),
        }
    }
}

#[cfg(test)]
mod tests {
    use prost::Message as _;
    use tailwater_api::etcdserverpb as pb;
    use tailwater_api::etcdserverpb::request_op::Request;
    use tailwater_model::KeyRange;

    use super::*;
    use crate::auth::Credentials;
    use crate::queue::{as_client, delete, is_created_at, put, range};

    fn call(method: Method, fault: Option<Fault>, is_authorized: bool) -> CallRecord {
        CallRecord { fault, is_authorized, ..CallRecord::new(method, &Credentials::default(), String::new(), 1) }
    }

    #[test]
    fn only_a_change_that_may_have_been_applied_is_unknown() {
        for (fault, outcome) in [
            (Fault::NoSpace, "failed"),
            (Fault::TooManyRequests, "failed"),
            (Fault::Other(Code::Unknown, "election: not leader".into()), "failed"),
            (Fault::PermissionDenied, "denied"),
            (Fault::InvalidAuthToken, "denied"),
            (Fault::Timeout, "unknown"),
            (Fault::Other(Code::Unavailable, "tailwater: the replica can't be reached".into()), "unknown"),
        ] {
            assert_eq!(call(Method::Put, Some(fault.clone()), true).outcome(), outcome, "{fault:?}");
            assert_eq!(call(Method::Lock, Some(as_client(fault.clone())), true).outcome(), outcome, "{fault:?}");
        }
    }

    /// A client without rights could otherwise get lines of any size, with a short deadline.
    #[test]
    fn a_write_that_ends_before_its_check_is_no_change() {
        let effect = |is_authorized| call(Method::Put, Some(Fault::DeadlineExceeded), is_authorized).effect();
        assert_eq!([effect(true), effect(false)], [Effect::Change, Effect::Failure]);
    }

    #[test]
    fn a_txn_says_what_its_branch_did_to_each_key() {
        let get = |key: &'static str| range(pb::RangeRequest { key: key.into(), ..Default::default() });
        let nested = pb::TxnRequest { success: vec![delete(b"c")], ..Default::default() };
        let nested = pb::RequestOp { request: Some(Request::RequestTxn(nested)) };
        let success = vec![get("a"), put(b"a", b"", 0), get("a"), get("b"), nested];
        let txn = pb::TxnRequest { compare: vec![is_created_at(b"a", 0)], success, failure: vec![get("a")] };
        let ran = |succeeded| {
            let (mut call, response) =
                (call(Method::Txn, None, true), pb::TxnResponse { succeeded, ..Default::default() });
            call.read(Method::Txn, txn.encode_to_vec().into(), Some(response.encode_to_vec().into()));
            (call.effect(), call.keys, call.operations)
        };
        let keys = ["a", "b", "c"].map(|key| KeyRange::Key(key.into()));
        assert_eq!(
            ran(true),
            (Effect::Change, keys.to_vec(), vec![Operation::Put, Operation::Read, Operation::Delete])
        );
        assert_eq!(ran(false), (Effect::Read, keys[..1].to_vec(), vec![Operation::Read]));
    }
}
