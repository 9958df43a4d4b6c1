//! Reads the TLS files as the next handshake would, to say whether they are usable and when their certificates expire.

use std::path::{Path, PathBuf};

use crate::files::{self, Stamp, TlsError};
use crate::reload::stamps;
use crate::x509::Certificate;

/// The start and end of a certificate's validity period, as Unix timestamps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Validity {
    /// The start.
    pub not_before: i64,
    /// The end.
    pub not_after: i64,
}

type Load = Box<dyn Fn() -> Result<Option<Validity>, TlsError> + Send>;

/// Files that are reloaded together.
pub struct Inspected {
    files: Vec<PathBuf>,
    load: Load,
    stamps: Option<Vec<Option<Stamp>>>,
    /// The result of the last load that succeeded.
    loaded: Option<Option<Validity>>,
    failure: Option<String>,
}

impl Inspected {
    /// Inspects a chain and its key. The chain lasts until its first certificate expires.
    #[must_use]
    pub fn pair(cert: PathBuf, key: PathBuf) -> Self {
        Self::new(vec![cert.clone(), key.clone()], move || {
            let (_, pair) = files::read_pair(&cert, &key)?;
            let chain = pair.cert.iter().filter_map(|der| Certificate::parse(der).ok());
            Ok(chain.map(|certificate| validity(&certificate)).min_by_key(|validity| validity.not_after))
        })
    }

    /// Inspects a CA file. It may hold old and unused authorities, so only one counts: the one that lasts longest among
    /// those that signed the chain in `own`, or else among all.
    #[must_use]
    pub fn authorities(file: PathBuf, own: Option<PathBuf>) -> Self {
        Self::new([file.clone()].into_iter().chain(own.clone()).collect(), move || {
            let own = own.as_deref().map(readable_certificates).unwrap_or_default();
            let has_signed = |authority: &Certificate| own.iter().any(|own| own.issuer == authority.subject);
            let all = files::roots(Some(&file))?.certificates;
            Ok(all.iter().max_by_key(|authority| (has_signed(authority), authority.not_after)).map(validity))
        })
    }

    /// Inspects a revocation list.
    #[must_use]
    pub fn revocations(file: PathBuf) -> Self {
        Self::new(vec![file.clone()], move || files::revoked(Some(&file)).map(|_| None))
    }

    fn new(files: Vec<PathBuf>, load: impl Fn() -> Result<Option<Validity>, TlsError> + Send + 'static) -> Self {
        Self { files, load: Box::new(load), stamps: None, loaded: None, failure: None }
    }

    /// Reads the files if they have changed.
    pub fn refresh(&mut self) {
        let stamps = Some(stamps(&self.files));
        if stamps == self.stamps {
            return;
        }
        self.stamps = stamps;
        let loaded = (self.load)();
        self.failure = loaded.as_ref().err().map(ToString::to_string);
        self.loaded = loaded.ok().or(self.loaded);
    }

    /// Returns why the files can't be reloaded. Files that never were usable aren't in use, so they don't count.
    #[must_use]
    pub fn failure(&self) -> Option<&str> {
        self.failure.as_deref().filter(|_| self.loaded.is_some())
    }

    /// Returns the validity of the last files that were usable, which are those in use.
    #[must_use]
    pub fn validity(&self) -> Option<Validity> {
        self.loaded.flatten()
    }

    /// Returns the file with the certificates or revocations.
    #[must_use]
    pub fn file(&self) -> &Path {
        &self.files[0]
    }
}

fn validity(certificate: &Certificate) -> Validity {
    Validity { not_before: certificate.not_before, not_after: certificate.not_after }
}

fn readable_certificates(file: &Path) -> Vec<Certificate> {
    files::certificates(file).unwrap_or_default().iter().filter_map(|der| Certificate::parse(der).ok()).collect()
}
