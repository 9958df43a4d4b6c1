//! Connects the validator in [`crate::trusted`] to rustls, and adds etcd's name checks.

use std::cell::Cell;
use std::io;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, Error, ProtocolVersion, SignatureScheme};

use crate::files::{TlsError, roots};
use crate::trusted::{Invalid, Trusted, Use};
use crate::x509::Certificate;
use crate::x509::signature::{KeyKind, SCHEMES};
use crate::{PeerCertificate, TlsConfig};

tokio::task_local! {
    /// Why the current handshake's certificate was rejected. A rustls error can carry either our message or the right
    /// alert, but not both, so the message is passed through this variable.
    static REFUSAL: Cell<Option<String>>;
}

/// Runs a handshake. If the other side's certificate is rejected, the error includes the reason.
pub(crate) fn explained<T>(handshake: impl Future<Output = io::Result<T>>) -> impl Future<Output = io::Result<T>> {
    let explain = |error: io::Error| match REFUSAL.with(Cell::take) {
        Some(message) => io::Error::new(error.kind(), message),
        None => error,
    };
    // Boxed, because otherwise the callers' futures would each hold a copy of its state.
    let handshake = Box::pin(handshake);
    REFUSAL.scope(Cell::new(None), async move { handshake.await.map_err(explain) })
}

/// Stores the message for [`explained`], and returns the error for rustls.
fn refuse(invalid: Invalid) -> Error {
    REFUSAL.try_with(|refusal| refusal.set(Some(invalid.message))).ok();
    invalid.kind.into()
}

/// The names allowed in the other side's certificate.
#[derive(Clone, Debug, Default)]
pub(crate) struct Names {
    cns: Vec<String>,
    hostnames: Vec<String>,
}

impl Names {
    /// # Errors
    /// Fails if both common names and host names are configured.
    pub(crate) fn of(config: &TlsConfig) -> Result<Self, TlsError> {
        let cns = config.allowed_cns.clone();
        let hostnames = config.allowed_hostnames.clone();
        if !cns.is_empty() && !hostnames.is_empty() {
            return Err(TlsError::Rules { cns, hostnames });
        }
        Ok(Self { cns, hostnames })
    }

    pub(crate) fn check(&self, certificate: &Certificate) -> Result<(), Invalid> {
        if PeerCertificate::of(certificate).is_allowed(&self.cns, &self.hostnames) {
            return Ok(());
        }
        Err(Invalid::not_allowed(certificate, if self.cns.is_empty() { &self.hostnames } else { &self.cns }))
    }
}

/// Verifies client certificates.
#[derive(Debug)]
pub(crate) struct Clients {
    trusted: Trusted,
    /// The subjects of the trusted certificates, which help a client choose which certificate to present.
    hints: Vec<DistinguishedName>,
    names: Names,
}

impl Clients {
    /// Loads the trusted CAs.
    ///
    /// # Errors
    /// Fails if the CA file can't be used, or the name rules conflict.
    pub(crate) fn new(config: &TlsConfig) -> Result<Self, TlsError> {
        let trusted = roots(config.trusted_ca_file.as_ref())?;
        let hints = trusted.certificates.iter().map(|own| own.subject.der.clone().into()).collect();
        Ok(Self { trusted, hints, names: Names::of(config)? })
    }
}

impl ClientCertVerifier for Clients {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.hints
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let leaf = verify_chain(&self.trusted, end_entity, intermediates, now, Use::Client).map_err(refuse)?;
        self.names.check(&leaf).map_err(refuse)?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_handshake(message, cert, dss, ProtocolVersion::TLSv1_2).map_err(refuse)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_handshake(message, cert, dss, ProtocolVersion::TLSv1_3).map_err(refuse)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        SCHEMES.map(|(scheme, ..)| scheme).to_vec()
    }
}

/// Verifies server certificates.
#[derive(Clone, Debug)]
pub(crate) struct Servers {
    /// The trusted CAs. `None` if every certificate is accepted, as between nodes with self-signed certificates.
    authorities: Option<Arc<Trusted>>,
    names: Names,
    /// The host to expect, instead of the one that rustls was given.
    host: Option<String>,
    /// A server that is dialed by IP address may have a certificate for one of these names instead.
    server_names: Arc<[String]>,
}

impl Servers {
    /// Loads the trusted CAs.
    ///
    /// # Errors
    /// Fails if the CA file can't be used, or the name rules conflict.
    pub(crate) fn new(config: &TlsConfig, server_names: Arc<[String]>) -> Result<Self, TlsError> {
        let names = Names::of(config)?;
        let authorities = (!config.is_self_signed).then(|| roots(config.trusted_ca_file.as_ref())).transpose()?;
        Ok(Self { authorities: authorities.map(Arc::new), names, host: None, server_names })
    }

    pub(crate) fn expecting(&self, host: &str) -> Self {
        Self { host: Some(host.to_owned()), ..self.clone() }
    }
}

impl ServerCertVerifier for Servers {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Some(trusted) = &self.authorities else { return Ok(ServerCertVerified::assertion()) };
        let leaf = verify_chain(trusted, end_entity, intermediates, now, Use::Server).map_err(refuse)?;
        let host = self.host.as_deref().map_or_else(|| server_name.to_str(), Into::into);
        let certificate = PeerCertificate::of(&leaf);
        let is_address = host.parse::<std::net::IpAddr>().is_ok();
        let mut names = self.server_names.iter().filter(|_| is_address).map(String::as_str).chain([&*host]);
        if !names.any(|name| certificate.is_valid_for(name)) {
            let mut invalid = Invalid::host(&leaf, &host);
            if is_address && !self.server_names.is_empty() {
                invalid.message = format!(
                    "{}; or correct --replica-server-names ({})",
                    invalid.message,
                    self.server_names.join(", ")
                );
            }
            return Err(refuse(invalid));
        }
        self.names.check(&leaf).map_err(refuse)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_handshake(message, cert, dss, ProtocolVersion::TLSv1_2).map_err(refuse)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_handshake(message, cert, dss, ProtocolVersion::TLSv1_3).map_err(refuse)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        SCHEMES.map(|(scheme, ..)| scheme).to_vec()
    }
}

fn parse(der: &CertificateDer<'_>) -> Result<Certificate, Invalid> {
    Certificate::parse(der).map_err(Invalid::malformed)
}

/// Returns the leaf if it has a valid chain.
fn verify_chain(
    trusted: &Trusted,
    leaf: &CertificateDer<'_>,
    others: &[CertificateDer<'_>],
    now: UnixTime,
    purpose: Use,
) -> Result<Certificate, Invalid> {
    let (leaf, others) = (parse(leaf)?, others.iter().map(parse).collect::<Result<Vec<_>, _>>()?);
    trusted.verify(&leaf, &others, i64::try_from(now.as_secs()).unwrap_or(i64::MAX), purpose)?;
    Ok(leaf)
}

/// Checks that the other side holds the private key for its certificate. rustls's own functions for this reject X.509
/// v1.
fn verify_handshake(
    message: &[u8],
    leaf: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
    version: ProtocolVersion,
) -> Result<HandshakeSignatureValid, Invalid> {
    let leaf = parse(leaf)?;
    let is_signed = SCHEMES.iter().any(|&(scheme, algorithm, key_in_tls13)| {
        scheme == signed.scheme
            && (version == ProtocolVersion::TLSv1_2 || key_in_tls13 == Some(leaf.key.kind))
            && leaf.key.has_signed(algorithm, message, signed.signature())
    });
    match leaf.key.kind {
        _ if is_signed => Ok(HandshakeSignatureValid::assertion()),
        KeyKind::Unsupported => Err(Invalid::key(&leaf)),
        _ => Err(Invalid::handshake(&leaf)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_name_stands_in_only_for_an_address() {
        use rustls::pki_types::pem::PemObject as _;
        let folder = tempfile::tempdir().expect("a directory");
        let (file, _) = crate::self_signed(folder.path(), &["tier".into()], 1).expect("made");
        let leaf = CertificateDer::from_pem_file(&file).expect("PEM");
        let config = TlsConfig { trusted_ca_file: Some(file), ..TlsConfig::default() };
        for (name, host, is_accepted) in [
            ("tier", "10.0.0.7", true),
            ("tier", "fd00::7", true),
            ("other", "10.0.0.7", false),
            ("tier", "other", false),
        ] {
            let servers = Servers::new(&config, [name.into()].into()).expect("loaded");
            let verified =
                servers.verify_server_cert(&leaf, &[], &host.try_into().expect("a host"), &[], UnixTime::now());
            assert_eq!(verified.is_ok(), is_accepted, "{name} at {host}");
        }
    }

    #[test]
    fn skipping_verification_loads_no_authorities() {
        let config = TlsConfig { is_self_signed: true, ..TlsConfig::default() };
        assert!(Servers::new(&config, Arc::default()).expect("no files are needed").authorities.is_none());
    }
}
