//! Runs a well-behaved (*quiet*) client alongside one that misbehaves. They log in as different users.

mod noise;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use clap::Args;
use tailwater_api::etcdserverpb::request_op::Request;
use tailwater_api::etcdserverpb::{self as pb, kv_client::KvClient, lease_client::LeaseClient};
use tokio::process::Command;
use tokio::time::{sleep, timeout};

use self::noise::{JOBS, Noise, QUOTA, misbehave};
use super::Common;
use super::cluster::{Cluster, FANOUT, GATEWAY};
use super::figures::{Figures, verdict};
use super::puts::Target;
use crate::connection::{Access, Connection};
use crate::load::operation;
use crate::server::{BEFORE, Program};

const PATIENCE: Duration = Duration::from_secs(7);
/// How long it takes for the client that filled the store to drop out of `tailwater top`.
const FORGOTTEN_SECONDS: u64 = 12;
/// The TTL of the quiet client's lease, in seconds.
const LEASE_TTL: i64 = 5;
const SLOWEST_TXN: &str = "slowest txn, ms";
const PEAK: &str = "member's peak, MiB";
const COLUMNS: [&str; 6] =
    ["errors", SLOWEST_TXN, "slowest login and list, ms", "slowest renewal, ms", "servers' CPU, s", PEAK];
const PATHS: [&str; 3] = ["direct", "fanout", "gateway"];
/// The limit on open file descriptors. The leaked connections are enough to exhaust it.
const DESCRIPTORS: usize = 1024;

/// The experiment's arguments.
#[derive(Args, Clone, Debug)]
pub(crate) struct Arguments {
    #[command(flatten)]
    common: Common,
    /// An earlier tailwater binary, to compare with.
    #[arg(long)]
    before: Option<PathBuf>,
    /// What the neighbour does.
    #[arg(long, value_delimiter = ',', default_value = "writers,lists,stalled,logins,leaks,results,compares,deletes")]
    noise: Vec<Noise>,
    /// Where both clients connect. etcd has only "direct".
    #[arg(long, value_delimiter = ',', value_parser = PATHS, default_values = PATHS)]
    paths: Vec<String>,
    /// The length of each run.
    #[arg(long, default_value_t = 6)]
    seconds: u64,
}

#[expect(clippy::print_stdout, reason = "the result of the command")]
pub(crate) async fn run(arguments: Arguments) -> anyhow::Result<()> {
    let Arguments { common, before, noise, paths, seconds } = arguments;
    common.begin()?;
    let tool = common.tailwater.as_ref().context("--tailwater PATH is required")?;
    let mut figures = Figures::default();
    let programs = [common.programs()?, before.map(Program::before).into_iter().collect()].concat();
    let mut compared = Vec::new();
    for (&noise, path) in noise.iter().flat_map(|noise| paths.iter().map(move |path| (noise, path))) {
        for program in programs.iter().filter(|program| program.subcommand.is_some() || path == PATHS[0]) {
            let has_quota = noise == Noise::Deletes && program.subcommand.is_some();
            let cluster = start(&common, program, path, (noise, has_quota), tool).await?;
            // `top` ranks clients by calls and bytes. A client that sends slow comparisons ranks low on both, so it
            // won't stand out.
            let has_top = program.subcommand.is_some() && program.name != BEFORE && noise != Noise::Compares;
            sleep(Duration::from_secs(if has_top { FORGOTTEN_SECONDS.saturating_sub(seconds) } else { 0 })).await;
            let (values, top) = measure(&cluster, (noise, has_quota), Duration::from_secs(seconds), tool).await?;
            let scenario = format!("{noise:?}, {path}").to_lowercase();
            eprintln!("{}, {scenario}: {values:.1?}", program.name);
            for (column, value) in COLUMNS.into_iter().zip(values) {
                figures.add(program.name, &scenario, column, value);
            }
            if has_top {
                let first =
                    top.lines().nth(1).unwrap_or_default().split_whitespace().take(2).collect::<Vec<_>>().join(" ");
                let is_found = first == if noise == Noise::Leaks { "127.0.0.2 -" } else { "127.0.0.1 noisy" };
                println!(
                    "{}: {scenario}: {} errors, and top begins with {first}",
                    verdict(is_found && values[0] == 0.0),
                    values[0]
                );
            }
        }
        if noise.is_txns() && paths.iter().any(|path| path == PATHS[0]) && common.etcd.is_some() {
            compared.push((noise, path));
        }
    }
    for (noise, path) in compared {
        for column in [SLOWEST_TXN, PEAK] {
            let of = |server, path| figures.get(server, &format!("{noise:?}, {path}").to_lowercase(), column).median();
            let own = of("tailwater", path.as_str());
            let etcd = of("etcd", PATHS[0]);
            println!("{}: {noise:?}, {path}: {column}: {own:.0}, and {etcd:.0} on etcd", verdict(own <= etcd));
        }
    }
    figures.print(&COLUMNS);
    Ok(())
}

/// Starts the nodes, and gives them their keys and users.
async fn start(
    common: &Common,
    program: &Program,
    path: &str,
    (noise, has_quota): (Noise, bool),
    tool: &Path,
) -> anyhow::Result<Cluster> {
    let tiers = PATHS.iter().position(|known| *known == path).context("an unknown path")?;
    let cluster = Cluster::start_together(common, program, 1, true, &[FANOUT, GATEWAY][..tiers]).await?;
    let url = cluster.front();
    for (prefix, keys) in [("/noisy/", 1024), ("/quiet/", 64)] {
        Target { endpoint: url.to_owned(), prefix, keys, value_bytes: 16 << 10 }.fill(keys).await?;
    }
    if noise.is_txns() {
        Target { endpoint: url.to_owned(), prefix: JOBS.0, keys: JOBS.1, value_bytes: 0 }.fill(JOBS.1).await?;
    }
    if has_quota {
        command(tool, url, QUOTA).await?;
    }
    // Use non-root users, because root skips the permission check on each lease renewal.
    command(tool, url, "role add tenant").await?;
    command(tool, url, "role grant-permission tenant readwrite / --prefix").await?;
    for (user, role) in [("root", "root"), ("noisy", "tenant"), ("quiet", "tenant")] {
        command(tool, url, &format!("user add {user}:p")).await?;
        command(tool, url, &format!("user grant-role {user} {role}")).await?;
    }
    command(tool, url, "auth enable").await?;
    Ok(cluster)
}

async fn command(tool: &Path, url: &str, line: &str) -> anyhow::Result<String> {
    let output =
        Command::new(tool).args(line.split(' ')).arg(format!("--endpoints={url}")).kill_on_drop(true).output().await?;
    ensure!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}

/// Returns the measurements, and the final output of `tailwater top`.
async fn measure(
    cluster: &Cluster,
    (noise, has_quota): (Noise, bool),
    length: Duration,
    tool: &Path,
) -> anyhow::Result<([f64; 6], String)> {
    let url = cluster.front();
    let cpu = || cluster.cpu_seconds().map(|(members, others)| members + others);
    let limit = [format!("--pid={}", cluster.processes()?[0]), format!("--nofile={DESCRIPTORS}")];
    ensure!(Command::new("prlimit").args(limit).status().await?.success(), "prlimit failed");
    let connection = connect(url, "quiet", 1).await?.remove(0);
    let kept = KvClient::new(connection.clone());
    let mut leases = LeaseClient::new(connection);
    let id = leases.lease_grant(pb::LeaseGrantRequest { ttl: LEASE_TTL, id: 0 }).await?.into_inner().id;
    kept.clone().put(pb::PutRequest { lease: id, ..put("/leader", Bytes::new()) }).await?;
    let renew = async || {
        let requests = tokio_stream::once(pb::LeaseKeepAliveRequest { id });
        let renewed = leases.clone().lease_keep_alive(requests).await?.into_inner().message().await?;
        ensure!(
            renewed.is_some_and(|renewed| renewed.ttl == LEASE_TTL),
            "the well-behaved client's lease expired during the benchmark"
        );
        Ok(())
    };
    let cpu_before = cpu()?;
    // Run the neighbour on its own thread, so that it can't delay the quiet client within this process.
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let target = url.to_owned();
    let neighbour = std::thread::spawn(move || {
        tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
            tokio::select! {
                failed = misbehave(&target, noise, has_quota) => failed,
                _ = stopped => Ok(()),
            }
        })
    });
    let update = operation(Request::RequestPut(put("/lease", vec![1; 500].into())));
    let txn = pb::TxnRequest { success: vec![update], ..Default::default() };
    let (renewals, txns, lists) = tokio::join!(
        repeat(length, 500, renew),
        repeat(length, 50, async || Ok(kept.clone().txn(txn.clone()).await.map(drop)?)),
        repeat(length, 1000, async || {
            Ok(KvClient::new(connect(url, "quiet", 1).await?.remove(0)).range(list("/quiet", 0)).await.map(drop)?)
        }),
    );
    let errors = txns.0 + lists.0 + renewals.0;
    let peak_mib = cluster.members.usage()?.memory_bytes_max as f64 / f64::from(1 << 20);
    let figures = [errors, txns.1, lists.1, renewals.1, cpu()? - cpu_before, peak_mib];
    let top = timeout(PATIENCE / 2, command(tool, url, "top --user=root:p")).await;
    drop(stop);
    neighbour.join().expect("the neighbour doesn't panic")?;
    Ok((figures, top.ok().and_then(Result::ok).unwrap_or_default()))
}

/// Returns the number of errors, and the highest latency in milliseconds.
async fn repeat(length: Duration, pause_ms: u64, call: impl AsyncFn() -> anyhow::Result<()>) -> (f64, f64) {
    let end = Instant::now() + length;
    let mut errors = 0.0;
    let mut slowest = Duration::ZERO;
    while Instant::now() < end {
        let began = Instant::now();
        if let Err(error) = async { timeout(PATIENCE, call()).await? }.await {
            eprintln!("the quiet client got: {error:#}");
            errors += 1.0;
        }
        slowest = slowest.max(began.elapsed());
        sleep(Duration::from_millis(pause_ms)).await;
    }
    (errors, slowest.as_secs_f64() * 1000.0)
}

async fn connect(url: &str, user: &str, count: usize) -> anyhow::Result<Vec<Connection>> {
    Access::as_user(format!("{user}:p")).connect(&[url.to_owned()], count).await
}

fn list(folder: &str, limit: i64) -> pb::RangeRequest {
    pb::RangeRequest {
        key: format!("{folder}/").into(),
        range_end: format!("{folder}0").into(),
        limit,
        ..Default::default()
    }
}

fn put(key: &str, value: Bytes) -> pb::PutRequest {
    pb::PutRequest { key: key.to_owned().into(), value, ..Default::default() }
}
