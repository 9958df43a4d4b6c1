//! Detects whether the peer port accepts certificates that are meant for clients.

use time::OffsetDateTime;

use crate::TlsConfig;
use crate::files::roots;
use crate::trusted::Use;

/// Returns the subject of a CA that is trusted by `clients`, and whose certificates `peers` also accepts.
///
/// There is no overlap if the peer side restricts the allowed names. Returns `None` for an unusable file, because the
/// listener reports that error.
#[must_use]
pub fn shared_authority(clients: &TlsConfig, peers: &TlsConfig) -> Option<String> {
    if !peers.allowed_cns.is_empty() || !peers.allowed_hostnames.is_empty() {
        return None;
    }
    let of_clients = roots(Some(clients.trusted_ca_file.as_ref()?)).ok()?.certificates;
    let of_peers = roots(Some(peers.trusted_ca_file.as_ref()?)).ok()?;
    let now = OffsetDateTime::now_utc().unix_timestamp();
    let shared = of_clients.iter().find(|authority| {
        // A renewed CA has a different certificate, but keeps its name and key.
        let is_same =
            of_peers.certificates.iter().any(|other| other.subject == authority.subject && other.key == authority.key);
        // A client can present an intermediate certificate that chains to a root that only the peers trust.
        is_same || of_peers.verify(authority, &of_clients, now, Use::Client).is_ok()
    });
    shared.map(|authority| authority.subject.to_string())
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};

    use super::*;

    fn authority(name: &str) -> CertificateParams {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params
    }

    #[test]
    fn an_authority_is_shared_if_its_certificates_pass_on_the_peer_port() -> Result<(), Box<dyn std::error::Error>> {
        let folder = tempfile::tempdir()?;
        let trusting = |file: &str, pem: &str| {
            let path = folder.path().join(file);
            std::fs::write(&path, pem).expect("the folder is writable");
            TlsConfig { trusted_ca_file: Some(path), ..TlsConfig::default() }
        };
        let is_shared = |clients, peers| shared_authority(&trusting("a", clients), &trusting("b", peers)).is_some();
        let key = KeyPair::generate()?;
        let root = authority("root").self_signed(&key)?.pem();
        let renewed = authority("root").self_signed(&key)?.pem();
        let same_name = authority("root").self_signed(&KeyPair::generate()?)?.pem();
        let below = authority("below").signed_by(&KeyPair::generate()?, &Issuer::new(authority("root"), &key))?.pem();
        let bundle = format!("{same_name}{root}");

        assert!(is_shared(&root, &root));
        assert!(is_shared(&renewed, &root));
        assert!(is_shared(&root, &bundle));
        assert!(is_shared(&below, &root));
        assert!(!is_shared(&root, &below));
        assert!(!is_shared(&same_name, &root));

        let clients = trusting("a", &root);
        let by_name = TlsConfig { allowed_cns: vec!["member".into()], ..clients.clone() };
        let by_host = TlsConfig { allowed_hostnames: vec!["localhost".into()], ..clients.clone() };
        assert_eq!(shared_authority(&clients, &by_name), None);
        assert_eq!(shared_authority(&clients, &by_host), None);
        assert_eq!(shared_authority(&TlsConfig::default(), &clients), None);
        Ok(())
    }
}
