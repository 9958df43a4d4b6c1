//! Parses the certificate fields that are needed for validation.
//!
//! `x509-parser` does the parsing. It is lenient, so this module also rejects anything that Go's parser rejects. In
//! particular, a restriction that can't be parsed must never be treated as absent.

mod extensions;
pub(crate) mod name;
pub(crate) mod signature;

use std::fmt;

use x509_parser::asn1_rs::{Any, Class, Oid, Tag};
use x509_parser::prelude::{FromDer as _, X509Certificate, X509Name, X509Version};

pub(crate) use self::extensions::{Constraints, Extensions, Policies};
use self::signature::{Algorithm, PublicKey};
use crate::files::trimmed;

/// Messages show at most this many characters of a name, because the name is controlled by whoever connects.
const SHOWN_CHARS_MAX: usize = 200;

/// A parsed certificate. It is displayed as its subject.
#[derive(Debug)]
pub(crate) struct Certificate {
    /// The part of the certificate that the issuer signed.
    pub(crate) signed: Vec<u8>,
    pub(crate) signature: Vec<u8>,
    /// `None` if the algorithm is unknown or insecure.
    pub(crate) algorithm: Option<Algorithm>,
    /// Only version 3 has extensions.
    pub(crate) is_v3: bool,
    pub(crate) serial: Vec<u8>,
    pub(crate) subject: DistinguishedName,
    pub(crate) issuer: DistinguishedName,
    /// The start and end of the validity period (inclusive), as Unix timestamps.
    pub(crate) not_before: i64,
    pub(crate) not_after: i64,
    pub(crate) key: PublicKey,
    pub(crate) extensions: Extensions,
}

/// The name of a subject or an issuer. It is displayed in quotes, with control characters escaped.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct DistinguishedName {
    pub(crate) der: Vec<u8>,
    /// Empty if there is no common name. If there are several, the last one is used.
    pub(crate) common_name: String,
    /// The values of all attributes.
    values: Vec<String>,
}

impl Certificate {
    /// Parses a certificate.
    ///
    /// # Errors
    /// The error says what is malformed, and includes the subject if it can be read.
    pub(crate) fn parse(der: &[u8]) -> Result<Self, String> {
        let Ok(([], parsed)) = X509Certificate::from_der(der) else {
            return Err("it is not a valid DER-encoded X.509 certificate".into());
        };
        let subject = DistinguishedName::read(parsed.subject()).ok_or("its subject is not valid text")?;
        let malformed = |what: &str| format!("{subject} has {what}");
        if parsed.version().0 > X509Version::V3.0 {
            return Err(malformed("an unknown X.509 version"));
        }
        if parsed.raw_serial().first().is_none_or(|first| first & 0x80 != 0) {
            return Err(malformed("a negative serial number"));
        }
        if parsed.signature_algorithm != parsed.signature || parsed.signature_value.unused_bits != 0 {
            return Err(malformed("a malformed signature"));
        }
        let is_v3 = parsed.version() == X509Version::V3;
        let extensions = Extensions::read(if is_v3 { parsed.extensions() } else { &[] });
        Ok(Self {
            signed: parsed.tbs_certificate.as_ref().to_vec(),
            signature: parsed.signature_value.data.to_vec(),
            algorithm: Algorithm::of_certificate(&parsed.signature_algorithm),
            is_v3,
            serial: trimmed(parsed.raw_serial()),
            issuer: DistinguishedName::read(parsed.issuer())
                .ok_or_else(|| malformed("an issuer that is not valid text"))?,
            not_before: parsed.validity().not_before.timestamp(),
            not_after: parsed.validity().not_after.timestamp(),
            key: PublicKey::read(parsed.public_key())
                .ok_or_else(|| malformed("a malformed key or an unknown curve"))?,
            extensions: extensions.map_err(|oid| malformed(&format!("an invalid or repeated extension {oid}")))?,
            subject,
        })
    }
}

impl fmt::Display for Certificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.subject.fmt(f)
    }
}

impl DistinguishedName {
    fn read(name: &X509Name<'_>) -> Option<Self> {
        let values = name.iter_attributes().map(|attribute| text(attribute.attr_value())).collect::<Option<_>>()?;
        let common_name = name.iter_common_name().last().and_then(|attribute| text(attribute.attr_value()));
        Some(Self { der: name.as_raw().to_vec(), common_name: common_name.unwrap_or_default(), values })
    }
}

impl fmt::Display for DistinguishedName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.common_name.as_str() {
            "" => f.write_str(&quoted(&self.values.join(", "))),
            name => f.write_str(&quoted(name)),
        }
    }
}

/// Formats text from a certificate for safe use in a message.
pub(crate) fn quoted(text: &str) -> String {
    format!("{:?}", text.chars().take(SHOWN_CHARS_MAX).collect::<String>())
}

/// Formats an OID. Formatting takes quadratic time, so an excessively long OID is not printed.
fn dotted(oid: &Oid<'_>) -> String {
    if oid.as_bytes().len() > SHOWN_CHARS_MAX { "an overlong OID".into() } else { oid.to_id_string() }
}

/// Decodes any of the string types that Go allows in a name.
fn text(value: &Any<'_>) -> Option<String> {
    let latin1 =
        |allows: fn(&u8) -> bool| value.data.iter().map(|byte| allows(byte).then(|| char::from(*byte))).collect();
    match value.tag() {
        _ if value.class() != Class::Universal || value.header.is_constructed() => None,
        Tag::Utf8String => String::from_utf8(value.data.to_vec()).ok(),
        Tag::T61String => latin1(|_| true),
        Tag::Ia5String => latin1(u8::is_ascii),
        Tag::PrintableString => latin1(|byte| byte.is_ascii_alphanumeric() || b" &'()*+,-./:=?".contains(byte)),
        Tag::NumericString => latin1(|byte| byte.is_ascii_digit() || *byte == b' '),
        Tag::BmpString => {
            let character = |pair: &[u8]| match u16::from_be_bytes(pair.try_into().ok()?) {
                // Unicode's noncharacters.
                0xfdd0..=0xfdef | 0xfffe.. => None,
                unit => char::from_u32(unit.into()),
            };
            value.data.strip_suffix(&[0, 0]).unwrap_or(value.data).chunks(2).map(character).collect()
        }
        _ => None,
    }
}

/// Splits a DER sequence into its elements.
pub(crate) fn elements(der: &[u8]) -> Option<Vec<Any<'_>>> {
    let (_, sequence) = Any::from_der(der).ok().filter(|(_, found)| found.tag() == Tag::Sequence)?;
    let mut rest = sequence.data;
    let mut elements = Vec::new();
    while !rest.is_empty() {
        let element;
        (rest, element) = Any::from_der(rest).ok()?;
        elements.push(element);
    }
    Some(elements)
}
