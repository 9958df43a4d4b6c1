//! Verifies certificate and handshake signatures.

use aws_lc_rs::signature::{self, UnparsedPublicKey, VerificationAlgorithm};
use rustls::SignatureScheme;
use x509_parser::asn1_rs::Tag;
use x509_parser::signature_algorithm::RsaSsaPssParams;
use x509_parser::x509::{AlgorithmIdentifier, SubjectPublicKeyInfo};

use self::Algorithm::{Ecdsa, Ed25519, Pkcs1, Pss};
use self::Hash::{Sha256, Sha384, Sha512};
use super::{dotted, elements};

/// The handshake signature schemes, in order of preference. TLS 1.3 allows each scheme with at most one kind of key.
pub(crate) const SCHEMES: [(SignatureScheme, Algorithm, Option<KeyKind>); 10] = [
    (SignatureScheme::ECDSA_NISTP384_SHA384, Ecdsa(Sha384), Some(KeyKind::P384)),
    (SignatureScheme::ECDSA_NISTP256_SHA256, Ecdsa(Sha256), Some(KeyKind::P256)),
    (SignatureScheme::ED25519, Ed25519, Some(KeyKind::Ed25519)),
    (SignatureScheme::RSA_PSS_SHA512, Pss(Sha512), Some(KeyKind::Rsa)),
    (SignatureScheme::RSA_PSS_SHA384, Pss(Sha384), Some(KeyKind::Rsa)),
    (SignatureScheme::RSA_PSS_SHA256, Pss(Sha256), Some(KeyKind::Rsa)),
    (SignatureScheme::RSA_PKCS1_SHA512, Pkcs1(Sha512), None),
    (SignatureScheme::RSA_PKCS1_SHA384, Pkcs1(Sha384), None),
    (SignatureScheme::RSA_PKCS1_SHA256, Pkcs1(Sha256), None),
    (SignatureScheme::ECDSA_NISTP521_SHA512, Ecdsa(Sha512), Some(KeyKind::P521)),
];

#[derive(Clone, Copy, Debug)]
pub(crate) enum Algorithm {
    Pkcs1(Hash),
    Pss(Hash),
    Ecdsa(Hash),
    Ed25519,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Hash {
    Sha256,
    Sha384,
    Sha512,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct PublicKey {
    pub(crate) kind: KeyKind,
    bytes: Vec<u8>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum KeyKind {
    /// An RSA key of 2,048 to 8,192 bits.
    Rsa,
    P256,
    P384,
    P521,
    Ed25519,
    Unsupported,
}

impl Algorithm {
    /// Returns `None` for MD5, SHA-1 and anything unknown.
    pub(super) fn of_certificate(id: &AlgorithmIdentifier<'_>) -> Option<Self> {
        Some(match dotted(&id.algorithm).as_str() {
            "1.2.840.113549.1.1.10" => Pss(pss_hash(&id.parameters.as_ref()?.try_into().ok()?)?),
            "1.2.840.113549.1.1.11" => Pkcs1(Sha256),
            "1.2.840.113549.1.1.12" => Pkcs1(Sha384),
            "1.2.840.113549.1.1.13" => Pkcs1(Sha512),
            "1.2.840.10045.4.3.2" => Ecdsa(Sha256),
            "1.2.840.10045.4.3.3" => Ecdsa(Sha384),
            "1.2.840.10045.4.3.4" => Ecdsa(Sha512),
            "1.3.101.112" if id.parameters.is_none() => Ed25519,
            _ => return None,
        })
    }
}

/// The mask must use MGF1 with the same hash, and the salt must be as long as the hash.
fn pss_hash(parameters: &RsaSsaPssParams<'_>) -> Option<Hash> {
    let hash = parameters.hash_algorithm_oid();
    let mask = parameters.mask_gen_algorithm().ok()?;
    if dotted(&mask.mgf) != "1.2.840.113549.1.1.8" || mask.hash != *hash || parameters.trailer_field() != 1 {
        return None;
    }
    match (dotted(hash).as_str(), parameters.salt_length()) {
        ("2.16.840.1.101.3.4.2.1", 32) => Some(Sha256),
        ("2.16.840.1.101.3.4.2.2", 48) => Some(Sha384),
        ("2.16.840.1.101.3.4.2.3", 64) => Some(Sha512),
        _ => None,
    }
}

impl PublicKey {
    /// Returns `None` for a key that Go can't read.
    pub(crate) fn read(info: &SubjectPublicKeyInfo<'_>) -> Option<Self> {
        let bytes = info.subject_public_key.data.to_vec();
        let parameters = info.algorithm.parameters.as_ref();
        let kind = match dotted(&info.algorithm.algorithm).as_str() {
            "1.2.840.113549.1.1.1" => {
                parameters.filter(|parameters| parameters.tag() == Tag::Null)?;
                let bits = bit_length(elements(&bytes)?.first()?.data);
                if (2048..=8192).contains(&bits) { KeyKind::Rsa } else { KeyKind::Unsupported }
            }
            // The expected key lengths are for uncompressed points.
            "1.2.840.10045.2.1" => match (dotted(&parameters?.as_oid().ok()?).as_str(), bytes.len()) {
                ("1.2.840.10045.3.1.7", 65) => KeyKind::P256,
                ("1.3.132.0.34", 97) => KeyKind::P384,
                ("1.3.132.0.35", 133) => KeyKind::P521,
                // P-224.
                ("1.3.132.0.33", 57) => KeyKind::Unsupported,
                _ => return None,
            },
            "1.3.101.112" => (parameters.is_none() && bytes.len() == 32).then_some(KeyKind::Ed25519)?,
            _ => KeyKind::Unsupported,
        };
        Some(Self { kind, bytes })
    }

    pub(crate) fn has_signed(&self, algorithm: Algorithm, message: &[u8], signed: &[u8]) -> bool {
        let verifying: &dyn VerificationAlgorithm = match (self.kind, algorithm) {
            (KeyKind::Rsa, Pkcs1(Sha256)) => &signature::RSA_PKCS1_2048_8192_SHA256,
            (KeyKind::Rsa, Pkcs1(Sha384)) => &signature::RSA_PKCS1_2048_8192_SHA384,
            (KeyKind::Rsa, Pkcs1(Sha512)) => &signature::RSA_PKCS1_2048_8192_SHA512,
            (KeyKind::Rsa, Pss(Sha256)) => &signature::RSA_PSS_2048_8192_SHA256,
            (KeyKind::Rsa, Pss(Sha384)) => &signature::RSA_PSS_2048_8192_SHA384,
            (KeyKind::Rsa, Pss(Sha512)) => &signature::RSA_PSS_2048_8192_SHA512,
            (KeyKind::P256, Ecdsa(Sha256)) => &signature::ECDSA_P256_SHA256_ASN1,
            (KeyKind::P256, Ecdsa(Sha384)) => &signature::ECDSA_P256_SHA384_ASN1,
            (KeyKind::P256, Ecdsa(Sha512)) => &signature::ECDSA_P256_SHA512_ASN1,
            (KeyKind::P384, Ecdsa(Sha256)) => &signature::ECDSA_P384_SHA256_ASN1,
            (KeyKind::P384, Ecdsa(Sha384)) => &signature::ECDSA_P384_SHA384_ASN1,
            (KeyKind::P384, Ecdsa(Sha512)) => &signature::ECDSA_P384_SHA512_ASN1,
            (KeyKind::P521, Ecdsa(Sha256)) => &signature::ECDSA_P521_SHA256_ASN1,
            (KeyKind::P521, Ecdsa(Sha384)) => &signature::ECDSA_P521_SHA384_ASN1,
            (KeyKind::P521, Ecdsa(Sha512)) => &signature::ECDSA_P521_SHA512_ASN1,
            (KeyKind::Ed25519, Ed25519) => &signature::ED25519,
            _ => return false,
        };
        UnparsedPublicKey::new(verifying, &self.bytes).verify(message, signed).is_ok()
    }
}

/// The number of bits in a big-endian number.
pub(crate) fn bit_length(number: &[u8]) -> usize {
    let first = number.iter().position(|byte| *byte != 0);
    first.map_or(0, |at| (number.len() - at) * 8 - number[at].leading_zeros() as usize)
}
