//! Accepts certificates that rustls rejects but Go allows. Common one-line commands generate them:
//!
//! * an end-entity certificate that may sign others (`CA:TRUE`),
//! * a certificate for any purpose (`anyExtendedKeyUsage`),
//! * a certificate that is itself in the trusted set, no matter who signed it.
//!
//! If rustls rejects a certificate for such a reason, this module verifies it again by Go's rules. Chains through a CA
//! with name constraints are left to rustls.

use std::time::Duration;

use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::{CertificateError, Error, RootCertStore};
use x509_parser::oid_registry::{OID_PKCS1_SHA1WITHRSA, OID_SHA1_WITH_RSA};
use x509_parser::prelude::{FromDer as _, ParsedExtension, X509Certificate, X509Version};

/// Maximum number of intermediate CAs in a chain.
const BETWEEN_MAX: usize = 5;
/// Maximum number of signature checks per certificate, the same as in Go.
const SIGNATURES_MAX: usize = 100;

/// The purpose of a certificate.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Use {
    Client,
    Server,
}

/// The certificates from the trusted CA file.
#[derive(Debug)]
pub(crate) struct Trusted(Vec<CertificateDer<'static>>);

impl Trusted {
    pub(crate) fn new(certificates: Vec<CertificateDer<'static>>) -> Self {
        Self(certificates)
    }

    /// Returns the trusted certificates that may sign for `purpose` now, or `None` without a CA file. rustls itself
    /// ignores the dates, usages and CA flag of a trusted certificate.
    pub(crate) fn signers(&self, now: UnixTime, purpose: Use) -> Option<RootCertStore> {
        let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
        let search = Search { now, purpose, trusted: Vec::new(), others: Vec::new(), signatures: 0 };
        let may_sign = |der: &&CertificateDer<'_>| {
            read(der).is_some_and(|issuer| is_authority(&issuer, 0) && search.is_valid(&issuer))
        };
        let mut store = RootCertStore::empty();
        store.add_parsable_certificates(self.0.iter().filter(may_sign).cloned());
        (!self.0.is_empty()).then_some(store)
    }

    /// Re-verifies a certificate that rustls has rejected.
    ///
    /// # Errors
    /// Fails if Go's rules also reject the certificate. Returns the original error if it still applies, or else the
    /// newly found problem.
    pub(crate) fn judge_again(
        &self,
        refusal: Error,
        (shown, others): (&CertificateDer<'_>, &[CertificateDer<'_>]),
        now: UnixTime,
        purpose: Use,
    ) -> Result<(), Error> {
        // rustls has no dedicated error for a CA certificate used as an end entity, and reports it as `Other`.
        let may_be_strict = matches!(
            refusal,
            Error::InvalidCertificate(
                CertificateError::Other(_)
                    | CertificateError::UnknownIssuer
                    | CertificateError::InvalidPurpose
                    | CertificateError::InvalidPurposeContext { .. }
            )
        );
        let Some(certificate) = read(shown).filter(|_| may_be_strict) else { return Err(refusal) };
        let is_trusted = self.0.contains(shown);
        let mut search = Search {
            now: i64::try_from(now.as_secs()).unwrap_or(i64::MAX),
            purpose,
            trusted: self.0.iter().filter_map(read).collect(),
            others: others.iter().filter_map(read).collect(),
            signatures: 0,
        };
        if !is_trusted && !search.leads_to_trusted(&certificate, 0) {
            return Err(refusal);
        }
        in_time(&certificate, now)?;
        if search.is_usable(&certificate) { Ok(()) } else { Err(CertificateError::InvalidPurpose.into()) }
    }
}

fn read<'a>(der: &'a CertificateDer<'_>) -> Option<X509Certificate<'a>> {
    let (rest, certificate) = X509Certificate::from_der(der).ok()?;
    rest.is_empty().then_some(certificate)
}

fn is_authority(issuer: &X509Certificate<'_>, between: usize) -> bool {
    let is_authority = match issuer.basic_constraints() {
        Ok(Some(found)) => {
            let is_near = |limit: u32| usize::try_from(limit).is_ok_and(|limit| between <= limit);
            found.value.ca && found.value.path_len_constraint.is_none_or(is_near)
        }
        // Certificates before version 3 can't have this extension.
        Ok(None) => issuer.version() != X509Version::V3,
        Err(_) => false,
    };
    let signs =
        matches!(issuer.key_usage(), Ok(usage) if usage.as_ref().is_none_or(|usage| usage.value.key_cert_sign()));
    is_authority && signs
}

fn in_time(certificate: &X509Certificate<'_>, now: UnixTime) -> Result<(), Error> {
    let instant = |seconds: i64| UnixTime::since_unix_epoch(Duration::from_secs(u64::try_from(seconds).unwrap_or(0)));
    let validity = certificate.validity();
    let (from, until) = (instant(validity.not_before.timestamp()), instant(validity.not_after.timestamp()));
    if now < from {
        return Err(CertificateError::NotValidYetContext { time: now, not_before: from }.into());
    }
    if now > until {
        return Err(CertificateError::ExpiredContext { time: now, not_after: until }.into());
    }
    Ok(())
}

/// The state of a search for a chain to a trusted certificate.
struct Search<'a> {
    /// Seconds since 1970.
    now: i64,
    purpose: Use,
    trusted: Vec<X509Certificate<'a>>,
    /// The intermediate certificates that the other side presented.
    others: Vec<X509Certificate<'a>>,
    /// Number of signatures checked so far.
    signatures: usize,
}

impl Search<'_> {
    /// Whether `certificate` chains to a trusted certificate. `between` counts the intermediates so far.
    fn leads_to_trusted(&mut self, certificate: &X509Certificate<'_>, between: usize) -> bool {
        let issuers = |all: &[X509Certificate<'_>]| {
            let is_issuer = |other: &X509Certificate<'_>| other.subject().as_raw() == certificate.issuer().as_raw();
            (0..all.len()).filter(|at| is_issuer(&all[*at])).collect::<Vec<_>>()
        };
        for at in issuers(&self.trusted) {
            self.signatures += 1;
            let issuer = &self.trusted[at];
            if self.may_sign(issuer, between) && self.has_signed(issuer, certificate) {
                return true;
            }
        }
        if between == BETWEEN_MAX {
            return false;
        }
        for at in issuers(&self.others) {
            self.signatures += 1;
            let issuer = self.others[at].clone();
            let is_authority = issuer.version() == X509Version::V3 && self.may_sign(&issuer, between);
            if is_authority && self.has_signed(&issuer, certificate) && self.leads_to_trusted(&issuer, between + 1) {
                return true;
            }
        }
        false
    }

    fn has_signed(&self, issuer: &X509Certificate<'_>, certificate: &X509Certificate<'_>) -> bool {
        let algorithm = &certificate.signature_algorithm;
        let is_broken = [OID_PKCS1_SHA1WITHRSA, OID_SHA1_WITH_RSA].contains(&algorithm.algorithm);
        self.signatures <= SIGNATURES_MAX
            && !is_broken
            && *algorithm == certificate.signature
            && certificate.verify_signature(Some(issuer.public_key())).is_ok()
    }

    /// Whether `issuer` is currently a valid CA that allows `between` intermediates below it.
    fn may_sign(&self, issuer: &X509Certificate<'_>, between: usize) -> bool {
        let signs_all = matches!(issuer.name_constraints(), Ok(None));
        is_authority(issuer, between) && signs_all && self.is_usable(issuer)
    }

    /// Whether the certificate is currently valid and allows this purpose.
    fn is_valid(&self, certificate: &X509Certificate<'_>) -> bool {
        let validity = certificate.validity();
        let is_valid = (validity.not_before.timestamp()..=validity.not_after.timestamp()).contains(&self.now);
        let is_meant = matches!(certificate.extended_key_usage(), Ok(uses) if uses.as_ref().is_none_or(|uses| {
            let uses = uses.value;
            uses.any
                || match self.purpose {
                    Use::Client => uses.client_auth,
                    Use::Server => uses.server_auth,
                }
        }));
        is_valid && is_meant
    }

    /// Whether the certificate is valid and has no unknown critical extensions.
    fn is_usable(&self, certificate: &X509Certificate<'_>) -> bool {
        let is_understood = certificate.extensions().iter().filter(|extension| extension.critical).all(|extension| {
            matches!(
                extension.parsed_extension(),
                ParsedExtension::BasicConstraints(_)
                    | ParsedExtension::KeyUsage(_)
                    | ParsedExtension::ExtendedKeyUsage(_)
                    | ParsedExtension::SubjectAlternativeName(_)
            )
        });
        self.is_valid(certificate) && is_understood
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use rcgen::{
        BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
        NameConstraints,
    };
    use rustls::server::danger::ClientCertVerifier as _;
    use time::OffsetDateTime;

    use super::*;
    use crate::TlsConfig;
    use crate::verify::Clients;

    type Change = fn(&mut CertificateParams);

    fn named(name: &str, change: Change) -> CertificateParams {
        let mut params = CertificateParams::new(Vec::new()).expect("no names");
        params.distinguished_name.push(DnType::CommonName, name);
        change(&mut params);
        params
    }

    fn authority(name: &str, change: Change) -> (CertificateDer<'static>, Issuer<'static, KeyPair>) {
        let mut params = named(name, |_| {});
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        change(&mut params);
        let key = KeyPair::generate().expect("a key");
        (params.self_signed(&key).expect("signed").der().clone(), Issuer::new(params, key))
    }

    fn sign(issuer: &Issuer<'_, KeyPair>, params: &CertificateParams) -> (CertificateDer<'static>, KeyPair) {
        let key = KeyPair::generate().expect("a key");
        (params.signed_by(&key, issuer).expect("signed").der().clone(), key)
    }

    fn clients(dir: &Path, trusted: &[&CertificateDer<'_>]) -> Clients {
        let file = dir.join("trusted.pem");
        let pem = |der: &CertificateDer<'_>| {
            use base64::Engine as _;
            let text = base64::engine::general_purpose::STANDARD.encode(der);
            format!("-----BEGIN CERTIFICATE-----\n{text}\n-----END CERTIFICATE-----\n")
        };
        std::fs::write(&file, trusted.iter().map(|der| pem(der)).collect::<String>()).expect("written");
        let config = TlsConfig { trusted_ca_file: Some(file), ..TlsConfig::default() };
        Clients::new(&config, &config.provider()).expect("usable")
    }

    fn is_let_in(clients: &Clients, shown: &CertificateDer<'_>, others: &[CertificateDer<'_>]) -> bool {
        clients.verify_client_cert(shown, others, UnixTime::now()).is_ok()
    }

    #[test]
    fn common_client_certificates_are_verified_as_in_go() {
        let dir = tempfile::tempdir().expect("a directory");
        let (trusted, issuer) = authority("ca", |_| {});
        let (_, stranger) = authority("ca", |_| {});
        let clients = clients(dir.path(), &[&trusted]);
        let kinds: [(&str, Change, bool); 9] = [
            ("usual", |params| params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth], true),
            ("without extensions", |_| {}, true),
            ("may sign others", |params| params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained), true),
            ("for any use", |params| params.extended_key_usages = vec![ExtendedKeyUsagePurpose::Any], true),
            ("for servers", |params| params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth], false),
            (
                "may sign others, for servers",
                |params| {
                    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
                    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
                },
                false,
            ),
            (
                "may sign others, expired",
                |params| {
                    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
                    params.not_after = OffsetDateTime::now_utc() - time::Duration::days(1);
                },
                false,
            ),
            (
                "may sign others, not yet valid",
                |params| {
                    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
                    params.not_before = OffsetDateTime::now_utc() + time::Duration::days(1);
                },
                false,
            ),
            (
                "with something that must be understood",
                |params| {
                    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
                    let mut extension = rcgen::CustomExtension::from_oid_content(&[1, 2, 3], vec![5, 0]);
                    extension.set_criticality(true);
                    params.custom_extensions = vec![extension];
                },
                false,
            ),
        ];
        for (kind, change, is_good) in kinds {
            let params = named("client", change);
            assert_eq!(is_let_in(&clients, &sign(&issuer, &params).0, &[]), is_good, "{kind}");
            assert!(!is_let_in(&clients, &sign(&stranger, &params).0, &[]), "{kind}, of another authority");
        }
    }

    #[test]
    fn a_trusted_certificate_needs_no_authority() {
        let dir = tempfile::tempdir().expect("a directory");
        let (_, issuer) = authority("ca", |_| {});
        let one = sign(&issuer, &named("one", |_| {})).0;
        let other = sign(&issuer, &named("other", |_| {})).0;
        let clients = clients(dir.path(), &[&one]);
        assert!(is_let_in(&clients, &one, &[]));
        assert!(!is_let_in(&clients, &other, &[]));
    }

    #[test]
    fn a_trusted_certificate_signs_only_if_it_may() {
        let kinds: [(&str, Change, bool); 5] = [
            ("an authority", |_| {}, true),
            ("a client", |params| params.is_ca = IsCa::ExplicitNoCa, false),
            ("expired", |params| params.not_after = OffsetDateTime::now_utc() - time::Duration::days(1), false),
            ("not for signing", |params| params.key_usages = vec![KeyUsagePurpose::DigitalSignature], false),
            ("for servers", |params| params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth], false),
        ];
        let dir = tempfile::tempdir().expect("a directory");
        for (kind, change, is_good) in kinds {
            let (trusted, issuer) = authority("ca", change);
            let shown = sign(&issuer, &named("root", |_| {})).0;
            assert_eq!(is_let_in(&clients(dir.path(), &[&trusted]), &shown, &[]), is_good, "{kind}");
        }
    }

    #[test]
    fn chains_respect_ca_constraints() {
        let kinds: [(&str, Change, bool); 5] = [
            ("an authority", |_| {}, true),
            ("none", |params| params.is_ca = IsCa::ExplicitNoCa, false),
            ("not for signing", |params| params.key_usages = vec![KeyUsagePurpose::DigitalSignature], false),
            ("for servers", |params| params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth], false),
            (
                "for some names",
                |params| {
                    let permitted_subtrees = vec![rcgen::GeneralSubtree::DnsName("example.com".into())];
                    let constraints = NameConstraints { permitted_subtrees, excluded_subtrees: Vec::new() };
                    params.name_constraints = Some(constraints);
                },
                false,
            ),
        ];
        let dir = tempfile::tempdir().expect("a directory");
        let (trusted, root) = authority("root", |params| params.is_ca = IsCa::Ca(BasicConstraints::Constrained(1)));
        let clients = clients(dir.path(), &[&trusted]);
        let client = named("client", |params| params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained));
        for (kind, change, is_good) in kinds {
            let mut params = named("between", |params| params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained));
            change(&mut params);
            let (between, key) = sign(&root, &params);
            let issuer = Issuer::new(params, key);
            let shown = sign(&issuer, &client).0;
            assert_eq!(is_let_in(&clients, &shown, std::slice::from_ref(&between)), is_good, "{kind}");
            assert!(!is_let_in(&clients, &shown, &[]), "{kind}, not shown");
            // Add one more intermediate than the root allows.
            let params = named("another", |params| params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained));
            let (another, key) = sign(&issuer, &params);
            let shown = sign(&Issuer::new(params, key), &client).0;
            assert!(!is_let_in(&clients, &shown, &[between, another]), "{kind}, and another one");
        }
    }
}
