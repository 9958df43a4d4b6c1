//! Measures what writers notice while their keys move to another cell and back, and what the move costs.
//!
//! Puts go through a gateway to the keys that move, at a fixed rate. A move has two phases. The *copy* ends when the
//! target owns the keys, so it includes the pause. The *sweep* then deletes the source's keys.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use clap::Args;
use futures_util::FutureExt as _;
use tailwater_api::cells::{SteerRequest, SteerResponse, cells_client::CellsClient, range_move::Phase};
use tokio::time::sleep;

use super::command;
use super::ledger::{Ledger, PREFIX};
use crate::connection::Connection;
use crate::load::connect;
use crate::server::{Program, Running, usage_of_all};
use crate::stalled::millis;
use crate::tier::Common;
use crate::tier::cluster::Fanout;
use crate::tier::figures::{Figures, verdict};

const SERVER: &str = "tailwater";
const BEFORE: &str = "before the moves";
const SECONDS: &str = "seconds";
const RATE: &str = "puts/s";
const P50: &str = "p50 ms";
const P99: &str = "p99 ms";
const SLOWEST: &str = "slowest ms";
const GAP: &str = "longest gap ms";
const FROZEN: &str = "frozen ms";
const CORES: &str = "cores";
const CPU: &str = "added CPU ms/MiB";
const PAUSE_MAX: Duration = Duration::from_secs(1);
const WARM_UP: Duration = Duration::from_secs(1);
/// How often the home is asked whether the copy has ended.
const POLL: Duration = Duration::from_millis(100);

/// The experiment's arguments.
#[derive(Args, Clone, Debug)]
pub(crate) struct Arguments {
    #[command(flatten)]
    common: Common,
    /// Total size of the values that move, in MiB.
    #[arg(long, default_value_t = 1024, value_parser = clap::value_parser!(u64).range(1..=4096))]
    mebibytes: u64,
    /// Size of each value, in bytes. A pod has about 8 KiB, and an event less than 1 KiB.
    #[arg(long, default_value_t = 8192, value_parser = clap::value_parser!(u64).range(16..=1 << 20))]
    value_bytes: u64,
    /// Puts per second to the keys that move.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u64).range(1..))]
    rate: u64,
    /// How long to measure before the moves, in seconds.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
}

struct Experiment<'a> {
    arguments: &'a Arguments,
    program: &'a Program,
    home: &'a Running,
    /// The members of both cells, and the gateway.
    processes: Vec<u32>,
    ledger: &'a Ledger,
    figures: Figures,
    /// The longest gap and the slowest put during the moves.
    longest_gap: Duration,
    slowest: Duration,
}

/// Moves the keys there and back, and prints the figures.
pub(crate) async fn run(arguments: Arguments) -> anyhow::Result<()> {
    let common = &arguments.common;
    let program = Program::tailwater(common.tailwater.clone().context("--tailwater PATH is required")?);
    common.begin()?;
    let mut home = Running::start_cluster(&program, common.members, &common.data(), common.pin, &[]).await?;
    let mut second = Running::start_cluster(&program, common.members, &common.data(), common.pin, &[]).await?;
    command(&program, &home, &["init"]).await?;
    command(&program, &home, &["add", "second", "--cell", &second.endpoint]).await?;
    let gateway = Fanout::start_as("gateway", &program, &home.peers, common.pin, &[]).await?;

    let keys = (arguments.mebibytes << 20) / arguments.value_bytes;
    eprintln!("writing {keys} keys");
    let ledger = Ledger::fill(&gateway.endpoint, keys, usize::try_from(arguments.value_bytes)?).await?;
    home.settle().await?;
    let mut experiment = Experiment {
        arguments: &arguments,
        program: &program,
        home: &home,
        processes: [home.processes()?, second.processes()?, vec![gateway.process()?]].concat(),
        ledger: &ledger,
        figures: Figures::default(),
        longest_gap: Duration::ZERO,
        slowest: Duration::ZERO,
    };
    let end = Arc::new(OnceLock::new());
    let phases = async {
        experiment.run().await?;
        end.get_or_init(Instant::now);
        Ok(())
    };
    tokio::try_join!(ledger.update(arguments.rate, Arc::clone(&end)), phases)?;
    ledger.check().await?;
    experiment.print(keys);
    drop(gateway);
    home.stop().await?;
    second.stop().await
}

impl Experiment<'_> {
    async fn run(&mut self) -> anyhow::Result<()> {
        sleep(WARM_UP).await;
        self.ledger.take_period();
        let idle = sleep(Duration::from_secs(self.arguments.seconds));
        self.measure(BEFORE, idle.map(Ok)).await?;
        self.move_to("second").await?;
        self.move_to("home").await
    }

    async fn move_to(&mut self, target: &str) -> anyhow::Result<()> {
        let Self { program, home, ledger, .. } = *self;
        let connection = connect(&home.endpoint, 1).await?.remove(0);
        let last_step = show(&connection).await?.table.unwrap_or_default().step;
        let words = ["move", "--prefix", PREFIX, "--to", target];
        let copy = format!("copy to {target}");
        let switched = async {
            reach(&connection, last_step, &[Phase::Moved]).await?;
            ledger.await_served().await
        };
        let phases = async {
            self.measure(&copy, switched).await?;
            self.measure(&format!("sweep after the {copy}"), reach(&connection, last_step, &[])).await
        };
        tokio::try_join!(command(program, home, &words), phases)?;
        let links = show(&connection).await?.cells.into_iter().next().and_then(|cell| cell.links);
        let progress = links.and_then(|links| links.progress).context("the home doesn't report on the move")?;
        self.figures.add(SERVER, &copy, FROZEN, progress.pause_ms as f64);
        Ok(())
    }

    /// Waits for the end of `phase`, and adds a row of figures for it.
    async fn measure(&mut self, row: &str, phase: impl Future<Output = anyhow::Result<()>>) -> anyhow::Result<()> {
        eprintln!("{row}");
        let begin = Instant::now();
        let cpu_before = usage_of_all(&self.processes)?.cpu_seconds;
        phase.await?;
        let cpu = usage_of_all(&self.processes)?.cpu_seconds - cpu_before;
        let seconds = begin.elapsed().as_secs_f64();
        let period = self.ledger.take_period();

        for (figure, quantile) in [(P50, 0.5), (P99, 0.99), (SLOWEST, 1.0)] {
            self.figures.add(SERVER, row, figure, millis(period.latency.value_at_quantile(quantile)));
        }
        self.figures.add(SERVER, row, SECONDS, seconds);
        self.figures.add(SERVER, row, RATE, period.latency.len() as f64 / seconds);
        self.figures.add(SERVER, row, GAP, period.longest_gap.as_secs_f64() * 1e3);
        self.figures.add(SERVER, row, CORES, cpu / seconds);
        if row != BEFORE {
            let added = cpu - self.figures.get(SERVER, BEFORE, CORES).median() * seconds;
            self.figures.add(SERVER, row, CPU, added * 1e3 / self.arguments.mebibytes as f64);
            self.longest_gap = self.longest_gap.max(period.longest_gap);
            self.slowest = self.slowest.max(Duration::from_micros(period.latency.max()));
        }
        Ok(())
    }

    #[expect(clippy::print_stdout, reason = "the result of the command")]
    fn print(&self, keys: u64) {
        let Arguments { mebibytes, value_bytes, rate, .. } = self.arguments;
        println!("{mebibytes} MiB in {keys} values of {value_bytes} bytes, {rate} puts/s. No put failed or was lost.");
        println!("A gap is a time in which no put was acknowledged. The time frozen is what the home reports.");
        self.figures.print(&[SECONDS, RATE, P50, P99, SLOWEST, GAP, FROZEN, CORES, CPU]);
        let word = verdict(self.longest_gap <= PAUSE_MAX);
        println!("\n{word}: writes paused for at most {} ms during the moves", self.longest_gap.as_millis());
        // This is missed without any gap if the servers can't keep up with the rate.
        let word = verdict(self.slowest <= PAUSE_MAX);
        println!("{word}: the slowest put ended {} ms after it was due", self.slowest.as_millis());
    }
}

/// Waits until the move that begins after `last_step` is in one of the `phases`, or has ended.
async fn reach(home: &Connection, last_step: u64, phases: &[Phase]) -> anyhow::Result<()> {
    loop {
        sleep(POLL).await;
        let table = show(home).await?.table.unwrap_or_default();
        if let Some(ended) = table.last_move.filter(|ended| ended.id > last_step) {
            ensure!(ended.phase() == Phase::Moved, "the move was cancelled: {}", ended.reason);
            return Ok(());
        }
        if table.moving.is_some_and(|open| phases.contains(&open.phase())) {
            return Ok(());
        }
    }
}

async fn show(home: &Connection) -> anyhow::Result<SteerResponse> {
    Ok(CellsClient::new(home.clone()).steer(SteerRequest::default()).await?.into_inner())
}
