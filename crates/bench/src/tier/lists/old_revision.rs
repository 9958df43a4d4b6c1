//! Measures API servers that start in a large, busy cluster: they list at an old revision, and watch from there.
//!
//! A round fills the store, notes the revision, and writes a recorded history at full speed until that revision is old.
//! From then on the history continues at a fixed rate, at the leader. It runs alone in the first phase, beside the
//! lists in the second, and beside the watches in the third. The first phase gives the CPU time to subtract from the
//! others.

mod clients;
mod store;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use clap::Args;
use tailwater_api::etcdserverpb as pb;
use tokio::task::JoinHandle;

use self::clients::{CLIENTS, Outcome, Readers};
use self::store::Store;
use super::Arguments;
use crate::drive::Measured;
use crate::history;
use crate::load::{answered, connect, kv};
use crate::server::{Program, settle};
use crate::stalled::{metric, millis};
use crate::tier::Common;
use crate::tier::cluster::{Cluster, Cpu, FANOUT, Fanout};
use crate::tier::figures::{Figures, verdict};
use crate::workload::replay::plan::Plan;

/// The default of a fanout's `--window-bytes`.
const WINDOW_BYTES: u64 = 256 << 20;
/// The most that members may send apart from the tail, as a percentage of what the clients get.
const SENT_PERCENT_MAX: f64 = 5.0;
/// The most CPU time for the lists and watches, as a fraction of etcd's.
const CPU_MAX: f64 = 0.6;
/// A client gives up after this long. By then Kubernetes may have compacted its revision.
const PATIENCE: Duration = Duration::from_secs(300);
/// The pause before a call that was refused is repeated.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
const MIB: f64 = 1024.0 * 1024.0;

const ALONE: &str = "writes alone";
const LISTS: &str = "lists";
const WATCHES: &str = "watches";
const BOTH: &str = "lists and watches";
const FANOUTS: &str = "mean of the fanouts";

const FINISHED: &str = "clients finished";
const SECONDS: &str = "s";
const RECEIVED: &str = "MB to clients";
const SENT: &str = "MB from members";
const SENT_PERCENT: &str = "that in %";
const CPU: &str = "CPU s";
const READ_CPU: &str = "CPU s less writes";
const MEMBERS_CPU: &str = "of that, members";
const P50: &str = "put p50 ms";
const P99: &str = "put p99 ms";
const LATE: &str = "left late p99 ms";
const RESIDENT: &str = "resident MiB";
const PEAK: &str = "peak MiB";
const WINDOW: &str = "window MiB";
const REACH: &str = "revisions in the window";
const UNPACKED_REACH: &str = "revisions that fit unpacked";

/// The flags of this row.
#[derive(Args, Clone, Debug)]
#[command(next_help_heading = "Options of the row old-revision")]
pub(super) struct Settings {
    /// A file from `tailwater bench record`.
    #[arg(long, value_name = "FILE")]
    history: Option<PathBuf>,
    /// Bytes of keys and values that each client lists.
    #[arg(long, default_value_t = 1_000_000_000, value_parser = clap::value_parser!(u64).range(1..))]
    store_bytes: u64,
    /// Bytes of history after the listed revision, as a window counts them unpacked. The default fills three windows.
    #[arg(long, default_value_t = 3 * WINDOW_BYTES)]
    age_bytes: u64,
    /// The fanouts' --window-bytes.
    #[arg(long, default_value_t = WINDOW_BYTES)]
    window_bytes: u64,
    /// Writes per second while the clients read.
    #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u64).range(1..))]
    rate: u64,
    /// Number of keys per page.
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..))]
    page: u32,
}

impl Settings {
    /// Reads the recording, if one is named.
    pub(super) fn plan(&self) -> anyhow::Result<Option<Plan>> {
        self.history.as_deref().map(|file| history::read(file).map(Plan::new)).transpose()
    }
}

/// What the servers have done, since their start or in a phase.
#[derive(Clone, Copy)]
struct Work {
    members_cpu_seconds: f64,
    fanouts_cpu_seconds: f64,
    /// What the members have sent to fanouts, apart from the tail.
    sent_bytes: u64,
}

/// The measurements of one phase.
struct Phase {
    seconds: f64,
    work: Work,
    writes: Measured,
    outcome: Outcome,
}

/// Runs all rounds and prints the tables.
#[expect(clippy::print_stdout, reason = "the result of the command")]
pub(super) async fn run(arguments: &Arguments, plan: &Plan) -> anyhow::Result<()> {
    ensure!(arguments.seconds > 0, "--seconds must be at least 1");
    let mut figures = Figures::default();
    for round in 0..arguments.rounds {
        for program in arguments.common.programs()? {
            eprintln!("round {} of {}: {}", round + 1, arguments.rounds, program.name);
            one_round(arguments, plan, &program, &mut figures).await?;
        }
    }
    println!("Medians of {} rounds, {CLIENTS} clients at an old revision.", arguments.rounds);
    figures.print(&[FINISHED, SECONDS, RECEIVED, SENT, SENT_PERCENT, CPU, READ_CPU, MEMBERS_CPU, P50, P99, LATE]);
    if arguments.common.tailwater.is_some() {
        figures.print(&[RESIDENT, PEAK, WINDOW, REACH, UNPACKED_REACH]);
        let ours = |figure| figures.get("tailwater", BOTH, figure);
        let finished = ours(FINISHED).spread().0;
        println!("\n{}: {finished} of {CLIENTS} clients caught up", verdict(finished >= CLIENTS as f64));
        let percent = ours(SENT_PERCENT).median();
        let word = verdict(percent < SENT_PERCENT_MAX);
        println!("{word}: the members sent {percent:.1} % of what the clients got; under {SENT_PERCENT_MAX}");
        if arguments.common.etcd.is_some() {
            // etcd's late watches cost so much that the sum could hide expensive lists.
            for scenario in [LISTS, BOTH] {
                let cpu = |server| figures.get(server, scenario, READ_CPU);
                let ratio = cpu("tailwater").against(&cpu("etcd"));
                let word = verdict(ratio.median <= CPU_MAX);
                println!("{word}: {scenario}: {ratio} x the CPU of etcd; at most {CPU_MAX}");
            }
        }
    }
    Ok(())
}

async fn one_round(arguments: &Arguments, plan: &Plan, program: &Program, figures: &mut Figures) -> anyhow::Result<()> {
    let settings = &arguments.old_revision;
    let cluster = start(&arguments.common, program, settings.window_bytes).await?;
    let begin = Instant::now();
    let mut store = Store::fill(plan, &cluster.members.endpoint, settings.store_bytes).await?;
    let readers = Readers {
        endpoints: cluster.readers(),
        page: settings.page,
        yields: arguments.common.pin,
        model: store.model(),
    };
    eprintln!("  {:.0?}: {} keys at revision {}", begin.elapsed(), readers.model.listed.len(), readers.model.revision);
    store.age(settings.age_bytes).await?;
    eprintln!("  {:.0?}: {} revisions since", begin.elapsed(), readers.model.newest() - readers.model.revision);
    for endpoint in &readers.endpoints {
        revision_of(endpoint).await?;
    }
    settle(&cluster.processes()?).await?;
    eprintln!("  {:.0?}: the servers are idle", begin.elapsed());

    let pause = Duration::from_secs(arguments.seconds);
    let wait = async move {
        tokio::time::sleep(pause).await;
        Ok(Outcome::default())
    };
    let alone = Phase::measure(&cluster, &mut store, settings.rate, || tokio::spawn(wait)).await?;
    let lists = Phase::measure(&cluster, &mut store, settings.rate, || readers.list()).await?;
    eprintln!("  {LISTS}: {}", lists.outcome);
    let watches = Phase::measure(&cluster, &mut store, settings.rate, || readers.watch()).await?;
    eprintln!("  {WATCHES}: {}", watches.outcome);

    for (scenario, phase) in [(ALONE, &alone), (LISTS, &lists), (WATCHES, &watches)] {
        phase.record(program.name, scenario, &alone, figures);
    }
    lists.followed_by(watches)?.record(program.name, BOTH, &alone, figures);
    record_fanouts(&cluster.fanouts, readers.model.unpacked_reach(settings.window_bytes), figures).await?;
    cluster.stop().await
}

/// Starts the members with their defaults, and fanouts with this window.
async fn start(common: &Common, program: &Program, window_bytes: u64) -> anyhow::Result<Cluster> {
    let mut cluster = Cluster::start(&Common { fanouts: 0, ..common.clone() }, program, &[]).await?;
    if program.name == "tailwater" {
        ensure!(common.fanouts > 0, "the row old-revision needs at least one fanout");
        let mut upstream = cluster.members.peers.clone();
        upstream.rotate_left(1);
        let flags = [format!("--window-bytes={window_bytes}")];
        for _ in 0..common.fanouts {
            let cpu = common.pin.then_some(Cpu::OfLoad);
            cluster.fanouts.push(Fanout::start_on(cpu, FANOUT, false, program, &upstream, &flags).await?);
        }
    }
    Ok(cluster)
}

/// Returns the store's revision, once the node has reached it.
async fn revision_of(endpoint: &str) -> anyhow::Result<i64> {
    let read = pb::RangeRequest { key: "/none".into(), ..Default::default() };
    let answer = answered(kv(&connect(endpoint, 1).await?[0]).range(read)).await?.into_inner();
    Ok(answer.header.context("a response has no header")?.revision)
}

async fn record_fanouts(fanouts: &[Fanout], unpacked_reach: usize, figures: &mut Figures) -> anyhow::Result<()> {
    let mut sums = BTreeMap::new();
    for fanout in fanouts {
        let mut add = |figure, value: f64| *sums.entry(figure).or_insert(0.0) += value;
        add(RESIDENT, fanout.resident_bytes()? as f64 / MIB);
        add(PEAK, fanout.usage()?.memory_bytes_max as f64 / MIB);
        add(UNPACKED_REACH, unpacked_reach as f64);
        if let Some(bytes) = metric(&fanout.endpoint, "tailwater_fanout_window_bytes").await? {
            add(WINDOW, bytes as f64 / MIB);
        }
        if let Some(oldest) = metric(&fanout.endpoint, "tailwater_fanout_window_oldest_revision").await? {
            add(REACH, revision_of(&fanout.endpoint).await? as f64 - oldest as f64);
        }
    }
    for (figure, sum) in sums {
        figures.add("tailwater", FANOUTS, figure, sum / fanouts.len() as f64);
    }
    Ok(())
}

impl Work {
    async fn so_far(cluster: &Cluster) -> anyhow::Result<Self> {
        let mut sent_bytes = 0;
        // etcd has neither fanouts nor these counters.
        for member in cluster.members.endpoints.iter().filter(|_| !cluster.fanouts.is_empty()) {
            for kind in ["history", "transfer"] {
                let series = format!("tailwater_tail_sent_bytes_total{{kind=\"{kind}\"}}");
                sent_bytes += metric(member, &series).await?.with_context(|| format!("{member} has no {series}"))?;
            }
        }
        let (members_cpu_seconds, fanouts_cpu_seconds) = cluster.cpu_seconds()?;
        Ok(Self { members_cpu_seconds, fanouts_cpu_seconds, sent_bytes })
    }

    fn cpu_seconds(self) -> f64 {
        self.members_cpu_seconds + self.fanouts_cpu_seconds
    }
}

impl Phase {
    /// Starts the clients, and writes the history at `rate` until they end.
    async fn measure(
        cluster: &Cluster,
        store: &mut Store<'_>,
        rate: u64,
        start_clients: impl FnOnce() -> JoinHandle<anyhow::Result<Outcome>>,
    ) -> anyhow::Result<Self> {
        let before = Work::so_far(cluster).await?;
        let begin = Instant::now();
        let clients = start_clients();
        let writes = store.write(rate, |_| clients.is_finished()).await?;
        let seconds = begin.elapsed().as_secs_f64();
        let after = Work::so_far(cluster).await?;
        let work = Work {
            members_cpu_seconds: after.members_cpu_seconds - before.members_cpu_seconds,
            fanouts_cpu_seconds: after.fanouts_cpu_seconds - before.fanouts_cpu_seconds,
            sent_bytes: after.sent_bytes - before.sent_bytes,
        };
        Ok(Self { seconds, work, writes, outcome: clients.await?? })
    }

    fn followed_by(mut self, next: Self) -> anyhow::Result<Self> {
        self.seconds += next.seconds;
        self.work.members_cpu_seconds += next.work.members_cpu_seconds;
        self.work.fanouts_cpu_seconds += next.work.fanouts_cpu_seconds;
        self.work.sent_bytes += next.work.sent_bytes;
        self.writes.add(next.writes)?;
        self.outcome.bytes += next.outcome.bytes;
        self.outcome.times.truncate(next.outcome.times.len());
        Ok(self)
    }

    fn record(&self, server: &'static str, scenario: &str, alone: &Self, figures: &mut Figures) {
        let mut add = |figure, value| figures.add(server, scenario, figure, value);
        add(SECONDS, self.seconds);
        add(CPU, self.work.cpu_seconds());
        add(P50, millis(self.writes.latency.value_at_quantile(0.5)));
        add(P99, millis(self.writes.latency.value_at_quantile(0.99)));
        add(LATE, millis(self.writes.lateness.value_at_quantile(0.99)));
        if scenario == ALONE {
            return;
        }
        // Count the writes and not the time, because a server that is held up makes fewer.
        let times_as_many = self.writes.latency.len() as f64 / alone.writes.latency.len().max(1) as f64;
        add(READ_CPU, self.work.cpu_seconds() - alone.work.cpu_seconds() * times_as_many);
        add(FINISHED, self.outcome.times.len() as f64);
        add(RECEIVED, self.outcome.bytes as f64 / 1e6);
        if server == "tailwater" {
            add(MEMBERS_CPU, self.work.members_cpu_seconds - alone.work.members_cpu_seconds * times_as_many);
            add(SENT, self.work.sent_bytes as f64 / 1e6);
            add(SENT_PERCENT, self.work.sent_bytes as f64 * 100.0 / self.outcome.bytes.max(1) as f64);
        }
    }
}
