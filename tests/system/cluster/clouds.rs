//! Writing, retention and a disaster restore with an archive in Google's store and in Azure's.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use tailwater_api::etcdserverpb::{self as pb, kv_client::KvClient};
use tailwater_testkit::{async_command, eventually, left_out, seed, tool, until};
use tailwater_tests::azurite::{ACCOUNT, Azurite, KEY, SAS};
use tailwater_tests::cluster::Cluster;
use tailwater_tests::google::Google;
use tailwater_tests::s3::BUCKET;
use tailwater_tests::{Kind, metric, program};

use crate::cluster::run::turn;

/// Runs `tailwater archive check`. The error has its message.
async fn check(url: &str, variables: &[(&str, &str)]) -> anyhow::Result<()> {
    let mut command = async_command(program(Kind::Tailwater)?);
    let output = command.args(["archive", "check", "--archive", url]).envs(variables.iter().copied()).output().await?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&[output.stdout, output.stderr].concat()));
    Ok(())
}

/// `names` lists the store's objects without the program's help.
async fn write_expire_and_restore(
    scheme: &str,
    variables: &[(&str, &str)],
    names: impl AsyncFn() -> Vec<String>,
) -> anyhow::Result<()> {
    let turn = turn("clouds", 1).await.filter(|(_, setup)| setup.kind == Kind::Tailwater);
    let Some((_turn, mut setup)) = turn else { return Ok(()) };
    let url = format!("{scheme}://{BUCKET}/cluster");
    let flags = [
        "--archive",
        &url,
        "--allow-unsafe=plain-archive,empty-cluster",
        "--archive-retention-bytes=200000",
        "--unsafe-archive-heartbeat=1s",
        "--restore-from-archive",
    ];
    setup.tailwater_flags = flags.map(String::from).into();
    let mut cluster = Cluster::new(setup).await?;
    cluster.set_environment(0, variables.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect());
    cluster.restart(0).await?;

    let (mut kv, mut random) = (KvClient::new(cluster.channel(0)?), StdRng::seed_from_u64(seed()));
    kv.put(pb::PutRequest { key: "early".into(), value: "stays".into(), ..Default::default() }).await?;
    let first_in = async |folder: &str| {
        eventually(folder, async || names().await.into_iter().find(|it| it.contains(folder))).await
    };
    let oldest = [first_in("/segments/").await, first_in("/parts/").await];
    until("the oldest objects are deleted", async || {
        let mut value = vec![0; 20_000];
        random.fill_bytes(&mut value);
        kv.put(pb::PutRequest { key: "busy".into(), value: value.into(), ..Default::default() }).await.expect("a put");
        tokio::time::sleep(Duration::from_millis(100)).await;
        !names().await.iter().any(|name| oldest.contains(name))
    })
    .await;
    let before = archived_keys(&cluster).await?;

    cluster.kill_all()?;
    std::fs::remove_dir_all(cluster.data(0))?;
    check(&url, variables).await?;
    let mistyped = format!("{scheme}://mistyped/cluster");
    let (restarted, missing) = tokio::join!(cluster.restart(0), check(&mistyped, variables));
    restarted?;
    ensure!(missing.as_ref().is_err_and(|error| error.to_string().contains("create the bucket")), "{missing:?}");
    ensure!(archived_keys(&cluster).await? == before, "other keys are restored");
    cluster.finish();
    Ok(())
}

/// Returns all keys, once the archive has their revision.
async fn archived_keys(cluster: &Cluster) -> anyhow::Result<Vec<tailwater_api::mvccpb::KeyValue>> {
    let all = pb::RangeRequest { key: "a".into(), range_end: "z".into(), ..Default::default() };
    let found = KvClient::new(cluster.channel(0)?).range(all).await?.into_inner();
    let revision = found.header.context("a header")?.revision as f64;
    let archived = async || metric(cluster.url(0), "tailwater_archive_revision").await.is_ok_and(|it| it >= revision);
    until("the revision is archived", archived).await;
    Ok(found.kvs)
}

/// The token comes from the mock, as it would from GKE's workload identity.
#[tokio::test]
async fn an_archive_works_in_a_mock_of_googles_store() {
    let (google, home) = (Google::start().await.expect("a server"), tempfile::tempdir().expect("a directory"));
    let address = google.address.to_string();
    let variables = [
        ("TAILWATER_ARCHIVE_CREDENTIALS", "instance"),
        ("TAILWATER_ARCHIVE_ENDPOINT", &format!("http://{address}")),
        // These two replace both addresses of the metadata service.
        ("GCE_METADATA_HOST", &address),
        ("GCE_METADATA_IP", &address),
        // The developer's own credentials must not be used.
        ("HOME", &home.path().to_string_lossy()),
        ("GOOGLE_APPLICATION_CREDENTIALS", ""),
        ("GOOGLE_SERVICE_ACCOUNT_KEY", ""),
        ("GOOGLE_BEARER_TOKEN", ""),
    ];
    Box::pin(write_expire_and_restore("gs", &variables, async || google.names())).await.expect("an archive");
}

#[tokio::test]
async fn an_archive_works_in_azurite() {
    let Ok(program) = tool("azurite-blob") else {
        return left_out("clouds", "no azurite-blob: see docs/internals/testing.md");
    };
    let azurite = Azurite::start(&program).await.expect("a server");
    let (endpoint, names) = (azurite.url(), async || azurite.names().await.expect("a listing"));
    let mut variables =
        [("AZURE_STORAGE_KEY", KEY), ("AZURE_STORAGE_ACCOUNT", ACCOUNT), ("TAILWATER_ARCHIVE_ENDPOINT", &endpoint)];
    Box::pin(write_expire_and_restore("az", &variables, names)).await.expect("an archive");
    // Azurite answers 500 to a batch of deletes with an account SAS, so the SAS only reads.
    variables[0] = ("AZURE_STORAGE_SAS_TOKEN", SAS);
    check(&format!("az://{BUCKET}/cluster"), &variables).await.expect("read with a SAS");
}
