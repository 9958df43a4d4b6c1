//! Builds the TLS configuration from the flags.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use anyhow::anyhow;
use tailwater_data_dir::CERTIFICATES;
use tailwater_text::list;
use tailwater_tls::{CipherSuites, ClientTls, Target, TlsConfig, TlsError, TlsVersions, self_signed};

use crate::flags::TlsFlags;
use crate::urls::Listen;

/// The TLS configuration for client and peer connections.
#[derive(Clone, Debug)]
pub struct TlsSides {
    /// The settings of the client ports.
    pub client: TlsConfig,
    /// The settings of the peer ports.
    pub peer: TlsConfig,
    /// Connects to the client URLs of other nodes.
    pub client_dialer: ClientTls,
    /// Connects to the peer URLs of other nodes.
    pub(crate) peer_dialer: ClientTls,
    /// Cipher suites that were requested but are not supported.
    unserved_suites: Vec<String>,
    /// The flags for self-signed certificates that have no effect.
    unused_auto_tls: Vec<&'static str>,
    validity_years: u32,
    /// Whether this node is known to connect to other nodes over TLS.
    dials_peers: bool,
    /// Client and peer URLs that don't use TLS even though a certificate is configured.
    ignoring: (Vec<String>, Vec<String>),
    /// Directory and host names of each self-signed certificate to generate on first start.
    made: Vec<(PathBuf, Vec<String>)>,
}

impl TlsSides {
    /// Parses the flags without opening any files.
    ///
    /// # Errors
    /// Fails if the flags are invalid. The message matches etcd's.
    pub(crate) fn from_flags(
        flags: &TlsFlags,
        data_dir: &Path,
        upstream: &[String],
        (clients, peers, metrics): (&[Listen], &[Listen], &[Listen]),
        peer_source: Option<IpAddr>,
    ) -> Result<Self, String> {
        let (cipher_suites, unserved_suites) = CipherSuites::parse(&list::non_empty(&flags.cipher_suites))?;
        let versions = TlsVersions::parse(&flags.tls_min_version, &flags.tls_max_version, &cipher_suites)?;
        let mut client = TlsConfig {
            cert_file: path(&flags.cert_file),
            key_file: path(&flags.key_file),
            client_cert_file: path(&flags.client_cert_file),
            client_key_file: path(&flags.client_key_file),
            trusted_ca_file: path(&flags.trusted_ca_file),
            client_cert_auth: flags.client_cert_auth,
            crl_file: path(&flags.client_crl_file),
            allowed_hostnames: list::non_empty(&flags.client_cert_allowed_hostname),
            cipher_suites: cipher_suites.clone(),
            versions,
            ..TlsConfig::default()
        };
        let mut peer = TlsConfig {
            cert_file: path(&flags.peer_cert_file),
            key_file: path(&flags.peer_key_file),
            client_cert_file: path(&flags.peer_client_cert_file),
            client_key_file: path(&flags.peer_client_key_file),
            trusted_ca_file: path(&flags.peer_trusted_ca_file),
            client_cert_auth: flags.peer_client_cert_auth,
            crl_file: path(&flags.peer_crl_file),
            allowed_cns: list::non_empty(&flags.peer_cert_allowed_cn),
            allowed_hostnames: list::non_empty(&flags.peer_cert_allowed_hostname),
            check_remote_address: !flags.peer_skip_client_san_verification,
            cipher_suites,
            versions,
            ..TlsConfig::default()
        };
        let mut made = Vec::new();
        let is_plain = |listen: &&Listen| !listen.is_secure;
        let plain_of = |side: &TlsConfig, listens: &[Listen]| -> Vec<String> {
            let plain = listens.iter().filter(is_plain).filter(|_| side.has_certificate());
            plain.map(|listen| listen.url(false)).collect()
        };
        let ignoring = (plain_of(&client, clients), plain_of(&peer, peers));
        let auto_tls = [(flags.auto_tls, &client, "--auto-tls"), (flags.peer_auto_tls, &peer, "--peer-auto-tls")];
        let unused = auto_tls.into_iter().filter(|(is_auto, side, _)| *is_auto && side.has_certificate());
        let unused_auto_tls = unused.map(|(.., flag)| flag).collect();
        for (is_auto, side, name, listens) in
            [(flags.auto_tls, &mut client, "client", clients), (flags.peer_auto_tls, &mut peer, "peer", peers)]
        {
            if is_auto && !side.has_certificate() {
                let dir = data_dir.join(CERTIFICATES).join(name);
                side.cert_file = Some(dir.join("cert.pem"));
                side.key_file = Some(dir.join("key.pem"));
                side.is_self_signed = true;
                made.push((dir, listens.iter().map(|listen| listen.host.clone()).collect()));
            }
        }
        check_certificates(&client, &peer, (clients, peers, metrics))?;
        let client_dialer =
            ClientTls::new(client.clone()).with_server_names(list::non_empty(&flags.replica_server_names));
        let peer_dialer = ClientTls::new(peer.clone()).dialing_from(peer_source);
        let validity_years = flags.self_signed_cert_validity;
        let has_secure_peer_url = peers.iter().any(|listen| listen.is_secure);
        let dials_peers =
            has_secure_peer_url || upstream.iter().any(|url| Target::of(url).is_some_and(|target| target.is_secure()));
        Ok(Self {
            client,
            peer,
            client_dialer,
            peer_dialer,
            unserved_suites,
            unused_auto_tls,
            validity_years,
            dials_peers,
            ignoring,
            made,
        })
    }

    /// Generates any self-signed certificates, and warns about settings that have no effect.
    ///
    /// # Errors
    /// Fails if the certificates can't be written, or the TLS files for connecting to peers are unusable.
    pub fn prepare(&self) -> anyhow::Result<()> {
        if !self.unserved_suites.is_empty() {
            tracing::warn!(cipher_suites = self.unserved_suites.join(","), "ignoring unsupported cipher suites");
        }
        self.warn_of_plain_urls();
        for flag in &self.unused_auto_tls {
            tracing::warn!(flag, "ignoring auto TLS, because a certificate is given");
        }
        if self.client.is_self_signed && self.client.wants_client_certificates() {
            tracing::warn!("clients need certificates, although etcd would drop that check beside --auto-tls");
        }
        for (dir, hosts) in &self.made {
            self_signed(dir, hosts, self.validity_years)?;
            tracing::info!(dir = %dir.display(), hosts = hosts.join(","), "using a self-signed certificate");
        }
        // Load the certificate for outgoing connections now, so that a missing file is reported at startup.
        let checked = if self.dials_peers { self.peer_dialer.check() } else { Ok(()) };
        match checked {
            Ok(()) => {}
            // Only warn, as etcd does: a single member needs no trusted CA.
            Err(error @ TlsError::NoRoots) => {
                tracing::warn!(%error, "can't verify the peer certificates of other nodes")
            }
            Err(error) => return Err(explain(&error, &self.peer, true)),
        }
        Ok(())
    }
}

impl TlsSides {
    /// Warns about URLs that ignore the configured certificate. The messages match etcd's.
    fn warn_of_plain_urls(&self) {
        let (clients, peers) = &self.ignoring;
        for peer_url in peers {
            tracing::warn!(
                peer_url,
                "scheme is HTTP while key and cert files are present; ignoring key and cert files"
            );
        }
        for client_url in clients {
            tracing::warn!(
                client_url,
                "scheme is http or unix while key and cert files are present; ignoring key and cert files"
            );
            if self.client.client_cert_auth {
                tracing::warn!(
                    client_url,
                    "scheme is http or unix while --client-cert-auth is enabled; ignoring client cert auth for this URL"
                );
            }
        }
    }
}

/// Checks that a certificate is configured for the URLs that use TLS.
fn check_certificates(
    client: &TlsConfig,
    peer: &TlsConfig,
    (clients, peers, metrics): (&[Listen], &[Listen], &[Listen]),
) -> Result<(), String> {
    let secure = |listens: &[Listen]| listens.iter().find(|listen| listen.is_secure).cloned();
    let has_none = |side: &TlsConfig| side.cert_file.is_none() && side.key_file.is_none();
    if let Some(listen) = secure(clients).filter(|_| has_none(client)) {
        let url = listen.url(true);
        return Err(format!(
            "TLS key/cert (--cert-file, --key-file) must be provided for client url {url} with HTTPS scheme"
        ));
    }
    if secure(metrics).is_some() && has_none(client) {
        return Err("client TLS key/cert (--cert-file, --key-file) must be provided for metrics secure url".into());
    }
    if let Some(listen) = secure(peers).filter(|_| has_none(peer)) {
        return Err(format!(
            "cannot listen on TLS for {}: KeyFile and CertFile are not presented; give --peer-cert-file and \
             --peer-key-file, or --peer-auto-tls",
            listen.authority
        ));
    }
    Ok(())
}

/// Annotates a TLS error with the flag that caused it and a suggested fix.
pub fn explain(error: &TlsError, side: &TlsConfig, is_peer: bool) -> anyhow::Error {
    let prefix = if is_peer { "peer-" } else { "" };
    let flag_of = |path: &PathBuf| {
        let flags = [
            (&side.cert_file, "cert-file"),
            (&side.key_file, "key-file"),
            (&side.client_cert_file, "client-cert-file"),
            (&side.client_key_file, "client-key-file"),
            (&side.trusted_ca_file, "trusted-ca-file"),
            (&side.crl_file, if is_peer { "crl-file" } else { "client-crl-file" }),
        ];
        // Several flags may name the same file, so use the kind of error to tell which flag is at fault.
        let wanted = match error {
            TlsError::Content { reason, .. } if reason.contains("revocation list") => "crl-file",
            TlsError::Content { reason, .. } if !reason.contains("certificate") && reason.contains("key") => "key-file",
            _ => "",
        };
        let naming = flags.into_iter().filter(|(given, _)| given.as_ref() == Some(path));
        let flag = naming.min_by_key(|(_, name)| !name.ends_with(wanted));
        flag.map(|(_, name)| format!("--{prefix}{name}: ")).unwrap_or_default()
    };
    match error {
        TlsError::Open { path, .. } => anyhow!("{}{error}; specify a file that this process can read", flag_of(path)),
        TlsError::Content { path, .. } => anyhow!("{}{error}; specify a different file", flag_of(path)),
        TlsError::Pair { .. } => anyhow!("{error}; specify both --{prefix}cert-file and --{prefix}key-file"),
        TlsError::KeyMismatch => {
            let is_for_dialing = side.client_cert_file.is_some() && ClientTls::new(side.clone()).check().is_err();
            let (role, cert, key) = if is_for_dialing {
                ("client-", &side.client_cert_file, &side.client_key_file)
            } else {
                ("", &side.cert_file, &side.key_file)
            };
            let [cert, key] = [cert, key].map(|file| file.clone().unwrap_or_default());
            anyhow!(
                "--{prefix}{role}key-file={} and --{prefix}{role}cert-file={}: {error}",
                key.display(),
                cert.display()
            )
        }
        _ => anyhow!("{error}"),
    }
}

fn path(text: &str) -> Option<PathBuf> {
    (!text.is_empty()).then(|| PathBuf::from(text))
}
