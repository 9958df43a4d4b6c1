//! The flags with which a command identifies itself to a server. They match etcdctl's.

use std::path::PathBuf;

use anyhow::bail;
use clap::Args;
use tailwater_api::etcdserverpb::AuthenticateRequest;
use tailwater_client::{Client, TlsFiles};
use tailwater_tls::{ClientTls, TlsConfig, with_scheme};

/// TLS files and a login.
#[derive(Clone, Debug, Args)]
pub(crate) struct ConnectFlags {
    /// CA certificates for verifying the server
    #[arg(long)]
    pub(crate) cacert: Option<PathBuf>,
    /// Client certificate for TLS
    #[arg(long, requires = "key")]
    pub(crate) cert: Option<PathBuf>,
    /// Key of --cert
    #[arg(long, requires = "cert")]
    pub(crate) key: Option<PathBuf>,
    /// Accept any server certificate, as a node with --auto-tls needs
    #[arg(long, conflicts_with = "cacert")]
    pub(crate) insecure_skip_tls_verify: bool,
    /// User, as NAME:PASSWORD, or as NAME with --password
    #[arg(long)]
    pub(crate) user: Option<String>,
    /// The user's password
    #[arg(long, requires = "user")]
    pub(crate) password: Option<String>,
}

impl ConnectFlags {
    /// Splits a list of endpoints. An endpoint without a scheme uses TLS if a TLS flag is given.
    pub(crate) fn urls(&self, endpoints: &str) -> Vec<String> {
        let is_secure = self.cacert.is_some() || self.cert.is_some() || self.insecure_skip_tls_verify;
        endpoints.split(',').map(|endpoint| with_scheme(endpoint.trim(), is_secure)).collect()
    }

    pub(crate) fn tls(&self) -> ClientTls {
        ClientTls::new(TlsConfig {
            trusted_ca_file: self.cacert.clone(),
            client_cert_file: self.cert.clone(),
            client_key_file: self.key.clone(),
            is_self_signed: self.insecure_skip_tls_verify,
            ..TlsConfig::default()
        })
    }

    /// Returns a client of these endpoints.
    ///
    /// # Errors
    /// Fails if an endpoint, a file or the login can't be used.
    pub(crate) fn client(&self, endpoints: &str) -> anyhow::Result<Client> {
        let urls = self.urls(endpoints);
        let is_secure = urls.iter().any(|url| url.starts_with("https://") || url.starts_with("unixs:"));
        let mut builder = Client::builder(urls);
        if is_secure {
            let (ca_file, cert_file, key_file) = (self.cacert.clone(), self.cert.clone(), self.key.clone());
            builder = builder.tls(TlsFiles { ca_file, cert_file, key_file });
        }
        if self.insecure_skip_tls_verify {
            builder = builder.accept_any_certificate();
        }
        if let Some(login) = self.login()? {
            builder = builder.user(login.name, login.password);
        }
        Ok(builder.build()?)
    }

    /// Returns these flags as arguments for [`tailwater_ctl::connect`].
    pub(crate) fn arguments(&self) -> Vec<String> {
        let text = |path: &PathBuf| path.display().to_string();
        let flags = [
            ("cacert", self.cacert.as_ref().map(text)),
            ("cert", self.cert.as_ref().map(text)),
            ("key", self.key.as_ref().map(text)),
            ("insecure-skip-tls-verify", self.insecure_skip_tls_verify.then(|| "true".to_owned())),
            ("user", self.user.clone()),
            ("password", self.password.clone()),
        ];
        flags.into_iter().filter_map(|(name, value)| Some(format!("--{name}={}", value?))).collect()
    }

    /// Returns the login, or `None` without `--user`.
    ///
    /// # Errors
    /// Fails if the user has no password.
    pub(crate) fn login(&self) -> anyhow::Result<Option<AuthenticateRequest>> {
        let Some(user) = &self.user else { return Ok(None) };
        let (name, password) = match (user.split_once(':'), &self.password) {
            (_, Some(password)) => (user.as_str(), password.as_str()),
            (Some((name, password)), None) => (name, password),
            (None, None) => bail!("--user {user:?} needs a password: --user={user}:PASSWORD, or --password"),
        };
        Ok(Some(AuthenticateRequest { name: name.to_owned(), password: password.to_owned() }))
    }
}
