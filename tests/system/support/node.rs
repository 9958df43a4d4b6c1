//! A single server whose data directory survives restarts.

use std::path::{Path, PathBuf};

use tailwater_testkit::{READY, free_url, until};
use tempfile::TempDir;

use crate::Kind;
use crate::process::{command, disk_folder};

/// A server that can be killed and restarted with the same data and ports.
pub struct Node {
    /// Declared first, so that the server is killed before its directory is removed.
    process: tailwater_testkit::Node,
    dir: TempDir,
    client: String,
    peer: String,
    arguments: Vec<String>,
}

impl Node {
    /// Creates the node without starting it.
    pub fn new() -> anyhow::Result<Self> {
        let dir = tempfile::Builder::new().prefix("tailwater-crash-").tempdir_in(disk_folder())?;
        std::fs::create_dir(dir.path().join("root"))?;
        let process = tailwater_testkit::Node::new(dir.path().join("log"));
        Ok(Self { process, dir, client: free_url(), peer: free_url(), arguments: Vec::new() })
    }

    /// Adds arguments of `tailwater serve`.
    #[must_use]
    pub fn with(mut self, arguments: &[&str]) -> Self {
        self.arguments.extend(arguments.iter().map(|&argument| argument.to_owned()));
        self
    }

    /// Returns a field of `/proc/PID/status` in bytes, such as `VmRSS` or `VmHWM`.
    ///
    /// # Errors
    /// When the server isn't running.
    pub fn memory_bytes(&self, name: &str) -> anyhow::Result<u64> {
        self.process.memory_bytes(name)
    }

    /// The directory that holds the data directory and nothing else.
    pub fn root(&self) -> PathBuf {
        self.dir.path().join("root")
    }

    /// The data directory.
    pub fn data(&self) -> PathBuf {
        self.root().join("data")
    }

    /// Returns the server's log since its last start.
    pub fn log(&self) -> String {
        self.process.log()
    }

    /// The client URL.
    pub fn endpoint(&self) -> &str {
        &self.client
    }

    /// Starts the server and waits until it is ready. A member says so only after it has committed an entry.
    pub async fn start(&mut self, environment: Vec<(String, String)>) -> anyhow::Result<()> {
        anyhow::ensure!(self.try_start(environment).await?, "the server ended at its start:\n{}", self.log());
        Ok(())
    }

    /// Like [`Node::start`], but returns `false` if the server refuses to start.
    pub async fn try_start(&mut self, environment: Vec<(String, String)>) -> anyhow::Result<bool> {
        let mut command = command(Kind::Tailwater, &self.data(), &self.client, &self.peer)?;
        command.args(&self.arguments).envs(environment);
        let process = &mut self.process;
        process.start(command)?;
        until("the server starts or exits", async || !process.is_running() || process.log().contains(READY)).await;
        Ok(process.log().contains(READY))
    }

    /// Sends SIGKILL and waits for the server to exit.
    pub fn kill(&mut self) -> anyhow::Result<()> {
        self.process.kill();
        Ok(())
    }

    /// Sends SIGTERM and waits for the server to exit.
    pub fn terminate(&mut self) -> anyhow::Result<()> {
        if self.process.is_running() {
            self.process.signal("TERM")?;
            self.process.wait_for_exit()?;
        }
        Ok(())
    }
}

/// Copies a directory tree.
pub fn copy_tree(from: &Path, to: &Path) -> anyhow::Result<()> {
    std::fs::create_dir_all(to)?;
    for entry in std::fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_tree(&entry.path(), &target)?;
        } else {
            std::fs::copy(entry.path(), &target)?;
        }
    }
    Ok(())
}
