//! The server side of a TLS handshake.

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use rustls::ServerConfig;
use rustls::server::{Acceptor, NoClientAuth, NoServerSessionStorage};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::{LazyConfigAcceptor, server};

use crate::files::TlsError;
use crate::own::OwnCertificate;
use crate::rejection::{Cause, Refusal};
use crate::reload::Reloading;
use crate::rules::check_revoked;
use crate::trusted::Use;
use crate::verify::{Clients, Names, explained};
use crate::{Closer, LiveRules, PeerCertificate, RevocationFile, TlsConfig, names};

/// Maximum number of unsent encrypted bytes per connection, not counting the kernel's buffer.
const BUFFER_BYTES_MAX: usize = 32 << 10;

/// Accepts TLS connections using the current certificate files. Clones share the loaded state.
#[derive(Clone)]
pub struct ServerTls {
    /// Reloaded when the CA file changes.
    config: Arc<Reloading<ServerConfig>>,
    revoked: Arc<RevocationFile>,
    rules: LiveRules,
    check_remote_address: bool,
}

impl fmt::Debug for ServerTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ServerTls").field("check_remote_address", &self.check_remote_address).finish_non_exhaustive()
    }
}

impl ServerTls {
    /// Creates the acceptor and loads the TLS files.
    ///
    /// # Errors
    /// Fails if the files can't be used, or the configuration has conflicting options.
    pub fn new(config: &TlsConfig) -> Result<Self, TlsError> {
        if config.cert_file.is_none() && config.key_file.is_none() {
            return Err(TlsError::Pair { key: String::new(), cert: String::new() });
        }
        let own = OwnCertificate::new(config.cert_file.clone(), config.key_file.clone(), Use::Server)?;
        let kept = config.clone();
        let made = Reloading::new(Vec::from_iter(config.trusted_ca_file.clone()), move || load(&kept, own.clone()))?;
        let revoked = RevocationFile::new(config.crl_file.clone())?;
        Ok(Self {
            config: Arc::new(made),
            revoked: Arc::new(revoked),
            rules: config.rules.clone(),
            check_remote_address: config.check_remote_address,
        })
    }

    /// Performs the handshake, and drops the stream on failure. `remote` is the client's address, if it has one.
    pub(crate) async fn accept<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        stream: S,
        remote: Option<IpAddr>,
        closer: &Closer,
    ) -> Result<(server::TlsStream<S>, Option<PeerCertificate>), Box<Refusal>> {
        let hello = LazyConfigAcceptor::new(Acceptor::default(), stream).await;
        let hello = hello.map_err(|error| Refusal::early(Cause::Hello(error)))?;
        let server_name = hello.client_hello().server_name().unwrap_or_default().to_owned();
        let refusal = |cause, peer| Box::new(Refusal { server_name: server_name.clone(), peer, cause });
        let bounded = |connection: &mut rustls::ServerConnection| connection.set_buffer_limit(Some(BUFFER_BYTES_MAX));
        let stream = explained(hello.into_stream_with(self.config.current(), bounded)).await;
        let stream = stream.map_err(|error| refusal(Cause::Io(error), None))?;
        let chain = shown(&stream);
        let peer = chain.first().cloned();
        if let Err(cause) =
            check_revoked(&self.revoked.current(), &chain).and_then(|()| self.rules.admit(chain, closer))
        {
            return Err(refusal(cause, peer));
        }
        if self.check_remote_address
            && let (Some(certificate), Some(remote)) = (&peer, remote)
            && let Err(reason) = names::check_address(certificate, remote).await
        {
            return Err(refusal(Cause::Address(reason), peer));
        }
        Ok((stream, peer))
    }
}

/// Returns the presented chain. Its first certificate was verified, so that one can be parsed.
fn shown<S>(stream: &server::TlsStream<S>) -> Vec<PeerCertificate> {
    let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
    chain.iter().map(|shown| PeerCertificate::read(shown).unwrap_or_default()).collect()
}

fn load(config: &TlsConfig, own: Arc<OwnCertificate>) -> Result<ServerConfig, TlsError> {
    // Reject conflicting name rules even if client certificates are off, because they are always a mistake.
    Names::of(config)?;
    let provider = config.provider();
    let verifier: Arc<dyn rustls::server::danger::ClientCertVerifier> =
        if config.wants_client_certificates() { Arc::new(Clients::new(config)?) } else { Arc::new(NoClientAuth) };
    let builder = ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&config.versions.supported())?
        .with_client_cert_verifier(verifier);
    let mut made = builder.with_cert_resolver(own);
    made.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    // Disable resumption, because a resumed session skips the certificate check.
    made.session_storage = Arc::new(NoServerSessionStorage {});
    made.send_tls13_tickets = 0;
    Ok(made)
}
