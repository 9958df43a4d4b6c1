//! Injects and clears disk faults while members are running.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use anyhow::Context;
use tailwater_testkit::{command, tool};
use tempfile::TempDir;

use super::Cluster;
use crate::{Kind, preload};

/// EIO, the kernel's error for an unreadable sector.
const READ_ERROR: u32 = 5;
/// Maximum time for strace to attach to a process.
const ATTACHED_MAX: Duration = Duration::from_secs(10);

/// A disk fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sickness {
    /// Each sync takes this much longer.
    SlowSyncs(Duration),
    /// Syncs, reads and writes block until the fault is cleared. With etcd, only syncs block.
    Hangs,
    /// Reads fail. Not supported with etcd.
    CannotRead,
}

/// The disk of one member. A preloaded library injects the faults. That doesn't work for etcd, which bypasses the C
/// library, so strace delays its system calls instead.
#[derive(Debug)]
pub(super) struct SickDisk {
    kind: Kind,
    root: PathBuf,
    dir: TempDir,
    state: File,
    strace: Option<Child>,
}

impl SickDisk {
    /// Returns a healthy disk that covers the files under `root`.
    pub(super) fn new(kind: Kind, root: &Path) -> anyhow::Result<Self> {
        let dir = tempfile::Builder::new().prefix("tailwater-sick-disk-").tempdir()?;
        if kind == Kind::Tailwater {
            preload::compile("cluster/sick_disk.c", &library(&dir))?;
        }
        let state = File::create(dir.path().join("state"))?;
        let disk = Self { kind, root: root.to_owned(), dir, state, strace: None };
        disk.set([0; 3])?;
        Ok(disk)
    }

    /// Variables for the member's environment.
    pub(super) fn environment(&self) -> Vec<(&'static str, PathBuf)> {
        match self.kind {
            Kind::Tailwater => vec![
                ("LD_PRELOAD", library(&self.dir)),
                ("SICK_DISK_ROOT", self.root.clone()),
                ("SICK_DISK_STATE", self.dir.path().join("state")),
            ],
            Kind::Etcd => Vec::new(),
        }
    }

    /// Injects a disk fault into `process`.
    fn fall_sick(&mut self, process: u32, sickness: Sickness) -> anyhow::Result<()> {
        self.get_well()?;
        match (self.kind, sickness) {
            (Kind::Tailwater, Sickness::SlowSyncs(delay)) => self.set([u32::try_from(delay.as_millis())?, 0, 0]),
            (Kind::Tailwater, Sickness::Hangs) => self.set([0, 1, 0]),
            (Kind::Tailwater, Sickness::CannotRead) => self.set([0, 0, READ_ERROR]),
            (Kind::Etcd, Sickness::SlowSyncs(delay)) => self.delay_syncs(process, delay),
            (Kind::Etcd, Sickness::Hangs) => self.delay_syncs(process, Duration::from_secs(1000)),
            (Kind::Etcd, Sickness::CannotRead) => anyhow::bail!("nothing makes the reads of an etcd fail"),
        }
    }

    /// Clears the fault, which releases all blocked calls.
    pub(super) fn get_well(&mut self) -> anyhow::Result<()> {
        if let Some(mut strace) = self.strace.take() {
            // SIGTERM makes strace detach cleanly. It may already have exited along with the process.
            tailwater_testkit::signal(strace.id(), "TERM")?;
            strace.wait()?;
        }
        self.set([0; 3])
    }

    /// Writes the numbers that the library reads.
    fn set(&self, numbers: [u32; 3]) -> anyhow::Result<()> {
        Ok(self.state.write_all_at(&numbers.map(u32::to_ne_bytes).concat(), 0)?)
    }

    fn delay_syncs(&mut self, process: u32, delay: Duration) -> anyhow::Result<()> {
        let mut strace = command(tool("strace")?);
        strace.args(["-f", "-qq", "-o", "/dev/null", "-e", "trace=fsync,fdatasync", "-p", &process.to_string(), "-e"]);
        strace.arg(format!("inject=fsync,fdatasync:delay_enter={}", delay.as_micros()));
        self.strace = Some(strace.stdin(Stdio::null()).stderr(Stdio::null()).spawn()?);
        let begin = Instant::now();
        while !is_traced(process)? {
            anyhow::ensure!(begin.elapsed() < ATTACHED_MAX, "strace can't trace process {process}");
            std::thread::sleep(Duration::from_millis(5));
        }
        Ok(())
    }
}

impl Drop for SickDisk {
    fn drop(&mut self) {
        let well = self.get_well();
        debug_assert!(well.is_ok(), "a disk can get well: {well:?}");
    }
}

fn library(dir: &TempDir) -> PathBuf {
    dir.path().join("sick_disk.so")
}

fn is_traced(process: u32) -> anyhow::Result<bool> {
    let status = std::fs::read_to_string(format!("/proc/{process}/status"))?;
    let tracer = status.lines().find_map(|line| line.strip_prefix("TracerPid:")).context("no TracerPid in /proc")?;
    Ok(tracer.trim() != "0")
}

impl Cluster {
    /// Injects a disk fault into the running member in `slot`. [`Cluster::heal`] clears it. Requires
    /// [`super::Setup::sick_disks`].
    ///
    /// # Errors
    /// When the process isn't running, or the fault isn't supported for this member.
    pub fn make_sick(&mut self, slot: usize, sickness: Sickness) -> anyhow::Result<()> {
        let process = self.process(slot).context("the member does not run")?;
        let disk = self.members[slot].disk.as_mut().context("its disk can't get sick")?;
        disk.fall_sick(process, sickness)
    }

    /// Clears the disk fault of `slot`.
    ///
    /// # Errors
    /// When the fault can't be cleared.
    pub fn make_well(&mut self, slot: usize) -> anyhow::Result<()> {
        self.members[slot].disk.as_mut().map_or(Ok(()), SickDisk::get_well)
    }
}
