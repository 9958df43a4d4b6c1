//! Etcds and mirrors that serve one URL without TLS, and one where a client's certificate names its user.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use tailwater_client::{Client, TlsFiles};
use tailwater_mirror::GrpcDialer;
use tailwater_testkit::{Node, free_port, tool};
use tailwater_tests::cluster::{Mirrored, printed};
use tailwater_tests::{Kind, RawClient, program, wait_until_serving};
use tailwater_tls::{ClientTls, TlsConfig};
use tempfile::TempDir;

/// A directory with data, logs, and certificates for `server`, `root` and `carol`.
pub(crate) struct Site(TempDir);

/// A running server.
pub(crate) struct Secured {
    pub(crate) process: Node,
    pub(crate) url: String,
    pub(crate) tls_url: String,
    pub(crate) peer_url: String,
}

fn free_url(scheme: &str) -> String {
    format!("{scheme}://127.0.0.1:{}", free_port())
}

impl Site {
    pub(crate) fn new() -> Self {
        let site = Self(tempfile::tempdir().unwrap());
        let (mut ca, key) = (CertificateParams::default(), KeyPair::generate().unwrap());
        ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        site.write("ca.pem", &ca.self_signed(&key).unwrap().pem());
        let issuer = Issuer::new(ca, key);
        for name in ["server", "root", "carol"] {
            let (mut own, key) = (CertificateParams::new(["127.0.0.1".into()]).unwrap(), KeyPair::generate().unwrap());
            own.distinguished_name.push(DnType::CommonName, name);
            site.write(&format!("{name}.pem"), &own.signed_by(&key, &issuer).unwrap().pem());
            site.write(&format!("{name}.key"), &key.serialize_pem());
        }
        site
    }

    pub(crate) fn write(&self, file: &str, text: &str) {
        std::fs::write(self.0.path().join(file), text).unwrap();
    }

    fn command(&self, program: PathBuf, line: &str) -> Command {
        let mut command = tailwater_testkit::command(program);
        command.current_dir(self.0.path()).args(line.split_whitespace());
        command
    }

    /// Runs `tailwater`, and returns what it printed.
    pub(crate) async fn run(&self, line: &str) -> anyhow::Result<String> {
        printed(&tokio::process::Command::from(self.command(program(Kind::Tailwater)?, line)).output().await?)
    }

    fn launch(&self, program: PathBuf, name: &str, peer_url: &str, line: &str) -> Secured {
        let (url, tls_url) = (free_url("http"), free_url("https"));
        let peer_flags = match peer_url {
            "" => String::new(),
            url => format!("--listen-peer-urls={url} --initial-advertise-peer-urls={url}"),
        };
        let line = format!(
            "{line} --name={name} --listen-client-urls={url},{tls_url} --advertise-client-urls={url} \
             {peer_flags} --bcrypt-cost=4 --log-format=json \
             --client-cert-auth --trusted-ca-file=ca.pem --cert-file=server.pem --key-file=server.key"
        );
        let process = Node::started(self.command(program, &line), self.0.path().join(format!("{name}.log"))).unwrap();
        Secured { process, url, tls_url, peer_url: peer_url.to_owned() }
    }

    /// Starts an etcd, from the snapshot `NAME.db` if that exists.
    pub(crate) async fn etcd(&self, name: &str, flags: &str) -> Secured {
        let peer = free_url("http");
        let own = format!("--data-dir={name} --initial-cluster={name}={peer}");
        if self.0.path().join(format!("{name}.db")).exists() {
            let line = format!("snapshot restore {name}.db {own} --name={name} --initial-advertise-peer-urls={peer}");
            printed(&self.command(tool("etcdutl").unwrap(), &line).output().unwrap()).unwrap();
        }
        let program = Mirrored::chosen_etcd().unwrap_or_else(|| program(Kind::Etcd).unwrap());
        let mut etcd = self.launch(program, name, &peer, &format!("{own} --unsafe-no-fsync {flags}"));
        etcd.until_serving().await;
        etcd
    }

    /// Starts the members of a mirror and one fanout, which comes last. Only the members get `follow`.
    pub(crate) async fn mirror(&self, members: usize, follow: &str, flags: &str) -> Vec<Secured> {
        let peers: Vec<String> = (0..members).map(|_| free_url("http")).collect();
        let named: Vec<String> = peers.iter().enumerate().map(|(at, peer)| format!("m{at}={peer}")).collect();
        let (program, mut nodes) = (program(Kind::Tailwater).unwrap(), Vec::new());
        for (at, peer) in peers.iter().enumerate() {
            let line = format!("serve --data-dir=m{at} --initial-cluster={} {follow} {flags}", named.join(","));
            nodes.push(self.launch(program.clone(), &format!("m{at}"), peer, &line));
        }
        let line = format!("serve --roles=fanout,gateway --upstream={} {flags}", peers.join(","));
        nodes.push(self.launch(program, "fanout", "", &line));
        for node in &mut nodes {
            node.until_serving().await;
        }
        nodes
    }

    /// Starts a gateway that forwards to the fanout.
    pub(crate) async fn gateway(&self, upstream: &Secured, flags: &str) -> Secured {
        let line = format!("serve --roles=gateway --upstream={} {flags}", upstream.peer_url);
        let mut gateway = self.launch(program(Kind::Tailwater).unwrap(), "gateway", "", &line);
        gateway.until_serving().await;
        gateway
    }

    /// Returns what a mirror with root's certificate connects through.
    pub(crate) fn dialer(&self) -> GrpcDialer {
        let [trusted_ca_file, cert_file, key_file] =
            ["ca.pem", "root.pem", "root.key"].map(|it| Some(self.0.path().join(it)));
        GrpcDialer::new(ClientTls::new(TlsConfig { trusted_ca_file, cert_file, key_file, ..TlsConfig::default() }))
    }

    /// Returns a client with the certificate of `user`.
    pub(crate) fn client(&self, server: &Secured, user: &str) -> Client {
        let file = |name: &str, end: &str| Some(self.0.path().join(format!("{name}.{end}")));
        let files = TlsFiles { ca_file: file("ca", "pem"), cert_file: file(user, "pem"), key_file: file(user, "key") };
        Client::builder([&server.tls_url]).tls(files).request_timeout(Duration::from_secs(20)).build().unwrap()
    }
}

impl Secured {
    pub(crate) fn raw(&self) -> RawClient {
        RawClient::new(&self.url).unwrap()
    }

    /// The flags of a mirror that follows this etcd with root's certificate.
    pub(crate) fn followed_by_certificate(&self) -> String {
        let files = "--follow-etcd-ca-file=ca.pem --follow-etcd-cert-file=root.pem --follow-etcd-key-file=root.key";
        format!("--follow-etcd={} {files}", self.tls_url)
    }

    async fn until_serving(&mut self) {
        wait_until_serving(&mut self.process, &self.url, "a").await.unwrap();
    }

    /// Kills the server and starts it again. It doesn't wait, because a mirror can't serve while its etcd is paused.
    pub(crate) fn restart(&mut self) {
        self.process.restart().unwrap();
    }
}
