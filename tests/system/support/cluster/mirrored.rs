//! A cluster that mirrors an etcd, and the tools that restore and move it.

use std::path::{Path, PathBuf};
use std::process::Output;

use anyhow::ensure;
use tailwater_testkit::{async_command, tool};
use tokio::process::Command;

use super::{Cluster, Fanout, Setup};
use crate::{Kind, program};

/// An etcd, and three mirroring members with two fanouts in front of it.
#[derive(Debug)]
pub struct Mirrored {
    /// The mirror. Its fanouts have the slots [`Mirrored::FANOUTS`].
    pub cluster: Cluster,
    /// The source.
    pub etcd: Cluster,
}

impl Mirrored {
    /// The slots of the fanouts.
    pub const FANOUTS: [usize; 2] = [3, 4];

    /// Returns the etcd program that `$MIRROR` names. Suites that can run through a mirror do so if it is set.
    #[must_use]
    pub fn chosen_etcd() -> Option<PathBuf> {
        std::env::var_os("MIRROR").filter(|path| !path.is_empty()).map(PathBuf::from)
    }

    /// Prepares an etcd cluster without starting it. It runs [`Mirrored::chosen_etcd`], or else the reference.
    ///
    /// # Errors
    /// See [`Cluster::new`].
    pub async fn new_etcd(members: usize, flags: &[&str]) -> anyhow::Result<Cluster> {
        let etcd_flags = flags.iter().map(|&flag| flag.to_owned()).collect();
        let mut etcd = Cluster::new(Setup { etcd_flags, ..Setup::new(Kind::Etcd, members) }).await?;
        (0..members).for_each(|slot| etcd.set_program(slot, Self::chosen_etcd()));
        Ok(etcd)
    }

    /// Prepares the members and fanouts without starting them. Both get `flags`.
    ///
    /// # Errors
    /// See [`Cluster::new`].
    pub async fn new(etcd: Cluster, flags: &[&str]) -> anyhow::Result<Self> {
        let mut tailwater_flags: Vec<String> = flags.iter().map(|&flag| flag.to_owned()).collect();
        tailwater_flags.push(format!("--follow-etcd={}", etcd.urls().join(",")));
        let mut cluster = Cluster::new(Setup { tailwater_flags, ..Setup::new(Kind::Tailwater, 3) }).await?;
        for _ in Self::FANOUTS {
            cluster.add_fanout(Fanout::following(0..3).with(flags)).await?;
        }
        Ok(Self { cluster, etcd })
    }

    /// Starts whatever doesn't run, and waits until everything serves.
    ///
    /// # Errors
    /// See [`Cluster::heal`].
    pub async fn heal(&mut self) -> anyhow::Result<()> {
        self.etcd.heal().await?;
        self.cluster.heal().await
    }

    /// The client URLs of the fanouts.
    #[must_use]
    pub fn fanout_urls(&self) -> Vec<String> {
        Self::FANOUTS.map(|slot| self.cluster.url(slot).to_owned()).to_vec()
    }

    /// Returns `tailwater move` with these arguments, aimed at the fanouts.
    ///
    /// # Errors
    /// When the program is missing.
    pub fn move_command(&self, arguments: &[&str]) -> anyhow::Result<Command> {
        let mut command = async_command(program(Kind::Tailwater)?);
        command.arg("move").arg(format!("--endpoints={}", self.fanout_urls().join(","))).args(arguments);
        command.kill_on_drop(true);
        Ok(command)
    }

    /// Runs `tailwater move`, and returns what it printed.
    ///
    /// # Errors
    /// When the command fails. The error includes its output.
    pub async fn steer(&self, arguments: &[&str]) -> anyhow::Result<String> {
        printed(&self.move_command(arguments)?.output().await?)
    }

    /// Marks the test as passed; see [`Cluster::finish`].
    pub fn finish(self) {
        self.cluster.finish();
        self.etcd.finish();
    }
}

impl Cluster {
    /// Saves a snapshot of this cluster.
    ///
    /// # Errors
    /// When no node provides one.
    pub async fn save(&self, file: &Path) -> anyhow::Result<()> {
        let mut command = async_command(program(Kind::Tailwater)?);
        command.args(["snapshot", "save", &format!("--endpoints={}", self.urls().join(","))]).arg(file);
        printed(&command.output().await?).map(drop)
    }

    /// Stops this etcd, replaces its data with a snapshot by `etcdutl`, and starts it. `token` decides its cluster ID;
    /// `None` keeps that ID.
    ///
    /// # Errors
    /// When the restore or the start fails.
    pub async fn restore_etcd(&mut self, file: &Path, token: Option<&str>) -> anyhow::Result<()> {
        self.kill_all()?;
        for member in &self.members {
            if member.data.exists() {
                std::fs::remove_dir_all(&member.data)?;
            }
            let mut command = async_command(tool("etcdutl")?);
            command.args(["snapshot", "restore", "--name", &member.name, "--data-dir"]).arg(&member.data).arg(file);
            command.arg(format!("--initial-cluster={}", member.initial.0));
            command.arg(format!("--initial-advertise-peer-urls={}", member.proxy.url()));
            command.arg(format!("--initial-cluster-token={}", token.unwrap_or(super::TOKEN)));
            printed(&command.output().await?)?;
        }
        self.heal().await
    }
}

/// Returns what a command has printed on both outputs.
///
/// # Errors
/// When the command has failed. The error is its output.
pub fn printed(output: &Output) -> anyhow::Result<String> {
    let text = String::from_utf8_lossy(&[&output.stdout[..], &output.stderr].concat()).into_owned();
    ensure!(output.status.success(), "{text}");
    Ok(text)
}
