//! Measures the overhead on the leader of streaming changes to fanouts.
//!
//! Fanouts follow the leader through a proxy that counts bytes. The scenarios have zero, one, two or four direct
//! fanouts, or four that follow one relay. Puts run at a fixed rate. The table shows the leader's CPU time per put and
//! the bytes that it sent to fanouts.

use std::time::Duration;

use anyhow::Context;
use clap::Args;
use tailwater_api::etcdserverpb as pb;

use super::Common;
use super::cluster::{Cluster, Fanout};
use super::figures::{Figures, verdict};
use super::puts::Target;
use crate::load::{connect, kv};
use crate::server::{Program, Proxy};
use crate::stalled::millis;

/// The experiment's arguments.
#[derive(Args, Clone, Debug)]
pub(crate) struct Arguments {
    #[command(flatten)]
    common: Common,
    /// Number of rounds, each with fresh members.
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    /// Duration of each phase, in seconds.
    #[arg(long, default_value_t = 10)]
    seconds: u64,
    /// Puts per second; 0 uses half of the maximum rate measured in the first round.
    #[arg(long, default_value_t = 0)]
    rate: u64,
}

const ONE: &str = "1 fanout";
const RELAY: &str = "1 relay, 4 fanouts behind it";
/// A relay should cost the leader as much as a single fanout does. This is the accepted range for the ratio of the two
/// costs, allowing for noise.
const ALIKE: std::ops::RangeInclusive<f64> = 0.9..=1.1;

/// The scenarios. Each has a name, the number of fanouts that follow the leader, and the number of fanouts that use the
/// first fanout as a relay.
const SHAPES: [(&str, usize, usize); 6] = [
    ("no fanout", 0, 0),
    (ONE, 1, 0),
    ("2 fanouts", 2, 0),
    ("4 fanouts", 4, 0),
    (RELAY, 1, 4),
    ("1 fanout, again", 1, 0),
];

/// Runs all rounds and prints the table.
#[expect(clippy::print_stdout, reason = "the result of the command")]
pub(crate) async fn run(arguments: Arguments) -> anyhow::Result<()> {
    arguments.common.begin()?;
    let program = arguments.common.programs()?.into_iter().find(|program| program.name == "tailwater");
    let program = program.context("--tailwater is required: etcd has no fanouts")?;
    let mut figures = Figures::default();
    let mut rate = arguments.rate;
    for round in 0..arguments.rounds {
        eprintln!("round {} of {}", round + 1, arguments.rounds);
        let common = Common { fanouts: 0, ..arguments.common.clone() };
        let cluster = Cluster::start(&common, &program, &[]).await?;
        let target =
            Target { endpoint: cluster.members.endpoint.clone(), prefix: "/put/", keys: 10_000, value_bytes: 1024 };
        if arguments.rate == 0 {
            // Measure the maximum rate in every round, because doing so also fills the caches and buffers that grow
            // with puts.
            let greatest = target.greatest_rate(Duration::from_secs(5)).await?;
            rate = if rate == 0 { greatest / 2 } else { rate };
        }
        for shape in SHAPES {
            phase(&arguments, &program, &cluster, (&target, rate), shape, &mut figures).await?;
        }
        cluster.stop().await?;
    }
    println!("Medians of {} rounds, {} s a phase.", arguments.rounds, arguments.seconds);
    figures.print(&["puts/s", "p99 ms", "leader us/put", "consensus us/put", "bytes sent/put"]);
    figures.print_ratios(ONE, &["leader us/put", "bytes sent/put"]);
    println!("\n\"1 fanout, again\" ÷ \"1 fanout\" is the noise (A/A).\n");
    for (what, figure) in [("bytes sent", "bytes sent/put"), ("CPU of the leader", "leader us/put")] {
        let ratio = figures.get(program.name, RELAY, figure).against(&figures.get(program.name, ONE, figure));
        let word = verdict(ALIKE.contains(&ratio.median));
        println!("{word}: {what} for a relay with four fanouts ÷ for one fanout: {ratio}");
    }
    Ok(())
}

#[expect(clippy::cast_precision_loss, reason = "figures for people")]
async fn phase(
    arguments: &Arguments,
    program: &Program,
    cluster: &Cluster,
    (target, rate): (&Target, u64),
    (name, direct, behind): (&'static str, usize, usize),
    figures: &mut Figures,
) -> anyhow::Result<()> {
    let counter = Proxy::start(&cluster.members.peers[0]).await?;
    let mut fanouts = Vec::new();
    for _ in 0..direct {
        fanouts.push(Fanout::start(program, std::slice::from_ref(&counter.url), arguments.common.pin, &[]).await?);
    }
    for _ in 0..behind {
        let relay = fanouts[0].peer.clone();
        fanouts.push(Fanout::start(program, &[relay], arguments.common.pin, &[]).await?);
    }
    // Keep the initial state transfer out of the measurement.
    tokio::time::sleep(Duration::from_millis(500)).await;
    catch_up(&fanouts).await?;
    let before = (cluster.members.leader_usage()?.cpu_seconds, cluster.cpu_seconds()?.0, counter.sent());
    let measured = target.open_loop(rate, Duration::from_secs(arguments.seconds)).await?;
    let cpu = (cluster.members.leader_usage()?.cpu_seconds, cluster.cpu_seconds()?.0);
    // The last puts may still be on their way to the fanouts.
    catch_up(&fanouts[..direct]).await?;
    let after = (cpu.0, cpu.1, counter.sent());
    anyhow::ensure!(measured.failed == 0, "{} puts failed", measured.failed);
    let puts = measured.latency.len().max(1) as f64;
    for (figure, value) in [
        ("puts/s", rate as f64),
        ("p99 ms", millis(measured.latency.value_at_quantile(0.99))),
        ("leader us/put", (after.0 - before.0) * 1e6 / puts),
        ("consensus us/put", (after.1 - before.1) * 1e6 / puts),
        ("bytes sent/put", (after.2 - before.2) as f64 / puts),
    ] {
        figures.add(program.name, name, figure, value);
    }
    Ok(())
}

/// Waits until the fanouts have every acknowledged write, as they do once they answer a linearizable read.
async fn catch_up(fanouts: &[Fanout]) -> anyhow::Result<()> {
    for fanout in fanouts {
        let read = pb::RangeRequest { key: "/none".into(), ..Default::default() };
        kv(&connect(&fanout.endpoint, 1).await?[0]).range(read).await?;
    }
    Ok(())
}
