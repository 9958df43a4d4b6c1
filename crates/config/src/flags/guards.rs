//! The flags that protect the store, and the names that people give them by mistake.

use tailwater_text::spelling;

/// Without one of these flags, a node admits, trusts or shows more than its operator has asked for.
pub(crate) const GUARDS: &[&str] = &[
    "cert-file",
    "key-file",
    "auto-tls",
    "client-cert-auth",
    "trusted-ca-file",
    "client-crl-file",
    "client-cert-allowed-hostname",
    "peer-cert-file",
    "peer-key-file",
    "peer-auto-tls",
    "peer-client-cert-auth",
    "peer-trusted-ca-file",
    "peer-crl-file",
    "peer-cert-allowed-cn",
    "peer-cert-allowed-hostname",
    "cipher-suites",
    "tls-min-version",
    "host-whitelist",
    "enable-grpc-gateway",
    "auth-token",
    "auth-token-ttl",
    "bcrypt-cost",
    "audit-log",
    "audit-level",
    "audit-prefix",
    "audit-on-failure",
    "archive-key-file",
    "archive-ca-file",
    "follow-etcd-ca-file",
    "discovery-cacert",
];

/// Mistakes that are no typos. etcd had the first two names until 3.3.
const OTHER_NAMES: &[(&str, &str)] = &[
    ("ca-file", "trusted-ca-file"),
    ("peer-ca-file", "peer-trusted-ca-file"),
    ("ca-cert-file", "trusted-ca-file"),
    ("client-ca-file", "trusted-ca-file"),
    ("client-trusted-ca-file", "trusted-ca-file"),
    ("crl-file", "client-crl-file"),
    ("cert-auth", "client-cert-auth"),
    ("client-auth", "client-cert-auth"),
    ("peer-cert-auth", "peer-client-cert-auth"),
    ("peer-client-auth", "peer-client-cert-auth"),
    ("peer-allowed-cn", "peer-cert-allowed-cn"),
    ("peer-allowed-hostname", "peer-cert-allowed-hostname"),
];

/// A typo changes a name's length by at most this much. Other programs' variables often have a part of a flag's name.
const LENGTH_CHANGE_MAX: usize = 3;

/// Returns the flag among `known` that `name` is, or was probably meant to be.
pub(crate) fn meant<'a>(name: &str, known: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    let name = name.to_ascii_lowercase().replace('_', "-");
    let other = OTHER_NAMES.iter().find(|(other, _)| *other == name).map(|(_, flag)| *flag);
    other
        .or_else(|| spelling::nearest(&name, known).filter(|flag| flag.len().abs_diff(name.len()) <= LENGTH_CHANGE_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn guards_are_flags() {
        let names = crate::flags::names();
        assert!(GUARDS.iter().all(|guard| names.iter().any(|name| name == guard)));
        assert!(OTHER_NAMES.iter().all(|(_, flag)| GUARDS.contains(flag)));
    }
}
