//! Upgrades a cell with full quotas from the third release, whose verdicts differ from those of format level 9.

use tailwater_api::etcdserverpb::{self as pb, kv_client::KvClient, maintenance_client::MaintenanceClient};
use tailwater_tests::program;

use super::*;

fn set_quota(cluster: &Cluster, slot: usize, prefix: &str) -> anyhow::Result<()> {
    let mut command = tailwater_testkit::command(program(Kind::Tailwater)?);
    command.args(["quota", "set", "--prefix", prefix, "--bytes=1000", "--keys=2", "--history-bytes=1000"]);
    let output = command.args(["--endpoints", cluster.url(slot)]).output()?;
    anyhow::ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

/// Returns whether the quota allows a put. It is repeated after any other error.
pub(super) async fn fits(cluster: &Cluster, key: &str, value_bytes: usize) -> anyhow::Result<bool> {
    let put = pb::PutRequest { key: key.to_owned().into(), value: vec![0; value_bytes].into(), ..Default::default() };
    let begin = Instant::now();
    loop {
        match KvClient::new(cluster.channel(0)?).put(put.clone()).await {
            Ok(_) => return Ok(true),
            Err(status) if status.message().ends_with("database space exceeded") => return Ok(false),
            Err(status) => anyhow::ensure!(begin.elapsed() < PATIENCE, "{status}"),
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

pub(super) async fn assert_equal_hashes(cluster: &Cluster) -> anyhow::Result<()> {
    let mut hashes = Vec::new();
    for slot in 0..3 {
        // A linearizable read makes the member apply all writes first.
        let read = pb::RangeRequest { key: "/full/lease".into(), ..Default::default() };
        let channel = cluster.channel(slot)?;
        until("the member reads", async || KvClient::new(channel.clone()).range(read.clone()).await.is_ok()).await;
        let answer = MaintenanceClient::new(channel).hash_kv(pb::HashKvRequest::default()).await?.into_inner();
        hashes.push((answer.header.map(|header| header.revision), answer.hash));
    }
    assert_eq!(hashes, [hashes[0]; 3]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_agree_on_full_quotas_during_an_upgrade_and_then_get_ceilings() -> anyhow::Result<()> {
    let Some(released) = released("339571e") else { return Ok(()) };
    let mut cluster = Cluster::new(Setup::new(Kind::Tailwater, 3)).await?;
    for slot in 0..3 {
        cluster.set_program(slot, Some(released.clone()));
        cluster.launch(slot)?;
    }
    for slot in 0..3 {
        cluster.wait_until_serving(slot).await?;
    }
    set_quota(&cluster, 0, "/full/")?;
    assert!(fits(&cluster, "/full/lease", 500).await?);
    for bytes in (0..=3000).step_by(60) {
        assert!(fits(&cluster, "/full/log", bytes).await?);
    }
    for slot in 0..3 {
        // Level 9 would refuse the first put.
        assert!(fits(&cluster, "/full/log", 3060 + 60 * slot).await? && !fits(&cluster, "/full/new", 1).await?);
        assert_equal_hashes(&cluster).await?;
        if slot == 2 {
            // Quotas can still be set, also at an upgraded leader.
            cluster.stop(slot).await?;
            cluster.wait_for_leader(&[0, 1]).await?;
            cluster.restart(slot).await?;
            set_quota(&cluster, 0, "/other/")?;
            assert!(fits(&cluster, "/full/log", 3240).await?);
            assert_equal_hashes(&cluster).await?;
        }
        assert_eq!(level(&cluster, 0).await?, 7);
        cluster.stop(slot).await?;
        cluster.set_program(slot, None);
        cluster.restart(slot).await?;
    }
    wait_for_level(&cluster, 9).await;
    assert!(!fits(&cluster, "/full/log", 3300).await?);
    assert!(fits(&cluster, "/full/lease", 498).await? && fits(&cluster, "/full/lease", 500).await?);
    assert_equal_hashes(&cluster).await?;
    cluster.finish();
    Ok(())
}
