//! Parses the certificate fields that are needed beyond the TLS handshake, such as names and the serial number.

use std::net::IpAddr;

use x509_parser::prelude::{FromDer as _, X509Certificate};

use crate::x509::Certificate;
use crate::x509::name::{Name, address, consists_of};

/// The certificate that the other side presented.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerCertificate {
    /// The subject's common name; empty when it has none.
    pub common_name: String,
    /// DNS names, exactly as they appear in the certificate.
    pub dns_names: Vec<String>,
    /// IP addresses.
    pub ip_addresses: Vec<IpAddr>,
    /// The serial number, big-endian and without leading zeros.
    pub(crate) serial: Vec<u8>,
}

impl PeerCertificate {
    /// Parses a certificate. Returns `None` if it is malformed.
    #[must_use]
    pub(crate) fn read(der: &[u8]) -> Option<Self> {
        Certificate::parse(der).ok().as_ref().map(Self::of)
    }

    pub(crate) fn of(certificate: &Certificate) -> Self {
        let common_name = certificate.subject.common_name.clone();
        let serial = certificate.serial.clone();
        let mut read = Self { common_name, serial, ..Self::default() };
        for name in &certificate.extensions.names {
            match name {
                Name::Dns(name) => read.dns_names.push(name.clone()),
                Name::Ip(bytes) => read.ip_addresses.extend(address(bytes)),
                Name::Email(_) | Name::Uri(_) => {}
            }
        }
        read
    }

    /// Returns a certificate's SubjectPublicKeyInfo as DER, or `None` if the certificate is malformed.
    #[must_use]
    pub(crate) fn public_key_info(der: &[u8]) -> Option<Vec<u8>> {
        let (_, parsed) = X509Certificate::from_der(der).ok()?;
        Some(parsed.public_key().raw.to_vec())
    }

    /// Whether the certificate has one of these names, or no name is required.
    pub(crate) fn is_allowed(&self, cns: &[String], hostnames: &[String]) -> bool {
        let is_named = cns.contains(&self.common_name) || hostnames.iter().any(|host| self.is_valid_for(host));
        is_named || cns.is_empty() && hostnames.is_empty()
    }

    /// Whether `host` matches one of the certificate's IP addresses, DNS names or wildcards.
    #[must_use]
    pub(crate) fn is_valid_for(&self, host: &str) -> bool {
        let bare = host.trim_start_matches('[').trim_end_matches(']');
        match bare.parse::<IpAddr>() {
            Ok(address) => self.ip_addresses.iter().any(|own| own.to_canonical() == address.to_canonical()),
            Err(_) => self.dns_names.iter().any(|pattern| matches_host(pattern, host)),
        }
    }
}

/// Follows Go's interpretation of RFC 6125: a wildcard matches only the entire first label. Anything that is not a host
/// name must match exactly.
fn matches_host(pattern: &str, host: &str) -> bool {
    let is_label = |label: &str| !label.is_empty() && !label.starts_with('-') && consists_of(label, "-_");
    let relative = host.strip_suffix('.').unwrap_or(host);
    let is_match = match pattern.strip_prefix("*.") {
        Some(domain) => relative.split_once('.').is_some_and(|(_, parent)| parent.eq_ignore_ascii_case(domain)),
        None => relative.eq_ignore_ascii_case(pattern),
    };
    is_match && relative.split('.').all(is_label) || !relative.is_empty() && host.eq_ignore_ascii_case(pattern)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_are_matched_as_go_matches_them() {
        let certificate = PeerCertificate {
            dns_names: vec!["*.example.com".into(), "Localhost".into()],
            ip_addresses: vec!["10.0.0.1".parse().expect("an address"), "::1".parse().expect("an address")],
            ..PeerCertificate::default()
        };
        for host in ["a.example.com", "A.Example.COM.", "localhost", "10.0.0.1", "[::1]", "::1"] {
            assert!(certificate.is_valid_for(host), "{host}");
        }
        for host in ["example.com", "a.b.example.com", "10.0.0.2", "", "localhost2"] {
            assert!(!certificate.is_valid_for(host), "{host}");
        }
    }

    #[test]
    fn malformed_certificates_are_rejected() {
        assert_eq!(PeerCertificate::read(b""), None);
        assert_eq!(PeerCertificate::read(&[0x30, 0x80, 1, 2]), None);
    }
}
