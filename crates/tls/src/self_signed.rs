//! Generates self-signed certificates for `--auto-tls` and `--peer-auto-tls`.

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use rcgen::{CertificateParams, DnType, ExtendedKeyUsagePurpose, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256};
use time::{Duration, OffsetDateTime};

use crate::files::TlsError;

const DAYS_IN_YEAR: i64 = 365;
/// The latest Unix time that a certificate can express: the end of the year 9999 (RFC 5280, 4.1.2.5).
const EXPIRY_SECONDS_MAX: i64 = 253_402_300_799;

/// Returns the paths of the certificate and key in `dir`, generating them if they are missing. A new certificate is
/// valid for `years` years from now, covers the given host names or addresses, and allows both client and server use.
///
/// # Errors
/// Fails if the directory can't be written, or a host name is invalid.
pub fn self_signed(dir: &Path, hosts: &[String], years: u32) -> Result<(PathBuf, PathBuf), TlsError> {
    let cert_file = dir.join("cert.pem");
    let key_file = dir.join("key.pem");
    if cert_file.exists() && key_file.exists() {
        return Ok((cert_file, key_file));
    }
    let library = |error: rcgen::Error| TlsError::Library(format!("cannot generate a certificate: {error}"));
    let mut params = CertificateParams::new(hosts.to_vec()).map_err(library)?;
    let now = OffsetDateTime::now_utc();
    params.not_before = now;
    let validity_max = Duration::seconds(EXPIRY_SECONDS_MAX - now.unix_timestamp());
    params.not_after = now + Duration::days(DAYS_IN_YEAR * i64::from(years)).min(validity_max);
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, "etcd");
    params.key_usages = vec![KeyUsagePurpose::KeyEncipherment, KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(library)?;
    let certificate = params.self_signed(&key).map_err(library)?;
    let open = |path: &Path, error: std::io::Error| TlsError::Open { path: path.to_owned(), reason: error.to_string() };
    fs::create_dir_all(dir).map_err(|error| open(dir, error))?;
    // Write the key first, so that a certificate never exists without its key.
    for (path, text) in [(&key_file, key.serialize_pem()), (&cert_file, certificate.pem())] {
        let mut options = fs::OpenOptions::new();
        let file = options.write(true).create(true).truncate(true).mode(0o600).open(path);
        file.and_then(|mut file| file.write_all(text.as_bytes())).map_err(|error| open(path, error))?;
    }
    Ok((cert_file, key_file))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ServerTls, TlsConfig};

    #[test]
    fn a_certificate_is_made_once_and_can_be_served() {
        let dir = tempfile::tempdir().expect("a directory");
        let at = dir.path().join("fixtures/client");
        let hosts = ["127.0.0.1".to_owned(), "localhost".to_owned()];
        let (cert, key) = self_signed(&at, &hosts, 1).expect("made");
        let first = fs::read(&cert).expect("written");
        assert_eq!(self_signed(&at, &hosts, 1).expect("there"), (cert.clone(), key.clone()));
        assert_eq!(fs::read(&cert).expect("still there"), first);
        let pair = KeyPair::from_pem(&fs::read_to_string(&key).expect("written")).expect("a key");
        assert_eq!(pair.algorithm(), &PKCS_ECDSA_P256_SHA256);
        let config = TlsConfig { cert_file: Some(cert), key_file: Some(key), ..TlsConfig::default() };
        ServerTls::new(&config).expect("usable");
    }

    #[test]
    fn validity_beyond_the_year_9999_is_capped() {
        for years in [8000, u32::MAX] {
            let dir = tempfile::tempdir().expect("a directory");
            self_signed(dir.path(), &["localhost".to_owned()], years).expect("made");
        }
    }
}
