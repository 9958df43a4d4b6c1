//! Measures and prints how long clients of healthy members wait when the leader's disk hangs, for Tailwater and etcd.

use std::time::{Duration, Instant};

use tailwater_testkit::{left_out, scaled, time_limit, until};
use tailwater_tests::cluster::{Cluster, Setup, Sickness};
use tailwater_tests::{Kind, program};
use tokio::task::JoinSet;
use tonic::transport::Channel;

use crate::cluster::history::Action;
use crate::cluster::run::turn_alone;
use crate::cluster::sick_disk::with_sick_disks;
use crate::cluster::workload::ask;

/// Number of writers per healthy member. There are equally many readers.
const CLIENTS: usize = 5;
/// How long calls are made before the disk hangs.
const BEFORE: Duration = Duration::from_millis(500);
/// How long clients keep starting calls while the disk hangs, in the short and the full run.
const HANGS: (Duration, Duration) = (Duration::from_secs(5), Duration::from_secs(10));
/// Timeout for a call.
const CALL_MAX: Duration = Duration::from_secs(20);
/// Pause between two calls of a client.
const REST: Duration = Duration::from_millis(10);

/// One call of a client.
struct Call {
    is_write: bool,
    begin: Instant,
    end: Instant,
    succeeded: bool,
}

/// The longest waits while a disk hung.
#[derive(Clone, Copy, Debug, Default)]
struct Waits {
    /// The longest gap between two acknowledged writes, across all clients.
    without_write: Duration,
    /// The longest single write and read, whether or not they succeeded.
    write: Duration,
    read: Duration,
}

/// Calls through one member until `end`.
async fn client(channel: Channel, key: String, is_write: bool, end: Instant) -> Vec<Call> {
    let (mut calls, keys) = (Vec::new(), [key]);
    while Instant::now() < end {
        let action = if is_write {
            Action::Put { value: calls.len().to_string() }
        } else {
            Action::Read { serializable: false }
        };
        let begin = Instant::now();
        let answer = tokio::time::timeout(CALL_MAX, ask(channel.clone(), &action, &keys)).await;
        let succeeded = matches!(answer, Ok(Ok(_)));
        calls.push(Call { is_write, begin, end: Instant::now(), succeeded });
        tokio::time::sleep(REST).await;
    }
    calls
}

/// Returns the longest waits in `calls` between `begin` and `end`.
fn longest(calls: &[Call], begin: Instant, end: Instant) -> Waits {
    let longest = |is_write: bool| {
        let calls = calls.iter().filter(|call| call.is_write == is_write && call.end > begin);
        calls.map(|call| call.end - call.begin).max().unwrap_or_default()
    };
    let written = calls.iter().filter(|call| call.is_write && call.succeeded).map(|call| call.end);
    let mut moments: Vec<Instant> = written.filter(|at| (begin..end).contains(at)).chain([begin, end]).collect();
    moments.sort_unstable();
    let without_write = moments.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or_default();
    Waits { without_write, write: longest(true), read: longest(false) }
}

/// Hangs the leader's disk for a while and measures the waits.
async fn round(cluster: &mut Cluster) -> anyhow::Result<Waits> {
    let leader = cluster.leader().await?;
    let mut clients = JoinSet::new();
    let sick_at = Instant::now() + BEFORE;
    let end = sick_at + scaled(HANGS.0, HANGS.1);
    for slot in cluster.others(leader) {
        for index in 0..2 * CLIENTS {
            let key = format!("waits/{slot}/{}", index / 2);
            clients.spawn(client(cluster.channel(slot)?, key, index % 2 == 0, end));
        }
    }
    tokio::time::sleep_until(sick_at.into()).await;
    let begin = Instant::now();
    cluster.make_sick(leader, Sickness::Hangs)?;
    let mut calls = Vec::new();
    while let Some(done) = clients.join_next().await {
        calls.extend(done?);
    }
    if cluster.kind() == Kind::Tailwater {
        let healthy = cluster.channel((leader + 1) % cluster.size())?;
        let (put, keys) = (Action::Put { value: String::new() }, ["waits/last".to_owned()]);
        until("a write succeeds while the disk hangs", async || ask(healthy.clone(), &put, &keys).await.is_ok()).await;
    }
    cluster.heal().await?;
    Ok(longest(&calls, begin, end))
}

async fn measure(setup: Setup) -> anyhow::Result<()> {
    let kind = setup.kind;
    let mut cluster = Cluster::start(setup).await?;
    let mut rounds = Vec::new();
    for _ in 0..scaled(2, 10) {
        rounds.push(round(&mut cluster).await?);
    }
    cluster.finish();
    let sorted = |wait: fn(&Waits) -> Duration| {
        let mut waits: Vec<Duration> = rounds.iter().map(wait).collect();
        waits.sort_unstable();
        waits
    };
    let without_write = sorted(|waits| waits.without_write);
    let (write, read) = (sorted(|waits| waits.write), sorted(|waits| waits.read));
    report(&format!(
        "{kind:?}, clients of healthy members while the leader's disk hangs: longest time without an acknowledged write \
         {without_write:.2?}, longest write {write:.2?}, longest linearizable read {read:.2?}"
    ));
    // In the best round, writes must resume while the clients still call. etcd is only measured.
    let resumed = without_write[0] < time_limit(HANGS.1 - BEFORE);
    anyhow::ensure!(resumed || kind == Kind::Etcd, "no write for {without_write:.2?}");
    Ok(())
}

#[expect(clippy::print_stdout, reason = "it is a measurement")]
fn report(line: &str) {
    println!("{line}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn timed_a_hung_leader_disk_only_briefly_delays_clients_of_healthy_members() {
    const TEST: &str = "waits for a hanging disk";
    let Some((_turn, _)) = turn_alone(TEST, 3).await else { return };
    // etcd is only measured, so the short run leaves it out.
    for kind in scaled(vec![Kind::Tailwater], vec![Kind::Tailwater, Kind::Etcd]) {
        if let Err(error) = program(kind) {
            left_out(TEST, &format!("{error:#}"));
            continue;
        }
        let Some(setup) = with_sick_disks(TEST, Setup::new(kind, 3)) else { continue };
        if let Err(error) = measure(setup).await {
            panic!("{error:?}");
        }
    }
}
