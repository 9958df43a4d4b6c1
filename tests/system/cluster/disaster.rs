//! Kills a cluster under load and deletes all its disks, again and again. Each time it starts from its archive in S3.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use futures_util::future::try_join_all;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tailwater_api::etcdserverpb::{self as pb, kv_client::KvClient};
use tailwater_testkit::{left_out, scaled, seed, time_limit, tool};
use tailwater_tests::cluster::{Cluster, Fanout};
use tailwater_tests::s3::{BUCKET, S3};
use tailwater_tests::{Kind, metric};
use tokio::task::JoinSet;
use tokio::time::{sleep, sleep_until};
use tonic::transport::Channel;

use crate::cluster::run::turn_alone;

const LAG: &str = "tailwater_archive_lag_seconds";
/// The most that may be lost while the store answers promptly.
const LOSS_MAX: Duration = Duration::from_secs(1);
/// Each writer has one write in flight.
const WRITERS: u32 = 250;
/// Every slot has a writer of the archive: three members and a fanout.
const SLOTS: usize = 4;
const PATIENCE: Duration = Duration::from_secs(300);

/// An acknowledged write.
struct Written {
    key: String,
    revision: i64,
    acknowledged: Instant,
}

fn value(key: &str) -> String {
    format!("{key:-<256}")
}

/// Writes new keys at this writer's share of the rate, until a write fails.
async fn write(channel: Channel, writer: u32, rate: u32) -> Vec<Written> {
    let (mut kv, begun, mut written) = (KvClient::new(channel), tokio::time::Instant::now(), Vec::new());
    for number in (writer..).step_by(WRITERS as usize) {
        sleep_until(begun + Duration::from_secs(1) * number / rate).await;
        let key = format!("load/{number:08}");
        let put = pb::PutRequest { key: key.clone().into(), value: value(&key).into(), ..Default::default() };
        let Ok(answer) = kv.put(put).await else { break };
        let revision = answer.into_inner().header.unwrap_or_default().revision;
        written.push(Written { key, revision, acknowledged: Instant::now() });
    }
    written
}

/// Starts all nodes, and waits until the fanout keeps the archive up to date.
async fn start(cluster: &mut Cluster) -> anyhow::Result<()> {
    let begun = Instant::now();
    (0..SLOTS).try_for_each(|slot| cluster.launch(slot))?;
    let fanout = cluster.url(SLOTS - 1).to_owned();
    let is_above = async |name, least| metric(&fanout, name).await.is_ok_and(|value| value > least);
    while !is_above("tailwater_archive_is_writing", 0.0).await || !is_above("tailwater_archive_revision", 0.0).await {
        ensure!(begun.elapsed() < PATIENCE && (0..SLOTS).all(|slot| cluster.is_running(slot)), "no archive is written");
        sleep(Duration::from_millis(200)).await;
    }
    for slot in 0..SLOTS {
        cluster.wait_until_serving(slot).await?;
    }
    Ok(())
}

/// Returns the last revision that the members say they have restored.
fn reported(cluster: &Cluster) -> anyhow::Result<i64> {
    let of_member = |slot| {
        let log = cluster.log(slot);
        let line = log.lines().find(|line| line.contains("restored the cluster from its archive"))?;
        serde_json::from_str::<serde_json::Value>(line).ok()?["last-revision"].as_i64()
    };
    let first = of_member(0).context("no revision is reported")?;
    ensure!(of_member(1) == Some(first) && of_member(2) == Some(first), "the members report different revisions");
    Ok(first)
}

/// Checks that the cluster has exactly the writes up to `last`, and one key of each round. Then deletes the load's keys.
async fn check_keys(cluster: &Cluster, written: &[Written], last: i64, round: usize) -> anyhow::Result<()> {
    let mut kv = KvClient::new(cluster.channel(round % 3)?).max_decoding_message_size(usize::MAX);
    let range = |key: &'static str, end: &'static str| pb::RangeRequest {
        key: key.into(),
        range_end: end.into(),
        ..Default::default()
    };
    let found = kv.range(range("load/", "load0")).await?.into_inner();
    let newest = written.iter().map(|it| it.revision).max().unwrap_or(0);
    ensure!(found.header.is_some_and(|header| header.revision > newest), "a revision is used twice");
    for Written { key, revision, .. } in written {
        let stored = found.kvs.binary_search_by(|kv| kv.key[..].cmp(key.as_bytes())).ok().map(|at| &found.kvs[at]);
        let is_same = stored.map(|kv| kv.mod_revision == *revision && kv.value == value(key));
        ensure!(is_same == (*revision <= last).then_some(true), "{key} of revision {revision} is {stored:?} at {last}");
    }
    let marks = kv.range(range("round/", "round0")).await?.into_inner().kvs.len();
    ensure!(marks == round + 1, "{marks} keys of earlier rounds are left");
    kv.delete_range(pb::DeleteRangeRequest { key: "load/".into(), range_end: "load0".into(), prev_kv: false }).await?;
    Ok(())
}

#[expect(clippy::print_stdout, reason = "the figures tell more than the pass")]
async fn round(cluster: &mut Cluster, s3: &S3, round: usize, random: &mut StdRng) -> anyhow::Result<()> {
    let (leader, is_faulty) = (cluster.leader().await?, round.is_multiple_of(2));
    let mark = pb::PutRequest { key: format!("round/{round}").into(), ..Default::default() };
    let marked = KvClient::new(cluster.channel(leader)?).put(mark).await?.into_inner().header.context("a header")?;
    let begun = Instant::now();
    while metric(cluster.url(SLOTS - 1), "tailwater_archive_revision").await? < marked.revision as f64 {
        ensure!(begun.elapsed() < PATIENCE, "the archive stands still");
        sleep(Duration::from_millis(100)).await;
    }
    s3.misbehave(is_faulty);
    let channels = (0..10).map(|_| cluster.channel(leader)).collect::<anyhow::Result<Vec<_>>>()?;
    let (mut writers, begun) = (JoinSet::new(), Instant::now());
    for (writer, channel) in (0..WRITERS).zip(channels.iter().cycle()) {
        writers.spawn(write(channel.clone(), writer, scaled(250, 5000)));
    }
    sleep(Duration::from_millis(random.random_range(4000..7000))).await;
    if round.is_multiple_of(4) {
        s3.set_down(true);
        sleep(Duration::from_millis(random.random_range(1000..4000))).await;
    }
    let asked = Instant::now();
    let lags = try_join_all((0..SLOTS).map(|slot| metric(cluster.url(slot), LAG))).await?;
    let (shown, killed) = (Duration::from_secs_f64(lags.into_iter().fold(f64::MAX, f64::min)), Instant::now());
    cluster.kill_all()?;
    (0..3).try_for_each(|slot| std::fs::remove_dir_all(cluster.data(slot)))?;
    let written: Vec<Written> = writers.join_all().await.into_iter().flatten().collect();

    s3.set_down(false);
    start(cluster).await?;
    s3.misbehave(false);
    let (last, took) = (reported(cluster)?, killed.elapsed());
    let missing: Vec<Instant> = written.iter().filter(|it| it.revision > last).map(|it| it.acknowledged).collect();
    let oldest = missing.iter().min().copied().unwrap_or(killed);
    let (rate, lost) = (written.len() as f64 / (killed - begun).as_secs_f64(), killed - oldest);
    println!(
        "round {round}, {} store: {rate:.0} writes/s; {} missing, of the last {lost:.2?}; lag shown {shown:.2?}, \
         {:.0?} before the kill; last revision {last}; archiving again after {took:.0?}",
        if is_faulty { "faulty" } else { "prompt" },
        missing.len(),
        killed - asked,
    );
    ensure!(asked - oldest <= shown, "more is missing than the lag had shown");
    ensure!(is_faulty || lost <= time_limit(LOSS_MAX), "more than {LOSS_MAX:?} is missing");
    check_keys(cluster, &written, last, round).await
}

/// One round at 250 writes a second. The full run has 20 rounds at 5,000, and the store misbehaves in every other one.
/// In every fourth, it also fails completely for the last seconds.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[expect(clippy::print_stdout, reason = "the figures tell more than the pass")]
async fn timed_a_cluster_that_loses_all_disks_starts_from_its_archive() {
    let Ok(moto) = tool("moto_server") else {
        return left_out("disaster", "no moto_server: see tests/install/s3/install.sh");
    };
    let Some((_turn, mut setup)) = turn_alone("disaster", 3).await else { return };
    if setup.kind == Kind::Etcd {
        return;
    }
    let (s3, key) = (S3::start(&moto).await.expect("an S3 server"), tempfile::NamedTempFile::new().expect("a file"));
    std::fs::write(&key, "5a".repeat(32)).expect("a key");
    let flags = [
        format!("--archive=s3://{BUCKET}/cluster"),
        format!("--archive-key-file={}", key.path().display()),
        format!("--unsafe-archive-heartbeat={}s", scaled(3, 10)),
    ];
    let of_members = ["--restore-from-archive", "--allow-unsafe=empty-cluster", "--log-format=json"].map(String::from);
    setup.tailwater_flags = [flags.as_slice(), &of_members].concat();
    let mut cluster = Cluster::new(setup).await.expect("a cluster");
    cluster.add_fanout(Fanout { flags: flags.into(), ..Fanout::following(0..3) }).await.expect("a fanout");
    (0..SLOTS).for_each(|slot| cluster.set_environment(slot, s3.environment()));
    start(&mut cluster).await.expect("the first start");
    let mut random = StdRng::seed_from_u64(seed());
    for number in 0..scaled(1, 20) {
        round(&mut cluster, &s3, number, &mut random).await.unwrap_or_else(|error| panic!("round {number}: {error:?}"));
    }
    println!("{:?}", s3.faults());
    cluster.finish();
}
