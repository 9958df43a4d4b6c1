//! The messages for rejected certificates. Each begins with Go's error text, which operators search for, and then names
//! the certificate at fault and suggests a fix.

use rustls::CertificateError::{self, BadEncoding, InvalidPurpose, UnknownIssuer};
use time::OffsetDateTime;

use super::Use;
use crate::x509::Certificate;
use crate::x509::name::Name;

const UNKNOWN: &str = "certificate signed by unknown authority";
/// The maximum number of a certificate's names to list in a message.
const NAMES_SHOWN_MAX: usize = 10;

/// Why a certificate is rejected.
#[derive(Debug)]
pub(crate) struct Invalid {
    /// Determines which alert is sent to the other side.
    pub(crate) kind: CertificateError,
    pub(crate) message: String,
}

impl Invalid {
    fn new(kind: CertificateError, reason: &str, detail: &str) -> Self {
        Self { kind, message: format!("tls: failed to verify certificate: x509: {reason}: {detail}") }
    }

    pub(crate) fn malformed(what: String) -> Self {
        Self::new(BadEncoding, "malformed certificate", &format!("{what}; reissue it"))
    }

    pub(crate) fn key(certificate: &Certificate) -> Self {
        let detail = format!("{certificate} needs a new key: RSA of 2048 to 8192 bits, P-256, P-384, P-521 or Ed25519");
        Self::new(InvalidPurpose, "unsupported public key", &detail)
    }

    pub(crate) fn handshake(certificate: &Certificate) -> Self {
        let detail = format!("the other side must use the private key of {certificate}");
        Self::new(CertificateError::BadSignature, "invalid signature in the handshake", &detail)
    }

    pub(crate) fn host(certificate: &Certificate, host: &str) -> Self {
        let hosts = certificate.extensions.names.iter().filter(|name| matches!(name, Name::Dns(_) | Name::Ip(_)));
        let hosts: Vec<_> = hosts.take(NAMES_SHOWN_MAX).map(Name::to_string).collect();
        let reason = if hosts.is_empty() {
            format!("certificate is not valid for any names, but wanted to match {host}")
        } else {
            format!("certificate is valid for {}, not {host}", hosts.join(", "))
        };
        let detail = format!("correct the URL, or add its host to the subjectAltName of {certificate}");
        Self::new(CertificateError::NotValidForName, &reason, &detail)
    }

    pub(crate) fn not_allowed(certificate: &Certificate, allowed: &[String]) -> Self {
        let message = format!(
            "client certificate authentication failed: {certificate} has none of the allowed names ({}); allow its name, \
             or use another certificate",
            allowed.join(", ")
        );
        Self { kind: CertificateError::ApplicationVerificationFailure, message }
    }

    pub(super) fn unknown_issuer(issued: &Certificate, source: &str, purpose: Use) -> Self {
        let issuer = &issued.issuer;
        let remedy = match purpose {
            Use::Server => format!("add that authority to {source}, or send the intermediates with the certificate"),
            // Don't advise trusting the CA. This may be a client that connected to a peer port, and trusting its CA
            // there would give all clients full access.
            Use::Client => format!(
                "{source} doesn't have that authority: check the port, the certificate and its intermediates, and \
                 never trust the authority of clients on a peer port"
            ),
        };
        let detail = format!("{issued} is signed by {issuer}; {remedy}");
        Self::new(UnknownIssuer, UNKNOWN, &detail)
    }

    pub(super) fn signature(issued: &Certificate, source: &str) -> Self {
        let issuer = &issued.issuer;
        let detail = format!(
            "{issued} is signed by a different authority that is also named {issuer}; add that authority to {source}"
        );
        Self::new(UnknownIssuer, UNKNOWN, &detail)
    }

    pub(super) fn algorithm(issued: &Certificate) -> Self {
        let detail =
            format!("{issued} has an insecure or unknown signature, such as SHA-1; sign it again with SHA-256");
        Self::new(UnknownIssuer, UNKNOWN, &detail)
    }

    pub(super) fn may_not_sign(issuer: &Certificate, missing: &str) -> Self {
        let detail = format!("{issuer} may not sign certificates; use an authority that has {missing}");
        Self::new(UnknownIssuer, UNKNOWN, &detail)
    }

    pub(super) fn too_many_issuers(leaf: &Certificate) -> Self {
        let detail = format!("{leaf} has too many possible issuers; send only the certificates in its chain");
        Self::new(UnknownIssuer, "signature check attempts limit reached", &detail)
    }

    pub(super) fn critical(certificate: &Certificate, oid: &str) -> Self {
        let detail = format!("{certificate} has {oid}; issue it without marking that extension as critical");
        Self::new(CertificateError::UnhandledCriticalExtension, "unhandled critical extension", &detail)
    }

    pub(super) fn dates(certificate: &Certificate, now: i64) -> Self {
        let (relation, limit, remedy) = if now < certificate.not_before {
            ("before", certificate.not_before, "wait for")
        } else {
            ("after", certificate.not_after, "renew")
        };
        let now = instant(now);
        let limit = instant(limit);
        let detail = format!("current time {now} is {relation} {limit}; {remedy} {certificate}, or correct the clock");
        Self::new(CertificateError::Expired, "certificate has expired or is not yet valid", &detail)
    }

    pub(super) fn path_length(issuer: &Certificate, intermediates: usize) -> Self {
        let detail = format!("{issuer} needs pathlen:{intermediates}; reissue it, or use a shorter chain");
        Self::new(UnknownIssuer, "too many intermediates for path length constraint", &detail)
    }

    pub(super) fn usage(certificate: &Certificate, usage: &str) -> Self {
        let detail = format!("issue {certificate} with {usage} in its extendedKeyUsage, or use another certificate");
        Self::new(InvalidPurpose, "certificate specifies an incompatible key usage", &detail)
    }

    pub(super) fn constraint(issuer: &Certificate, below: &Certificate, name: &Name) -> Self {
        let detail = format!("the name constraints of {issuer} don't allow {name}; issue {below} without that name");
        let reason = "a root or intermediate certificate is not authorized to sign for this name";
        Self::new(CertificateError::NotValidForName, reason, &detail)
    }

    pub(super) fn policies(leaf: &Certificate) -> Self {
        let detail = format!("invalid policies; issue {leaf} with certificatePolicies that its authorities allow");
        Self::new(InvalidPurpose, "no valid chains built", &detail)
    }
}

/// Formats a Unix timestamp as RFC 3339 in UTC.
fn instant(seconds: i64) -> String {
    let Ok(time) = OffsetDateTime::from_unix_timestamp(seconds) else { return "the end of time".into() };
    let year = time.year();
    let month = u8::from(time.month());
    let day = time.day();
    format!("{year:04}-{month:02}-{day:02}T{:02}:{:02}:{:02}Z", time.hour(), time.minute(), time.second())
}
