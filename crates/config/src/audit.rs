//! Validates the flags of the audit log.

mod scope;

use tailwater_api::tail::AuditPolicy;
use tailwater_api::tail::audit_policy::Level;
use tailwater_model::KeyRange;
use tailwater_service::server::tenants::AuditLevel;

pub use self::scope::Scope;
use crate::flags::Flags;
use crate::log::rotation::Settings;
use crate::roles::Roles;

/// Audit log settings.
#[derive(Clone, Debug)]
pub struct AuditConfig {
    /// The file, or a name for the standard output.
    pub path: String,
    /// When the file is rotated, and how many old ones stay.
    pub rotation: Settings,
    /// Which calls are audited.
    pub policy: AuditPolicy,
}

impl AuditConfig {
    /// Returns the keys whose calls of `level` are logged.
    pub(crate) fn keys_at(&self, level: AuditLevel) -> Vec<KeyRange> {
        Scope::of(&self.policy).keys_at(level)
    }

    /// Checks the flags. Returns `None` if there is no audit log.
    pub(crate) fn from_flags(roles: Roles, flags: &Flags) -> Result<Option<Self>, String> {
        let audit = &flags.audit;
        let level = match audit.audit_level.as_deref() {
            Some("all") => Level::All,
            Some("writes") => Level::Writes,
            _ => Level::Admin,
        };
        if audit.audit_log.is_empty() {
            let is_meant =
                audit.audit_level.is_some() || audit.audit_on_failure.is_some() || !audit.audit_prefix.is_empty();
            return if is_meant {
                Err("--audit-level, --audit-on-failure and --audit-prefix require --audit-log".into())
            } else {
                Ok(None)
            };
        }
        if roles == Roles::Gateway {
            return Err(
                "--audit-log is not supported on a gateway, which doesn't authenticate users; enable it on the \
                 members and fanouts, which also log requests from the gateway's clients"
                    .into(),
            );
        }
        if level == Level::Admin && !audit.audit_prefix.is_empty() {
            return Err("--audit-prefix requires --audit-level=writes or --audit-level=all".into());
        }
        let others = flags.log_outputs.split(',').chain(["stderr", "/dev/stderr", "default"]);
        if others.map(str::trim).any(|other| other == audit.audit_log) {
            return Err(
                "--audit-log: the server log already uses this output; specify a separate file, or \"stdout\"".into()
            );
        }
        let rotation = Settings::parse_strictly(&audit.audit_rotation_config_json)
            .map_err(|error| format!("--audit-rotation-config-json: {error}"))?;
        let policy = AuditPolicy {
            level: level.into(),
            prefixes: audit.prefixes().into_iter().collect(),
            refuses_on_failure: audit.audit_on_failure.as_deref() == Some("refuse"),
        };
        Ok(Some(Self { path: audit.audit_log.clone(), rotation, policy }))
    }
}
