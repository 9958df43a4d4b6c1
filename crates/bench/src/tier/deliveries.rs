//! Measures what one delivery costs in a fanout and in etcd, beside the least that it can cost.
//!
//! Each reader has its own connection without TLS, and gets every write. Only the process that delivers is measured.
//! With `--pin` it has CPU 0, while the readers, the writer and the fanout's member share CPU 1.

pub(crate) mod bare;

use std::sync::Arc;

use clap::Args;

use super::Common;
use super::cluster::{Cluster, FANOUT};
use super::figures::Figures;
use crate::meter::Meter;
use crate::server::Program;
use crate::{suite, workload};

const BARE: &str = "bare";
const CPU: &str = "CPU, us per delivery";

/// Readers, and the writes that each of them gets.
struct Load {
    name: &'static str,
    readers: u64,
    /// Writes a second.
    rate: u64,
    value_bytes: usize,
}

const LOADS: [Load; 2] = [
    Load { name: "rare", readers: 1000, rate: 20, value_bytes: 1024 },
    Load { name: "large", readers: 100, rate: 500, value_bytes: 10 << 10 },
];

/// The experiment's arguments.
#[derive(Args, Clone, Debug)]
pub(crate) struct Arguments {
    #[command(flatten)]
    common: Common,
    /// Number of rounds, each with fresh servers.
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Duration of each load.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
}

#[expect(clippy::print_stdout, reason = "the result of the command")]
pub(crate) async fn run(arguments: Arguments) -> anyhow::Result<()> {
    let Arguments { common, rounds, seconds } = arguments;
    let programs = common.programs()?;
    super::allow_open_files(2 * LOADS[0].readers)?;
    common.begin()?;
    let mut figures = Figures::default();
    for load in (0..rounds).flat_map(|_| &LOADS) {
        figures.add(BARE, load.name, CPU, bare::measure(load, seconds, common.pin).await? * 1e6);
        for program in &programs {
            figures.add(program.name, load.name, CPU, measure(&common, program, load, seconds).await? * 1e6);
        }
    }
    figures.print(&[CPU]);
    for (load, program) in LOADS.iter().flat_map(|load| programs.iter().map(move |program| (load, program))) {
        let ratio = figures.get(program.name, load.name, CPU).against(&figures.get(BARE, load.name, CPU));
        println!("{}, {}: {ratio} x the CPU of the bare server", load.name, program.name);
    }
    Ok(())
}

/// Runs `load` on a fanout, or on a member of etcd. Returns that process's CPU seconds for each delivery.
async fn measure(common: &Common, program: &Program, load: &Load, seconds: u64) -> anyhow::Result<f64> {
    let has_fanout = program.name == "tailwater";
    // A member that isn't pinned inherits the CPU of this process.
    let of_member = Common { pin: common.pin && !has_fanout, ..common.clone() };
    let mut cluster = Cluster::start_together(&of_member, program, 1, true, &[]).await?;
    cluster.add_together(common, program, if has_fanout { &[FANOUT] } else { &[] }).await?;

    let Load { readers, rate, value_bytes, .. } = load;
    let line = format!(
        "watch --streams={readers} --watch-conns={readers} --val-size={value_bytes} --clients=16 --rate={rate} \
         --seconds={seconds}"
    );
    let meter = Arc::new(Meter::start(vec![cluster.processes()?[0]])?);
    let report = workload::measure(suite::parse_with(&line, cluster.front(), None)?.metered(&meter)).await?;
    anyhow::ensure!(report.is_good(), "{}", report.text());
    Ok(meter.read_threads()?.values().sum::<f64>() / report.operations as f64)
}
