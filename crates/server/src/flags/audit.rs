//! Flags of the audit log.

use clap::Args;

/// Which calls are audited, and where their lines go.
#[derive(Clone, Debug, Args)]
pub(crate) struct AuditFlags {
    /// File for a JSON line about each audited call, or "stdout"; set it on every member and fanout
    #[arg(long, default_value = "")]
    pub(crate) audit_log: String,
    /// "admin": logins, denials and administration; "writes": also changes of keys and leases; "all": also reads [default: admin]
    #[arg(long, value_parser = ["admin", "writes", "all"])]
    pub(crate) audit_level: Option<String>,
    /// Audit writes and reads only under these prefixes, separated by commas
    #[arg(long, value_delimiter = ',', value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub(crate) audit_prefix: Vec<String>,
    /// While the file can't be written, "continue" serving or "refuse" audited calls [default: continue]
    #[arg(long, value_parser = ["continue", "refuse"])]
    pub(crate) audit_on_failure: Option<String>,
    /// Like --log-rotation-config-json, for the audit log
    #[arg(long, default_value = r#"{"maxsize":100,"maxbackups":10}"#)]
    pub(crate) audit_rotation_config_json: String,
}
