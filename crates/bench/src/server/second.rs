//! Starts a second member from a running one: as a learner, or from a snapshot.

use std::path::Path;

use anyhow::{Context as _, ensure};
use tailwater_api::etcdserverpb as pb;
use tempfile::TempDir;
use tokio::process::{Child, Command};

use super::{Place, Running, spawn};
use crate::load::connect;

/// A member that has been started, but may not serve yet.
pub(crate) struct Second {
    /// The member's client URL.
    pub(crate) endpoint: String,
    child: Child,
    _data: TempDir,
}

impl Second {
    /// Fails if the process has exited.
    pub(crate) fn check_running(&mut self) -> anyhow::Result<()> {
        ensure!(self.child.try_wait()?.is_none(), "the second member has exited");
        Ok(())
    }

    /// Kills the process. Its data is deleted when this value is dropped.
    pub(crate) async fn stop(&mut self) -> anyhow::Result<()> {
        Ok(self.child.kill().await?)
    }
}

impl Running {
    /// Adds a learner to this cluster of one member.
    pub(crate) async fn add_learner(&self) -> anyhow::Result<Second> {
        let (place, data) = self.next_place()?;
        let mut cluster = pb::cluster_client::ClusterClient::new(connect(&self.endpoint, 1).await?.remove(0));
        cluster.member_add(pb::MemberAddRequest { peer_ur_ls: vec![place.peer.clone()], is_learner: true }).await?;
        let group = format!("{},m1={}", self.start.group, place.peer);
        self.start_second(place, data, &group, "existing")
    }

    /// Restores a snapshot as a cluster of its own. `tool` is the program that has `snapshot restore`.
    pub(crate) async fn restore(&self, tool: &Path, snapshot: &Path) -> anyhow::Result<Second> {
        let (place, data) = self.next_place()?;
        let group = format!("m1={}", place.peer);
        let mut command = Command::new(tool);
        command.args(["snapshot", "restore"]).arg(snapshot).arg("--data-dir").arg(data.path().join("m1"));
        // Both servers must restore the whole history.
        command.arg("--bump-revision=0");
        command.args(["--name", "m1", "--initial-cluster", &group, "--initial-advertise-peer-urls", &place.peer]);
        run(&mut command).await?;
        self.start_second(place, data, &group, "new")
    }

    fn next_place(&self) -> anyhow::Result<(Place, TempDir)> {
        let program = &self.start.program;
        let peer = program.free_url()?;
        let place = Place { client: program.free_url()?, listens_for_peers: peer.clone(), peer };
        Ok((place, tempfile::tempdir_in(self.data.path())?))
    }

    fn start_second(&self, place: Place, data: TempDir, group: &str, state: &str) -> anyhow::Result<Second> {
        let arguments = [&self.start.arguments[..], &[format!("--initial-cluster-state={state}")]].concat();
        let child = spawn(&self.start.program, self.start.pin, &data.path().join("m1"), 1, &place, group, &arguments)?;
        Ok(Second { endpoint: place.client, child, _data: data })
    }
}

/// Runs a command to its end, and returns its output. Fails with its error output if it doesn't succeed.
pub(crate) async fn run(command: &mut Command) -> anyhow::Result<Vec<u8>> {
    let output = command.kill_on_drop(true).output().await.with_context(|| format!("starting {command:?}"))?;
    ensure!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(output.stdout)
}
