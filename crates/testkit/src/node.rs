//! A server process that a test starts, waits for, signals and restarts.

use std::path::PathBuf;
use std::process::{Command, ExitStatus};

use anyhow::{Context, anyhow, bail};

use crate::wait::pauses;
use crate::{PATIENCE, Process};

/// Number of lines of the log that a failure shows.
const LOG_LINES: usize = 40;

/// A server and its log. Dropping it kills the process, and prints the end of the log if the test is panicking. So
/// declare it before the directory that holds its files.
///
/// The harness that owns the node chooses its flags, and knows how to ask whether it serves.
#[derive(Debug)]
pub struct Node {
    /// `None` before the first start, and after [`Node::kill`] or [`Node::stop`].
    process: Option<Process>,
    command: Option<Command>,
    log: PathBuf,
    shows_log: Option<bool>,
}

impl Node {
    /// Returns a node that isn't started yet. Each start replaces the file `log`.
    pub fn new(log: impl Into<PathBuf>) -> Self {
        Self { process: None, command: None, log: log.into(), shows_log: None }
    }

    /// Combines [`Node::new`] and [`Node::start`].
    ///
    /// # Errors
    /// See [`Node::start`].
    pub fn started(command: Command, log: impl Into<PathBuf>) -> anyhow::Result<Self> {
        let mut node = Self::new(log);
        node.start(command)?;
        Ok(node)
    }

    /// Kills the process if there is one, and starts `command`. It doesn't wait for the server.
    ///
    /// # Errors
    /// When the log can't be created, or the program can't be started.
    pub fn start(&mut self, mut command: Command) -> anyhow::Result<()> {
        self.kill();
        self.process = Some(Process::logged(&mut command, &self.log)?);
        self.command = Some(command);
        Ok(())
    }

    /// Like [`Node::start`], with the command of the last start.
    ///
    /// # Errors
    /// Also when the node was never started.
    pub fn restart(&mut self) -> anyhow::Result<()> {
        let command = self.command.take().context("the node was never started")?;
        self.start(command)
    }

    /// Repeats `attempt` until it succeeds.
    ///
    /// # Errors
    /// When the process exits first, or after [`PATIENCE`]. The error includes the end of the log.
    pub async fn wait_until<F>(&mut self, what: &str, mut attempt: impl FnMut() -> F) -> anyhow::Result<()>
    where
        F: Future<Output = anyhow::Result<()>>,
    {
        let mut failure = anyhow!("no attempt has ended");
        for pause in pauses() {
            if let Some(status) = self.process_mut()?.exit_status() {
                bail!("the node ended with {status} before {what}\n{}", self.end_of_log());
            }
            match tokio::time::timeout(PATIENCE, attempt()).await {
                Ok(Ok(())) => return Ok(()),
                Ok(Err(error)) => failure = error,
                Err(_) => break,
            }
            tokio::time::sleep(pause).await;
        }
        bail!("timed out before {what}: {failure:#}\n{}", self.end_of_log())
    }

    /// Blocks until the log contains `text`.
    ///
    /// # Errors
    /// See [`Process::wait_for_log`].
    pub fn wait_for_log(&mut self, text: &str) -> anyhow::Result<()> {
        self.process_mut()?.wait_for_log(text)
    }

    /// Blocks until the process exits.
    ///
    /// # Errors
    /// See [`Process::wait_for_exit`].
    pub fn wait_for_exit(&mut self) -> anyhow::Result<ExitStatus> {
        self.process_mut()?.wait_for_exit()
    }

    /// Sends a signal to the process.
    ///
    /// # Errors
    /// See [`signal`](crate::signal).
    pub fn signal(&self, name: &str) -> anyhow::Result<()> {
        self.process()?.signal(name)
    }

    /// Sends SIGTERM, and waits until the process has exited.
    ///
    /// # Errors
    /// When the process isn't running, or has to be killed after [`PATIENCE`].
    pub async fn stop(&mut self) -> anyhow::Result<()> {
        self.signal("TERM")?;
        let mut process = self.process.take().expect("it has just been signalled");
        for pause in pauses() {
            if process.exit_status().is_some() {
                return Ok(());
            }
            tokio::time::sleep(pause).await;
        }
        bail!("the node did not end within {PATIENCE:?} of SIGTERM\n{}", self.end_of_log())
    }

    /// Sends SIGKILL if there is a process, and blocks until it has exited.
    pub fn kill(&mut self) {
        self.process = None;
    }

    /// Whether the process has been started and has not ended.
    pub fn is_running(&mut self) -> bool {
        self.process.as_mut().is_some_and(|process| process.exit_status().is_none())
    }

    /// Returns the exit status, unless the process still runs, or [`Node::kill`] or [`Node::stop`] ended it.
    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        self.process.as_mut()?.exit_status()
    }

    /// The process ID, from a start until [`Node::kill`] or [`Node::stop`].
    #[must_use]
    pub fn id(&self) -> Option<u32> {
        self.process.as_ref().map(|process| process.id())
    }

    /// Returns a field of `/proc/PID/status` in bytes, such as `VmRSS` or `VmHWM`.
    ///
    /// # Errors
    /// See [`Process::memory_bytes`].
    pub fn memory_bytes(&self, name: &str) -> anyhow::Result<u64> {
        self.process()?.memory_bytes(name)
    }

    /// Returns the log since the last start.
    #[must_use]
    pub fn log(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// Decides whether dropping the node prints the end of its log, for tests that fail by returning an error.
    pub fn show_log_on_drop(&mut self, shows: bool) {
        self.shows_log = Some(shows);
    }

    fn end_of_log(&self) -> String {
        let log = self.log();
        let lines: Vec<&str> = log.lines().collect();
        let end = lines[lines.len().saturating_sub(LOG_LINES)..].join("\n");
        format!("==== the end of {}\n{end}\n", self.log.display())
    }

    fn process(&self) -> anyhow::Result<&Process> {
        self.process.as_ref().context("the node does not run")
    }

    fn process_mut(&mut self) -> anyhow::Result<&mut Process> {
        self.process.as_mut().context("the node does not run")
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if let Some(command) = &self.command
            && self.shows_log.unwrap_or_else(std::thread::panicking)
        {
            eprintln!("==== started with {:?}\n{}", command.get_args().collect::<Vec<_>>(), self.end_of_log());
        }
    }
}

#[cfg(test)]
mod tests {
    use tempfile::NamedTempFile;

    use super::*;
    use crate::command;

    fn shell(script: &str, log: &NamedTempFile) -> anyhow::Result<Node> {
        let mut shell = command("sh");
        shell.args(["-c", script]);
        Node::started(shell, log.path())
    }

    #[tokio::test]
    async fn a_node_restarts_with_its_command_and_a_new_log() -> anyhow::Result<()> {
        let log = NamedTempFile::new()?;
        let mut node = shell("echo process $$ >&2; exec sleep 600", &log)?;
        node.wait_for_log("process")?;
        node.restart()?;
        node.wait_for_log("process")?;
        assert_eq!(node.log(), format!("process {}\n", node.id().context("it runs")?));
        node.stop().await?;
        assert!(!node.is_running() && node.exit_status().is_none() && node.signal("TERM").is_err());
        Ok(())
    }

    #[tokio::test]
    async fn a_wait_ends_with_the_log_when_the_node_exits() -> anyhow::Result<()> {
        let log = NamedTempFile::new()?;
        let mut node = shell("echo no disk >&2; exit 3", &log)?;
        let waited = node.wait_until("it serves", || async { Err(anyhow!("refused")) }).await;
        assert!(waited.is_err_and(|error| error.to_string().contains("no disk")));
        assert_eq!(node.exit_status().and_then(|status| status.code()), Some(3));
        Ok(())
    }
}
