//! Which calls are audited.

use tailwater_api::tail::AuditPolicy;
use tailwater_api::tail::audit_policy::Level;
use tailwater_model::KeyRange;
use tailwater_service::server::tenants::{AuditLevel, CallRecord};

/// What a node's own flags, or those of the members, ask to audit.
#[derive(Clone, Debug)]
pub struct Scope {
    /// The most detailed kind of call that is audited.
    pub level: AuditLevel,
    /// Empty for all keys.
    prefixes: Vec<KeyRange>,
    /// Whether calls fail while their lines can't be written.
    pub refuses: bool,
}

impl Scope {
    /// Returns what `policy` asks to audit.
    pub fn of(policy: &AuditPolicy) -> Self {
        Self {
            level: match policy.level() {
                Level::Admin => AuditLevel::Admin,
                Level::Writes => AuditLevel::Writes,
                Level::All => AuditLevel::All,
            },
            prefixes: policy.prefixes.iter().map(|prefix| KeyRange::prefixed(prefix.clone().into())).collect(),
            refuses: policy.refuses_on_failure,
        }
    }

    /// Returns the keys whose calls of `level` are logged.
    pub(crate) fn keys_at(&self, level: AuditLevel) -> Vec<KeyRange> {
        match &self.prefixes[..] {
            _ if self.level < level => Vec::new(),
            [] => vec![KeyRange::all()],
            prefixes => prefixes.to_vec(),
        }
    }

    /// Whether any of these keys is audited.
    pub fn touches(&self, keys: &KeyRange) -> bool {
        self.prefixes.is_empty()
            || self.prefixes.iter().any(|it| it.contains(keys.start()) || keys.contains(it.start()))
    }

    /// A call that names no keys is wanted under any prefix, because it may still delete keys by revoking their lease.
    pub fn wants(&self, call: &CallRecord) -> bool {
        let read = call.compared.iter().filter(|_| self.level == AuditLevel::All);
        call.level <= Some(self.level)
            && (call.keys.is_empty() || call.keys.iter().chain(read).any(|keys| self.touches(keys)))
    }
}
