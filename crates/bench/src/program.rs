//! The `tailwater-bench` command line.

use clap::{CommandFactory as _, Parser, Subcommand};

use crate::{LoadArguments, echo, lagging, lists, run_load, stalled, suite, tier};

/// Load on any etcd v3 endpoint.
#[derive(Parser)]
pub(crate) struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run the benchmark suite, compare with etcd and check the targets.
    Suite(suite::Arguments),
    /// Run one workload on any endpoint, as `tailwater bench` does.
    Load(LoadArguments),
    /// Measure how a client that stops reading affects the others.
    Stalled(stalled::Arguments),
    /// Measure how a lagging watch and a compaction affect writers.
    Lagging(lagging::Arguments),
    /// Measure how live, stalled and lagging watchers affect writes, compared with etcd.
    Isolation(tier::isolation::Arguments),
    /// Measure what watchers cost an etcd, directly and through a mirror.
    Mirror(tier::mirror::Arguments),
    /// Measure how writes scale with cells, and what reads and watches pay for them.
    Cells(tier::cells::Arguments),
    /// Measure what writers notice while their keys move to another cell and back.
    CellsMove(tier::cells::moves::Arguments),
    /// Measure what an archive costs the members and the fanout that writes it.
    Archive(tier::archive::Arguments),
    /// Measure the memory that stalled watches and lists hold during heavy writes.
    Bound(tier::bound::Arguments),
    /// Measure memory per stream, per watch and per key, compared with etcd.
    Memory(tier::memory::Arguments),
    /// Measure what large lists cost, and lists and watches at an old revision, compared with etcd.
    Lists(tier::lists::Arguments),
    /// Measure the leader's cost of feeding fanouts.
    Topology(tier::topology::Arguments),
    /// Compare one process, a fanout and a gateway with etcd, with and without TLS.
    Shapes(tier::shapes::Arguments),
    /// Compare the CPU time of a call with etcd's, for each feature and interface.
    Features(tier::features::Arguments),
    /// Measure what a delivery costs a fanout and etcd, compared with a server that only writes to sockets.
    Deliveries(tier::deliveries::Arguments),
    /// Measure how soon new fanouts are ready, and how much capacity each of them adds.
    ScaleOut(tier::scale_out::Arguments),
    /// Measure how many connections and watches one fanout holds, and what their arrival costs.
    Crowd(tier::crowd::Arguments),
    /// Measure a quiet client beside one that misbehaves.
    Neighbours(tier::neighbours::Arguments),
    /// Plot how cost grows with keys, history, watchers, fanouts and time.
    Growth(tier::growth::Arguments),
    /// Run a no-op server for puts, gets, transactions and keep-alives, to measure the cost of the RPC layer.
    Echo(echo::Arguments),
    /// Run watch clients in a separate process; used by the experiments above.
    #[command(hide = true)]
    Clients(tier::clients::Arguments),
    /// Run the server that only writes to sockets; used by `deliveries`.
    #[command(hide = true)]
    Bare(tier::deliveries::bare::Arguments),
    /// Open a watch, then read it up to the revision given on standard input; used by `stalled`.
    #[command(hide = true)]
    Follow {
        /// URL of the server.
        #[arg(long)]
        endpoint: String,
        /// First revision.
        #[arg(long)]
        start: i64,
    },
}

/// Runs the `tailwater-bench` program.
///
/// # Errors
/// Fails if the experiment can't be run, or a server returned an invalid response.
pub async fn main() -> anyhow::Result<()> {
    let line = lists::without_spaces(&Arguments::command(), std::env::args_os().collect());
    match Arguments::parse_from(line).command {
        Command::Suite(arguments) => suite::run(arguments).await,
        Command::Load(arguments) => run_load(arguments).await,
        Command::Stalled(arguments) => stalled::run(arguments).await,
        Command::Lagging(arguments) => lagging::run(arguments).await,
        Command::Isolation(arguments) => tier::isolation::run(arguments).await,
        Command::Mirror(arguments) => tier::mirror::run(arguments).await,
        Command::Cells(arguments) => tier::cells::run(arguments).await,
        Command::CellsMove(arguments) => tier::cells::moves::run(arguments).await,
        Command::Archive(arguments) => tier::archive::run(arguments).await,
        Command::Bound(arguments) => tier::bound::run(arguments).await,
        Command::Memory(arguments) => tier::memory::run(arguments).await,
        Command::Lists(arguments) => tier::lists::run(arguments).await,
        Command::Topology(arguments) => tier::topology::run(arguments).await,
        Command::Shapes(arguments) => tier::shapes::run(arguments).await,
        Command::Features(arguments) => tier::features::run(arguments).await,
        Command::Deliveries(arguments) => tier::deliveries::run(arguments).await,
        Command::ScaleOut(arguments) => tier::scale_out::run(arguments).await,
        Command::Crowd(arguments) => tier::crowd::run(arguments).await,
        Command::Neighbours(arguments) => tier::neighbours::run(arguments).await,
        Command::Growth(arguments) => tier::growth::run(arguments).await,
        Command::Echo(arguments) => echo::run(arguments).await,
        Command::Clients(arguments) => tier::clients::run(arguments).await,
        Command::Bare(arguments) => tier::deliveries::bare::serve(&arguments),
        Command::Follow { endpoint, start } => stalled::follow_process(&endpoint, start).await,
    }
}
