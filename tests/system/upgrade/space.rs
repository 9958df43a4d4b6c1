//! Tests the storage quota on stores of release 0.3.0, which counted a compressed store with the size of its files.

use tailwater_api::etcdserverpb::{self as pb, maintenance_client::MaintenanceClient};

use super::fixture::Fixture;
use super::quotas::fits;
use super::*;

const QUOTA: &str = "--quota-backend-bytes=16MiB";
const WARNING: &str = "Triple --quota-backend-bytes";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_that_grew_beyond_its_quota_gets_one_allowance() -> anyhow::Result<()> {
    // The store has 24 MiB.
    let fixture = Fixture::unpack("0.3.0", "beyond-quota");
    let [mut member] = fixture.start(["large"], &[QUOTA]).await;
    for _ in 0..12 {
        assert!(fits(&member.url, "key", 1 << 20).await?);
    }
    member.process.stop().await?;
    member.restart().await;
    let status = fetch_text(&member.url, "/status", PATIENCE, &LinkConfig::default()).await?;
    assert!(status.contains("may exceed its quota") && status.contains("A new member may not get"), "{status}");
    for mib in 37..=49 {
        assert_eq!(fits(&member.url, "key", 1 << 20).await?, mib <= 48, "{mib} MiB");
    }
    Ok(())
}

#[tokio::test]
async fn the_first_start_on_an_older_store_warns_however_small_it_is() {
    let fixture = Fixture::unpack("0.3.0", "small");
    let [member] = fixture.start(["small"], &[QUOTA]).await;
    assert_eq!(member.process.log().matches(WARNING).count(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_of_this_release_gets_no_such_warning() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(Setup { flags: vec![QUOTA.to_owned()], ..Setup::new(Kind::Tailwater, 1) }).await?;
    assert!(fits(cluster.url(0), "key", 1).await?);
    // This flushes the store, as a member soon does by itself.
    MaintenanceClient::new(cluster.channel(0)?).defragment(pb::DefragmentRequest {}).await?;
    cluster.stop(0).await?;
    cluster.restart(0).await?;
    assert!(!cluster.log(0).contains(WARNING));
    cluster.finish();
    Ok(())
}
