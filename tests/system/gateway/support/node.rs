//! Members, fanouts and gateways as processes. Each may advertise the URL of a proxy instead of its own.

use std::path::{Path, PathBuf};

use anyhow::ensure;
use tailwater_testkit::{free_url, until};
use tailwater_tests::{Kind, metric, program, wait_until_serving};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::client::Client;

/// A server that keeps its ports when it restarts. Dropping it kills the process.
pub(crate) struct Node {
    /// Declared first, so that the server is killed before its directory is removed.
    process: tailwater_testkit::Node,
    has_run: bool,
    dir: TempDir,
    program: PathBuf,
    flags: Vec<String>,
    pub(crate) url: String,
    advertised: String,
    /// The peer URL of this member, or of the member that this node follows.
    peer: String,
}

/// A member, a fanout that follows it, and a gateway that uses both.
pub(crate) struct Tier {
    pub(crate) gateway: Node,
    pub(crate) fanout: Node,
    pub(crate) member: Node,
}

impl Node {
    fn new(peer: String) -> Self {
        let (url, dir) = (free_url(), TempDir::new().unwrap());
        Self {
            process: tailwater_testkit::Node::new(dir.path().join("log")),
            has_run: false,
            dir,
            program: program(Kind::Tailwater).unwrap(),
            flags: vec!["--bcrypt-cost=4".to_owned()],
            advertised: url.clone(),
            url,
            peer,
        }
    }

    /// The only member of a new cluster. Like the other kinds of node, it isn't started yet.
    pub(crate) fn member() -> Self {
        let peer = free_url();
        let node = Self::new(peer.clone());
        let data = format!("--data-dir={}", node.dir.path().join("data").display());
        node.with(&[
            "--name=default",
            &data,
            &format!("--listen-peer-urls={peer}"),
            &format!("--initial-advertise-peer-urls={peer}"),
            &format!("--initial-cluster=default={peer}"),
        ])
    }

    pub(crate) fn fanout(member: &Self) -> Self {
        Self::new(member.peer.clone()).with(&["--roles=fanout,gateway", "--upstream", &member.peer])
    }

    pub(crate) fn gateway(member: &Self) -> Self {
        Self::new(member.peer.clone()).with(&["--roles=gateway", "--upstream", &member.peer])
    }

    pub(crate) fn with(mut self, flags: &[&str]) -> Self {
        self.flags.extend(flags.iter().map(|&flag| flag.to_owned()));
        self
    }

    /// Tells gateways to call this node at `url`.
    pub(crate) fn advertising(mut self, url: &str) -> Self {
        url.clone_into(&mut self.advertised);
        self
    }

    /// Runs `program` instead of the one under test.
    pub(crate) fn running(mut self, program: &Path) -> Self {
        self.program = program.to_owned();
        self
    }

    pub(crate) async fn started(mut self) -> Self {
        self.start().await;
        self
    }

    /// Starts a gateway, and waits until it uses this many replicas, including members.
    pub(crate) async fn started_with_replicas(self, replicas: u32) -> Self {
        let gateway = self.started().await;
        gateway.until_it_uses(replicas).await;
        gateway
    }

    /// Starts the process, and waits until it is ready. After a restart, it also waits for a linearizable read.
    pub(crate) async fn start(&mut self) {
        let mut command = tailwater_testkit::command(&self.program);
        command.arg("serve").args(&self.flags);
        // No test's store has a predecessor.
        if !self.flags.iter().any(|flag| flag.starts_with("--resume-quiet-watches")) {
            command.env("TAILWATER_RESUME_QUIET_WATCHES", "true");
        }
        command.args(["--listen-client-urls", &self.url, "--advertise-client-urls", &self.advertised]);
        self.process.start(command).unwrap();
        self.process.wait_until("it was ready", || check_ready(&self.url)).await.unwrap();
        if self.has_run {
            wait_until_serving(&mut self.process, &self.url, "a").await.unwrap();
        }
        self.has_run = true;
    }

    /// Sends SIGTERM, and waits until the process has exited.
    pub(crate) async fn stop(&mut self) {
        self.process.stop().await.unwrap();
    }

    pub(crate) fn log(&self) -> String {
        self.process.log()
    }

    pub(crate) fn kill(&mut self) {
        self.process.kill();
    }

    pub(crate) fn signal(&self, name: &str) {
        self.process.signal(name).unwrap();
    }

    /// Returns a client with a connection of its own.
    pub(crate) fn client(&self) -> Client {
        Client::new(&self.url)
    }

    /// Returns the status code and the body of a page, or `None` if the node doesn't answer.
    pub(crate) async fn page(&self, path: &str) -> Option<(u16, String)> {
        page(&self.url, path).await
    }

    pub(crate) async fn is_ready(&self) -> bool {
        check_ready(&self.url).await.is_ok()
    }

    pub(crate) async fn until_it_uses(&self, replicas: u32) {
        let ready = async || metric(&self.url, "tailwater_gateway_replicas{state=\"ready\"}").await.ok();
        until("the gateway uses all replicas", async || ready().await == Some(replicas.into())).await;
    }

    /// Returns how many events this process has sent to watchers. The metric would be up to a second old.
    pub(crate) async fn events_sent(&self) -> usize {
        let (_, body) = self.page("/status").await.unwrap();
        let status: serde_json::Value = serde_json::from_str(&body).unwrap();
        status["node"]["load"]["events"].to_string().parse().unwrap()
    }
}

impl Tier {
    pub(crate) async fn start(fanout_flags: &[&str], gateway_flags: &[&str]) -> Self {
        let member = Node::member().started().await;
        let fanout = Node::fanout(&member).with(fanout_flags).started().await;
        let gateway = Node::gateway(&member).with(gateway_flags).started_with_replicas(2).await;
        Self { gateway, fanout, member }
    }
}

async fn page(url: &str, path: &str) -> Option<(u16, String)> {
    let mut socket = TcpStream::connect(url.trim_start_matches("http://")).await.ok()?;
    socket.write_all(format!("GET {path} HTTP/1.0\r\nHost: localhost\r\n\r\n").as_bytes()).await.ok()?;
    let mut answer = String::new();
    socket.read_to_string(&mut answer).await.ok()?;
    let (head, body) = answer.split_once("\r\n\r\n")?;
    Some((head.split(' ').nth(1)?.parse().ok()?, body.to_owned()))
}

async fn check_ready(url: &str) -> anyhow::Result<()> {
    let answer = page(url, "/readyz").await;
    ensure!(matches!(answer, Some((200, _))), "/readyz answers {answer:?}");
    Ok(())
}
