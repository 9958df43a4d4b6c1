//! TLS settings from the command-line flags.

use std::path::PathBuf;
use std::sync::Arc;

use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::{CipherSuite, SupportedProtocolVersion, version};

/// Cipher suites that Go, and therefore etcd, recognizes but this server doesn't support. They lack forward secrecy,
/// lack authenticated encryption, or are broken.
const UNSERVED_SUITES: &[&str] = &[
    "TLS_RSA_WITH_RC4_128_SHA",
    "TLS_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA",
    "TLS_RSA_WITH_AES_256_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA256",
    "TLS_RSA_WITH_AES_128_GCM_SHA256",
    "TLS_RSA_WITH_AES_256_GCM_SHA384",
    "TLS_ECDHE_ECDSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA256",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA256",
];

/// TLS settings for either the client URLs or the peer URLs.
#[derive(Clone, Debug, Default)]
pub struct TlsConfig {
    /// The server certificate with its chain, as PEM. Also used as the client certificate unless `client_cert_file` is
    /// set.
    pub cert_file: Option<PathBuf>,
    /// The private key for `cert_file`, as PEM.
    pub key_file: Option<PathBuf>,
    /// The certificate to present on outgoing connections, instead of `cert_file`.
    pub client_cert_file: Option<PathBuf>,
    /// The private key for `client_cert_file`.
    pub client_key_file: Option<PathBuf>,
    /// The CAs that may sign the other side's certificate. If set, every client must present a certificate.
    pub trusted_ca_file: Option<PathBuf>,
    /// Requires client certificates. Without `trusted_ca_file`, they are verified against the system's CAs.
    pub client_cert_auth: bool,
    /// A certificate revocation list, as DER or PEM. Certificates whose serial numbers are on the list are rejected.
    pub crl_file: Option<PathBuf>,
    /// Allowed common names for the other side; empty allows all. Mutually exclusive with `allowed_hostnames`.
    pub allowed_cns: Vec<String>,
    /// The other side's certificate must be valid for one of these host names; empty allows all.
    pub allowed_hostnames: Vec<String>,
    /// Further rules for the certificates of incoming connections.
    pub rules: crate::LiveRules,
    /// Whether a connection's source address must match its certificate. Off by default.
    pub check_remote_address: bool,
    /// Whether this process generated its own certificate. If so, other nodes are assumed to do the same, and their
    /// certificates can't be verified.
    pub is_self_signed: bool,
    /// The allowed TLS 1.2 cipher suites.
    pub cipher_suites: CipherSuites,
    /// The allowed TLS versions.
    pub versions: TlsVersions,
}

impl TlsConfig {
    /// Whether there is a certificate to serve.
    #[must_use]
    pub fn has_certificate(&self) -> bool {
        self.cert_file.is_some() && self.key_file.is_some()
    }

    /// Whether every client must present a certificate.
    #[must_use]
    pub fn wants_client_certificates(&self) -> bool {
        self.client_cert_auth || self.trusted_ca_file.is_some()
    }

    /// Returns the crypto provider, restricted to the allowed cipher suites.
    pub(crate) fn provider(&self) -> Arc<CryptoProvider> {
        let mut provider = aws_lc_rs::default_provider();
        provider.cipher_suites.retain(|suite| self.cipher_suites.allows(suite.suite()));
        // As in Go, AES-128 comes first, because it is the cheapest.
        let cheapest = [
            CipherSuite::TLS13_AES_128_GCM_SHA256,
            CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256,
            CipherSuite::TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,
        ];
        provider.cipher_suites.sort_by_key(|suite| !cheapest.contains(&suite.suite()));
        // As in etcd, a client may offer only this one. It comes last, so that no other handshake changes.
        provider.kx_groups.push(aws_lc_rs::kx_group::SECP256R1MLKEM768);
        Arc::new(provider)
    }
}

/// The allowed TLS 1.2 cipher suites. All TLS 1.3 suites are secure, so they are always allowed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CipherSuites(Option<Vec<CipherSuite>>);

impl CipherSuites {
    /// Parses Go's cipher suite names; an empty list allows every suite. Also returns the names that are recognized but
    /// not supported.
    ///
    /// # Errors
    /// Fails if a name is not one that etcd recognizes, or none of the named suites is supported.
    pub fn parse(names: &[String]) -> Result<(Self, Vec<String>), String> {
        if names.is_empty() {
            return Ok((Self(None), Vec::new()));
        }
        let mut suites = Vec::new();
        let mut unserved = Vec::new();
        for name in names {
            match known(name) {
                Some(suite) => suites.push(suite),
                None if UNSERVED_SUITES.contains(&name.as_str()) => unserved.push(name.clone()),
                None => return Err(format!("unexpected TLS cipher suite {name:?}")),
            }
        }
        if suites.is_empty() {
            return Err(format!("none of the cipher suites is supported: {}", unserved.join(", ")));
        }
        Ok((Self(Some(suites)), unserved))
    }

    /// Whether the suites are restricted to an explicit list.
    #[must_use]
    pub(crate) fn is_limited(&self) -> bool {
        self.0.is_some()
    }

    fn allows(&self, suite: CipherSuite) -> bool {
        let is_of_tls13 = suite.as_str().is_some_and(|name| name.starts_with("TLS13_"));
        is_of_tls13 || self.0.as_ref().is_none_or(|allowed| allowed.contains(&suite))
    }
}

/// Looks up a supported suite by its Go name.
fn known(name: &str) -> Option<CipherSuite> {
    // Go's older names leave out the hash.
    let name = match name {
        "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305" => "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256",
        "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305" => "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256",
        name => name,
    };
    let served = aws_lc_rs::ALL_CIPHER_SUITES.iter().map(|suite| suite.suite());
    let mut named = served.filter(|suite| suite.as_str().is_some_and(|own| own.replace("TLS13_", "TLS_") == name));
    named.next()
}

/// The allowed TLS versions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TlsVersions {
    has_tls12: bool,
    has_tls13: bool,
}

impl Default for TlsVersions {
    fn default() -> Self {
        Self { has_tls12: true, has_tls13: true }
    }
}

impl TlsVersions {
    /// Parses the flag values: "TLS1.2", "TLS1.3", or empty for no bound.
    ///
    /// # Errors
    /// Fails if a version is unknown or the settings conflict. The message matches etcd's.
    pub fn parse(min: &str, max: &str, suites: &CipherSuites) -> Result<Self, String> {
        let number = |text: &str| match text {
            "TLS1.2" => Ok(12),
            "TLS1.3" => Ok(13),
            text => Err(format!("unexpected TLS version {text:?} (must be one of: TLS1.2, TLS1.3)")),
        };
        let least = if min.is_empty() { 12 } else { number(min)? };
        let most = if max.is_empty() { 13 } else { number(max)? };
        if least > most {
            return Err(format!("min version ({min}) is greater than max version ({max})"));
        }
        if least == 13 && suites.is_limited() {
            return Err("cipher suites cannot be configured when only TLS1.3 is enabled".into());
        }
        Ok(Self { has_tls12: least == 12, has_tls13: most == 13 })
    }

    pub(crate) fn supported(self) -> Vec<&'static SupportedProtocolVersion> {
        let all = [(self.has_tls13, &version::TLS13), (self.has_tls12, &version::TLS12)];
        all.into_iter().filter_map(|(is_on, version)| is_on.then_some(version)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn suites(names: &[&str]) -> Result<(CipherSuites, Vec<String>), String> {
        CipherSuites::parse(&names.iter().map(|&name| name.to_owned()).collect::<Vec<_>>())
    }

    #[test]
    fn cipher_suites_use_go_names() {
        let (one, unserved) = suites(&["TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256"]).expect("known");
        assert!(unserved.is_empty());
        assert!(one.allows(CipherSuite::TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256));
        assert!(!one.allows(CipherSuite::TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384));
        assert!(one.allows(CipherSuite::TLS13_AES_256_GCM_SHA384));
        for name in ["TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305", "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256"] {
            let (chacha, _) = suites(&[name]).expect("known");
            assert!(chacha.allows(CipherSuite::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256));
        }
        assert!(suites(&["TLS_AES_128_GCM_SHA256"]).is_ok());
        assert_eq!(suites(&["TLS_FOO"]).expect_err("unknown"), "unexpected TLS cipher suite \"TLS_FOO\"");
    }

    #[test]
    fn unsupported_suites_are_reported_and_one_supported_suite_is_required() {
        let old = "TLS_RSA_WITH_AES_128_CBC_SHA";
        let (_, unserved) = suites(&[old, "TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384"]).expect("one is served");
        assert_eq!(unserved, [old]);
        assert!(suites(&[old]).expect_err("nothing is left").contains(old));
    }

    #[test]
    fn versions_are_bounded_as_etcd_bounds_them() {
        let parse = |min, max| TlsVersions::parse(min, max, &CipherSuites::default());
        assert_eq!(parse("TLS1.2", ""), Ok(TlsVersions::default()));
        assert_eq!(parse("TLS1.3", "").map(|versions| versions.supported().len()), Ok(1));
        assert_eq!(parse("", "TLS1.2").map(|versions| versions.supported().len()), Ok(1));
        let error = parse("TLS1.3", "TLS1.2").expect_err("nothing is left");
        assert_eq!(error, "min version (TLS1.3) is greater than max version (TLS1.2)");
        let error = parse("TLS1.1", "").expect_err("too old");
        assert_eq!(error, "unexpected TLS version \"TLS1.1\" (must be one of: TLS1.2, TLS1.3)");
        let (limited, _) = suites(&["TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256"]).expect("known");
        let error = TlsVersions::parse("TLS1.3", "", &limited).expect_err("they would mean nothing");
        assert_eq!(error, "cipher suites cannot be configured when only TLS1.3 is enabled");
    }
}
