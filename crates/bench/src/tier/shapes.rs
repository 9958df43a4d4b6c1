//! Measures the shapes that people run. All of a shape's processes share CPU 0, and their CPU time is added up.

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use clap::Args;

use super::Common;
use super::figures::{Figures, verdict};
use super::growth::plot::{Line, Panel, draw};
use super::stack::{Node, Role, Stack};
use crate::server::Program;

const ETCD: &str = "etcd";
const GATEWAY: &str = "gateway";
const CELLS: &str = "cells";
const SHAPES: [&str; 5] = [ETCD, "single", "fanout", GATEWAY, CELLS];
/// Each row's name, its load, and the most CPU that it may take through a gateway, as a share of etcd's.
const ROWS: [(&str, &str, f64); 6] = [
    ("get", "range --no-load --clients=100 --conns=10", 0.45),
    ("list", "list --no-load --how=paged --page=500 --clients=4 --conns=4", 0.45),
    ("watch-20", "watch --streams=1000 --watch-conns=100 --clients=16 --conns=4 --rate=20", 0.30),
    ("watch-full", "watch --streams=1000 --watch-conns=100 --clients=16 --conns=16", 0.15),
    // These come last, because they leave work in the background.
    ("txn", "txn-put --clients=100 --conns=10", 0.65),
    ("txn-20k", "txn-put --clients=100 --conns=10 --val-size=20000 --prefix=/bench/pods/", 1.0),
];
/// The most CPU that a second cell may take, as a multiple of one cell's.
const CELLS_MAX: f64 = 1.25;
const WATCHERS: [u64; 5] = [1, 500, 1000, 1500, 2000];
const CPU: &str = "CPU, us per operation";
const RATE: &str = "per second";
const P99: &str = "p99 of puts, ms";

/// The experiment's arguments.
#[derive(Args, Clone, Debug)]
pub(crate) struct Arguments {
    #[command(flatten)]
    common: Common,
    /// Number of rounds, each with fresh servers.
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Duration of each load.
    #[arg(long, default_value_t = 5)]
    seconds: u64,
    /// "fanout" is a member and a fanout, "gateway" adds a gateway, and "cells" a second such cell with all the load.
    #[arg(long, value_delimiter = ',', default_values = SHAPES, value_parser = SHAPES)]
    shapes: Vec<String>,
    /// The loads.
    #[arg(long, value_delimiter = ',', default_values = ROWS.map(|row| row.0), value_parser = ROWS.map(|row| row.0))]
    rows: Vec<String>,
    /// Whether every link has mutual TLS.
    #[arg(long, value_delimiter = ',', default_value = "false,true")]
    tls: Vec<bool>,
    /// Instead, draw the p99 of puts against the number of watchers, into this SVG file.
    #[arg(long)]
    plot: Option<PathBuf>,
}

#[expect(clippy::print_stdout, reason = "the result of the command")]
pub(crate) async fn run(arguments: Arguments) -> anyhow::Result<()> {
    arguments.common.begin()?;
    if let Some(file) = &arguments.plot {
        return plot(&arguments, file).await;
    }
    let shapes = || SHAPES.into_iter().filter(|shape| arguments.shapes.iter().any(|it| it == shape));
    let rows = || ROWS.into_iter().filter(|row| arguments.rows.iter().any(|it| it == row.0));
    for &has_tls in &arguments.tls {
        let mut figures = Figures::default();
        for shape in (0..arguments.rounds).flat_map(|_| shapes()) {
            let (stack, nodes) = start(&arguments.common, shape, has_tls).await?;
            stack.load(&nodes[0], "range --val-size=1024 --total=1").await?;
            stack.load(&nodes[0], "list --total=1").await?;
            let cpu = || nodes.iter().map(Node::cpu_seconds).collect::<anyhow::Result<Vec<_>>>();
            for (row, line, _) in rows() {
                let before = cpu()?;
                let report = stack.load(&nodes[0], &format!("{line} --seconds={}", arguments.seconds)).await?;
                let each: Vec<_> = cpu()?
                    .iter()
                    .zip(before)
                    .map(|(now, then)| (now - then) * 1e6 / report.operations as f64)
                    .collect();
                eprintln!("{shape} {row}: {each:.2?} us by process, {:.0} per second", report.per_second);
                figures.add(shape, row, CPU, each.iter().sum());
                figures.add(shape, row, RATE, report.per_second);
            }
        }
        println!("\n{} TLS:", if has_tls { "With" } else { "Without" });
        figures.print(&[CPU, RATE]);
        for ((row, _, most), shape) in rows().flat_map(|row| shapes().map(move |shape| (row, shape))) {
            let (base, most) = match shape {
                CELLS => (GATEWAY, CELLS_MAX),
                GATEWAY if !has_tls => (ETCD, most),
                _ => (ETCD, 1.0),
            };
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

/// Returns the nodes of a shape, beginning with the one for clients.
async fn start(common: &Common, shape: &str, has_tls: bool) -> anyhow::Result<(Stack, Vec<Node>)> {
    let program = match shape {
        ETCD => Program::etcd(common.etcd.clone().context("name the server: --etcd PATH")?),
        _ => Program::tailwater(common.tailwater.clone().context("name the server: --tailwater PATH")?),
    };
    let stack = Stack::new(common, &program, has_tls)?;
    let mut nodes = vec![stack.start(Role::Member, false).await?];
    if shape == CELLS {
        let cell = stack.start(Role::Member, false).await?;
        stack.command(&nodes[0], "cells init").await?;
        stack.command(&nodes[0], &format!("cells add second --cell={} --prefix=/", cell.url)).await?;
        nodes.extend([stack.start(Role::Fanout(&cell), false).await?, cell]);
    }
    if SHAPES[2..].contains(&shape) {
        nodes.push(stack.start(Role::Fanout(&nodes[0]), false).await?);
    }
    if SHAPES[3..].contains(&shape) {
        nodes.push(stack.start(Role::Gateway(&nodes[0]), false).await?);
    }
    nodes.reverse();
    Ok((stack, nodes))
}

/// Writers and watchers use the same endpoint, with TLS.
async fn plot(arguments: &Arguments, file: &Path) -> anyhow::Result<()> {
    let (mut figures, labels) = (Figures::default(), WATCHERS.map(|count| count.to_string()));
    let sides = [(GATEWAY, "Tailwater: member, fanout and gateway"), (ETCD, ETCD)];
    for (shape, _) in sides.repeat(arguments.rounds) {
        let (stack, nodes) = start(&arguments.common, shape, true).await?;
        for count in &labels {
            let line =
                format!("watch --streams={count} --clients=16 --conns=4 --rate=50 --seconds={}", arguments.seconds);
            figures.add(shape, count, P99, stack.load(&nodes[0], &line).await?.figures["put p99 ms"]);
        }
    }
    figures.print(&[P99]);
    let points = |shape| labels.iter().map(|count| figures.get(shape, count, P99).median()).collect();
    let lines = sides.map(|(shape, name)| Line { name, points: points(shape) }).into();
    draw(file, "watchers, each of which gets 50 events a second", &labels, &[Panel { caption: P99, lines }])
}
