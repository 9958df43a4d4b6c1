//! Reads key files, for TLS and for JSON web tokens. As in Go, a key's format is detected from its content, not from
//! its PEM label.

use std::sync::Arc;

use aws_lc_rs::agreement;
use aws_lc_rs::signature::{self, EcdsaKeyPair, Ed25519KeyPair};
use rustls::pki_types::{PrivateKeyDer, alg_id};
use rustls::sign::SigningKey;
use x509_parser::asn1_rs::{Any, Tag};
use x509_parser::prelude::{FromDer as _, SubjectPublicKeyInfo};

use crate::files::trimmed;
use crate::x509::elements;
use crate::x509::signature::bit_length;
use crate::{PeerCertificate, pem};

const SUPPORTED: &str = "RSA of 2048 to 8192 bits, P-256, P-384, P-521 or Ed25519";

/// Reads the first private key in a PEM file. Returns an RSA key as PKCS #1, and any other key as PKCS #8. Adds the
/// public key to an EC key if it is missing.
///
/// # Errors
/// The error gives the reason, worded so that it can follow the file's name.
pub fn private_key(file: &[u8]) -> Result<PrivateKeyDer<'static>, String> {
    let blocks = pem_blocks(file).map_err(|reason| match elements(file) {
        Some(_) => "is in DER form; convert it to PEM with `openssl pkey -inform DER -in FILE -out NEW`".into(),
        None => reason,
    })?;
    let keys = blocks.iter().filter(|block| block.label.ends_with("PRIVATE KEY"));
    let block = keys.min_by_key(|block| !block.begins_line).ok_or("holds no private key in PEM form")?;
    if block.is_encrypted {
        return Err("contains an encrypted key; decrypt it with `openssl pkey -in FILE -out NEW`".into());
    }
    let der = block.der.as_ref().ok_or("holds a private key that is truncated or damaged")?;
    let key = match elements(der).as_deref() {
        // PKCS #8 wraps a key in one of the older formats, unless the key is Ed25519.
        Some([_, algorithm, inner, ..]) if algorithm.data == &*alg_id::ED25519 => ed25519_key(inner.data),
        Some([_, algorithm, inner, ..]) if algorithm.tag() == Tag::Sequence => unwrapped_key(inner.data),
        _ => unwrapped_key(der),
    };
    key.ok_or_else(|| format!("holds a key that is not {SUPPORTED}"))
}

/// Reads the first public key or certificate in a PEM file. Returns an RSA key as PKCS #1, and any other key as its
/// encoded curve point.
///
/// # Errors
/// The error gives the reason, worded so that it can follow the file's name.
pub fn public_key(file: &[u8]) -> Result<Vec<u8>, String> {
    let key_in = |der: Vec<u8>| {
        if rsa_bits(&der).is_some() {
            return Some(der);
        }
        let info = PeerCertificate::public_key_info(&der).unwrap_or(der);
        Some(SubjectPublicKeyInfo::from_der(&info).ok()?.1.subject_public_key.data.to_vec())
    };
    let key = pem_blocks(file)?.into_iter().find_map(|block| key_in(block.der?)).ok_or("is not a public key")?;
    match rsa_bits(&key) {
        None | Some(2048..=8192) => Ok(key),
        Some(bits) => Err(format!("holds an unsupported RSA key of {bits} bits; it needs 2048 to 8192 bits")),
    }
}

/// Returns the size of a public key in PKCS #1 format, or `None` for anything else.
fn rsa_bits(der: &[u8]) -> Option<usize> {
    match elements(der)?.as_slice() {
        [modulus, exponent] if [modulus.tag(), exponent.tag()] == [Tag::Integer; 2] => Some(bit_length(modulus.data)),
        _ => None,
    }
}

fn pem_blocks(file: &[u8]) -> Result<Vec<pem::Block>, String> {
    Some(pem::blocks(file)?).filter(|blocks| !blocks.is_empty()).ok_or_else(|| "is not a PEM file".into())
}

/// As in Go, only the seed counts. Some programs have written the public key after it in a form of their own.
fn ed25519_key(wrapped_seed: &[u8]) -> Option<PrivateKeyDer<'static>> {
    let pair = Ed25519KeyPair::from_seed_unchecked(Any::from_der(wrapped_seed).ok()?.1.data).ok()?;
    Some(PrivateKeyDer::Pkcs8(pair.to_pkcs8v1().ok()?.as_ref().to_vec().into()))
}

/// Parses a key in PKCS #1 or SEC 1 format.
fn unwrapped_key(der: &[u8]) -> Option<PrivateKeyDer<'static>> {
    match elements(der)?.as_slice() {
        [_, secret, optional @ ..] if secret.tag() == Tag::OctetString => ec_key(&trimmed(secret.data), optional),
        parts if parts.len() >= 9 => Some(PrivateKeyDer::Pkcs1(der.to_vec().into())),
        _ => None,
    }
}

/// The curve is determined from the secret's length, regardless of how the file specifies it. If the `optional` fields
/// include a public key, it must match.
fn ec_key(secret: &[u8], optional: &[Any<'_>]) -> Option<PrivateKeyDer<'static>> {
    let (length, curve, signing) = match secret.len() {
        29..=32 => (32, &agreement::ECDH_P256, &signature::ECDSA_P256_SHA256_ASN1_SIGNING),
        45..=48 => (48, &agreement::ECDH_P384, &signature::ECDSA_P384_SHA384_ASN1_SIGNING),
        62..=66 => (66, &agreement::ECDH_P521, &signature::ECDSA_P521_SHA512_ASN1_SIGNING),
        _ => return None,
    };
    let padded = [&vec![0; length - secret.len()], secret].concat();
    // The library derives a public key from a bare secret only for key agreement. It is the same point.
    let derived = agreement::PrivateKey::from_private_key(curve, &padded).ok()?.compute_public_key().ok()?;
    let public = match optional.iter().find(|field| field.tag() == Tag(1)) {
        Some(given) => Any::from_der(given.data).ok()?.1.data.get(1..)?,
        None => derived.as_ref(),
    };
    let pair = EcdsaKeyPair::from_private_key_and_public_key(signing, &padded, public).ok()?;
    Some(PrivateKeyDer::Pkcs8(pair.to_pkcs8v1().ok()?.as_ref().to_vec().into()))
}

/// Like [`private_key`], but returns a key that can sign handshakes.
pub(crate) fn signing_key(file: &[u8]) -> Result<Arc<dyn SigningKey>, String> {
    let key = private_key(file)?;
    rustls::crypto::aws_lc_rs::sign::any_supported_type(&key).map_err(|_| match elements(key.secret_der()).as_deref() {
        Some([_, modulus, ..]) if modulus.tag() == Tag::Integer => format!(
            "holds an unsupported RSA key of {} bits; it needs 2048 to 8192 bits and two primes",
            bit_length(modulus.data)
        ),
        _ => format!("holds a key that is not {SUPPORTED}"),
    })
}
