//! Audit log flags.

use std::collections::BTreeSet;

use clap::Args;
use tailwater_text::list;

/// Which calls are audited, and where their lines go.
#[derive(Clone, Debug, Args)]
pub(crate) struct AuditFlags {
    /// File for a JSON line about each audited call, or "stdout"; set it on every member. A fanout without it writes such lines to its ordinary log
    #[arg(long, default_value = "")]
    pub(crate) audit_log: String,
    /// "admin": logins, denials and administration; "writes": also changes of keys and leases; "all": also reads [default: admin]
    #[arg(long, value_parser = ["admin", "writes", "all"])]
    pub(crate) audit_level: Option<String>,
    /// Audit writes and reads only under these prefixes, separated by commas
    #[arg(long, value_parser = prefix_list)]
    pub(crate) audit_prefix: Vec<String>,
    /// While the file can't be written, "continue" serving or "refuse" audited calls [default: continue]
    #[arg(long, value_parser = ["continue", "refuse"])]
    pub(crate) audit_on_failure: Option<String>,
    /// Like --log-rotation-config-json, for the audit log; without "maxbackups" and "maxage", all old files are kept
    #[arg(long, default_value = r#"{"maxsize":100,"maxbackups":10}"#)]
    pub(crate) audit_rotation_config_json: String,
}

impl AuditFlags {
    /// Returns the prefixes listed in `--audit-prefix`. If spaces follow a comma, the prefix is audited both with and
    /// without them, because they may be part of the key.
    pub(crate) fn prefixes(&self) -> BTreeSet<String> {
        let both = self.audit_prefix.iter().flat_map(|text| list::exact_items(text).chain(text.split(',')));
        both.filter(|prefix| !prefix.is_empty()).map(str::to_owned).collect()
    }
}

fn prefix_list(text: &str) -> Result<String, &'static str> {
    if text.split(',').any(str::is_empty) {
        Err("the list contains an empty prefix; remove it, or omit the flag to audit all keys")
    } else {
        Ok(text.to_owned())
    }
}

#[cfg(test)]
mod tests {
    use crate::flags::serve_flags;

    #[test]
    fn spaces_after_commas_are_forgiven_and_no_prefix_is_lost() {
        let flags = serve_flags(&["--audit-prefix=/a/, /b/, ".into(), "--audit-prefix= /c/ ".into()]).expect("valid");
        assert_eq!(Vec::from_iter(flags.audit.prefixes()), [" ", " /b/", " /c/ ", "/a/", "/b/"]);
        assert!(serve_flags(&["--audit-prefix=/a/,".into()]).is_err());
    }
}
