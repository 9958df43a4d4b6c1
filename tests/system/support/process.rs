//! Server processes on loopback.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, bail};
use prost::Message as _;
use tailwater_api::{errors, etcdserverpb as pb};
use tailwater_testkit::{Node, built, free_url, tool};
use tempfile::TempDir;

use crate::RawClient;

/// A read that was sent before an election may never be answered, so a wait sends another after this time.
const READ_TIMEOUT: Duration = Duration::from_secs(2);

/// The server program that a process runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// This project's server.
    Tailwater,
    /// etcd, the reference implementation.
    Etcd,
}

/// Server options other than the addresses and the data directory.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// Extra flags for both kinds of server.
    pub flags: Vec<String>,
    /// Extra flags for etcd only.
    pub etcd_flags: Vec<String>,
}

/// A running server with a temporary data directory. Dropping it kills the process.
#[derive(Debug)]
pub struct Server {
    kind: Kind,
    node: Node,
    url: String,
    peer: String,
    /// The nodes between this one and the member, and the member.
    _behind: Vec<Self>,
    dir: TempDir,
}

impl Server {
    /// Starts `$TAILWATER`, or else the program built in this workspace, and waits until it serves.
    ///
    /// # Errors
    /// When the program is missing, exits, or doesn't serve in time. The error includes its log.
    pub async fn tailwater(options: &Options) -> anyhow::Result<Self> {
        Self::start(Kind::Tailwater, options).await
    }

    /// Starts the reference etcd, and waits until it serves.
    ///
    /// # Errors
    /// See [`Server::tailwater`].
    pub async fn etcd(options: &Options) -> anyhow::Result<Self> {
        Self::start(Kind::Etcd, options).await
    }

    /// Starts a server of `kind` and waits until it serves.
    ///
    /// # Errors
    /// See [`Server::tailwater`].
    pub async fn start(kind: Kind, options: &Options) -> anyhow::Result<Self> {
        Self::start_on(kind, options, |_, _| Ok(())).await
    }

    /// Calls `prepare` with the data directory and the peer URL, then starts a server of `kind` and waits until it
    /// serves. The member's name is "default".
    ///
    /// # Errors
    /// See [`Server::tailwater`]. Also returns errors from `prepare`.
    pub async fn start_on(
        kind: Kind,
        options: &Options,
        prepare: impl FnOnce(&Path, &str) -> anyhow::Result<()>,
    ) -> anyhow::Result<Self> {
        let dir = TempDir::new()?;
        let (client, peer) = (free_url(), free_url());
        prepare(&dir.path().join("data"), &peer)?;
        let mut command = command(kind, &dir.path().join("data"), &client, &peer)?;
        command.args(&options.flags);
        if kind == Kind::Etcd {
            command.args(&options.etcd_flags);
        }
        let mut node = Node::started(command, dir.path().join("log"))?;
        wait_until_serving(&mut node, &client, "a").await?;
        Ok(Self { kind, node, url: client, peer, _behind: Vec::new(), dir })
    }

    /// With `GATEWAY=1`, puts a fanout and a gateway in front of this member, and returns the gateway.
    ///
    /// # Errors
    /// See [`Server::tailwater`].
    pub async fn or_gateway(mut self, options: &Options) -> anyhow::Result<Self> {
        for roles in
            ["fanout,gateway", "gateway"].into_iter().filter(|_| tailwater_testkit::number("GATEWAY") == Some(1))
        {
            let (dir, url) = (TempDir::new()?, free_url());
            let mut command = tailwater_testkit::command(program(Kind::Tailwater)?);
            command.args(["serve", "--roles", roles, "--upstream", &self.peer]).args(&options.flags);
            command.args(["--listen-client-urls", &url, "--advertise-client-urls", &url]);
            let mut node = Node::started(command, dir.path().join("log"))?;
            wait_until_serving(&mut node, &url, "a").await?;
            self = Self { kind: self.kind, node, url, peer: self.peer.clone(), _behind: vec![self], dir };
        }
        Ok(self)
    }

    /// The client URL.
    #[must_use]
    pub fn url(&self) -> &str {
        &self.url
    }

    /// The data directory.
    #[must_use]
    pub fn data(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    /// Kills the process but keeps the data directory.
    ///
    /// # Errors
    /// Never.
    pub fn kill(&mut self) -> anyhow::Result<()> {
        self.node.kill();
        Ok(())
    }

    /// Which server this is.
    #[must_use]
    pub fn kind(&self) -> Kind {
        self.kind
    }

    /// The process id.
    ///
    /// # Panics
    /// After [`Server::kill`].
    #[must_use]
    pub fn pid(&self) -> u32 {
        self.node.id().expect("the server runs")
    }

    /// Returns the process's log so far.
    #[must_use]
    pub fn log(&self) -> String {
        self.node.log()
    }

    /// Resident memory in bytes.
    ///
    /// # Errors
    /// When /proc doesn't report the value.
    pub fn resident_bytes(&self) -> anyhow::Result<u64> {
        self.node.memory_bytes("VmRSS")
    }
}

/// Waits until `node` answers a linearizable read of `key` at `url`, which needs a leader.
///
/// # Errors
/// When the process exits, or doesn't serve in time. The error includes the end of its log.
pub async fn wait_until_serving(node: &mut Node, url: &str, key: &str) -> anyhow::Result<()> {
    let client = RawClient::new(url)?;
    node.wait_until("it served a read", || read(&client, key)).await
}

async fn read(client: &RawClient, key: &str) -> anyhow::Result<()> {
    let request = pb::RangeRequest { key: key.to_owned().into(), ..Default::default() };
    let call = client.unary("/etcdserverpb.KV/Range", request.encode_to_vec().into());
    match tokio::time::timeout(READ_TIMEOUT, call).await.context("the read has no answer")? {
        Ok(_) => Ok(()),
        // Auth is enabled, and a client without a name can learn no more.
        Err(failure) if failure.message == errors::USER_EMPTY => Ok(()),
        Err(failure) => bail!("{failure:?}"),
    }
}

/// Builds the command for a single-member cluster that serves `data`.
pub(crate) fn command(kind: Kind, data: &Path, client: &str, peer: &str) -> anyhow::Result<Command> {
    let mut command = tailwater_testkit::command(program(kind)?);
    if kind == Kind::Tailwater {
        command.arg("serve");
    }
    command.args(["--name", "default", "--data-dir"]).arg(data);
    for (flag, url) in [
        ("listen-client-urls", client),
        ("advertise-client-urls", client),
        ("listen-peer-urls", peer),
        ("initial-advertise-peer-urls", peer),
    ] {
        command.arg(format!("--{flag}={url}"));
    }
    command.arg(format!("--initial-cluster=default={peer}"));
    Ok(command)
}

/// Finds the program for `kind`. See [`built`] and [`tool`].
///
/// # Errors
/// When the program isn't found. The message explains the fix.
pub fn program(kind: Kind) -> anyhow::Result<PathBuf> {
    match kind {
        Kind::Tailwater => built("tailwater"),
        Kind::Etcd => tool("etcd"),
    }
}

/// Returns the folder for temporary data whose syncs must reach a disk. Other data may be kept in memory.
pub(crate) fn disk_folder() -> PathBuf {
    std::env::var_os("DISK_TMPDIR").map_or_else(std::env::temp_dir, PathBuf::from)
}
