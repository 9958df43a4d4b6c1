//! Tests the storage quota beside release 0.3.0, which counted a compressed store with the size of its files.

use tailwater_api::etcdserverpb::{self as pb, kv_client::KvClient, maintenance_client::MaintenanceClient};

use super::quotas::{assert_equal_hashes, fits};
use super::*;

async fn cluster_of(programs: &[Option<PathBuf>]) -> anyhow::Result<Cluster> {
    let mut setup = Setup::new(Kind::Tailwater, programs.len());
    setup.flags.push("--quota-backend-bytes=16MiB".to_owned());
    let mut cluster = Cluster::new(setup).await?;
    for (slot, program) in programs.iter().enumerate() {
        cluster.set_program(slot, program.clone());
        cluster.launch(slot)?;
    }
    for slot in 0..programs.len() {
        cluster.wait_until_serving(slot).await?;
    }
    Ok(cluster)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_that_grew_beyond_its_quota_gets_one_allowance() -> anyhow::Result<()> {
    let Some(released) = released("037f824") else { return Ok(()) };
    // This release compresses the first values, so 0.3.0 takes more. The upgrade then finds 24 MiB.
    let mut cluster = cluster_of(&[None]).await?;
    for next_program in [Some(released), None, None] {
        for _ in 0..12 {
            assert!(fits(&cluster, "key", 1 << 20).await?);
        }
        cluster.stop(0).await?;
        cluster.set_program(0, next_program);
        cluster.restart(0).await?;
    }
    let status = fetch_text(cluster.url(0), "/status", PATIENCE, &LinkConfig::default()).await?;
    assert!(status.contains("may exceed its quota") && status.contains("A new member may not get"), "{status}");
    for mib in 37..=49 {
        assert_eq!(fits(&cluster, "key", 1 << 20).await?, mib <= 48, "{mib} MiB");
    }
    cluster.finish();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_first_start_on_an_older_store_warns_however_small_it_is() -> anyhow::Result<()> {
    let Some(released) = released("037f824") else { return Ok(()) };
    for (program, warnings) in [(Some(released), 1), (None, 0)] {
        let mut cluster = cluster_of(&[program]).await?;
        assert!(fits(&cluster, "key", 1).await?);
        // This flushes the store, as a member soon does by itself.
        MaintenanceClient::new(cluster.channel(0)?).defragment(pb::DefragmentRequest {}).await?;
        cluster.stop(0).await?;
        cluster.set_program(0, None);
        cluster.restart(0).await?;
        assert_eq!(cluster.log(0).matches("Triple --quota-backend-bytes").count(), warnings);
        cluster.finish();
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_older_member_applies_the_txn_that_passes_the_alarm() -> anyhow::Result<()> {
    let Some(released) = released("037f824") else { return Ok(()) };
    let mut cluster = cluster_of(&[None, None, Some(released)]).await?;
    cluster.stop(2).await?;
    cluster.wait_for_leader(&[0, 1]).await?;
    cluster.restart(2).await?;
    while fits(&cluster, "key", 1 << 20).await? {}
    let put = pb::PutRequest { key: "compact_rev_key".into(), value: "1".into(), ..Default::default() };
    let success = vec![pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) }];
    let mut kv = KvClient::new(cluster.channel(0)?);
    let answer = kv.txn(pb::TxnRequest { success, ..Default::default() }).await?.into_inner();
    assert!(!fits(&cluster, "small", 1).await?);
    assert_equal_hashes(&cluster).await?;
    kv.compact(pb::CompactionRequest { revision: answer.header.context("a header")?.revision, physical: false })
        .await?;
    until("writes work again", async || fits(&cluster, "small", 1).await.expect("an answer")).await;
    cluster.finish();
    Ok(())
}
