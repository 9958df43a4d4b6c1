//! Simulates the API servers of a Kubernetes cluster with N nodes, in an open loop.
//!
//! Rates and sizes follow those of Kubernetes. Each node renews a lease every 10 s and reports its status every 5
//! minutes. Pods are created, bound, updated and deleted. Each pod generates events, and up to 1000 events share an
//! etcd lease. Each API server watches about 60 prefixes with progress notifications, and lists the pods every 10 s.
//! Every 5 to 7.5 minutes, it lists each resource at the revision of its cache, as Kubernetes does to check that cache.
//! Every 5 minutes, one API server compacts the history that is older than 5 minutes.
//!
//! Up to Kubernetes 1.37, the watches request previous versions. From 1.38 onwards they don't, and the model adds pod
//! gets, which wait for the API server's watch cache.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::Context;
use bytes::Bytes;
use clap::{Args, ValueEnum};
use hdrhistogram::Histogram;
use parking_lot::Mutex;
use tailwater_api::etcdserverpb as pb;
use tokio::task::{JoinHandle, JoinSet};

use super::cache::{Cache, Feed, range_of};
use super::writes::compare_and_put;
use super::{Common, conclude, count_ended};
use crate::connection::Connection;
use crate::drive::{Client, Measured, Pace, drive};
use crate::load::{Kv, histogram, kv, micros};
use crate::report::{Percentiles, Report};
use crate::validate::{Mark, Validator, WatcherId};

/// Interval between a node's lease renewals.
const RENEWAL_SECONDS: u64 = 10;
/// Interval between a node's status updates.
const STATUS_SECONDS: u64 = 300;
/// Writes in a pod's lifecycle: create, bind, start, three status updates, terminate, delete.
const POD_STEPS: u64 = 8;
/// Number of gets in a pod's lifecycle. A kubelet reads the pod before reporting that it has started, and before each
/// status update.
const GETS_PER_POD: u64 = 4;
/// Number of Kubernetes events in a pod's lifecycle.
const EVENTS_PER_POD: u64 = 5;
const EVENT_TTL_SECONDS: i64 = 3600;
/// Maximum number of events that share an etcd lease.
const EVENTS_PER_LEASE: u64 = 1000;
const COMPACTION_PERIOD: Duration = Duration::from_secs(300);
const LIST_PERIOD: Duration = Duration::from_secs(10);
const PAGE: i64 = 500;
/// The page of the lists that check a cache: `storageWatchListPageSize` in k8s.io/apiserver.
const PERIODIC_PAGE: i64 = 10_000;
/// Object sizes.
const LEASE_BYTES: usize = 510;
const STATUS_BYTES: usize = 12 << 10;
const POD_BYTES: usize = 6 << 10;
const EVENT_BYTES: usize = 900;
/// Number of concurrent requests per API server.
const CLIENTS_PER_SERVER: usize = 128;

/// The prefixes that receive writes. Each API server watches these, plus enough idle prefixes to bring the total to
/// `--prefixes`.
const WRITTEN: [&str; 4] = ["leases", "minions", "pods", "events"];
/// The index of pods in `WRITTEN`.
const PODS: usize = 2;
/// The index of events in `WRITTEN`. An API server has no cache of them to check.
const EVENTS: usize = 3;

/// A model of Kubernetes.
#[derive(Args, Clone, Debug)]
pub(super) struct Kube {
    /// Number of Kubernetes nodes.
    #[arg(long, default_value_t = 1000)]
    nodes: u64,
    /// Number of API servers.
    #[arg(long, default_value_t = 3)]
    api_servers: usize,
    /// Number of prefixes that each API server watches.
    #[arg(long, default_value_t = 60)]
    prefixes: usize,
    /// Pods created per second; they are deleted at the same rate.
    #[arg(long, default_value_t = 10)]
    pods_per_second: u64,
    /// Number of pods that exist at a time.
    #[arg(long, default_value_t = 1000)]
    pods: u64,
    /// Each API server lists each resource at the revision of its cache, every 1 to 1.5 times this many seconds.
    #[arg(long, value_name = "SECONDS", default_value_t = 300, value_parser = clap::value_parser!(u32).range(1..))]
    list_period: u32,
    /// Version of the API servers. 1.37 watches with prev_kv; 1.38 doesn't, and its gets wait for watch progress.
    #[arg(long, value_enum, value_name = "VERSION", default_value_t = Version::V1_38)]
    #[expect(clippy::doc_markdown, reason = "the comment is the flag's help")]
    kubernetes: Version,
}

/// A minor version of Kubernetes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Version {
    #[value(name = "1.37")]
    V1_37,
    #[value(name = "1.38")]
    V1_38,
}

/// The kind of object that is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Lease,
    Status,
    Pod,
    Event,
}

impl Kind {
    const ALL: [Self; 4] = [Self::Lease, Self::Status, Self::Pod, Self::Event];

    fn per_second(self, kube: &Kube) -> u64 {
        match self {
            Self::Lease => kube.nodes / RENEWAL_SECONDS,
            Self::Status => kube.nodes / STATUS_SECONDS,
            Self::Pod => kube.pods_per_second * POD_STEPS,
            Self::Event => kube.pods_per_second * EVENTS_PER_POD,
        }
    }

    fn bytes(self) -> usize {
        match self {
            Self::Lease => LEASE_BYTES,
            Self::Status => STATUS_BYTES,
            Self::Pod => POD_BYTES,
            Self::Event => EVENT_BYTES,
        }
    }

    /// Returns the key to use for write `number` on this kind of object.
    fn key(self, number: u64, kube: &Kube) -> String {
        match self {
            Self::Lease => format!("/registry/leases/kube-node-lease/node-{:07}", number % kube.nodes.max(1)),
            Self::Status => format!("/registry/minions/node-{:07}", number % kube.nodes.max(1)),
            Self::Pod => format!("/registry/pods/default/pod-{:09}", pod_of(number, kube).0),
            Self::Event => format!("/registry/events/default/event-{number:010}"),
        }
    }
}

/// Maps a write's number to a pod and its lifecycle step. Pods come in sets of `--pods`, and the pods in a set advance
/// round-robin, one step at a time. Once all pods of a set are deleted, a new set starts.
fn pod_of(number: u64, kube: &Kube) -> (u64, u64) {
    let pods = kube.pods.max(1);
    let round = number / pods;
    let place = number % pods;
    (round / POD_STEPS * pods + place, round % POD_STEPS)
}

/// State that all writers share.
struct Shared {
    kube: Kube,
    begin: Instant,
    validator: Option<Arc<Validator>>,
    /// A counter that gives each write a unique number across all object kinds.
    marks: AtomicU64,
    /// The current lease for events, and the number of events attached to it.
    event_lease: Mutex<(i64, u64)>,
    /// The latest acknowledged revision.
    revision: Mutex<i64>,
}

/// Writes objects of one kind.
struct Writer {
    kind: Kind,
    kv: Kv,
    leases: pb::lease_client::LeaseClient<Connection>,
    shared: Arc<Shared>,
    /// The last known revision of each object of this kind, like an API server's watch cache.
    known: Arc<Mutex<std::collections::HashMap<Bytes, i64>>>,
}

impl Writer {
    /// Returns the lease for an event. Grants a new lease when the current one is full.
    async fn event_lease(&mut self) -> anyhow::Result<i64> {
        {
            let mut lease = self.shared.event_lease.lock();
            if lease.0 != 0 && lease.1 < EVENTS_PER_LEASE {
                lease.1 += 1;
                return Ok(lease.0);
            }
        }
        let granted = self.leases.lease_grant(pb::LeaseGrantRequest { ttl: EVENT_TTL_SECONDS, id: 0 }).await?;
        let id = granted.into_inner().id;
        *self.shared.event_lease.lock() = (id, 1);
        Ok(id)
    }

    /// Applies `operation` if the object is unchanged. After a conflict, it continues with the revision that it has
    /// just read, as an API server does. Otherwise a store that falls behind would have fewer writes to make.
    ///
    /// Returns the object's previous revision, which is 0 if it didn't exist, and the store's revision after the write.
    async fn write(&mut self, key: &Bytes, operation: pb::request_op::Request) -> anyhow::Result<(i64, i64)> {
        // This is the revision of the object's last completed write. Writes in flight are not reflected.
        let mut known = self.known.lock().get(key).copied().unwrap_or_default();
        loop {
            let mut request = compare_and_put(key.clone(), known, Bytes::new());
            request.success[0].request = Some(operation.clone());
            let answer = self.kv.txn(request).await?.into_inner();
            if answer.succeeded {
                return Ok((known, answer.header.context("a response has no header")?.revision));
            }
            let response = answer.responses.into_iter().next().and_then(|response| response.response);
            let Some(pb::response_op::Response::ResponseRange(range)) = response else {
                anyhow::bail!("a transaction that failed didn't return the object");
            };
            let found = range.kvs.first().map_or(0, |kv| kv.mod_revision);
            anyhow::ensure!(found != known, "a transaction failed although the object had the expected revision");
            known = found;
        }
    }
}

impl Client for Writer {
    async fn request(&mut self, number: u64) -> anyhow::Result<u64> {
        let kube = &self.shared.kube;
        let key: Bytes = self.kind.key(number, kube).into();
        let is_delete = self.kind == Kind::Pod && pod_of(number, kube).1 == POD_STEPS - 1;
        let lease = if self.kind == Kind::Event { self.event_lease().await? } else { 0 };
        let mark =
            Mark { number: self.shared.marks.fetch_add(1, Ordering::Relaxed) + 1, sent: micros(self.shared.begin) };
        let value = mark.value(self.kind.bytes());
        let bytes = if is_delete { 0 } else { (key.len() + value.len()) as u64 };
        let operation = if is_delete {
            let delete = pb::DeleteRangeRequest { key: key.clone(), ..Default::default() };
            pb::request_op::Request::RequestDeleteRange(delete)
        } else {
            pb::request_op::Request::RequestPut(pb::PutRequest { key: key.clone(), value, lease, ..Default::default() })
        };
        let (replaced, revision) = match self.write(&key, operation).await {
            Ok(revisions) => revisions,
            Err(error) => {
                if let Some(validator) = &self.shared.validator {
                    validator.unknown(mark.number);
                }
                return Err(error);
            }
        };
        if is_delete && replaced == 0 {
            // The delete has overtaken the pod's creation, so it has no event.
            return Ok(0);
        }
        if let Some(validator) = &self.shared.validator {
            validator.acknowledged(&key, revision, if is_delete { 0 } else { mark.number });
        }
        match self.kind {
            // Events are never updated.
            Kind::Event => {}
            _ if is_delete => drop(self.known.lock().remove(&key)),
            _ => drop(self.known.lock().insert(key, revision)),
        }
        let mut newest = self.shared.revision.lock();
        *newest = revision.max(*newest);
        Ok(bytes)
    }
}

/// Gets pods from one API server's watch cache.
struct Getter {
    cache: Arc<Cache>,
    kv: Kv,
    validator: Option<Arc<Validator>>,
}

impl Client for Getter {
    async fn request(&mut self, _: u64) -> anyhow::Result<u64> {
        self.cache.read(&mut self.kv, self.validator.as_deref()).await?;
        Ok(0)
    }
}

/// Returns the prefix at index `number`, without its trailing slash. Prefixes that receive writes come first, followed
/// by the idle ones.
fn resource(number: usize) -> String {
    WRITTEN.get(number).map_or_else(|| format!("/registry/quiet-{number:03}"), |name| format!("/registry/{name}"))
}

/// State that all watchers share.
struct Watched {
    begin: Instant,
    lag: Mutex<Histogram<u64>>,
    events: AtomicU64,
    bytes: AtomicU64,
}

async fn watch(
    mut feed: Feed,
    watched: Arc<Watched>,
    validator: Option<(Arc<Validator>, WatcherId)>,
) -> anyhow::Result<()> {
    loop {
        let response = feed.next().await?;
        let now = micros(watched.begin);
        for event in &response.events {
            let kv = event.kv.as_ref().context("an event has no key")?;
            let prev = event.prev_kv.as_ref().map_or(0, |prev| prev.key.len() + prev.value.len());
            watched.bytes.fetch_add((kv.key.len() + kv.value.len() + prev) as u64, Ordering::Relaxed);
            watched.events.fetch_add(1, Ordering::Relaxed);
            // A delete event has no value, so it carries no mark.
            if let Some(mark) = Mark::of(&kv.value) {
                watched.lag.lock().record(now.saturating_sub(mark.sent).max(1))?;
            }
        }
        // This comes last, because the figures are read as soon as the validator has seen every event.
        if let Some((validator, watcher)) = &validator {
            validator.received(*watcher, &response);
        }
    }
}

/// Lists a resource in pages at `revision`, or at the first page's if that is 0. Returns the bytes of keys and values.
async fn list(kv: &mut Kv, resource: &str, limit: i64, mut revision: i64) -> anyhow::Result<u64> {
    let (mut key, range_end) = range_of(resource);
    let mut bytes = 0;
    loop {
        let page = pb::RangeRequest { key, range_end: range_end.clone(), limit, revision, ..Default::default() };
        let answer = kv.range(page).await?.into_inner();
        if revision == 0 {
            revision = answer.header.as_ref().context("a response has no header")?.revision;
        }
        bytes += answer.kvs.iter().map(|pair| (pair.key.len() + pair.value.len()) as u64).sum::<u64>();
        let Some(last) = answer.kvs.last().filter(|_| answer.more) else { return Ok(bytes) };
        key = [&last.key[..], &[0]].concat().into();
    }
}

/// Periodically lists all pods in pages.
async fn list_pods(mut kv: Kv) -> anyhow::Result<()> {
    let mut ticks = tokio::time::interval(LIST_PERIOD);
    loop {
        ticks.tick().await;
        list(&mut kv, &resource(PODS), PAGE, 0).await?;
    }
}

/// What the lists that check the caches have read.
#[derive(Default)]
struct Listed {
    lists: AtomicU64,
    bytes: AtomicU64,
}

/// Lists a resource at the revision of its cache, every 1 to 1.5 periods.
async fn list_periodically(
    mut kv: Kv,
    resource: String,
    cache: Arc<Cache>,
    period: Duration,
    listed: Arc<Listed>,
) -> anyhow::Result<()> {
    let pause = || period.mul_f64(rand::random_range(1.0..1.5));
    // Begin in the middle of a pause, so that a short run gets its share of the lists.
    tokio::time::sleep(pause().mul_f64(rand::random())).await;
    loop {
        match list(&mut kv, &resource, PERIODIC_PAGE, cache.revision()).await {
            Ok(bytes) => {
                listed.lists.fetch_add(1, Ordering::Relaxed);
                listed.bytes.fetch_add(bytes, Ordering::Relaxed);
            }
            // An idle cache only advances with progress notifications, so a compaction may have passed it.
            Err(error) if error.downcast_ref().map(tonic::Status::code) == Some(tonic::Code::OutOfRange) => {}
            Err(error) => return Err(error),
        }
        tokio::time::sleep(pause()).await;
    }
}

/// Compacts as Kubernetes does, at the revision that was current one period ago.
async fn compact(mut kv: Kv, shared: Arc<Shared>) -> anyhow::Result<()> {
    loop {
        let revision = *shared.revision.lock();
        tokio::time::sleep(COMPACTION_PERIOD).await;
        if revision > 0 {
            kv.compact(pb::CompactionRequest { revision, physical: false }).await?;
        }
    }
}

impl Kube {
    #[expect(clippy::cast_precision_loss, reason = "figures for people")]
    pub(super) async fn run(self, common: &Common) -> anyhow::Result<Report> {
        anyhow::ensure!(self.api_servers > 0 && self.nodes > 0, "--nodes and --api-servers must be at least 1");
        let validator = common.validate.then(|| Arc::new(Validator::default()));
        // Like a real API server, each simulated one uses only a few connections: one for requests and one for watches.
        let channels = common.channels_of(self.api_servers).await?;
        let watch_channels = common.channels_of(self.api_servers).await?;
        let begin = Instant::now();
        let shared = Arc::new(Shared {
            kube: self.clone(),
            begin,
            validator: validator.clone(),
            marks: AtomicU64::new(0),
            event_lease: Mutex::default(),
            revision: Mutex::default(),
        });
        let watched = Arc::new(Watched {
            begin,
            lag: Mutex::new(histogram()),
            events: AtomicU64::new(0),
            bytes: AtomicU64::new(0),
        });
        let prev_kv = self.kubernetes == Version::V1_37;
        let groups: Vec<_> = validator
            .iter()
            .flat_map(|validator| {
                (0..self.prefixes).map(|number| validator.group(range_of(&resource(number)), prev_kv))
            })
            .collect();
        let mut beside = JoinSet::new();
        let mut pod_caches = Vec::new();
        let listed = Arc::new(Listed::default());
        let period = Duration::from_secs(self.list_period.into());
        for server in 0..self.api_servers {
            for number in 0..self.prefixes {
                let feed = Feed::open(&watch_channels[server], &resource(number), prev_kv).await?;
                if number == PODS {
                    pod_caches.push((Arc::clone(&feed.cache), kv(&channels[server])));
                }
                if number != EVENTS {
                    let (kv, cache) = (kv(&channels[server]), Arc::clone(&feed.cache));
                    beside.spawn(list_periodically(kv, resource(number), cache, period, Arc::clone(&listed)));
                }
                let checked = validator
                    .as_ref()
                    .zip(groups.get(number))
                    .map(|(validator, group)| (validator.clone(), validator.watcher(*group)));
                beside.spawn(watch(feed, Arc::clone(&watched), checked));
            }
            beside.spawn(list_pods(kv(&channels[server])));
        }
        beside.spawn(compact(kv(&channels[0]), Arc::clone(&shared)));
        let progress = common.progress("writes");
        let mut kinds: Vec<(Kind, JoinHandle<anyhow::Result<Measured>>)> = Vec::new();
        for kind in Kind::ALL {
            let rate = kind.per_second(&self);
            if rate == 0 {
                continue;
            }
            let known = Arc::default();
            let writers = (0..CLIENTS_PER_SERVER * self.api_servers).map(|at| Writer {
                kind,
                kv: kv(&channels[at % self.api_servers]),
                leases: pb::lease_client::LeaseClient::new(channels[at % self.api_servers].clone()),
                shared: Arc::clone(&shared),
                known: Arc::clone(&known),
            });
            let writers = writers.collect();
            let pace = Pace { rate, ..common.pace() };
            let done = Arc::clone(&progress.done);
            kinds.push((kind, tokio::spawn(async move { drive(writers, pace, &done).await })));
        }
        anyhow::ensure!(
            !kinds.is_empty(),
            "the simulated nodes would produce less than one write per second; increase --nodes"
        );
        let getting = self.start_gets(common, &pod_caches, validator.as_ref());
        let mut all = Measured::new();
        let mut figures = Vec::new();
        for (kind, writing) in kinds {
            let measured = writing.await??;
            figures.push((format!("{kind:?} p99 ms"), measured.latency.value_at_quantile(0.99) as f64 / 1000.0));
            all.elapsed = all.elapsed.max(measured.elapsed);
            all.add(measured)?;
        }
        drop(progress);
        let mut report = Report::new("kube", "writes", all);
        let gets = getting.await??;
        report.failed += gets.failed;
        report.first_error = report.first_error.or(gets.first_error);
        if let Some(at) = Percentiles::of(&gets.latency) {
            figures.extend([("get p50 ms".to_owned(), at.p50), ("get p99 ms".to_owned(), at.p99)]);
        }
        if let Some(validator) = validator {
            conclude(&mut report, &validator).await;
        } else {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        count_ended(&mut report, &mut beside);
        beside.abort_all();
        let lag = watched.lag.lock();
        for (name, quantile) in [("watch lag p50 ms", 0.5), ("watch lag p99 ms", 0.99), ("watch lag p99.9 ms", 0.999)] {
            figures.push((name.to_owned(), lag.value_at_quantile(quantile) as f64 / 1000.0));
        }
        let seconds = report.seconds.max(f64::EPSILON);
        figures.push(("events/s".to_owned(), watched.events.load(Ordering::Relaxed) as f64 / seconds));
        figures.push(("watch MB/s".to_owned(), watched.bytes.load(Ordering::Relaxed) as f64 / seconds / 1e6));
        figures.push(("periodic lists".to_owned(), listed.lists.load(Ordering::Relaxed) as f64));
        figures.push(("periodic list MB/s".to_owned(), listed.bytes.load(Ordering::Relaxed) as f64 / seconds / 1e6));
        report.figures.extend(figures);
        Ok(report)
    }

    /// Starts the pod gets, spread over the API servers. The Kubernetes 1.37 model has none.
    fn start_gets(
        &self,
        common: &Common,
        caches: &[(Arc<Cache>, Kv)],
        validator: Option<&Arc<Validator>>,
    ) -> JoinHandle<anyhow::Result<Measured>> {
        let rate = if self.kubernetes == Version::V1_38 { self.pods_per_second * GETS_PER_POD } else { 0 };
        let count = if rate == 0 { 0 } else { CLIENTS_PER_SERVER * caches.len() };
        let getters = caches.iter().cycle().take(count);
        let getters = getters.map(|(cache, kv)| Getter {
            cache: Arc::clone(cache),
            kv: kv.clone(),
            validator: validator.cloned(),
        });
        let getters = getters.collect();
        let pace = Pace { rate, ..common.pace() };
        tokio::spawn(async move { drive(getters, pace, &Arc::default()).await })
    }
}
