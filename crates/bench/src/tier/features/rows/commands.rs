//! Rows for the command line. They measure the command itself, beside etcdctl or etcdutl.

use tokio::process::Command;

use super::http::keys_in;
use super::{Row, row};
use crate::server::second;
use crate::tier::features::stopwatch::Stopwatch;
use crate::tier::features::store::{DATA, Shape, Store};

pub(super) fn rows() -> Vec<Row> {
    vec![
        online("get /data/00000000"),
        online("get --prefix /data/"),
        online("get --prefix /data/ --keys-only"),
        online("get --prefix /data/ -w json"),
        online("get --prefix /data/ -w fields"),
        online("member list"),
        online("endpoint status"),
        online("snapshot save saved.db"),
        on_snapshot("snapshot status"),
        on_snapshot("snapshot restore"),
        online("put /scratch/key value"),
        online("lease grant 3600"),
    ]
}

/// A row for a command that calls the server.
fn online(line: &'static str) -> Row {
    row(line, async move |store| Stopwatch::Commands.repeat(async || run(&mut client(store, line)).await).await)
}

/// A row for a command that reads a snapshot file.
fn on_snapshot(line: &'static str) -> Row {
    row(line, async move |store| {
        let folder = tempfile::tempdir()?;
        let file = folder.path().join("saved.db");
        run(client(store, "snapshot save").arg(&file)).await?;
        Stopwatch::Commands.repeat(async || run(command(store, "etcdutl", line).arg(&file)).await).await
    })
}

fn client(store: &Store, line: &str) -> Command {
    command(store, "etcdctl", &format!("{line} --endpoints={}", store.cluster.front()))
}

/// Builds a command of `tailwater`, or on etcd of its `tool`.
fn command(store: &Store, tool: &str, line: &str) -> Command {
    let server = &store.program.path;
    let mut command =
        Command::new(if store.shape == Shape::Etcd { server.with_file_name(tool) } else { server.clone() });
    // Both programs take flags from variables.
    command.env_clear().args(line.split(' '));
    command
}

/// Runs a command in an empty directory, and returns the number of keys that it prints.
async fn run(command: &mut Command) -> anyhow::Result<usize> {
    let folder = tempfile::tempdir()?;
    let output = second::run(command.current_dir(folder.path())).await?;
    Ok(keys_in(&output) + String::from_utf8_lossy(&output).matches(DATA).count())
}
