//! `tailwater bench`: generates load against any etcd v3 endpoint.

mod cache;
mod consistent;
pub(crate) mod interrupt;
mod kube;
mod migrate;
mod reads;
mod record;
mod renewals;
pub(crate) mod replay;
mod tenants;
mod watches;
pub(crate) mod writes;

use std::io::{ErrorKind, Write as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use tokio::task::{AbortHandle, JoinSet};

use crate::connection::{Access, Connection};
use crate::drive::Pace;
use crate::meter::Meter;
use crate::report::Report;

/// Interval between progress updates during a run.
const PROGRESS_PERIOD: Duration = Duration::from_secs(1);

/// Flags shared by all workloads.
#[derive(Args, Clone, Debug)]
pub(crate) struct Common {
    /// Client URLs, http or https; connections are assigned to them round-robin [default: 127.0.0.1:2379]
    #[arg(long, value_delimiter = ',', value_parser = crate::lists::item, global = true)]
    endpoints: Vec<String>,
    /// Total number of connections, shared by all clients.
    #[arg(long, default_value_t = 1, global = true)]
    conns: usize,
    /// Number of clients, each with one request in flight [default: 1; for replay: 60]
    #[arg(long, global = true)]
    clients: Option<usize>,
    /// Total requests per second, scheduled regardless of earlier responses. With 0, each client sends its next request
    /// as soon as it gets a response.
    #[arg(long, default_value_t = 0, global = true)]
    rate: u64,
    /// Duration of the run, in seconds [default: 10; for record and replay: no limit]
    #[arg(long, global = true)]
    seconds: Option<u64>,
    /// Stop early after this many requests.
    #[arg(long, global = true)]
    total: Option<u64>,
    /// Print JSON.
    #[arg(long, global = true)]
    json: bool,
    /// Check every event, every linearizable read, and the order of put revisions.
    #[arg(long, global = true)]
    validate: bool,
    #[command(flatten)]
    access: Access,
    /// Set if the suite measures the servers during the run.
    #[arg(skip)]
    meter: Option<Arc<Meter>>,
}

/// Arguments of `tailwater bench`.
#[derive(Args, Clone, Debug)]
pub struct Arguments {
    #[command(subcommand)]
    workload: Workload,
    #[command(flatten)]
    common: Common,
}

impl Arguments {
    /// Whether `--endpoints` was given.
    #[must_use]
    pub fn has_endpoints(&self) -> bool {
        !self.common.endpoints.is_empty()
    }

    /// Adds to `--endpoints`.
    pub fn add_endpoint(&mut self, endpoint: String) {
        self.common.endpoints.push(endpoint);
    }

    /// Whether an endpoint gets plain text only because it has no scheme, and no flag names a TLS file.
    #[must_use]
    pub fn defaults_to_plain_text(&self) -> bool {
        !self.common.access.has_files() && self.common.endpoints.iter().any(|endpoint| !endpoint.contains("://"))
    }
}

#[derive(Subcommand, Clone, Debug)]
enum Workload {
    /// Put keys.
    Put(writes::Put),
    /// Kubernetes' compare-and-put: a transaction that compares mod_revision, puts, and otherwise reads.
    TxnPut(writes::TxnPut),
    /// Renew one lease object per node by compare-and-put, round-robin.
    LeaseFlood(renewals::LeaseFlood),
    /// Rewrite all objects of one type, as a Kubernetes storage migration does.
    Migrate(migrate::Migrate),
    /// Send lease keep-alives, with one stream per client.
    Keepalive(writes::Keepalive),
    /// Get single keys.
    Range(reads::Range),
    /// List a prefix: in one response, in pages, or as a stream.
    List(reads::List),
    /// Kubernetes' consistent read: get the revision, then wait until a watch has reached it.
    ConsistentRead(consistent::ConsistentRead),
    /// Run watchers and writers, and measure event throughput and latency.
    Watch(watches::Watch),
    /// Measure how unread watch streams affect writers.
    Stalled(watches::Stalled),
    /// Measure how a watch from an old revision affects writers, and how fast it catches up.
    Lagging(watches::Lagging),
    /// Simulate the load from a Kubernetes cluster's API servers.
    Kube(kube::Kube),
    /// Simulate the idle API servers of many hosted control planes. With auth on, it needs root and gives each a user
    /// and a role. These and the keys are deleted afterwards.
    Tenants(tenants::Tenants),
    /// Save the keys and their changes for `replay`, until Ctrl-C. The file holds every Secret; only its owner can read
    /// it.
    Record(record::Record),
    /// Play a recording as Kubernetes' API servers would, under a prefix that is deleted afterwards.
    Replay(replay::Replay),
}

/// Runs one workload and prints the report.
///
/// # Errors
/// Fails if the endpoint is unreachable or returns an invalid response. If any request or validation check failed,
/// prints the report and then returns an error.
pub async fn run(mut arguments: Arguments) -> anyhow::Result<()> {
    if !arguments.has_endpoints() {
        arguments.add_endpoint("127.0.0.1:2379".to_owned());
    }
    let json = arguments.common.json;
    let report = measure(arguments).await?;
    let text = if json { serde_json::to_string(&report)? } else { report.text() };
    match writeln!(std::io::stdout(), "{text}") {
        Err(error) if error.kind() != ErrorKind::BrokenPipe => return Err(error.into()),
        _ => {}
    }
    anyhow::ensure!(report.is_good(), "some requests failed or returned incorrect responses");
    Ok(())
}

/// Runs one workload.
pub(crate) async fn measure(arguments: Arguments) -> anyhow::Result<Report> {
    let Arguments { workload, common } = arguments;
    anyhow::ensure!(common.conns > 0 && common.clients() > 0, "--conns and --clients must be at least 1");
    Ok(match workload {
        Workload::Put(put) => put.run(&common).await?,
        Workload::TxnPut(txn) => txn.run(&common).await?,
        Workload::LeaseFlood(flood) => flood.run(&common).await?,
        Workload::Migrate(migrate) => migrate.run(&common).await?,
        Workload::Keepalive(keepalive) => keepalive.run(&common).await?,
        Workload::Range(range) => range.run(&common).await?,
        Workload::List(list) => list.run(&common).await?,
        Workload::ConsistentRead(read) => read.run(&common).await?,
        Workload::Watch(watch) => watch.run(&common).await?,
        Workload::Stalled(stalled) => stalled.run(&common).await?,
        Workload::Lagging(lagging) => lagging.run(&common).await?,
        Workload::Kube(kube) => kube.run(&common).await?,
        Workload::Tenants(tenants) => Box::pin(tenants.run(&common)).await?,
        Workload::Record(record) => Box::pin(record.run(&common)).await?,
        Workload::Replay(replay) => Box::pin(replay.run(&common)).await?,
    })
}

impl Arguments {
    /// Lets the workload restart `meter` once it has prepared its data.
    pub(crate) fn metered(mut self, meter: &Arc<Meter>) -> Self {
        self.common.meter = Some(Arc::clone(meter));
        self
    }
}

impl Common {
    /// Starts measuring the servers' resource usage, so that earlier load isn't counted.
    async fn start_measuring(&self) -> anyhow::Result<()> {
        match &self.meter {
            Some(meter) => meter.restart().await,
            None => Ok(()),
        }
    }

    /// Stops measuring the servers' resource usage, so that later load isn't counted.
    fn stop_measuring(&self) -> anyhow::Result<()> {
        self.meter.as_ref().map_or(Ok(()), |meter| meter.stop())
    }

    fn clients(&self) -> usize {
        self.clients.unwrap_or(1)
    }

    fn seconds(&self) -> u64 {
        self.seconds.unwrap_or(10)
    }

    fn pace(&self) -> Pace {
        Pace { rate: self.rate, total: self.total, time: Duration::from_secs(self.seconds()) }
    }

    /// Opens the connections, spread over the endpoints.
    async fn channels(&self) -> anyhow::Result<Vec<Connection>> {
        self.channels_of(self.conns).await
    }

    async fn channels_of(&self, count: usize) -> anyhow::Result<Vec<Connection>> {
        self.access.connect(&self.endpoints, count).await
    }

    /// Shows progress on standard error, if it is a terminal, until the returned value is dropped.
    fn progress(&self, unit: &'static str) -> Progress {
        self.progress_for(unit, Some(self.seconds()))
    }

    /// Like [`Common::progress`], but for a run whose length may be unknown.
    fn progress_for(&self, unit: &'static str, seconds: Option<u64>) -> Progress {
        let done = Arc::new(AtomicU64::new(0));
        let shown = Arc::clone(&done);
        let of = seconds.map(|seconds| format!(" of {seconds}")).unwrap_or_default();
        let task = std::io::IsTerminal::is_terminal(&std::io::stderr()).then(|| {
            tokio::spawn(async move {
                let begin = Instant::now();
                let mut before = 0;
                loop {
                    tokio::time::sleep(PROGRESS_PERIOD).await;
                    let now = shown.load(Ordering::Relaxed);
                    eprint!("\r{:>4}{of} s: {now} {unit}, {}/s   ", begin.elapsed().as_secs(), now - before);
                    before = now;
                }
            })
            .abort_handle()
        });
        Progress { done, task }
    }
}

/// An operation counter with a live display.
struct Progress {
    done: Arc<AtomicU64>,
    task: Option<AbortHandle>,
}

impl Drop for Progress {
    fn drop(&mut self) {
        if let Some(task) = &self.task {
            task.abort();
            eprint!("\r{:60}\r", "");
        }
    }
}

/// Runs the clients with a progress display, and returns their combined measurements.
async fn measured<C: crate::drive::Client>(
    common: &Common,
    unit: &'static str,
    clients: Vec<C>,
) -> anyhow::Result<crate::drive::Measured> {
    let progress = common.progress(unit);
    crate::drive::drive(clients, common.pace(), &progress.done).await
}

/// Counts each finished background task as a failure, because these tasks only exit on error.
fn count_ended(report: &mut Report, tasks: &mut JoinSet<anyhow::Result<()>>) {
    while let Some(ended) = tasks.try_join_next() {
        report.failed += 1;
        let error = ended.map_or_else(
            |error| error.to_string(),
            |ended| format!("{:#}", ended.err().unwrap_or_else(|| anyhow::anyhow!("ended"))),
        );
        report.first_error.get_or_insert(error);
    }
}

/// Waits until the watchers catch up or events stop arriving, then adds the validator's results to the report.
async fn conclude(report: &mut Report, validator: &crate::validate::Validator) {
    const QUIET: Duration = Duration::from_secs(3);
    let mut seen = validator.events_seen();
    let mut since = Instant::now();
    while !validator.is_settled() && since.elapsed() < QUIET {
        tokio::time::sleep(Duration::from_millis(20)).await;
        let now = validator.events_seen();
        if now != seen {
            seen = now;
            since = Instant::now();
        }
    }
    let (count, told) = validator.finish();
    report.violations = Some(count);
    report.violations_told = told;
}
