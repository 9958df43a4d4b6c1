//! Measures fanout startup, both singly and several at once, while a member with a large store handles puts. The
//! `capacity` module measures what the fanouts serve afterwards.

mod capacity;
mod clients;
mod quotas;
mod results;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use clap::Args;
use futures_util::future::try_join_all;

use super::Common;
use super::cluster::{Cluster, Cpu, FANOUT, Fanout};
use super::figures::Figures;
use super::puts::Target;
use crate::load::histogram;
use crate::server::{BEFORE, Program, Running};
use crate::stalled::millis;
use crate::workload::interrupt::Interrupt;

const START: &str = "start";
const CAPACITY: &str = "capacity";
const PUTS_PER_SECOND: u64 = 50;
const COLUMNS: [&str; 4] = ["ready after s", "member's CPU, s", "p50 of puts, ms", "p99 of puts, ms"];

/// The experiment's arguments.
#[derive(Args, Clone, Debug)]
pub(crate) struct Arguments {
    #[command(flatten)]
    common: Common,
    /// "start": how soon new fanouts are ready. "capacity": the deliveries and lists of up to --fanouts fanouts, beside
    /// as many of etcd's proxies. It gives each node 8 % of a core, so it needs a writable cgroup.
    #[arg(long, value_delimiter = ',', default_value = START, value_parser = [START, CAPACITY])]
    rows: Vec<String>,
    /// Duration of each measurement of "capacity".
    #[arg(long, default_value_t = 10)]
    seconds: u64,
    /// Directory for the plots of "capacity".
    #[arg(long)]
    out: Option<PathBuf>,
    /// An earlier tailwater binary, to compare the start with.
    #[arg(long)]
    before: Option<PathBuf>,
    /// Size of all values.
    #[arg(long, default_value_t = 2048)]
    mib: u64,
    /// Size of one value.
    #[arg(long, default_value_t = 4096)]
    value_bytes: usize,
}

pub(crate) async fn run(arguments: Arguments) -> anyhow::Result<()> {
    let has_row = |name| arguments.rows.iter().any(|row| row == name);
    arguments.common.begin()?;
    if has_row(START) {
        measure_starts(arguments.clone()).await?;
    }
    if has_row(CAPACITY) {
        if let Some(out) = &arguments.out {
            std::fs::create_dir_all(out).with_context(|| format!("can't create {}", out.display()))?;
        }
        // After Ctrl-C, the cgroups must still be removed.
        let measuring = Box::pin(capacity::run(&arguments.common, arguments.seconds));
        let results = Interrupt::catch()?.or(measuring).await.context("interrupted")??;
        results.print();
        arguments.out.iter().try_for_each(|out| results.draw(out))?;
    }
    Ok(())
}

async fn measure_starts(arguments: Arguments) -> anyhow::Result<()> {
    let Arguments { common, before, mib, value_bytes, .. } = arguments;
    let mut figures = Figures::default();
    for program in common.tailwater.clone().map(Program::tailwater).into_iter().chain(before.map(Program::before)) {
        let member = Cluster::start_together(&common, &program, 1, true, &[]).await?.members;
        let keys = (mib << 20) / value_bytes.max(1) as u64;
        Target { endpoint: member.endpoint.clone(), prefix: "/data/", keys, value_bytes }.fill(keys).await?;
        for state in ["uncompacted", "compacted"] {
            if state == "compacted" {
                // Each put so far has created one revision, so the key count can be used as the compaction revision.
                program.command(&member.endpoint, &format!("compact {keys} --physical --command-timeout=1h")).await?;
            }
            member.settle().await?;
            let mut relay = None;
            for source in ["the member", "a relay"] {
                if source == "a relay" {
                    // Compaction doesn't affect how long a fanout takes to start from a relay, so measure that only
                    // once.
                    if program.name == BEFORE || state == "uncompacted" {
                        continue;
                    }
                    let cpu = common.pin.then_some(Cpu::OfServers);
                    relay = Some(Fanout::start_on(cpu, FANOUT, true, &program, &member.peers, &[]).await?);
                }
                for fanouts in BTreeSet::from([1, common.fanouts]) {
                    let scenario = format!("{fanouts} from {source}, {state}");
                    let values = measure(&common, &program, &member, fanouts).await?;
                    eprintln!("{}, {scenario}: {values:.2?}", program.name);
                    for (column, value) in COLUMNS.into_iter().zip(values) {
                        figures.add(program.name, &scenario, column, value);
                    }
                }
            }
            drop(relay);
        }
    }
    figures.print(&COLUMNS);
    Ok(())
}

/// The CPU time reported for the member includes the time spent on the puts.
async fn measure(common: &Common, program: &Program, member: &Running, fanouts: usize) -> anyhow::Result<[f64; 4]> {
    let target = Target { endpoint: member.endpoint.clone(), prefix: "/puts/", keys: 1000, value_bytes: 256 };
    let began = Instant::now();
    let cpu = member.usage()?.cpu_seconds;
    let mut latency = histogram();
    let putting = async {
        loop {
            latency.add(target.open_loop(PUTS_PER_SECOND, Duration::from_secs(2)).await?.latency)?;
        }
    };
    let start = |_| Fanout::start_on(common.pin.then_some(Cpu::Spare), FANOUT, false, program, &member.peers, &[]);
    tokio::select! {
        failed = putting => return failed,
        started = try_join_all((0..fanouts).map(start)) => started?,
    };
    let [p50, p99] = [0.5, 0.99].map(|quantile| millis(latency.value_at_quantile(quantile)));
    Ok([began.elapsed().as_secs_f64(), member.usage()?.cpu_seconds - cpu, p50, p99])
}
