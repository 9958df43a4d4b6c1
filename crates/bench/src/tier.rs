//! Experiments that run members and fanouts as separate processes.
//!
//! With `--pin`, all members share CPU 0, while fanouts, watch clients and this process share CPU 1. Fanouts and watch
//! clients run at a lower priority than this process, because they represent other machines and must not delay the load
//! generator. Puts go to the leader at a fixed rate and are measured from their scheduled time. A separate column shows
//! how late they were actually sent. etcd has no fanouts, so its watchers are spread over the members.

pub(crate) mod archive;
pub(crate) mod bound;
pub(crate) mod cells;
pub(crate) mod clients;
pub(crate) mod cluster;
pub(crate) mod crowd;
pub(crate) mod deliveries;
pub(crate) mod features;
pub(crate) mod figures;
pub(crate) mod growth;
pub(crate) mod isolation;
pub(crate) mod lists;
pub(crate) mod memory;
pub(crate) mod mirror;
pub(crate) mod neighbours;
pub(crate) mod puts;
pub(crate) mod scale_out;
pub(crate) mod shapes;
pub(crate) mod topology;
mod users;

use std::path::PathBuf;

use clap::Args;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::server::Program;

/// Flags shared by all experiments.
#[derive(Args, Clone, Debug)]
pub(crate) struct Common {
    /// The tailwater binary.
    #[arg(long)]
    tailwater: Option<PathBuf>,
    /// The etcd binary.
    #[arg(long)]
    etcd: Option<PathBuf>,
    /// Number of members in each cluster.
    #[arg(long, default_value_t = 3)]
    members: usize,
    /// Number of fanouts that follow tailwater's members.
    #[arg(long, default_value_t = 2)]
    fanouts: usize,
    /// Directory for the members' data, which selects the disk to measure.
    #[arg(long)]
    data: Option<PathBuf>,
    /// Pin the members to CPU 0 and everything else to CPU 1 (needs taskset and nice).
    #[arg(long)]
    pin: bool,
}

impl Common {
    /// Returns the servers to compare, Tailwater first.
    fn programs(&self) -> anyhow::Result<Vec<Program>> {
        let ours = self.tailwater.clone().map(Program::tailwater);
        let theirs = self.etcd.clone().map(Program::etcd);
        let programs: Vec<Program> = ours.into_iter().chain(theirs).collect();
        anyhow::ensure!(!programs.is_empty(), "no server specified; pass --tailwater PATH, --etcd PATH or both");
        Ok(programs)
    }

    fn data(&self) -> PathBuf {
        self.data.clone().unwrap_or_else(std::env::temp_dir)
    }

    /// Pins this process to its CPU if `--pin` is set.
    fn begin(&self) -> anyhow::Result<()> {
        if self.pin {
            crate::server::pin_self()?;
        }
        Ok(())
    }
}

/// Raises the limit of open files as far as possible, for this process and those that it starts.
fn allow_open_files(needed: u64) -> anyhow::Result<()> {
    let maximum = getrlimit(Resource::Nofile).maximum;
    anyhow::ensure!(maximum.is_none_or(|it| it >= needed), "this load needs {needed} open files; raise `ulimit -Hn`");
    Ok(setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })?)
}
