//! Measures how large lists affect writes, and how much memory they use.
//!
//! Puts run at half the maximum rate against a store with many keys. There are three scenarios: no lists (run twice),
//! back-to-back unary lists of all keys, and RangeStream lists. Tailwater serves the lists from a fanout, and etcd
//! serves them from a follower. The RangeStream scenario is skipped for etcd, which may not implement that call.
//!
//! That is the row `large`. The module `old_revision` has the other row.

mod old_revision;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use clap::{Args, ValueEnum};

use super::Common;
use super::clients::{Arguments as Listing, Clients, Mode};
use super::cluster::Cluster;
use super::figures::{Figures, verdict};
use super::puts::Target;
use crate::server::Program;
use crate::stalled::millis;

const LISTED: &str = "/list/";
const BASE: &str = "no list";
const AGAIN: &str = "no list, again";
const UNARY: &str = "unary";
const STREAMED: &str = "RangeStream";

const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
/// Duration of the warm-up puts before the first phase, long enough to fill a fanout's in-memory window of recent
/// events.
const WARM_UP: Duration = Duration::from_secs(20);

/// The experiment's arguments.
#[derive(Args, Clone, Debug)]
pub(crate) struct Arguments {
    #[command(flatten)]
    common: Common,
    /// What to measure.
    #[arg(long, value_delimiter = ',', default_value = "large,old-revision")]
    rows: Vec<Row>,
    /// Number of rounds, each with fresh servers.
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    /// Duration of each phase, in seconds. It should be long enough to include a store flush.
    #[arg(long, default_value_t = 30)]
    seconds: u64,
    /// Number of keys in each list.
    #[arg(long, default_value_t = 500_000)]
    keys: u64,
    /// Value size in bytes.
    #[arg(long, default_value_t = 100)]
    value_bytes: usize,
    /// Number of concurrent lists.
    #[arg(long, default_value_t = 8)]
    lists: usize,
    #[command(flatten)]
    old_revision: old_revision::Settings,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Row {
    /// Lists of all keys, one after another, beside puts.
    Large,
    /// Lists in pages at an old revision, and watches from there. It is left out without --history.
    OldRevision,
}

/// Runs the rows and prints their tables.
#[expect(clippy::print_stdout, reason = "the result of the command")]
pub(crate) async fn run(arguments: Arguments) -> anyhow::Result<()> {
    const NO_HISTORY: &str = "the row old-revision needs --history FILE, from `tailwater bench record`";
    arguments.common.begin()?;
    let has_large = arguments.rows.contains(&Row::Large);
    // Read the recording first, so that a bad file doesn't end the run after the other row.
    let plan = arguments.old_revision.plan()?;
    if has_large {
        run_large(&arguments).await?;
    }
    if arguments.rows.contains(&Row::OldRevision) {
        match plan {
            Some(plan) => old_revision::run(&arguments, &plan).await?,
            None if has_large => println!("Left out: {NO_HISTORY}."),
            None => anyhow::bail!(NO_HISTORY),
        }
    }
    Ok(())
}

#[expect(clippy::print_stdout, reason = "the result of the command")]
async fn run_large(arguments: &Arguments) -> anyhow::Result<()> {
    let mut figures = Figures::default();
    let mut rates: Vec<u64> = Vec::new();
    for round in 0..arguments.rounds {
        for (at, program) in arguments.common.programs()?.iter().enumerate() {
            eprintln!("round {} of {}: {}", round + 1, arguments.rounds, program.name);
            let rate = one_round(arguments, program, rates.get(at).copied(), &mut figures).await?;
            if rates.len() <= at {
                rates.push(rate);
            }
        }
    }
    println!("Medians of {} rounds, {} lists of {} keys at a time.", arguments.rounds, arguments.lists, arguments.keys);
    let columns = [
        "puts/s",
        "p50 ms",
        "p99 ms",
        "answer p99 ms",
        "left late p99 ms",
        "consensus us/put",
        "lists/s",
        "most MiB above",
    ];
    figures.print(&columns);
    figures.print_ratios(BASE, &["p99 ms", "answer p99 ms", "consensus us/put"]);
    println!("\n\"{AGAIN}\" ÷ \"{BASE}\" is the noise (A/A).\n");
    figures.print_verdicts("tailwater", BASE, AGAIN);
    let above = figures.get("tailwater", STREAMED, "most MiB above").median();
    println!("{}: RangeStream lists take {above:.0} MiB above the store", verdict(above <= 64.0));
    Ok(())
}

async fn one_round(
    arguments: &Arguments,
    program: &Program,
    rate: Option<u64>,
    figures: &mut Figures,
) -> anyhow::Result<u64> {
    let cluster = Arc::new(Cluster::start(&arguments.common, program, &[]).await?);
    let endpoint = cluster.members.endpoint.clone();
    let store =
        Target { endpoint: endpoint.clone(), prefix: LISTED, keys: arguments.keys, value_bytes: arguments.value_bytes };
    store.fill(arguments.keys).await?;
    let target = Target { endpoint, prefix: "/put/", keys: 10_000, value_bytes: 256 };
    // Measure the maximum rate even if a rate is given, because doing so also fills the caches and buffers that grow
    // with puts.
    let greatest = target.greatest_rate(Duration::from_secs(5)).await?;
    let rate = rate.unwrap_or(greatest / 2);
    cluster.settle().await?;
    target.open_loop(rate, WARM_UP).await?;
    for scenario in [BASE, UNARY, AGAIN, STREAMED] {
        if scenario == STREAMED && program.name == "etcd" {
            continue;
        }
        phase(arguments, program, &cluster, (&target, rate), scenario, figures).await?;
    }
    if let Some(cluster) = Arc::into_inner(cluster) {
        cluster.stop().await?;
    }
    Ok(rate)
}

#[expect(clippy::cast_precision_loss, reason = "figures for people")]
async fn phase(
    arguments: &Arguments,
    program: &Program,
    cluster: &Arc<Cluster>,
    (target, rate): (&Target, u64),
    scenario: &str,
    figures: &mut Figures,
) -> anyhow::Result<()> {
    let most = Arc::new(AtomicU64::new(0));
    // For etcd, the last member is a follower.
    let reader = cluster.readers().pop().expect("a cluster has a reader");
    let before = cluster.bytes_of(&reader)?;
    let mode = match scenario {
        UNARY => Some(Mode::Unary),
        STREAMED => Some(Mode::Streamed),
        _ => None,
    };
    let mut clients = match mode {
        Some(mode) => Some(Clients::start(&listing(arguments, reader.clone(), mode), arguments.common.pin).await?),
        None => None,
    };
    let sampler = {
        let cluster = Arc::clone(cluster);
        let most = Arc::clone(&most);
        tokio::spawn(async move {
            loop {
                // Use a blocking thread, because waiting for `ss` on the runtime's only thread would delay the puts.
                let cluster = Arc::clone(&cluster);
                let reader = reader.clone();
                let bytes = tokio::task::spawn_blocking(move || cluster.bytes_of(&reader)).await??;
                most.fetch_max(bytes, Ordering::Relaxed);
                tokio::time::sleep(SAMPLE_INTERVAL).await;
            }
            #[expect(unreachable_code, reason = "it names the error's type")]
            anyhow::Ok(())
        })
    };
    let cpu = cluster.cpu_seconds()?.0;
    let measured = target.open_loop(rate, Duration::from_secs(arguments.seconds)).await?;
    let cpu = cluster.cpu_seconds()?.0 - cpu;
    sampler.abort();
    drop(sampler.await);
    let finished = match &mut clients {
        Some(clients) => clients.count().await?,
        None => 0,
    };
    if let Some(clients) = clients {
        clients.stop().await?;
    }
    anyhow::ensure!(measured.failed == 0, "{}: {} puts failed", program.name, measured.failed);
    let above = most.load(Ordering::Relaxed).saturating_sub(before) as f64 / f64::from(1 << 20);
    let p99 = millis(measured.latency.value_at_quantile(0.99));
    eprintln!("  {scenario}: {rate} puts/s, p99 {p99:.2} ms, {above:.0} MiB above");
    for (figure, value) in [
        ("puts/s", rate as f64),
        ("p50 ms", millis(measured.latency.value_at_quantile(0.5))),
        ("p99 ms", p99),
        ("answer p99 ms", millis(measured.answer.value_at_quantile(0.99))),
        ("left late p99 ms", millis(measured.lateness.value_at_quantile(0.99))),
        ("consensus us/put", cpu * 1e6 / measured.latency.len().max(1) as f64),
        ("lists/s", finished as f64 / arguments.seconds as f64),
        ("most MiB above", above),
    ] {
        figures.add(program.name, scenario, figure, value);
    }
    Ok(())
}

fn listing(arguments: &Arguments, reader: String, mode: Mode) -> Listing {
    Listing {
        endpoints: vec![reader],
        connections: arguments.lists,
        streams: arguments.lists as u64,
        watches: 1,
        mode,
        prefix: LISTED.to_owned(),
        keys: arguments.keys,
        ranges: 1,
        start: 0,
        live_at: 0,
    }
}
