//! Reads the TLS files and detects changes to them.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use rustls::RootCertStore;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer};
use x509_parser::prelude::{CertificateRevocationList, FromDer as _};

/// The TLS configuration is unusable. Messages match etcd's where etcd has an equivalent.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file can't be read.
    #[error("open {path}: {reason}")]
    Open {
        /// The path, as given.
        path: PathBuf,
        /// The system's error.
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
    #[error("tls: private key does not match public key")]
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
    #[error("no certificate that this machine trusts was found; name a CA file")]
    NoRoots,
    /// The TLS library rejects the configuration.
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

/// A certificate with its chain, and its key.
pub(crate) struct Pair {
    pub(crate) chain: Vec<CertificateDer<'static>>,
    pub(crate) key: PrivateKeyDer<'static>,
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

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    certificates_in(path, &read(path)?)
}

/// Parses the certificates in a file's content.
pub(crate) fn certificates_in(path: &Path, bytes: &[u8]) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let read: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(bytes).collect();
    let found = read.map_err(|error| content(path, format!("not PEM: {error}")))?;
    if found.is_empty() {
        return Err(content(path, "holds no certificate in PEM form"));
    }
    Ok(found)
}

/// Reads a certificate and its key. Returns `None` if neither is configured.
pub(crate) fn pair(cert: Option<&PathBuf>, key: Option<&PathBuf>) -> Result<Option<Pair>, TlsError> {
    let (cert, key) = match (cert, key) {
        (None, None) => return Ok(None),
        (Some(cert), Some(key)) => (cert, key),
        (cert, key) => {
            let text = |path: Option<&PathBuf>| path.map(|path| path.display().to_string()).unwrap_or_default();
            return Err(TlsError::Pair { key: text(key), cert: text(cert) });
        }
    };
    let chain = certificates(cert)?;
    let key = key_in(key, &read(key)?)?;
    Ok(Some(Pair { chain, key }))
}

/// Parses the private key in a file's content.
pub(crate) fn key_in(path: &Path, bytes: &[u8]) -> Result<PrivateKeyDer<'static>, TlsError> {
    PrivateKeyDer::from_pem_slice(bytes)
        .map_err(|error| content(path, format!("holds no private key in PEM form: {error}")))
}

/// Reads the trusted CAs from a file, or from the system if no file is given. Also returns the file's certificates.
pub(crate) fn roots(path: Option<&PathBuf>) -> Result<(RootCertStore, Vec<CertificateDer<'static>>), TlsError> {
    let mut store = RootCertStore::empty();
    let Some(path) = path else {
        store.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        return if store.is_empty() { Err(TlsError::NoRoots) } else { Ok((store, Vec::new())) };
    };
    let own = certificates(path)?;
    for certificate in &own {
        store.add(certificate.clone()).map_err(|error| content(path, error.to_string()))?;
    }
    Ok((store, own))
}

/// Reads the serial numbers of all revocation lists in a file, big endian and without leading zeros.
pub(crate) fn revoked(path: Option<&PathBuf>) -> Result<BTreeSet<Vec<u8>>, TlsError> {
    let Some(path) = path else { return Ok(BTreeSet::new()) };
    revoked_in(path, &read(path)?)
}

/// Parses the revoked serial numbers in a file's content.
pub(crate) fn revoked_in(path: &Path, bytes: &[u8]) -> Result<BTreeSet<Vec<u8>>, TlsError> {
    let unreadable = || content(path, "is not a revocation list in DER or PEM form");
    let blocks: Vec<_> =
        CertificateRevocationListDer::pem_slice_iter(bytes).collect::<Result<_, _>>().map_err(|_| unreadable())?;
    let lists: Vec<u8> = blocks.iter().flat_map(|der| der.iter().copied()).collect();
    // Anything that isn't PEM is treated as DER, the format that etcd uses.
    let (mut rest, mut serials) = (if blocks.is_empty() { bytes } else { &lists }, BTreeSet::new());
    loop {
        let list;
        (rest, list) = CertificateRevocationList::from_der(rest).map_err(|_| unreadable())?;
        serials.extend(list.iter_revoked_certificates().map(|revoked| trimmed(revoked.raw_serial())));
        if rest.trim_ascii().is_empty() {
            return Ok(serials);
        }
    }
}

/// Strips leading zeros from a serial number, so that equal numbers have equal bytes.
pub(crate) fn trimmed(serial: &[u8]) -> Vec<u8> {
    serial.iter().copied().skip_while(|byte| *byte == 0).collect()
}

#[cfg(test)]
mod tests;
