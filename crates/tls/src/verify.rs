//! Decides which certificates are accepted, using the checks of rustls plus etcd's additional rules.

use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{self, CryptoProvider, WebPkiSupportedAlgorithms};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};

use crate::files::{TlsError, roots};
use crate::p521::provider;
use crate::trusted::{Trusted, Use};
use crate::{PeerCertificate, TlsConfig};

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
        let (cns, hostnames) = (config.allowed_cns.clone(), config.allowed_hostnames.clone());
        if !cns.is_empty() && !hostnames.is_empty() {
            return Err(TlsError::Rules { cns, hostnames });
        }
        Ok(Self { cns, hostnames })
    }

    fn check(&self, certificate: &CertificateDer<'_>) -> Result<(), Error> {
        if self.cns.is_empty() && self.hostnames.is_empty() {
            return Ok(());
        }
        let read = PeerCertificate::read(certificate).ok_or(CertificateError::BadEncoding)?;
        let is_named = self.cns.contains(&read.common_name);
        if is_named || self.hostnames.iter().any(|host| read.is_valid_for(host)) {
            return Ok(());
        }
        Err(CertificateError::ApplicationVerificationFailure.into())
    }
}

/// Verifies client certificates.
#[derive(Debug)]
pub(crate) struct Clients {
    library: Arc<dyn ClientCertVerifier>,
    trusted: Trusted,
    names: Names,
}

impl Clients {
    /// Loads the trusted CAs.
    ///
    /// # Errors
    /// Fails if the CA file can't be used, or the name rules conflict.
    pub(crate) fn new(config: &TlsConfig, provider: &Arc<CryptoProvider>) -> Result<Self, TlsError> {
        let (store, own) = roots(config.trusted_ca_file.as_ref())?;
        let builder = WebPkiClientVerifier::builder_with_provider(store.into(), provider.clone());
        let library = builder.build().map_err(|error| TlsError::Library(error.to_string()))?;
        Ok(Self { library, trusted: Trusted::new(own), names: Names::of(config)? })
    }
}

impl ClientCertVerifier for Clients {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.library.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let library = match self.trusted.signers(now, Use::Client) {
            Some(store) => WebPkiClientVerifier::builder_with_provider(store.into(), provider().into()).build().ok(),
            None => Some(self.library.clone()),
        };
        let library = library.ok_or(Error::from(CertificateError::UnknownIssuer));
        let judged = library.and_then(|library| library.verify_client_cert(end_entity, intermediates, now));
        if let Err(refusal) = judged {
            self.trusted.judge_again(refusal, (end_entity, intermediates), now, Use::Client)?;
        }
        self.names.check(end_entity)?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.library.verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.library.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.library.supported_verify_schemes()
    }
}

/// Verifies server certificates.
#[derive(Debug)]
pub(crate) struct Servers {
    /// The trusted CAs. `None` if every certificate is accepted, as between nodes with self-signed certificates.
    authorities: Option<(Arc<WebPkiServerVerifier>, Trusted)>,
    names: Names,
    /// Algorithms for handshake signatures, which are always checked.
    algorithms: WebPkiSupportedAlgorithms,
}

impl Servers {
    /// Loads the trusted CAs.
    ///
    /// # Errors
    /// Fails if the CA file can't be used, or the name rules conflict.
    pub(crate) fn new(config: &TlsConfig, provider: &Arc<CryptoProvider>) -> Result<Self, TlsError> {
        let (names, algorithms) = (Names::of(config)?, provider.signature_verification_algorithms);
        if config.is_self_signed {
            return Ok(Self { authorities: None, names, algorithms });
        }
        let (store, own) = roots(config.trusted_ca_file.as_ref())?;
        let builder = WebPkiServerVerifier::builder_with_provider(store.into(), provider.clone());
        let library = builder.build().map_err(|error| TlsError::Library(error.to_string()))?;
        Ok(Self { authorities: Some((library, Trusted::new(own))), names, algorithms })
    }
}

impl ServerCertVerifier for Servers {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Some((library, trusted)) = &self.authorities else { return Ok(ServerCertVerified::assertion()) };
        let library = match trusted.signers(now, Use::Server) {
            Some(store) => WebPkiServerVerifier::builder_with_provider(store.into(), provider().into()).build().ok(),
            None => Some(library.clone()),
        };
        let library = library.ok_or(Error::from(CertificateError::UnknownIssuer));
        let judged = library
            .and_then(|library| library.verify_server_cert(end_entity, intermediates, server_name, ocsp_response, now));
        if let Err(refusal) = judged {
            trusted.judge_again(refusal, (end_entity, intermediates), now, Use::Server)?;
            let read = PeerCertificate::read(end_entity).ok_or(CertificateError::BadEncoding)?;
            if !read.is_valid_for(&server_name.to_str()) {
                return Err(CertificateError::NotValidForName.into());
            }
        }
        self.names.check(end_entity)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls12_signature(message, cert, dss, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls13_signature(message, cert, dss, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skipping_verification_loads_no_authorities() {
        let config = TlsConfig { is_self_signed: true, ..TlsConfig::default() };
        assert!(Servers::new(&config, &config.provider()).expect("no files are needed").authorities.is_none());
    }
}
