//! A server binary, and the flags that its nodes and their clients share.

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context as _, ensure};
use tempfile::TempDir;
use tokio::process::Command;

use super::free_port;
use crate::connection::Access;

/// A server binary and how to start it.
#[derive(Clone, Debug)]
pub(crate) struct Program {
    /// The name shown in the result tables.
    pub(crate) name: &'static str,
    pub(crate) path: PathBuf,
    pub(crate) subcommand: Option<&'static str>,
    /// Whether the server runs at the lowest priority.
    pub(super) yields: bool,
    /// Whether other nodes reach each member through a [`super::Proxy`].
    pub(super) has_proxies: bool,
    tls: Option<Arc<Certificate>>,
}

/// A certificate and its key. The certificate also serves as the CA.
#[derive(Debug)]
struct Certificate {
    cert: PathBuf,
    key: PathBuf,
    _folder: TempDir,
}

/// The name of the no-op server.
pub(crate) const ECHO: &str = "bare echo";
/// The name of an earlier Tailwater build.
pub(crate) const BEFORE: &str = "before";
/// The name in the certificate of [`Program::with_tls_for_a_user`]. With auth, it is also the clients' user.
pub(crate) const COMMON_NAME: &str = "bench";

impl Program {
    /// The Tailwater server.
    pub(crate) fn tailwater(path: PathBuf) -> Self {
        Self { name: "tailwater", path, subcommand: Some("serve"), yields: false, has_proxies: false, tls: None }
    }

    /// An earlier Tailwater build to compare with.
    pub(crate) fn before(path: PathBuf) -> Self {
        Self { name: BEFORE, ..Self::tailwater(path) }
    }

    /// The etcd server, which is the baseline.
    pub(crate) fn etcd(path: PathBuf) -> Self {
        Self { name: "etcd", subcommand: None, ..Self::tailwater(path) }
    }

    /// The no-op server: this same program, run as a server with nothing but an RPC layer.
    ///
    /// # Errors
    /// Fails if the program's own path isn't known.
    pub(crate) fn echo() -> anyhow::Result<Self> {
        Ok(Self { name: ECHO, subcommand: Some("echo"), ..Self::tailwater(std::env::current_exe()?) })
    }

    /// Configures the server to run at the lowest priority. Used when it shares a CPU with the load generator.
    pub(crate) fn yielding(self) -> Self {
        Self { yields: true, ..self }
    }

    pub(crate) fn with_proxies(self) -> Self {
        Self { has_proxies: true, ..self }
    }

    /// Puts mutual TLS on every link. The certificate has no common name, because etcd's proxy would refuse to start.
    #[cfg(feature = "suite")]
    pub(crate) fn with_tls(self) -> anyhow::Result<Self> {
        self.with_certificate_of(rcgen::DnType::OrganizationName)
    }

    /// Like [`Program::with_tls`], with a certificate whose common name is [`COMMON_NAME`].
    #[cfg(feature = "suite")]
    pub(crate) fn with_tls_for_a_user(self) -> anyhow::Result<Self> {
        self.with_certificate_of(rcgen::DnType::CommonName)
    }

    #[cfg(feature = "suite")]
    fn with_certificate_of(self, kind_of_name: rcgen::DnType) -> anyhow::Result<Self> {
        let folder = tempfile::Builder::new().prefix("tailwater-bench-").tempdir()?;
        let mut contents = rcgen::CertificateParams::new(["127.0.0.1".to_owned()])?;
        contents.distinguished_name = rcgen::DistinguishedName::new();
        contents.distinguished_name.push(kind_of_name, COMMON_NAME);
        let pair = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let cert = folder.path().join("cert.pem");
        let key = folder.path().join("key.pem");
        std::fs::write(&cert, contents.self_signed(&pair)?.pem())?;
        std::fs::write(&key, pair.serialize_pem())?;
        Ok(Self { tls: Some(Arc::new(Certificate { cert, key, _folder: folder })), ..self })
    }

    pub(crate) fn free_url(&self) -> anyhow::Result<String> {
        Ok(format!("{}://127.0.0.1:{}", if self.tls.is_some() { "https" } else { "http" }, free_port()?))
    }

    /// Returns a node's flags for TLS.
    pub(crate) fn tls_flags(&self) -> anyhow::Result<Vec<String>> {
        let Some(Certificate { cert, key, .. }) = self.tls.as_deref() else { return Ok(Vec::new()) };
        let mut flags = Vec::new();
        if self.subcommand.is_none() {
            // etcd's gRPC is much slower on a TLS port that also serves plain HTTP.
            flags.push(format!("--listen-client-http-urls={}", self.free_url()?));
        }
        for port in ["--", "--peer-"] {
            let files = [("cert", cert), ("key", key), ("trusted-ca", cert)];
            flags.extend(files.map(|(name, file)| format!("{port}{name}-file={}", file.display())));
            flags.push(format!("{port}client-cert-auth"));
        }
        Ok(flags)
    }

    /// Returns the flags for TLS on both sides of etcd's proxy.
    pub(crate) fn proxy_flags(&self) -> Vec<String> {
        let Some(Certificate { cert, key, .. }) = self.tls.as_deref() else { return Vec::new() };
        let files = [
            ("cert-file", cert),
            ("key-file", key),
            ("trusted-ca-file", cert),
            ("cert", cert),
            ("key", key),
            ("cacert", cert),
        ];
        files.map(|(name, file)| format!("--{name}={}", file.display())).to_vec()
    }

    /// Returns a client's flags for TLS.
    pub(crate) fn client_flags(&self) -> String {
        let Some(Certificate { cert, key, .. }) = self.tls.as_deref() else { return String::new() };
        format!("--cacert={0} --cert={0} --key={1}", cert.display(), key.display())
    }

    pub(crate) fn access(&self) -> Access {
        self.tls.as_ref().map(|tls| Access::self_signed(&tls.cert, &tls.key)).unwrap_or_default()
    }

    /// Runs a `tailwater` command.
    pub(crate) async fn command(&self, endpoint: &str, line: &str) -> anyhow::Result<()> {
        let line = format!("{line} --endpoints={endpoint} {}", self.client_flags());
        let output = Command::new(&self.path).args(line.split_whitespace()).output().await.context(line)?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        Ok(())
    }
}
