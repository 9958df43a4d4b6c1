//! Opens a cell with a full quota from release 0.2.0, whose verdicts differ from those of format level 9.

use tailwater_api::etcdserverpb::{self as pb, kv_client::KvClient, maintenance_client::MaintenanceClient};
use tailwater_tests::cluster::connect;

use super::fixture::{Fixture, Member, assert_contents};
use super::*;

/// Returns whether the quota allows a put. It is repeated after any other error.
pub(super) async fn fits(url: &str, key: &str, value_bytes: usize) -> anyhow::Result<bool> {
    let put = pb::PutRequest { key: key.to_owned().into(), value: vec![0; value_bytes].into(), ..Default::default() };
    let begin = Instant::now();
    loop {
        match KvClient::new(connect(url)?).put(put.clone()).await {
            Ok(_) => return Ok(true),
            Err(status) if status.message().ends_with("database space exceeded") => return Ok(false),
            Err(status) => anyhow::ensure!(begin.elapsed() < PATIENCE, "{status}"),
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

async fn assert_equal_hashes(members: &[Member; 3]) -> anyhow::Result<()> {
    let mut hashes = Vec::new();
    for member in members {
        // A linearizable read makes the member apply all writes first.
        let read = pb::RangeRequest { key: "/full/lease".into(), ..Default::default() };
        let channel = connect(&member.url)?;
        until("the member reads", async || KvClient::new(channel.clone()).range(read.clone()).await.is_ok()).await;
        let answer = MaintenanceClient::new(channel).hash_kv(pb::HashKvRequest::default()).await?.into_inner();
        hashes.push((answer.header.map(|header| header.revision), answer.hash));
    }
    assert_eq!(hashes, [hashes[0]; 3]);
    Ok(())
}

/// One member has stored its state. The others replay their logs, with puts that level 9 would refuse.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_agree_on_an_older_full_quota_and_then_get_ceilings() -> anyhow::Result<()> {
    let fixture = Fixture::unpack("0.2.0", "full-quota");
    let members = fixture.start(["q1", "q2", "q3"], &[]).await;
    for member in &members {
        assert_contents(&member.url, "", &fixture.facts["contents"]).await;
        wait_for_level(&member.url, 9).await;
    }
    assert_equal_hashes(&members).await?;
    let url = &members[0].url;
    assert!(!fits(url, "/full/log", 3300).await? && !fits(url, "/full/new", 1).await?);
    assert!(fits(url, "/full/lease", 498).await? && fits(url, "/full/lease", 500).await?);
    assert_equal_hashes(&members).await
}
