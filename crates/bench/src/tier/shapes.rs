//! Measures common deployment layouts (*shapes*). All processes of a shape share CPU 0, and their CPU time is added up.

mod failover;
mod stalled;
mod watchers;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context as _;
use clap::Args;

use super::Common;
use super::cluster::{self, Cluster};
use super::figures::{Figures, verdict};
use super::growth::plot::{Line, Panel, draw};
use crate::meter::Meter;
use crate::report::Report;
use crate::server::Program;
use crate::{history, load, suite, workload};

const ETCD: &str = "etcd";
const SINGLE: &str = "single";
const FANOUT: &str = "fanout";
const GATEWAY: &str = "gateway";
const CELLS: &str = "cells";
const TIERS: &str = "tiers";
const ETCD_3: &str = "etcd-3";
const TIERS_3: &str = "tiers-3";
const MEMBERS_3: &str = "members-3";
const FANOUTS_3: &str = "fanouts-3";
const SHAPES: [&str; 10] = [ETCD, SINGLE, FANOUT, GATEWAY, CELLS, TIERS, ETCD_3, MEMBERS_3, FANOUTS_3, TIERS_3];
const WITH_THREE_MEMBERS: [&str; 4] = [ETCD_3, MEMBERS_3, FANOUTS_3, TIERS_3];
const DEFAULT_SHAPES: [&str; 5] = [ETCD, SINGLE, FANOUT, GATEWAY, CELLS];

/// A benchmark's name, its `tailwater bench` arguments, and its CPU time limit as a fraction of etcd's. The limit
/// applies to calls through a gateway without TLS.
type Row = (&'static str, &'static str, f64);

const LARGE_TXN: &str = "txn-20k";
const REPLAY: &str = "replay";
/// Replays [`write_steady_history`].
const STEADY: &str = "txn-100";
const STEADY_RATE: u64 = 100;
const STEADY_KEYS: u64 = 100;
const STEADY_VALUE_BYTES: usize = 4000;
const ROWS: [Row; 9] = [
    ("get", "range --no-load --clients=100 --conns=10", 0.45),
    ("list", "list --no-load --how=paged --page=500 --clients=4 --conns=4", 0.45),
    ("watch-20", "watch --streams=1000 --watch-conns=100 --clients=16 --conns=4 --rate=20", 0.30),
    ("watch-full", "watch --streams=1000 --watch-conns=100 --clients=16 --conns=16", 0.15),
    ("consistent", "consistent-read --conns=6", 1.0),
    (STEADY, "replay --recorded-pace --conns=6", 1.0),
    // These benchmarks run last, because they leave background work behind.
    ("txn", "txn-put --clients=100 --conns=10", 0.65),
    (LARGE_TXN, "txn-put --clients=100 --conns=10 --val-size=20000 --prefix=/bench/pods/", 1.0),
    (REPLAY, suite::REPLAY, 1.0),
];
/// These three rows have figures of their own, and run only if they are named.
const FAILOVER: &str = "failover";
const MOST_WATCHERS: &str = "most-watchers";
const STALLED: &str = "stalled";
/// Maximum CPU time with two cells, as a multiple of the time with one.
const CELLS_MAX: f64 = 1.25;
const WATCHERS: [u64; 5] = [1, 500, 1000, 1500, 2000];
const CPU: &str = "CPU, us per operation";
const MEMBERS_CPU: &str = "CPU of the members alone, us";
const RATE: &str = "per second";
const MEDIAN: &str = "median latency, ms";
const P99_LATENCY: &str = "p99 latency, ms";
const WRITTEN: &str = "a member's bytes to disk per operation";
const P99: &str = "p99 of puts, ms";

/// The experiment's arguments.
#[derive(Args, Clone, Debug)]
pub(crate) struct Arguments {
    #[command(flatten)]
    common: Common,
    /// Number of rounds, each with fresh servers.
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Duration of each load. The replay takes as long as its file needs.
    #[arg(long, default_value_t = 5)]
    seconds: u64,
    /// "fanout" is a member and a fanout, "gateway" adds a gateway, and "cells" a second such cell with all the load.
    /// "tiers" is "gateway" with --roles=consensus on the member. "tiers-3" has three such members, and "fanouts-3" has them
    /// with two fanouts and no gateway. "members-3" and "etcd-3" are three members that all serve clients.
    #[arg(long, value_delimiter = ',', default_values = DEFAULT_SHAPES, value_parser = SHAPES)]
    shapes: Vec<String>,
    /// The loads. "txn-100" is 100 txns of 4 KB a second, with three watchers that ask for previous values.
    /// "failover" kills the leader of three members, beside 200 puts a second. "most-watchers" searches for the most
    /// watchers of 20 puts a second that keep the p99 of puts and deliveries within 100 ms. "stalled" is 100 puts a
    /// second beside watchers that have stopped reading.
    #[arg(long, value_delimiter = ',', default_values = ROWS.map(|row| row.0), value_parser = row_names())]
    rows: Vec<String>,
    /// A file from `tailwater bench record`, for the row "replay", which is left out without it.
    #[arg(long, value_name = "FILE")]
    history: Option<PathBuf>,
    /// Whether every link has mutual TLS.
    #[arg(long, value_delimiter = ',', default_value = "false,true")]
    tls: Vec<bool>,
    /// Instead, draw the p99 of puts against the number of watchers, into this SVG file.
    #[arg(long)]
    plot: Option<PathBuf>,
}

impl Arguments {
    fn has_row(&self, name: &str) -> bool {
        self.rows.iter().any(|row| row == name)
    }
}

fn row_names() -> Vec<&'static str> {
    ROWS.iter().map(|row| row.0).chain([FAILOVER, MOST_WATCHERS, STALLED]).collect()
}

#[expect(clippy::print_stdout, reason = "the result of the command")]
pub(crate) async fn run(arguments: Arguments) -> anyhow::Result<()> {
    arguments.common.begin()?;
    if let Some(file) = &arguments.plot {
        return plot(&arguments, file).await;
    }
    let shapes = || SHAPES.into_iter().filter(|shape| arguments.shapes.iter().any(|it| it == shape));
    let mut rows: Vec<_> = ROWS.into_iter().filter(|row| arguments.has_row(row.0)).collect();
    if rows.iter().any(|row| row.0 == REPLAY) && !suite::has_history(arguments.history.as_deref(), rows.len())? {
        rows.retain(|row| row.0 != REPLAY);
    }
    anyhow::ensure!(
        !arguments.has_row(FAILOVER) || shapes().all(|shape| WITH_THREE_MEMBERS.contains(&shape)),
        "the row {FAILOVER} needs three members; choose from --shapes={}",
        WITH_THREE_MEMBERS.join(",")
    );
    for &has_tls in &arguments.tls {
        let mut figures = Figures::default();
        for shape in (0..arguments.rounds).flat_map(|_| shapes()) {
            // The replay gets its own servers, so that background work from the other benchmarks doesn't affect its
            // result.
            for rows in rows.chunk_by(|_, next| next.0 != REPLAY) {
                measure(&arguments, shape, has_tls, rows, &mut figures).await?;
            }
            measure_limits(&arguments, shape, has_tls, &mut figures).await?;
        }
        println!("\n{} TLS:", if has_tls { "With" } else { "Without" });
        if !rows.is_empty() {
            figures.print(&[CPU, RATE, MEDIAN, P99_LATENCY, MEMBERS_CPU, WRITTEN]);
        }
        if arguments.has_row(FAILOVER) || arguments.has_row(MOST_WATCHERS) {
            figures.print(&[failover::FAILED, failover::PAUSE, watchers::MOST]);
        }
        if arguments.has_row(STALLED) {
            figures.print(&[P99]);
        }
        for (row, shape) in rows.iter().flat_map(|row| shapes().map(move |shape| (row, shape))) {
            let (base, most) = target(row, shape, has_tls);
            let row = row.0;
            if shape != base && shapes().any(|measured| measured == base) {
                let ratio = figures.get(shape, row, CPU).against(&figures.get(base, row, CPU));
                println!(
                    "{}: {row}, {shape}: {ratio} x the CPU of {base}; at most {most}",
                    verdict(ratio.median <= most)
                );
            }
        }
    }
    Ok(())
}

/// Returns the baseline shape, and the maximum CPU time of `shape` as a fraction of the baseline's.
fn target(&(row, _, through_gateway): &Row, shape: &str, has_tls: bool) -> (&'static str, f64) {
    match (shape, row, has_tls) {
        (CELLS, ..) => (GATEWAY, CELLS_MAX),
        (TIERS_3, REPLAY, true) => (ETCD_3, 0.55),
        (MEMBERS_3, STEADY, true) => (ETCD_3, 0.55),
        (MEMBERS_3, REPLAY, true) => (ETCD_3, 0.4),
        (FANOUTS_3, STEADY, true) => (ETCD_3, 0.7),
        (FANOUTS_3, REPLAY, true) => (ETCD_3, 0.45),
        (TIERS_3 | MEMBERS_3 | FANOUTS_3 | ETCD_3, ..) => (ETCD_3, 1.0),
        (GATEWAY | TIERS, _, false) => (ETCD, through_gateway),
        (SINGLE, REPLAY, true) => (ETCD, 0.4),
        (SINGLE, LARGE_TXN, true) => (ETCD, 0.45),
        (TIERS, REPLAY, true) => (ETCD, 0.75),
        (TIERS, LARGE_TXN, true) => (ETCD, 1.1),
        _ => (ETCD, 1.0),
    }
}

/// Starts fresh servers and runs the benchmarks on them, one after another.
async fn measure(
    arguments: &Arguments,
    shape: &'static str,
    has_tls: bool,
    rows: &[Row],
    figures: &mut Figures,
) -> anyhow::Result<()> {
    let (program, cells) = start(&arguments.common, shape, has_tls).await?;
    let endpoints = endpoints(shape, &cells[0]);
    let folder = tempfile::tempdir()?;
    let steady_history = folder.path().join("history");
    write_steady_history(&steady_history, arguments.seconds)?;
    let processes = cells.iter().map(Cluster::processes).collect::<anyhow::Result<Vec<_>>>()?.concat();
    let parse = |line: &str, file| suite::parse_with(&format!("{line} {}", program.client_flags()), &endpoints, file);
    if rows.iter().any(|row| !matches!(row.0, REPLAY | STEADY)) {
        run_load(parse("range --val-size=1024 --total=1", None)?).await?;
        run_load(parse("list --total=1", None)?).await?;
    }
    for &(row, line, _) in rows {
        let meter = Arc::new(Meter::start(processes.clone())?);
        let load = match row {
            REPLAY => parse(line, arguments.history.as_deref())?.metered(&meter),
            STEADY => parse(line, Some(steady_history.as_path()))?.metered(&meter),
            _ => parse(&format!("{line} --seconds={}", arguments.seconds), None)?,
        };
        let report = run_load(load).await?;
        let each: Vec<_> = meter.read_each()?.iter().map(|seconds| seconds * 1e6 / report.operations as f64).collect();
        eprintln!("{shape} {row}: {each:.2?} us by process, {:.0} per second", report.per_second);
        print_threads(&meter, report.operations)?;
        if let Some(latency) = report.answer_ms.as_ref().or(report.latency_ms.as_ref()) {
            figures.add(shape, row, MEDIAN, latency.p50);
            figures.add(shape, row, P99_LATENCY, latency.p99);
        }
        figures.add(shape, row, CPU, each.iter().sum());
        if let [cell] = &cells[..] {
            figures.add(shape, row, MEMBERS_CPU, each[cell.fanouts.len()..].iter().sum());
            let written = meter.read()?.0.written_bytes as f64 / cell.members.endpoints.len() as f64;
            figures.add(shape, row, WRITTEN, written / report.operations as f64);
        }
        figures.add(shape, row, RATE, report.per_second);
    }
    Ok(())
}

/// Runs the rows that overload or kill servers. Each gets fresh ones.
async fn measure_limits(
    arguments: &Arguments,
    shape: &'static str,
    has_tls: bool,
    figures: &mut Figures,
) -> anyhow::Result<()> {
    if arguments.has_row(FAILOVER) {
        let (program, mut cells) = start(&arguments.common, shape, has_tls).await?;
        let (failed, pause) = failover::measure(&program, &mut cells[0]).await?;
        eprintln!("{shape} {FAILOVER}: {failed} puts failed, and the longest pause was {pause:.2?}");
        figures.add(shape, FAILOVER, failover::FAILED, failed as f64);
        figures.add(shape, FAILOVER, failover::PAUSE, pause.as_secs_f64() * 1e3);
    }
    if arguments.has_row(MOST_WATCHERS) {
        let (program, cells) = start(&arguments.common, shape, has_tls).await?;
        eprintln!("{shape} {MOST_WATCHERS}:");
        let most = watchers::most(&program, &endpoints(shape, &cells[0]), arguments.seconds).await?;
        figures.add(shape, MOST_WATCHERS, watchers::MOST, most.into());
    }
    if arguments.has_row(STALLED) {
        for watchers in stalled::STEPS {
            let (program, cells) = start(&arguments.common, shape, has_tls).await?;
            let endpoints = endpoints(shape, &cells[0]);
            let p99 = stalled::put_p99_ms(&program, &cells[0], &endpoints, watchers, arguments.seconds).await?;
            eprintln!("{shape} {STALLED}: the p99 of puts is {p99:.1} ms beside {watchers} watchers");
            figures.add(shape, &format!("{watchers} {STALLED}"), P99, p99);
        }
    }
    Ok(())
}

/// Returns the URLs that clients use, separated by commas.
fn endpoints(shape: &str, cell: &Cluster) -> String {
    match shape {
        ETCD_3 | MEMBERS_3 | FANOUTS_3 => cell.readers().join(","),
        _ => cell.front().to_owned(),
    }
}

/// Prints a line for each process, with its threads' CPU time per operation. Leaves out those below a hundredth.
fn print_threads(meter: &Meter, operations: u64) -> anyhow::Result<()> {
    for threads in meter.read_each_by_name()? {
        let total: f64 = threads.values().sum();
        let busy = threads.iter().filter(|(_, seconds)| **seconds >= total / 100.0);
        let parts = busy.map(|(name, seconds)| format!("{name} {:.1}", seconds * 1e6 / operations as f64));
        eprintln!("  {}", parts.collect::<Vec<_>>().join(", "));
    }
    Ok(())
}

/// Writes a history in which a few keys are updated in turn, at a fixed rate.
fn write_steady_history(file: &Path, seconds: u64) -> anyhow::Result<()> {
    let record = |number: u64| history::Record {
        micros: if number < STEADY_KEYS { 0 } else { number * 1_000_000 / STEADY_RATE },
        revision: number.cast_signed() + 2,
        key: format!("/registry/pods/default/{}", number % STEADY_KEYS).into(),
        value: load::value(STEADY_VALUE_BYTES, number),
        ..history::Record::default()
    };
    let records: Vec<_> = (0..STEADY_KEYS + seconds * STEADY_RATE).map(record).collect();
    history::Writer::create(file)?.append(&records)
}

/// Runs a load, and fails if its report shows a failure or a violation.
async fn run_load(load: workload::Arguments) -> anyhow::Result<Report> {
    let report = workload::measure(load).await?;
    anyhow::ensure!(report.is_good(), "{}", report.text());
    Ok(report)
}

/// Starts the cells of a shape. Clients connect to the first.
async fn start(common: &Common, shape: &str, has_tls: bool) -> anyhow::Result<(Program, Vec<Cluster>)> {
    let program = match shape {
        ETCD | ETCD_3 => Program::etcd(common.etcd.clone().context("--etcd PATH is required to benchmark etcd")?),
        _ => Program::tailwater(common.tailwater.clone().context("--tailwater PATH is required")?),
    };
    let program = if has_tls { program.with_tls()? } else { program };
    let members = if WITH_THREE_MEMBERS.contains(&shape) { 3 } else { 1 };
    let has_clients = !matches!(shape, TIERS | FANOUTS_3 | TIERS_3);
    let mut cells = vec![Cluster::start_together(common, &program, members, has_clients, &[]).await?];
    if shape == CELLS {
        let mut cell = Cluster::start_together(common, &program, 1, true, &[]).await?;
        program.command(cells[0].front(), "cells init").await?;
        program.command(cells[0].front(), &format!("cells add second --cell={} --prefix=/", cell.front())).await?;
        cell.add_together(common, &program, &[cluster::FANOUT]).await?;
        cells.push(cell);
    }
    let roles: &[&str] = match shape {
        GATEWAY | CELLS | TIERS | TIERS_3 => &[cluster::FANOUT, cluster::GATEWAY],
        FANOUT => &[cluster::FANOUT],
        FANOUTS_3 => &[cluster::FANOUT, cluster::FANOUT],
        _ => &[],
    };
    cells[0].add_together(common, &program, roles).await?;
    Ok((program, cells))
}

/// Plots the p99 put latency against the number of watchers. Writers and watchers use the same endpoint, with TLS.
async fn plot(arguments: &Arguments, file: &Path) -> anyhow::Result<()> {
    let mut figures = Figures::default();
    let labels = WATCHERS.map(|count| count.to_string());
    let sides = [(GATEWAY, "Tailwater: member, fanout and gateway"), (ETCD, ETCD)];
    for (shape, _) in sides.repeat(arguments.rounds) {
        let (program, cells) = start(&arguments.common, shape, true).await?;
        for count in &labels {
            let line =
                format!("watch --streams={count} --clients=16 --conns=4 --rate=50 --seconds={}", arguments.seconds);
            let load = suite::parse_with(&format!("{line} {}", program.client_flags()), cells[0].front(), None)?;
            figures.add(shape, count, P99, run_load(load).await?.figures["put p99 ms"]);
        }
    }
    figures.print(&[P99]);
    let points = |shape| labels.iter().map(|count| figures.get(shape, count, P99).median()).collect();
    let lines = sides.map(|(shape, name)| Line { name, points: points(shape) }).into();
    draw(file, "watchers, each of which gets 50 events a second", &labels, &[Panel { caption: P99, lines }])
}
