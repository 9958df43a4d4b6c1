//! Decides which calls belong in an audit log.

use std::sync::Arc;

use super::CallRecord;
use crate::Gateway;
use crate::wire::methods::{Audited, Method};
use crate::wire::status::{Code, Fault};

const BLOCKED: &str = "tailwater: this node can't write its audit log";

/// How much is audited. Each level includes the ones before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AuditLevel {
    /// Logins, denials, users, members, maintenance, snapshots and quotas.
    Admin,
    /// Changes of keys and leases.
    Writes,
    /// Reads, and the creation of watches.
    All,
}

/// An audit log. No method may block.
pub trait Auditor: Send + Sync {
    /// Calls above this level are offered only if they are denied.
    fn level(&self) -> AuditLevel;

    /// Whether a call of a fitting level should get a line.
    fn wants(&self, call: &CallRecord) -> bool;

    /// Whether calls that should get a line must be refused now.
    fn is_blocked(&self) -> bool;

    /// Adds a line.
    fn write(&self, call: &CallRecord);
}

impl AuditLevel {
    /// The lowest level at which a call may be audited. Keepalives and health checks have none.
    pub(super) fn of(method: Method, request_bytes: usize) -> Option<Self> {
        match method.audited() {
            Audited::AsAdminUnlessEmpty if request_bytes == 0 => Some(Self::All),
            Audited::AsAdmin | Audited::AsAdminUnlessEmpty => Some(Self::Admin),
            Audited::AsWrite => Some(Self::Writes),
            Audited::AsRead => Some(Self::All),
            Audited::Never => None,
        }
    }
}

impl Gateway {
    /// Audits the calls that this node serves. Only the first auditor counts.
    pub fn audit_with(&self, auditor: Arc<dyn Auditor>) {
        self.tenants().auditor.get_or_init(|| auditor);
    }

    /// Like [`Gateway::unready`], for probes. Clients should also avoid a node that refuses audited calls.
    pub(crate) fn unfit(&self) -> Option<&'static str> {
        self.unready()
            .or_else(|| crate::service::cell::detached(&self.fanout().peek()))
            .or_else(|| self.tenants().auditor.get()?.is_blocked().then_some(BLOCKED))
    }

    pub(super) fn is_audited(&self, level: Option<AuditLevel>) -> bool {
        self.tenants().auditor.get().zip(level).is_some_and(|(auditor, level)| level <= auditor.level())
    }

    /// Fails if a call can't get its line, and so must not run.
    pub(super) fn check_audit(&self, call: impl FnOnce() -> CallRecord) -> Result<(), Fault> {
        match self.tenants().auditor.get().filter(|auditor| auditor.is_blocked()).map(|auditor| (auditor, call())) {
            Some((auditor, call)) if self.is_audited(call.level) && auditor.wants(&call) => {
                Err(Fault::Other(Code::Unavailable, BLOCKED.into()))
            }
            _ => Ok(()),
        }
    }

    pub(super) fn audit(&self, call: &CallRecord) {
        if let Some(auditor) = self.tenants().auditor.get()
            && (call.is_denied() || self.is_audited(call.level) && auditor.wants(call))
        {
            auditor.write(call);
        }
    }
}
