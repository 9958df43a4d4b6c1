//! Decides which calls belong in an audit log.

use std::sync::Arc;

use tailwater_rpc::methods::{Audited, Method};
use tailwater_rpc::status::{Code, Fault};

use super::CallRecord;
use crate::server::ApiServer;

/// The target of the audit lines that go to the ordinary log. No log level hides them.
pub const AUDIT_LOG_TARGET: &str = "audit";
const BLOCKED: &str = "tailwater: this node can't write its audit log";

/// How much is audited. Each level includes the ones before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AuditLevel {
    /// Logins, denials, users, members, maintenance, snapshots and quotas.
    Admin,
    /// Changes to keys and leases.
    Writes,
    /// Reads and watch creation.
    All,
}

/// An audit log. Its methods must not block.
pub trait Auditor: Send + Sync {
    /// Returns the audit level. Calls above this level are only passed to the auditor if they are denied.
    fn level(&self) -> AuditLevel;

    /// Whether a call within the audit level should be logged.
    fn wants(&self, call: &CallRecord) -> bool;

    /// Whether calls that should be logged must currently be refused.
    fn is_blocked(&self) -> bool;

    /// Adds a line to the audit log.
    fn write(&self, call: &CallRecord);
}

impl AuditLevel {
    /// The lowest level at which a call may be audited. `None` for keepalives and health checks, which never are.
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

impl ApiServer {
    /// Audits the calls that this node serves. Only the first auditor that is set is used.
    pub fn audit_with(&self, auditor: Arc<dyn Auditor>) {
        self.tenants().auditor.get_or_init(|| auditor);
    }

    /// Like [`ApiServer::unready`], but for probes. Also reports a node that is refusing audited calls, because clients
    /// should avoid it too.
    pub(crate) fn unfit(&self) -> Option<&'static str> {
        self.unready()
            .or_else(|| crate::server::cell::detached(&self.fanout().peek()))
            .or_else(|| self.refuses_audited().then_some(BLOCKED))
    }

    /// Whether this node is currently refusing calls that require auditing.
    pub(crate) fn refuses_audited(&self) -> bool {
        self.tenants().auditor.get().is_some_and(|auditor| auditor.is_blocked())
    }

    pub(super) fn is_audited(&self, level: Option<AuditLevel>) -> bool {
        self.tenants().auditor.get().zip(level).is_some_and(|(auditor, level)| level <= auditor.level())
    }

    /// Fails if a call can't be written to the audit log, and so must not run.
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
