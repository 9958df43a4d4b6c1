//! Reads the TLS files and detects changes to them.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::pki_types::CertificateDer;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use time::OffsetDateTime;
use x509_parser::prelude::{CertificateRevocationList, FromDer as _};

use crate::trusted::{Trusted, Use};
use crate::x509::Certificate;
use crate::{PeerCertificate, keys, pem};

/// The TLS configuration is unusable. Messages match etcd's where etcd has an equivalent.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file can't be read.
    #[error("open {path}: {reason}")]
    Open {
        /// The path, as given.
        path: PathBuf,
        /// The OS error message.
        reason: String,
    },
    /// A file has invalid content.
    #[error("{path}: {reason}")]
    Content {
        /// The path, as given.
        path: PathBuf,
        /// What is wrong with the content.
        reason: String,
    },
    /// The certificate or its key is not configured.
    #[error("KeyFile and CertFile must both be present[key: {key}, cert: {cert}]")]
    Pair {
        /// The key's path, as given.
        key: String,
        /// The certificate's path, as given.
        cert: String,
    },
    /// The key belongs to a different certificate.
    #[error(
        "tls: private key does not match public key; the key file must belong to the first certificate in the certificate file"
    )]
    KeyMismatch,
    /// Allowed common names and allowed host names are both set, but they are mutually exclusive.
    #[error("AllowedCNs and AllowedHostnames are mutually exclusive (cns={cns:?}, hostnames={hostnames:?})")]
    Rules {
        /// The allowed common names.
        cns: Vec<String>,
        /// The allowed host names.
        hostnames: Vec<String>,
    },
    /// The system's trusted CAs can't be read, or there are none.
    #[error("found no trusted CA certificates on this machine; specify a CA file")]
    NoRoots,
    /// The TLS library rejected the configuration.
    #[error("{0}")]
    Library(String),
}

impl From<rustls::Error> for TlsError {
    fn from(error: rustls::Error) -> Self {
        match error {
            rustls::Error::InconsistentKeys(_) => Self::KeyMismatch,
            error => Self::Library(error.to_string()),
        }
    }
}

/// Identifies a version of a file. Replacing or modifying the file changes its stamp.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Stamp {
    inode: u64,
    size: u64,
    modified: (i64, i64),
    changed: (i64, i64),
}

impl Stamp {
    /// Returns `None` if the file is missing or inaccessible.
    pub(crate) fn of(path: &Path) -> Option<Self> {
        let found = fs::metadata(path).ok()?;
        Some(Self {
            inode: found.ino(),
            size: found.size(),
            modified: (found.mtime(), found.mtime_nsec()),
            changed: (found.ctime(), found.ctime_nsec()),
        })
    }
}

fn read(path: &Path) -> Result<Vec<u8>, TlsError> {
    fs::read(path).map_err(|error| TlsError::Open { path: path.to_owned(), reason: words(&error) })
}

/// Formats an IO error, without Rust's `(os error N)` suffix for the common cases.
fn words(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::NotFound => "no such file or directory".into(),
        io::ErrorKind::PermissionDenied => "permission denied".into(),
        _ => error.to_string(),
    }
}

fn content(path: &Path, reason: impl Into<String>) -> TlsError {
    TlsError::Content { path: path.to_owned(), reason: reason.into() }
}

pub(crate) fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    certificates_in(path, &read(path)?)
}

/// Finds the certificates in a file's contents. As in Go, a corrupt block doesn't affect the others.
pub(crate) fn certificates_in(path: &Path, bytes: &[u8]) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    if Certificate::parse(bytes).is_ok() {
        return Err(content(
            path,
            "is in DER form; convert it to PEM with `openssl x509 -inform DER -in FILE -out NEW`",
        ));
    }
    let blocks = pem::blocks(bytes).map_err(|reason| content(path, reason))?;
    let mut found = Vec::new();
    for (number, block) in (1..).zip(&blocks).filter(|(_, block)| block.label == "CERTIFICATE") {
        match block.der.clone().filter(|_| block.begins_line) {
            Some(der) => found.push(der.into()),
            None => {
                tracing::warn!(file = %path.display(), block = number, "ignoring a certificate whose PEM block is damaged or indented")
            }
        }
    }
    if found.is_empty() {
        let remedy = blocks.iter().find_map(|block| match block.label.as_str() {
            "PKCS7" => Some("; it is PKCS #7, so convert it with `openssl pkcs7 -print_certs -in FILE -out NEW`"),
            "TRUSTED CERTIFICATE" => Some(" without trust settings; remove them with `openssl x509 -in FILE -out NEW`"),
            _ => None,
        });
        return Err(content(path, format!("holds no certificate in PEM form{}", remedy.unwrap_or_default())));
    }
    Ok(found)
}

/// Reads a certificate and its key. Returns `None` if neither is configured.
pub(crate) fn pair(
    cert: Option<&PathBuf>,
    key: Option<&PathBuf>,
    purpose: Use,
) -> Result<Option<Arc<SingleCertAndKey>>, TlsError> {
    let (cert, key) = match (cert, key) {
        (None, None) => return Ok(None),
        (Some(cert), Some(key)) => (cert, key),
        (cert, key) => {
            let text = |path: Option<&PathBuf>| path.map(|path| path.display().to_string()).unwrap_or_default();
            return Err(TlsError::Pair { key: text(key), cert: text(cert) });
        }
    };
    let (own, pair) = read_pair(cert, key)?;
    let own = Trusted { certificates: vec![own], source: String::new() };
    // This is only a warning, because the other side may not verify the certificate.
    if let Err(invalid) = own.verify(&own.certificates[0], &[], OffsetDateTime::now_utc().unix_timestamp(), purpose) {
        tracing::warn!(file = %cert.display(), error = invalid.message, "clients and peers that verify this certificate will reject it");
    }
    Ok(Some(Arc::new(pair.into())))
}

/// Reads a chain and its key. Also returns the chain's first certificate, to which the key belongs.
pub(crate) fn read_pair(cert: &Path, key: &Path) -> Result<(Certificate, CertifiedKey), TlsError> {
    let chain = certificates(cert)?;
    let own = parse(cert, &chain[..1])?.remove(0);
    let key = keys::signing_key(&read(key)?).map_err(|reason| content(key, reason))?;
    // Compare the public keys ourselves, because rustls's own check rejects X.509 v1.
    if key.public_key().as_deref() != PeerCertificate::public_key_info(&chain[0]).as_deref() {
        return Err(TlsError::KeyMismatch);
    }
    Ok((own, CertifiedKey::new(chain, key)))
}

fn parse(path: &Path, found: &[CertificateDer<'_>]) -> Result<Vec<Certificate>, TlsError> {
    let malformed = |number: usize, what| content(path, format!("certificate {number} is malformed: {what}"));
    (1..).zip(found).map(|(number, der)| Certificate::parse(der).map_err(|what| malformed(number, what))).collect()
}

/// Reads the trusted CAs from a file, or from the system if no file is given.
pub(crate) fn roots(path: Option<&PathBuf>) -> Result<Trusted, TlsError> {
    if let Some(path) = path {
        return Ok(Trusted { certificates: parse(path, &certificates(path)?)?, source: path.display().to_string() });
    }
    let found = rustls_native_certs::load_native_certs().certs;
    let certificates: Vec<_> = found.iter().filter_map(|der| Certificate::parse(der).ok()).collect();
    if certificates.is_empty() {
        return Err(TlsError::NoRoots);
    }
    let source = "the system's authorities, or set this link's CA file: --cacert, --trusted-ca-file, \
                  --peer-trusted-ca-file or --follow-etcd-ca-file";
    Ok(Trusted { certificates, source: source.into() })
}

/// Reads the revoked serial numbers from every revocation list in a file. They are big-endian, without leading zeros.
pub(crate) fn revoked(path: Option<&PathBuf>) -> Result<BTreeSet<Vec<u8>>, TlsError> {
    let Some(path) = path else { return Ok(BTreeSet::new()) };
    revoked_in(path, &read(path)?)
}

/// Parses the revoked serial numbers from a file's contents.
pub(crate) fn revoked_in(path: &Path, bytes: &[u8]) -> Result<BTreeSet<Vec<u8>>, TlsError> {
    let lists = revocation_lists(path, bytes)?;
    let unreadable = || content(path, "is not a revocation list in DER or PEM form");
    let mut rest = &lists[..];
    let mut serials = BTreeSet::new();
    loop {
        let list;
        (rest, list) = CertificateRevocationList::from_der(rest).map_err(|_| unreadable())?;
        serials.extend(list.iter_revoked_certificates().map(|revoked| trimmed(revoked.raw_serial())));
        if rest.trim_ascii().is_empty() {
            return Ok(serials);
        }
    }
}

/// Returns a file's revocation lists in DER, one after the other.
fn revocation_lists(path: &Path, bytes: &[u8]) -> Result<Vec<u8>, TlsError> {
    // etcd uses DER. Every DER-encoded list identifies its algorithm with a SEQUENCE that begins with an OID, and those
    // bytes never occur in text.
    if bytes.windows(3).any(|bytes| matches!(bytes, [0x30, 5..0x80, 0x06])) {
        if bytes.windows(pem::BEGIN.len()).any(|bytes| bytes == pem::BEGIN.as_bytes()) {
            let remedy = "`openssl crl -inform DER -in FILE` converts one to PEM";
            return Err(content(path, format!("mixes revocation lists in PEM and DER form; {remedy}")));
        }
        return Ok(bytes.to_vec());
    }
    let blocks = pem::blocks(bytes).map_err(|reason| content(path, reason))?;
    let blocks = blocks.into_iter().filter(|block| block.label.ends_with("CRL") || block.der.is_none());
    let lists: Option<Vec<_>> = blocks.map(|block| block.der).collect();
    Ok(lists.ok_or_else(|| content(path, "holds a revocation list that is truncated or damaged"))?.concat())
}

/// Strips leading zeros from a serial number, so that equal numbers have equal bytes.
pub(crate) fn trimmed(serial: &[u8]) -> Vec<u8> {
    serial.iter().copied().skip_while(|byte| *byte == 0).collect()
}

#[cfg(test)]
mod tests;
