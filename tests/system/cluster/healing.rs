//! Deletes the disk of one member after another under load. Each member must replace itself.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tailwater_api::etcdserverpb::{self as pb, cluster_client::ClusterClient, kv_client::KvClient};
use tailwater_testkit::{scaled, seed, time_limit};
use tailwater_tests::Kind;
use tailwater_tests::cluster::Cluster;
use tokio::task::JoinSet;
use tonic::transport::Channel;

use crate::cluster::membership::id;
use crate::cluster::run::{same_from, turn_alone};

/// The store is filled with values of this size that don't compress.
const VALUE_BYTES: usize = 4 << 10;
const LANES: usize = 32;
/// Each writer pauses this long between its writes.
const WRITERS: usize = 10;
const THINK: Duration = Duration::from_millis(15);
const HEALED_WITHIN: Duration = Duration::from_secs(60);
/// Writes may fail for this long after the leader has died.
const ELECTION: Duration = Duration::from_secs(4);
/// Tells the writers to end, in place of the slot that they avoid.
const END: usize = usize::MAX;

async fn put(channel: &Channel, key: String, value: Vec<u8>) -> anyhow::Result<i64> {
    let request = pb::PutRequest { key: key.into(), value: value.into(), ..Default::default() };
    Ok(KvClient::new(channel.clone()).put(request).await?.into_inner().header.context("a header")?.revision)
}

async fn fill(cluster: &mut Cluster, bytes: usize) -> anyhow::Result<()> {
    let (leader, mut lanes) = (cluster.leader().await?, JoinSet::new());
    let mut noise = vec![0; 4 << 20];
    rand::rng().fill(&mut noise[..]);
    let noise = Arc::new(noise);
    for lane in 0..LANES {
        let (channel, noise) = (cluster.channel(leader)?, noise.clone());
        lanes.spawn(async move {
            for number in (lane..bytes / VALUE_BYTES).step_by(LANES) {
                let value = noise[number * VALUE_BYTES % noise.len()..][..VALUE_BYTES].to_vec();
                put(&channel, format!("filled/{number:07}"), value).await?;
            }
            anyhow::Ok(())
        });
    }
    lanes.join_all().await.into_iter().collect()
}

/// What one writer has seen.
#[derive(Default)]
struct Written {
    keys: Vec<String>,
    /// When each failed write began and ended, and its error.
    failures: Vec<(Instant, Instant, String)>,
}

/// Writes new keys through the members that have their disks.
async fn write(writer: usize, channels: Vec<Channel>, avoided: Arc<AtomicUsize>) -> Written {
    let mut written = Written::default();
    for number in 0.. {
        let avoided = avoided.load(Ordering::SeqCst);
        if avoided == END {
            break;
        }
        let (key, begun) = (format!("acknowledged/{writer}/{number:07}"), Instant::now());
        match put(&channels[(avoided + 1 + writer % 2) % 3], key.clone(), vec![b'v'; 256]).await {
            Ok(_) => written.keys.push(key),
            Err(error) => written.failures.push((begun, Instant::now(), error.to_string())),
        }
        tokio::time::sleep(THINK).await;
    }
    written
}

/// Deletes a member's disk, and starts the member again. Returns the time until the cell has three voters again.
async fn lose(cluster: &mut Cluster, slot: usize) -> anyhow::Result<Duration> {
    let (old, lost) = (id(cluster, slot).await?, Instant::now());
    cluster.kill(slot)?;
    tokio::task::block_in_place(|| std::fs::remove_dir_all(cluster.data(slot)))?;
    cluster.launch(slot)?;
    let mut client = ClusterClient::new(cluster.channel((slot + 1) % 3)?);
    loop {
        let members = client.member_list(pb::MemberListRequest { linearizable: false }).await?.into_inner().members;
        ensure!(members.len() == 3, "the replacement takes one entry: {members:?}");
        if members.iter().all(|member| member.id != old && !member.is_learner) {
            return Ok(lost.elapsed());
        }
        ensure!(
            lost.elapsed() < time_limit(HEALED_WITHIN) && cluster.is_running(slot),
            "member {slot} isn't healed: {members:?}"
        );
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

async fn check_keys(cluster: &Cluster, keys: &[String]) -> anyhow::Result<()> {
    let (key, range_end) = ("acknowledged/".into(), "acknowledged0".into());
    let request = pb::RangeRequest { key, range_end, keys_only: true, ..Default::default() };
    for slot in 0..3 {
        let mut kv = KvClient::new(cluster.channel(slot)?).max_decoding_message_size(usize::MAX);
        let found = kv.range(request.clone()).await?.into_inner().kvs;
        let lost = keys.iter().find(|key| found.binary_search_by(|kv| kv.key[..].cmp(key.as_bytes())).is_err());
        ensure!(lost.is_none(), "member {slot} lacks {lost:?}");
    }
    let revision = put(&cluster.channel(0)?, "kv/last".into(), Vec::new()).await?;
    same_from(cluster, revision, revision).await.map(drop)
}

#[expect(clippy::print_stdout, reason = "the figures tell more than the pass")]
async fn rounds(cluster: &mut Cluster, random: &mut StdRng) -> anyhow::Result<()> {
    fill(cluster, scaled(2 << 20, 1 << 30)).await?;
    let (avoided, mut writers, mut elections) = (Arc::new(AtomicUsize::new(0)), JoinSet::new(), Vec::new());
    for writer in 0..WRITERS {
        let channels = (0..3).map(|slot| cluster.channel(slot)).collect::<anyhow::Result<_>>()?;
        writers.spawn(write(writer, channels, avoided.clone()));
    }
    for round in 0..scaled(2, 20) {
        let leader = cluster.leader().await?;
        let slot = if round == 0 { leader } else { random.random_range(0..3) };
        avoided.store(slot, Ordering::SeqCst);
        tokio::time::sleep(Duration::from_secs(1)).await;
        let led = cluster.leader().await? == slot;
        let died = Instant::now();
        let took = lose(cluster, slot).await?;
        // A slow machine may need longer for the election, but it is over once the member has been replaced.
        elections.extend(led.then(|| died..died + scaled(took.max(ELECTION), ELECTION)));
        println!("round {round}: member {slot}{} votes again after {took:.1?}", if led { ", the leader," } else { "" });
        cluster.wait_until_serving(slot).await?;
    }
    avoided.store(END, Ordering::SeqCst);
    let written = writers.join_all().await;
    let failures: Vec<_> = written.iter().flat_map(|written| &written.failures).collect();
    for (begun, ended, error) in &failures {
        let is_excused = elections.iter().any(|election| *ended >= election.start && *begun <= election.end);
        ensure!(is_excused, "a write failed outside of an election: {error}");
    }
    let keys: Vec<String> = written.iter().flat_map(|written| written.keys.clone()).collect();
    println!("{} writes; {} failed, all during the {} elections", keys.len(), failures.len(), elections.len());
    check_keys(cluster, &keys).await
}

/// Two rounds with 2 MiB. The full run has 20 rounds with 1 GiB.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn timed_a_member_that_loses_its_disk_replaces_itself() {
    let Some((_turn, mut setup)) = turn_alone("healing", 3).await else { return };
    if setup.kind == Kind::Etcd {
        // etcd needs an operator for this.
        return;
    }
    // The short run trims its log early, so that it copies the state too.
    setup.tailwater_flags = vec![format!("--raft-log-bytes={}", scaled(256 << 10, 64 << 20))];
    setup.flags = vec![format!("--quota-backend-bytes={}", 8_i64 << 30)];
    let (mut cluster, seed) = (Cluster::start(setup).await.expect("a cluster"), seed());
    if let Err(error) = rounds(&mut cluster, &mut StdRng::seed_from_u64(seed)).await {
        panic!("SEED={seed}: {error:?}");
    }
    cluster.finish();
}
