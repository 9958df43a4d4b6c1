//! Measures a crowd of clients on one new fanout, with mutual TLS on every link.
//!
//! With `--pin`, the fanout has CPU 0 to itself. The members share CPU 1 with the clients. One etcd member stands in the
//! fanout's place.

mod agents;
mod bystander;
mod store;

use std::time::{Duration, Instant};

use clap::{Args, ValueEnum};

use self::agents::{Agents, Behaviour};
use self::bystander::Bystander;
use super::Common;
use super::cluster::{Cluster, Cpu, FANOUT, Fanout, resident_bytes};
use super::figures::{Figures, verdict};
use crate::connection::Connection;
use crate::server::{Program, Running, usage_of_all};

const SECONDS: &str = "all are up to date, s";
const CPU: &str = "CPU, s";
const MEMBERS_CPU: &str = "members' CPU, s";
const PUTS: &str = "p99 of puts, ms";
const EVENTS: &str = "p99 of events, ms";
const EACH: &str = "kB per connection";
const MEMORY: &str = "memory, GB";
const BROADCAST: &str = "an event reaches all, s";
const ROUND_TRIP: Duration = Duration::from_millis(50);
/// The descriptors that a fanout keeps for other uses than one address's connections, at a limit of 20,000.
const OTHER_FILES: u64 = 5000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Row {
    /// The agents only connect.
    Handshakes,
    /// Each agent watches one prefix, the same for all.
    Connections,
    /// Each agent resumes 12 watches.
    Agents,
    /// Each agent first logs in, as one of ten users.
    Passwords,
    /// The fanout has a round trip of 50 ms to the members.
    Distant,
    /// Streams of 40 watches each, 100 streams to a connection.
    Watches,
}

/// The experiment's arguments.
#[derive(Args, Clone, Debug)]
pub(crate) struct Arguments {
    #[command(flatten)]
    common: Common,
    /// Number of agents that arrive at once, each with its own connection.
    #[arg(long, default_value_t = 15_000, value_parser = clap::value_parser!(u64).range(1..=1 << 20))]
    agents: u64,
    /// Number of streams in the row "watches".
    #[arg(long, default_value_t = 250_000, value_parser = clap::value_parser!(u64).range(1..))]
    streams: u64,
    /// The loads.
    #[arg(long, value_delimiter = ',', default_value = "handshakes,connections,agents,passwords,distant,watches")]
    rows: Vec<Row>,
}

impl Row {
    fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }
}

pub(crate) async fn run(arguments: Arguments) -> anyhow::Result<()> {
    super::allow_open_files(arguments.agents + arguments.agents.min(OTHER_FILES))?;
    arguments.common.begin()?;
    let mut figures = Figures::default();
    for &row in &arguments.rows {
        for program in arguments.common.programs()? {
            if row == Row::Distant && program.subcommand.is_none() {
                continue;
            }
            let name = program.name;
            let values = measure(&arguments, program.with_tls()?, row).await?;
            eprintln!("{name}, {}: {values:.2?}", row.name());
            for (column, value) in values {
                figures.add(name, &row.name(), column, value);
            }
        }
    }
    figures.print(&[SECONDS, CPU, MEMBERS_CPU, PUTS, EVENTS, EACH, MEMORY, BROADCAST]);
    if arguments.common.tailwater.is_some() {
        print_verdicts(&figures, &arguments.rows);
    }
    Ok(())
}

#[expect(clippy::print_stdout, reason = "the result of the command")]
fn print_verdicts(figures: &Figures, rows: &[Row]) {
    let get = |row: Row, column| figures.get("tailwater", &row.name(), column).median();
    for &row in rows {
        let p99 = if row == Row::Distant { 200.0 } else { 100.0 };
        let mut targets = match row {
            Row::Handshakes => vec![],
            Row::Connections => vec![(EACH, 20.0), (BROADCAST, 1.0)],
            Row::Watches => vec![(MEMORY, 3.0)],
            Row::Agents | Row::Passwords | Row::Distant => {
                vec![(CPU, 2.0 * get(Row::Handshakes, CPU)), (PUTS, p99), (EVENTS, p99), (BROADCAST, 1.0)]
            }
        };
        targets.retain(|(column, _)| *column != CPU || rows.contains(&Row::Handshakes));
        for (column, most) in targets {
            let value = get(row, column);
            println!("{}: {}, {column}: {value:.2}; at most {most:.2}", verdict(value <= most), row.name());
        }
    }
}

/// Starts a cluster whose fanout is newer than all of its keys. Also returns what the agents do there.
async fn start(arguments: &Arguments, program: &Program, row: Row) -> anyhow::Result<(Cluster, Behaviour)> {
    let common = &arguments.common;
    let is_etcd = program.subcommand.is_none();
    let count = if is_etcd { 1 } else { common.members };
    let members = Running::start_cluster(program, count, &common.data(), common.pin && is_etcd, &[]).await?;
    let leader = Connection::open(&members.endpoint, &program.access().tls()).await?;
    let behaviour = match row {
        Row::Handshakes => Behaviour::Connects,
        Row::Connections => Behaviour::WatchesOne,
        Row::Watches => Behaviour::WatchesMuch,
        _ => {
            Behaviour::Resumes { start: store::fill(&leader, arguments.agents).await?, logs_in: row == Row::Passwords }
        }
    };
    members.settle().await?;
    // The members' connections to each other are open by now, and stay fast.
    for proxy in &members.proxies {
        proxy.set_round_trip(ROUND_TRIP);
    }
    let mut cluster = Cluster { members, fanouts: Vec::new() };
    if !is_etcd {
        // Only the fanout's warnings say why it has rejected a connection.
        let (cpu, flags) = (common.pin.then_some(Cpu::OfServers), ["--log-level=warn".to_owned()]);
        cluster.fanouts.push(Fanout::start_on(cpu, FANOUT, false, program, &cluster.members.peers, &flags).await?);
    }
    if row == Row::Passwords {
        store::add_users(leader).await?;
    }
    Ok((cluster, behaviour))
}

async fn measure(arguments: &Arguments, program: Program, row: Row) -> anyhow::Result<Vec<(&'static str, f64)>> {
    let program = if row == Row::Distant { program.with_proxies() } else { program };
    let (cluster, behaviour) = start(arguments, &program, row).await?;
    let count = if row == Row::Watches { arguments.streams.div_ceil(agents::STREAMS) } else { arguments.agents };
    let tls = program.access().tls();
    let mut connection = Connection::open(cluster.front(), &tls).await?;
    if row == Row::Passwords {
        connection = agents::log_in(&connection, super::users::ROOT).await?;
    }
    let bystander = Bystander::start(&connection).await?;
    let process = cluster.processes()?[0];
    let bytes_before = resident_bytes(process)?;
    let before = usage_of_all(&[process])?;
    let members_before = cluster.members.usage()?;

    let begun = Instant::now();
    let mut agents = Agents::start(cluster.front(), &tls, count, behaviour, arguments.common.pin)?;
    let [puts, events] = bystander.measure_during(agents.wait_for_all()).await?;
    let mut values = vec![(SECONDS, begun.elapsed().as_secs_f64()), (PUTS, puts), (EVENTS, events)];
    values.push((MEMBERS_CPU, cluster.members.usage()?.since(&members_before).cpu_seconds));
    // A client's handshake ends before the server has checked its certificate.
    crate::server::settle(&[process]).await?;
    values.push((CPU, usage_of_all(&[process])?.since(&before).cpu_seconds));

    if row != Row::Handshakes {
        let begun = Instant::now();
        store::put(&connection, store::service("new")).await?;
        agents.wait_for_all().await?;
        values.push((BROADCAST, begun.elapsed().as_secs_f64()));
    }
    let bytes = resident_bytes(process)?;
    values.push((EACH, bytes.saturating_sub(bytes_before) as f64 / 1e3 / count as f64));
    values.push((MEMORY, bytes as f64 / 1e9));
    cluster.stop().await?;
    Ok(values)
}
