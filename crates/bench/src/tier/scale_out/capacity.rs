//! Measures how many deliveries and lists a rising number of fanouts serves, beside as many of etcd's proxies.
//!
//! Each node gets the same small share of one core, which stands for a machine of its own. Without fanouts, the readers
//! use all members. Two writers run throughout: one at the leader, and one at the nodes that serve the readers.

use std::time::{Duration, Instant};

use anyhow::ensure;
use tokio::runtime::Handle;

use super::clients::{
    LAG_MAX, LISTED, LISTED_KEYS, PUTS_PER_SECOND, Readers, VALUE_BYTES, WATCHED, Writer, open_watches, put_all,
};
use super::quotas::Quotas;
use super::results::{Load, Measured, Results};
use crate::server::{Program, usage_of_all};
use crate::tier::Common;
use crate::tier::cluster::{Cluster, Cpu, FANOUT, Fanout};

/// Each node's share of a core.
const QUOTA_PERCENT: u64 = 8;
/// The first guess at the watchers that one node serves.
const WATCHERS_GUESS: u64 = 400;
/// The search for the most watchers ends when its bounds are within this percentage of each other.
const SEARCH_STEP_PERCENT: u64 = 10;
/// The numbers of stalled watchers.
const STALLED: [u64; 4] = [0, 100, 1000, 5000];
/// These values are written before the measurement, and fill the flow control window of each stalled stream.
const STALLING_VALUES: u64 = 40;
const STALLING_VALUE_BYTES: usize = 64 << 10;

/// Runs the experiment on each server.
pub(super) async fn run(common: &Common, seconds: u64) -> anyhow::Result<Results> {
    let nodes_max = 100 / QUOTA_PERCENT;
    ensure!(
        (common.members + common.fanouts) as u64 <= nodes_max,
        "each node gets {QUOTA_PERCENT} % of one core, so --members and --fanouts must add up to at most {nodes_max}"
    );
    ensure!(seconds > 0, "--seconds must be at least 1");
    let mut quotas = Quotas::new()?;
    let writers = WritersThread::start()?;
    let mut results = Results::default();
    for program in common.programs()? {
        let program = program.with_tls()?;
        let cluster = Cluster::start_together(common, &program, common.members, true, &[]).await?;
        for process in cluster.processes()? {
            quotas.add(process)?;
        }
        let writers = writers.handle.clone();
        let mut fleet =
            Fleet { common, program, cluster, quotas: &mut quotas, writers, epoch: Instant::now(), seconds };
        fleet.measure_all(&mut results).await?;
        fleet.cluster.stop().await?;
    }
    Ok(results)
}

/// The writers have a thread of their own, so that their puts don't wait for the readers' tasks.
struct WritersThread {
    handle: Handle,
    _stop: tokio::sync::oneshot::Sender<()>,
}

impl WritersThread {
    fn start() -> anyhow::Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let handle = runtime.handle().clone();
        let (stop, stopped) = tokio::sync::oneshot::channel();
        std::thread::spawn(move || runtime.block_on(stopped));
        Ok(Self { handle, _stop: stop })
    }
}

/// The nodes of one server.
struct Fleet<'a> {
    common: &'a Common,
    program: Program,
    cluster: Cluster,
    quotas: &'a mut Quotas,
    writers: Handle,
    epoch: Instant,
    seconds: u64,
}

impl Fleet<'_> {
    async fn measure_all(&mut self, results: &mut Results) -> anyhow::Result<()> {
        let name = self.program.name;
        self.put_all(LISTED, LISTED_KEYS, VALUE_BYTES).await?;
        let most = self.common.fanouts;
        let doubling = std::iter::successors(Some(1), |count| Some(2 * count));
        let mut per_node = WATCHERS_GUESS;
        for fanouts in std::iter::once(0).chain(doubling).take_while(|count| *count < most).chain([most]) {
            while self.cluster.fanouts.len() < fanouts {
                self.add_fanout().await?;
            }
            let nodes = self.cluster.readers().len() as u64;
            let (watchers, measured) = self.most_watchers(per_node * nodes).await?;
            per_node = watchers.div_ceil(nodes);
            results.add(name, Load::Watches, fanouts as u64, measured);
            results.add(name, Load::Lists, fanouts as u64, self.lists(false).await?);
            results.add(name, Load::SerializableLists, fanouts as u64, self.lists(true).await?);
        }
        for watchers in STALLED {
            results.add(name, Load::Stalled, watchers, self.stalled(watchers).await?);
        }
        Ok(())
    }

    async fn add_fanout(&mut self) -> anyhow::Result<()> {
        let cpu = self.common.pin.then_some(Cpu::OfServers);
        let members = &self.cluster.members;
        let fanout = if self.program.subcommand.is_some() {
            let flags = ["--upstream-policy=equal".to_owned()];
            Fanout::start_on(cpu, FANOUT, false, &self.program, &members.peers, &flags).await?
        } else {
            Fanout::start_proxy(self.common.pin, &self.program, members).await?
        };
        self.quotas.add(fanout.process()?)?;
        self.cluster.fanouts.push(fanout);
        Ok(())
    }

    async fn put_all(&self, prefix: &str, count: u64, value_bytes: usize) -> anyhow::Result<()> {
        let leader = self.program.access().connect(&self.cluster.members.endpoints, 1).await?;
        put_all(&leader[0], prefix, count, value_bytes).await
    }

    /// Searches for the most watchers that get 99 % of their events in time.
    async fn most_watchers(&self, mut watchers: u64) -> anyhow::Result<(u64, Measured)> {
        let mut held: Option<(u64, Measured)> = None;
        let mut too_many: Option<u64> = None;
        let mut step_percent = 2 * SEARCH_STEP_PERCENT;
        loop {
            let measured = self.watches(watchers).await?;
            if 100 * measured.done >= 99 * 2 * PUTS_PER_SECOND * self.seconds * watchers {
                held = Some((watchers, measured));
            } else if watchers == 1 {
                return Ok((1, Measured { done: 0, ..measured }));
            } else {
                too_many = Some(watchers);
            }
            watchers = match (held, too_many) {
                (Some(best), Some(high)) if high <= best.0 + best.0 * SEARCH_STEP_PERCENT / 100 + 1 => return Ok(best),
                (Some((low, _)), Some(high)) => low.midpoint(high),
                (Some(_), None) => watchers + watchers * step_percent / 100 + 1,
                (None, _) => (watchers * 100 / (100 + step_percent)).max(1),
            };
            step_percent *= 2;
        }
    }

    async fn watches(&self, watchers: u64) -> anyhow::Result<Measured> {
        let streams = open_watches(&self.program.access(), &self.cluster.readers(), watchers).await?;
        // A watch that ends only misses its events, which is how an overloaded proxy sheds load.
        self.beside_writers(&Readers::watching(streams, self.epoch), LAG_MAX).await
    }

    async fn lists(&self, serializable: bool) -> anyhow::Result<Measured> {
        let readers = Readers::listing(&self.program.access(), &self.cluster.readers(), serializable).await?;
        let measured = self.beside_writers(&readers, Duration::ZERO).await?;
        readers.check().map(|()| measured)
    }

    async fn stalled(&self, watchers: u64) -> anyhow::Result<Measured> {
        let _unread = open_watches(&self.program.access(), &self.cluster.readers(), watchers).await?;
        self.put_all(WATCHED, STALLING_VALUES, STALLING_VALUE_BYTES).await?;
        self.cluster.settle().await?;
        self.beside_writers(&Readers::default(), Duration::ZERO).await
    }

    /// Runs both writers within the quotas. Counts what the readers get meanwhile, and for `grace` longer.
    async fn beside_writers(&self, readers: &Readers, grace: Duration) -> anyhow::Result<Measured> {
        let connect = |endpoints| self.writers.spawn(Writer::connect(self.program.access(), endpoints, self.epoch));
        let at_leader = connect(vec![self.cluster.members.endpoint.clone()]).await??;
        let at_readers = connect(self.cluster.readers()).await??;
        let groups =
            [self.cluster.members.processes()?[..1].to_vec(), self.cluster.processes()?, vec![std::process::id()]];
        let cpu_seconds = || groups.each_ref().map(|group| usage_of_all(group).map(|usage| usage.cpu_seconds));
        self.quotas.limit(Some(QUOTA_PERCENT))?;
        let done_before = readers.done();
        let [leader_before, nodes_before, load_before] = cpu_seconds();
        let [at_leader, at_readers] =
            [at_leader, at_readers].map(|writer| self.writers.spawn(writer.run(self.seconds)));
        let time = Duration::from_secs(self.seconds);
        tokio::time::sleep(time).await;
        let [leader, nodes, load] = cpu_seconds();
        tokio::time::sleep(grace).await;
        let done = readers.done() - done_before;
        let (leader_p99_ms, leader_failed) = at_leader.await??;
        let (front_p99_ms, front_failed) = at_readers.await??;
        self.quotas.limit(None)?;
        Ok(Measured {
            time,
            done,
            nodes_cpu_seconds: nodes? - nodes_before?,
            leader_p99_ms,
            front_p99_ms,
            failed_puts: leader_failed + front_failed,
            leader_busy: (leader? - leader_before?) / (time * u32::try_from(QUOTA_PERCENT)? / 100).as_secs_f64(),
            load_busy: (load? - load_before?) / time.as_secs_f64(),
        })
    }
}
