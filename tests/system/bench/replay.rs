//! Records a server's keys and changes, and replays them on the same server.

use std::process::Stdio;

use anyhow::{Context, ensure};
use tailwater_api::etcdserverpb as pb;
use tailwater_testkit::command;
use tailwater_tests::{Kind, Options, Server, program};
use tokio::io::{AsyncBufReadExt, BufReader};

use super::{figure, kinds, passes, report};

#[tokio::test]
async fn a_recording_replays_and_leaves_the_recorded_keys_alone() -> anyhow::Result<()> {
    for kind in kinds("a_recording_replays_and_leaves_the_recorded_keys_alone") {
        let server = Server::start(kind, &Options::default()).await?;
        let folder = tempfile::tempdir()?;
        let file = folder.path().join("history").display().to_string();
        // The first list needs two pages for these keys.
        let nodes = ["put", "--prefix=/registry/minions/", "--sequential", "--clients=20", "--total=600"];
        passes(server.url(), &nodes).await?;

        let mut recorder = tokio::process::Command::from(command(program(Kind::Tailwater)?))
            .args(["bench", "record", &file, "--total=30", "--seconds=120", "--json", "--endpoints", server.url()])
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()?;
        let mut said = BufReader::new(recorder.stderr.take().context("it is piped")?).lines();
        for expected in ["Secrets", "Saved 600 keys"] {
            let line = said.next_line().await?.unwrap_or_default();
            ensure!(line.contains(expected), "{kind:?}: {line}");
        }
        passes(server.url(), &["txn-put", "--prefix=/registry/pods/", "--total=30"]).await?;
        let output = recorder.wait_with_output().await?;
        ensure!(output.status.success() && report(&output)?["operations"] == 30, "{kind:?}: {output:?}");

        let channel = tonic::transport::Endpoint::from_shared(server.url().to_owned())?.connect().await?;
        let mut kv = pb::kv_client::KvClient::new(channel);
        let all = pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
        let before = kv.range(all.clone()).await?.into_inner().kvs;
        let replayed = passes(server.url(), &["replay", &file, "--copies=2"]).await?;
        ensure!(replayed["operations"] == 60 && replayed["violations"] == 0, "{kind:?}: {replayed}");
        ensure!(figure(&replayed, "events received")? == 180.0, "{kind:?}: {replayed}");
        ensure!(kv.range(all).await?.into_inner().kvs == before, "{kind:?}: the replay has changed or left keys");
    }
    Ok(())
}
