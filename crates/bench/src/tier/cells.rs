//! Measures how write capacity grows with the number of cells, and how much overhead cells add to a call.
//!
//! A machine with two cores can't give each cell its own core, so capacity is *projected*. The cells of a running
//! cluster are saturated one at a time, which simulates separate cores. A cell's busiest single-threaded stage
//! determines how many writes per second it could handle, and a cluster's capacity is the sum over its cells. Two
//! identical single-cell clusters show how much of any difference is noise.

mod delays;
mod ledger;
mod load;
pub(crate) mod moves;
mod turns;

use std::path::PathBuf;
use std::process::Stdio;

use anyhow::{Context as _, ensure};
use clap::Args;
use futures_util::future::try_join_all;
use tokio::process::Command;

use super::Common;
use super::cluster::Fanout;
use super::figures::{Figures, verdict};
use crate::meter::Stage;
use crate::server::{BEFORE, Program, Running};
use load::Call;

/// The key prefix of each cell, starting with the home cell. The prefixes cover adjacent key ranges.
const PREFIXES: [&str; 4] = ["/cells/0", "/cells/1", "/cells/2", "/cells/3"];
/// The name of each cluster, and its number of cells. A single cell runs without a table of cells.
const CLUSTERS: [(&str, usize); 4] = [(ALONE, 1), ("1 cell, again", 1), ("2 cells", 2), ("4 cells", 4)];
const ALONE: &str = "1 cell";
const SCENARIOS: [Scenario; 8] = [
    Scenario("put", Call::Put, Way::Direct),
    Scenario("renewal", Call::Renewal, Way::Direct),
    Scenario("get", Call::Get, Way::Direct),
    Scenario("put, gateway", Call::Put, Way::Gateway),
    Scenario("renewal, gateway", Call::Renewal, Way::Gateway),
    Scenario("get, gateway", Call::Get, Way::Gateway),
    Scenario("put, together", Call::Put, Way::Together),
    Scenario("renewal, together", Call::Renewal, Way::Together),
];
const GATEWAY: &str = "gateway";
const CPU: &str = "us/call";
const MEASURED: &str = "calls/s here";
const PROJECTED: &str = "writes/s projected";
/// The minimum acceptable growth in capacity, as a fraction of perfectly linear growth.
const LINEAR_MIN: f64 = 0.9;

/// The experiment's arguments.
#[derive(Args, Clone, Debug)]
pub(crate) struct Arguments {
    #[command(flatten)]
    common: Common,
    /// An earlier tailwater binary, to compare one cell with.
    #[arg(long)]
    before: Option<PathBuf>,
    /// Number of rounds.
    #[arg(long, default_value_t = 9)]
    rounds: usize,
    /// Number of calls per cell in each round.
    #[arg(long, default_value_t = 10_000)]
    writes: u64,
    /// Measure only the delays of reads and watches.
    #[arg(long)]
    only_delays: bool,
}

/// A scenario's name, the kind of call that the clients send, and the route that the calls take.
#[derive(Clone, Copy)]
struct Scenario(&'static str, Call, Way);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Way {
    /// Directly to a cell's leader, one cell at a time.
    Direct,
    /// Through the cluster's gateway, to one cell at a time.
    Gateway,
    /// To the leaders of all cells at once. The leaders share one CPU core and its cache, so the performance targets
    /// don't apply.
    Together,
}

/// One of the clusters being compared.
struct Side {
    name: &'static str,
    cells: Vec<Running>,
    gateway: Fanout,
}

/// Runs all rounds, and prints medians and ratios.
pub(crate) async fn run(arguments: Arguments) -> anyhow::Result<()> {
    let common = &arguments.common;
    let tailwater = Program::tailwater(common.tailwater.clone().context("--tailwater PATH is required")?);
    let before = arguments.before.clone().map(|path| (Program::before(path), (BEFORE, 1)));
    common.begin()?;
    let mut figures = Figures::default();
    let mut sides = Vec::new();
    for (program, (name, count)) in before.into_iter().chain(CLUSTERS.map(|cluster| (tailwater.clone(), cluster))) {
        let cells = start(common, &program, count).await?;
        let gateway = Fanout::start_as("gateway", &program, &cells[0].peers, common.pin, &[]).await?;
        sides.push(Side { name, cells, gateway });
    }
    let Side { name: largest, ref cells, .. } = *sides.last().expect("there are clusters");
    delays::measure(cells, largest, &mut figures).await?;
    if !arguments.only_delays {
        for scenario in SCENARIOS {
            turns::measure(&sides, scenario, (arguments.rounds, arguments.writes), &mut figures).await?;
        }
        print(&arguments, &figures);
    }
    try_join_all(sides.iter_mut().flat_map(|side| &mut side.cells).map(Running::stop)).await?;
    delays::print(&figures, largest);
    Ok(())
}

async fn start(common: &Common, program: &Program, count: usize) -> anyhow::Result<Vec<Running>> {
    let mut cells: Vec<Running> = Vec::new();
    for (slot, prefix) in PREFIXES.into_iter().enumerate().take(count) {
        cells.push(Running::start_cluster(program, common.members, &common.data(), common.pin, &[]).await?);
        if slot > 0 {
            let name = format!("c{slot}");
            command(program, &cells[0], &["init"]).await?;
            // Kubernetes has this order, and the projection assumes that the cells work independently.
            command(program, &cells[0], &["order", "per-node"]).await?;
            command(program, &cells[0], &["add", &name, "--cell", &cells[slot].endpoint, "--prefix", prefix]).await?;
        }
    }
    Ok(cells)
}

/// Runs `tailwater cells` with these words.
async fn command(program: &Program, home: &Running, words: &[&str]) -> anyhow::Result<()> {
    let mut command = Command::new(&program.path);
    command.arg("cells").args(words).args(["--endpoints", &home.endpoint]).stdout(Stdio::null()).kill_on_drop(true);
    ensure!(command.status().await?.success(), "{command:?} failed");
    Ok(())
}

#[expect(clippy::print_stdout, reason = "the result of the command")]
fn print(arguments: &Arguments, figures: &Figures) {
    println!("Medians of {} rounds. The leader's stages and the gateway are in us per call.", arguments.rounds);
    figures.print(&[&Stage::ALL.map(Stage::name)[..], &[GATEWAY, CPU, MEASURED, PROJECTED]].concat());
    for Scenario(scenario, call, way) in SCENARIOS {
        let ratio =
            |name, base, figure| figures.get(name, scenario, figure).against(&figures.get(base, scenario, figure));
        let word = |is_kept| if way == Way::Together { "no target" } else { verdict(is_kept) };
        println!("\n{scenario}");
        for (name, _) in CLUSTERS.into_iter().filter(|_| arguments.before.is_some()) {
            let cpu = ratio(name, BEFORE, CPU);
            println!("{}: {name}: {cpu} x the CPU of {BEFORE}", word(cpu.median <= 1.0));
        }
        for (name, count) in CLUSTERS.into_iter().skip(1).filter(|_| call != Call::Get) {
            let [growth, cpu] = [PROJECTED, CPU].map(|figure| ratio(name, ALONE, figure));
            let linear = growth.median / count as f64;
            let word = word(linear >= LINEAR_MIN);
            println!("{word}: {name}: {growth} x the capacity, {linear:.2} of linear; {cpu} x the CPU of {ALONE}");
        }
    }
}
