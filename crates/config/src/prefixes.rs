//! Warns about prefixes in a node's flags that look like mistakes.

use tailwater_text::list;
use tailwater_text::prefix::Doubt;

use crate::flags::Flags;

/// Logs a warning for each likely mistake in a node's `--prefixes` and `--audit-prefix`.
pub fn warn(flags: &Flags) {
    let held = list::items(&flags.prefixes).map(|prefix| ("--prefixes", prefix));
    let audited = flags.audit.audit_prefix.iter().flat_map(|text| list::exact_items(text));
    for (flag, prefix) in held.chain(audited.map(|prefix| ("--audit-prefix", prefix))) {
        for doubt in Doubt::about(prefix) {
            tracing::warn!(
                flag,
                prefix,
                reason = doubt.explanation(),
                "this prefix looks like a mistake; using it exactly as specified"
            );
        }
    }
}
