//! Checks that snapshots of the servers under test restore correctly into Tailwater and etcd.

use std::path::Path;
use std::process::Command;

use anyhow::Context;
use tailwater_testkit::tool;
use tailwater_tests::cluster::connect;
use tailwater_tests::{Kind, Options, Server, program};

use crate::odd::state::{self, State};

/// Saves a snapshot of the server at `url`, restores it into a new server, and compares the restored data with
/// `wanted`.
pub(crate) async fn check(url: &str, wanted: &State, compacted: i64, kind: Kind) -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    let file = directory.path().join("snapshot");
    run(tailwater_testkit::command(program(Kind::Tailwater)?)
        .args(["snapshot", "save", "--endpoints", url])
        .arg(&file))?;
    let prepare = |data: &Path, peer: &str| {
        let tool = if kind == Kind::Etcd { tool("etcdutl")? } else { program(Kind::Tailwater)? };
        let mut command = tailwater_testkit::command(tool);
        command.args(["snapshot", "restore", "--bump-revision=0", "--name=default", "--data-dir"]).arg(data).arg(&file);
        command.arg(format!("--initial-cluster=default={peer}")).arg(format!("--initial-advertise-peer-urls={peer}"));
        run(&mut command)
    };
    let copy = Server::start_on(kind, &Options::default(), prepare).await?;
    let (state, _) = state::read(connect(copy.url())?, compacted).await.context("the restored server")?;
    state.must_be(wanted, "the restored server")
}

fn run(command: &mut Command) -> anyhow::Result<()> {
    let output = command.output()?;
    let text = String::from_utf8_lossy(&output.stderr);
    anyhow::ensure!(output.status.success(), "{command:?} fails: {text}");
    Ok(())
}
