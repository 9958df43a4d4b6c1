//! A child process that doesn't outlive its test.

use std::fs::File;
use std::ops::{Deref, DerefMut};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};

use anyhow::{Context, bail, ensure};
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};

use crate::PATIENCE;
use crate::wait::poll;

/// What Tailwater and etcd log once they serve clients.
pub const READY: &str = "ready to serve client requests";

/// A [`Child`] that is killed when it is dropped.
#[derive(Debug)]
pub struct Process {
    child: Child,
    log: Option<PathBuf>,
}

impl Process {
    /// Starts `command` unchanged.
    ///
    /// # Errors
    /// When the program can't be started.
    pub fn spawn(command: &mut Command) -> anyhow::Result<Self> {
        Ok(Self { child: command.spawn().with_context(|| format!("starting {command:?}"))?, log: None })
    }

    /// Starts `command` without input, and writes its standard error to the new file `log`.
    ///
    /// # Errors
    /// When the file can't be created, or the program can't be started.
    pub fn logged(command: &mut Command, log: &Path) -> anyhow::Result<Self> {
        let mut process = Self::spawn(command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(File::create(log)?))?;
        process.log = Some(log.to_owned());
        Ok(process)
    }

    /// Returns the log so far. It is empty unless [`Process::logged`] started the process.
    #[must_use]
    pub fn log(&self) -> String {
        self.log.as_ref().and_then(|log| std::fs::read_to_string(log).ok()).unwrap_or_default()
    }

    /// Blocks until the log contains `text`.
    ///
    /// # Errors
    /// When the process exits without logging it, or after [`PATIENCE`]. The error includes the log.
    pub fn wait_for_log(&mut self, text: &str) -> anyhow::Result<()> {
        poll(|| (self.exit_status().is_some() || self.log().contains(text)).then_some(()));
        let status = self.exit_status();
        let log = self.log();
        ensure!(log.contains(text), "the process (exit status {status:?}) did not log {text:?}:\n{log}");
        Ok(())
    }

    /// Returns `None` while the process runs.
    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().expect("the process is a child of this one")
    }

    /// Blocks until the process exits by itself.
    ///
    /// # Errors
    /// After [`PATIENCE`].
    pub fn wait_for_exit(&mut self) -> anyhow::Result<ExitStatus> {
        poll(|| self.exit_status())
            .with_context(|| format!("the process is still running after {PATIENCE:?}:\n{}", self.log()))
    }

    /// Sends a signal to the process.
    ///
    /// # Errors
    /// See [`signal`].
    pub fn signal(&self, name: &str) -> anyhow::Result<()> {
        signal(self.id(), name)
    }

    /// Returns a field of `/proc/PID/status` in bytes, such as `VmRSS` or `VmHWM`.
    ///
    /// # Errors
    /// When the process is gone, or has no such field.
    pub fn memory_bytes(&self, name: &str) -> anyhow::Result<u64> {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.id()))?;
        let field = status.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')?.strip_suffix("kB"));
        Ok(field.with_context(|| format!("no {name} in /proc"))?.trim().parse::<u64>()? * 1024)
    }
}

impl Deref for Process {
    type Target = Child;

    fn deref(&self) -> &Child {
        &self.child
    }
}

impl DerefMut for Process {
    fn deref_mut(&mut self) -> &mut Child {
        &mut self.child
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // Both calls fail only if the process has already exited.
        drop(self.child.kill());
        drop(self.child.wait());
    }
}

/// Sends a signal to a child of this process. The signal is named as for kill(1), such as `TERM`.
///
/// # Errors
/// When the name is unknown, or the child's exit status has been collected.
pub fn signal(child: u32, name: &str) -> anyhow::Result<()> {
    let signal = match name {
        "CONT" => Signal::CONT,
        "HUP" => Signal::HUP,
        "INT" => Signal::INT,
        "KILL" => Signal::KILL,
        "STOP" => Signal::STOP,
        "TERM" => Signal::TERM,
        _ => bail!("the testkit doesn't know SIG{name}"),
    };
    let id = Pid::from_raw(child.try_into()?).context("no process has the ID 0")?;
    // The ID of a collected child may belong to another process by now. This call fails unless it is still ours.
    waitid(WaitId::Pid(id), WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT)
        .and_then(|_| kill_process(id, signal))
        .with_context(|| format!("can't signal process {child} with SIG{name}"))
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt as _;

    use super::*;
    use crate::command;

    #[test]
    fn a_signal_reaches_a_child_until_it_is_collected() -> anyhow::Result<()> {
        let mut process = Process::spawn(command("sleep").arg("600"))?;
        assert!(process.signal("NONE").is_err());
        process.signal("TERM")?;
        assert_eq!(process.wait_for_exit()?.signal(), Some(Signal::TERM.as_raw()));
        assert!(process.signal("CONT").is_err());
        Ok(())
    }

    #[test]
    fn the_log_of_a_process_that_exits_is_searched_and_shown() -> anyhow::Result<()> {
        let log = tempfile::NamedTempFile::new()?;
        let mut process = Process::logged(command("sh").args(["-c", "echo no disk >&2; exit 3"]), log.path())?;
        assert!(process.wait_for_log(READY).is_err_and(|error| error.to_string().contains("no disk")));
        assert_eq!(process.wait_for_exit()?.code(), Some(3));
        process.wait_for_log("no disk")
    }

    #[test]
    fn a_dropped_process_is_gone() -> anyhow::Result<()> {
        let process = Process::spawn(command("sleep").arg("600"))?;
        let entry = PathBuf::from(format!("/proc/{}", process.id()));
        assert!(entry.exists());
        drop(process);
        assert!(!entry.exists());
        Ok(())
    }
}
