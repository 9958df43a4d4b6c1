//! Creates the two authorities and the certificates that they sign, and reads certificates back.

use std::net::IpAddr;

use anyhow::{Context as _, ensure};
use aws_lc_rs::signature::{ECDSA_P256_SHA256_ASN1, ECDSA_P384_SHA384_ASN1, UnparsedPublicKey};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, PublicKeyData as _,
};
use time::{Duration, OffsetDateTime};
use x509_parser::extensions::GeneralName;
use x509_parser::pem::Pem;
use x509_parser::x509::X509Name;

const AUTHORITY_LIFE: Duration = Duration::days(3650);
const LIFE: Duration = Duration::days(365);
/// A certificate is valid this long before it is made, for machines whose clock is behind.
const CLOCK_SKEW: Duration = Duration::days(1);

/// A certificate and its key, both in PEM form.
pub(super) struct Pair {
    pub(super) certificate: String,
    pub(super) key: String,
}

pub(super) struct Authority {
    pub(super) pair: Pair,
    facts: Facts,
    issuer: Issuer<'static, KeyPair>,
}

/// What a certificate says.
#[derive(PartialEq)]
pub(super) struct Facts {
    pub(super) name: String,
    pub(super) hosts: Vec<String>,
    pub(super) start: OffsetDateTime,
    pub(super) end: OffsetDateTime,
    /// The public key, with and without its algorithm.
    public_key: Vec<u8>,
    point: Vec<u8>,
    signed_part: Vec<u8>,
    signature: Vec<u8>,
}

impl Pair {
    /// Reads the certificate, and checks that the key belongs to it.
    pub(super) fn facts(&self) -> anyhow::Result<Facts> {
        let facts = Facts::first(&self.certificate)?;
        // The parser's error may quote the key.
        let key = KeyPair::from_pem(&self.key).ok().context("the key is damaged")?;
        ensure!(key.subject_public_key_info() == facts.public_key, "the key doesn't belong to the certificate");
        Ok(facts)
    }
}

impl Authority {
    /// `cluster` tells clusters apart, and `side` the two authorities of one.
    pub(super) fn generate(cluster: &str, side: &str) -> anyhow::Result<Self> {
        let key = KeyPair::generate()?;
        let mut params = params(&format!("{cluster} {side}"), &[], OffsetDateTime::now_utc() + AUTHORITY_LIFE)?;
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        Self::of(Pair { certificate: params.self_signed(&key)?.pem(), key: key.serialize_pem() })
    }

    pub(super) fn of(pair: Pair) -> anyhow::Result<Self> {
        let facts = pair.facts()?;
        ensure!(facts.name.starts_with("tailwater-"), "`tailwater bundle` didn't create this authority");
        ensure!(facts.has_signed(&facts), "the certificate is damaged");
        ensure!(facts.end > OffsetDateTime::now_utc(), "this authority expired on {}", facts.end.date());
        let issuer = Issuer::new(params(&facts.name, &[], facts.end)?, KeyPair::from_pem(&pair.key)?);
        Ok(Self { pair, facts, issuer })
    }

    /// Returns the `cluster` that the authority was generated for.
    pub(super) fn cluster(&self) -> &str {
        self.facts.name.split(' ').next().unwrap_or_default()
    }

    /// Returns when a certificate that is signed now ends.
    pub(super) fn next_end(&self) -> OffsetDateTime {
        self.facts.end.min(OffsetDateTime::now_utc() + LIFE)
    }

    /// Signs a new key. Without hosts, the certificate is only for a client.
    pub(super) fn sign(&self, name: &str, hosts: &[String]) -> anyhow::Result<Pair> {
        // This key signs in every handshake, which is several times faster with P-256 than with P-384.
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let mut params = params(name, hosts, self.next_end())?;
        params.is_ca = IsCa::ExplicitNoCa;
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        params.extended_key_usages.extend((!hosts.is_empty()).then_some(ExtendedKeyUsagePurpose::ServerAuth));
        Ok(Pair { certificate: params.signed_by(&key, &self.issuer)?.pem(), key: key.serialize_pem() })
    }
}

impl Facts {
    /// Reads all certificates of a PEM file.
    pub(super) fn all(text: &str) -> anyhow::Result<Vec<Self>> {
        let read = |block: Result<Pem, _>| Self::of(&block.ok()?);
        let all: Option<Vec<Self>> = Pem::iter_from_buffer(text.as_bytes()).map(read).collect();
        all.filter(|all| !all.is_empty()).context("the certificate is damaged")
    }

    pub(super) fn first(text: &str) -> anyhow::Result<Self> {
        Ok(Self::all(text)?.swap_remove(0))
    }

    /// Returns when the certificate was made.
    pub(super) fn made(&self) -> OffsetDateTime {
        self.start + CLOCK_SKEW
    }

    /// Authorities use P-384, or P-256 if 0.6.0 or an earlier release has made them.
    pub(super) fn has_signed(&self, other: &Self) -> bool {
        [&ECDSA_P384_SHA384_ASN1, &ECDSA_P256_SHA256_ASN1].into_iter().any(|algorithm| {
            UnparsedPublicKey::new(algorithm, &self.point).verify(&other.signed_part, &other.signature).is_ok()
        })
    }

    fn of(block: &Pem) -> Option<Self> {
        let certificate = block.parse_x509().ok().filter(|it| it.signature_algorithm == it.signature)?;
        let names = certificate.subject_alternative_name().ok()?;
        Some(Self {
            name: common_name(certificate.subject()),
            hosts: names.iter().flat_map(|names| &names.value.general_names).filter_map(host).collect(),
            start: certificate.validity().not_before.to_datetime(),
            end: certificate.validity().not_after.to_datetime(),
            public_key: certificate.public_key().raw.to_vec(),
            point: certificate.public_key().subject_public_key.data.to_vec(),
            signed_part: certificate.tbs_certificate.as_ref().to_vec(),
            signature: certificate.signature_value.data.to_vec(),
        })
    }
}

fn params(name: &str, hosts: &[String], end: OffsetDateTime) -> anyhow::Result<CertificateParams> {
    let mut params = CertificateParams::new(hosts)?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params.not_before = OffsetDateTime::now_utc() - CLOCK_SKEW;
    params.not_after = end;
    Ok(params)
}

fn common_name(name: &X509Name<'_>) -> String {
    name.iter_common_name().find_map(|name| name.as_str().ok()).unwrap_or_default().to_owned()
}

fn host(name: &GeneralName<'_>) -> Option<String> {
    match *name {
        GeneralName::DNSName(name) => Some(name.to_owned()),
        GeneralName::IPAddress(bytes) => {
            let short = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
            Some(short.or(<[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()?.to_string())
        }
        _ => None,
    }
}
