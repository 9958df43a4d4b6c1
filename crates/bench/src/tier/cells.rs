//! Measures how write capacity grows with cells, and what calls pay for them.
//!
//! A machine with two cores can't give each cell its own, so capacity is *projected*. Each cell of a running cluster is
//! saturated through its own leader, and its busiest single-threaded stage says how many writes a second it could take.
//! The cells are loaded in turn, which stands for separate cores, and then together, where they share caches too. A
//! cluster's capacity is the sum over its cells. All clusters run side by side and take short turns, so that a noisy
//! machine slows them alike.

mod delays;

use std::path::PathBuf;
use std::process::Stdio;

use anyhow::{Context as _, ensure};
use clap::Args;
use futures_util::future::try_join_all;
use tokio::process::Command;

use super::Common;
use super::figures::{Figures, verdict};
use super::puts::Target;
use crate::meter::{Meter, Stage, Stages};
use crate::server::{BEFORE, Program, Running};

/// The keys of each cell. The first is the home. No key lies between two of them.
const PREFIXES: [&str; 4] = ["/cells/0", "/cells/1", "/cells/2", "/cells/3"];
/// The name of each cluster, and its number of cells. One cell stands alone, without a table.
const CLUSTERS: [(&str, usize); 3] = [(ALONE, 1), ("2 cells", 2), ("4 cells", 4)];
const ALONE: &str = "1 cell";
const KEYS: u64 = 10_000;
const CPU: &str = "us/write";
const MEASURED: &str = "writes/s here";
const PROJECTED: &str = "writes/s projected";
const ROUTING: &str = "us/write of the routing node";
/// The least share of linear growth.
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
    /// Number of writes per cell in each phase.
    #[arg(long, default_value_t = 20_000)]
    writes: u64,
}

#[derive(Clone, Copy)]
enum Write {
    Put,
    Renewal,
}

impl Write {
    const ALL: [Self; 2] = [Self::Put, Self::Renewal];

    fn name(self) -> &'static str {
        match self {
            Self::Put => "put",
            Self::Renewal => "renewal",
        }
    }

    fn together(self) -> String {
        format!("{}, together", self.name())
    }

    /// Writes the keys of the cell in `slot` through the leader of `door`.
    async fn send(self, door: &Running, slot: usize, count: u64) -> anyhow::Result<()> {
        match self {
            Self::Put => target(door, slot, 256).fill(count).await,
            Self::Renewal => target(door, slot, 510).renew(count).await,
        }
    }
}

/// Runs all rounds, and prints medians and ratios.
pub(crate) async fn run(arguments: Arguments) -> anyhow::Result<()> {
    let common = &arguments.common;
    let tailwater = Program::tailwater(common.tailwater.clone().context("name the server: --tailwater PATH")?);
    let before = arguments.before.clone().map(|path| (Program::before(path), (BEFORE, 1)));
    let sides: Vec<_> = before.into_iter().chain(CLUSTERS.map(|cluster| (tailwater.clone(), cluster))).collect();
    common.begin()?;
    let (mut figures, mut clusters) = (Figures::default(), Vec::new());
    for (program, (name, count)) in sides {
        clusters.push((name, start(common, &program, count).await?));
    }
    let (largest, cells) = clusters.last().expect("there are clusters");
    delays::measure(cells, largest, &mut figures).await?;
    for write in Write::ALL {
        for (slot, cell) in clusters.iter().flat_map(|(_, cells)| cells.iter().enumerate()) {
            // The first writes create the keys, which costs more than changing them.
            write.send(cell, slot, KEYS).await?;
        }
        for round in 1..=arguments.rounds {
            eprintln!("{}: round {round} of {}", write.name(), arguments.rounds);
            for (name, cells) in &clusters {
                measure(cells, write, arguments.writes, name, &mut figures).await?;
            }
        }
    }
    for write in Write::ALL {
        let router = Meter::start(cells[0].processes()?)?;
        write.send(&cells[0], 1, arguments.writes).await?;
        figures.add(
            largest,
            write.name(),
            ROUTING,
            router.read()?.1.values().sum::<f64>() * 1e6 / arguments.writes as f64,
        );
    }
    try_join_all(clusters.iter_mut().flat_map(|(_, cells)| cells).map(Running::stop)).await?;
    print(&arguments, &figures);
    Ok(())
}

fn target(door: &Running, slot: usize, value_bytes: usize) -> Target {
    Target { endpoint: door.endpoint.clone(), prefix: PREFIXES[slot], keys: KEYS, value_bytes }
}

async fn start(common: &Common, program: &Program, count: usize) -> anyhow::Result<Vec<Running>> {
    let mut cells: Vec<Running> = Vec::new();
    for (slot, prefix) in PREFIXES.into_iter().enumerate().take(count) {
        cells.push(Running::start_cluster(program, common.members, &common.data(), common.pin, &[]).await?);
        let (home, name) = (cells[0].endpoint.as_str(), format!("c{slot}"));
        let add = ["add", &name, "--cell", &cells[slot].endpoint, "--prefix", prefix];
        for words in [&["init"][..], &add].into_iter().filter(|_| slot > 0) {
            let mut command = Command::new(&program.path);
            command.arg("cells").args(words).args(["--endpoints", home]).stdout(Stdio::null());
            ensure!(command.status().await?.success(), "{command:?} failed");
        }
    }
    Ok(cells)
}

async fn measure(
    cells: &[Running],
    write: Write,
    count: u64,
    name: &'static str,
    figures: &mut Figures,
) -> anyhow::Result<()> {
    let meter = |cell: &Running| Meter::start(cell.processes()?);
    let (mut costs, mut seconds) = (Vec::new(), 0.0);
    for (slot, cell) in cells.iter().enumerate() {
        let (meter, begun) = (meter(cell)?, std::time::Instant::now());
        write.send(cell, slot, count).await?;
        seconds += begun.elapsed().as_secs_f64();
        costs.push(meter.read()?.1);
    }
    record(figures, (name, write.name()), &costs, count, seconds);
    let (meters, begun) = (cells.iter().map(meter).collect::<anyhow::Result<Vec<_>>>()?, std::time::Instant::now());
    try_join_all(cells.iter().enumerate().map(|(slot, cell)| write.send(cell, slot, count))).await?;
    let costs = meters.iter().map(|meter| Ok(meter.read()?.1)).collect::<anyhow::Result<Vec<_>>>()?;
    record(figures, (name, &write.together()), &costs, count, begun.elapsed().as_secs_f64());
    Ok(())
}

/// `costs` has the CPU seconds that each cell's leader took for `count` writes.
fn record(figures: &mut Figures, (name, scenario): (&'static str, &str), costs: &[Stages], count: u64, seconds: f64) {
    let writes = count as f64 * costs.len() as f64;
    let of = |cost: &Stages, stage| cost.get(&stage).copied().unwrap_or_default();
    for stage in Stage::ALL {
        figures.add(name, scenario, stage.name(), costs.iter().map(|cost| of(cost, stage)).sum::<f64>() * 1e6 / writes);
    }
    let busiest = |cost| Stage::SINGLE_THREADED.into_iter().map(|stage| of(cost, stage)).fold(0.0, f64::max);
    figures.add(name, scenario, CPU, costs.iter().flat_map(Stages::values).sum::<f64>() * 1e6 / writes);
    figures.add(name, scenario, MEASURED, writes / seconds);
    figures.add(name, scenario, PROJECTED, costs.iter().map(|cost| count as f64 / busiest(cost)).sum());
}

#[expect(clippy::print_stdout, reason = "the result of the command")]
fn print(arguments: &Arguments, figures: &Figures) {
    println!(
        "Medians of {} rounds, {} writes per cell. Stages are in us per write.",
        arguments.rounds, arguments.writes
    );
    figures.print(&[&Stage::ALL.map(Stage::name)[..], &[CPU, MEASURED, PROJECTED, ROUTING]].concat());
    println!();
    for write in Write::ALL {
        for (name, _) in CLUSTERS.into_iter().filter(|_| arguments.before.is_some()) {
            let cpu = figures.get(name, write.name(), CPU).against(&figures.get(BEFORE, write.name(), CPU));
            println!("{name}, {}: {cpu} x the CPU of {BEFORE}", write.name());
        }
        for (name, count) in CLUSTERS.into_iter().skip(1) {
            for scenario in [write.name().to_owned(), write.together()] {
                let alone = |figure| figures.get(ALONE, &scenario, figure);
                let [growth, cpu] =
                    [PROJECTED, CPU].map(|figure| figures.get(name, &scenario, figure).against(&alone(figure)));
                let linear = growth.median / count as f64;
                println!(
                    "{}: {name}, {scenario}: {growth} x the capacity, {linear:.2} of linear; {cpu} x the CPU",
                    verdict(linear >= LINEAR_MIN)
                );
            }
        }
    }
    delays::print(figures, CLUSTERS[2].0);
}
