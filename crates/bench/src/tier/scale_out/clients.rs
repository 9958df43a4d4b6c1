//! The writers, watchers and listers of the capacity experiment.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use futures_util::future::{join_all, try_join_all};
use tailwater_api::etcdserverpb as pb;
use tokio::task::JoinSet;

use crate::connection::{Access, Connection};
use crate::load::{answered, fill, histogram, kv, micros, micros_between, prefix_end, value, watch};
use crate::messages::Messages;
use crate::stalled::millis;

pub(super) const WATCHED: &str = "/watched/";
pub(super) const LISTED: &str = "/listed/";
pub(super) const LISTED_KEYS: u64 = 500;
pub(super) const VALUE_BYTES: usize = 1024;
/// The rate of each of the two writers.
pub(super) const PUTS_PER_SECOND: u64 = 10;
const WRITTEN_KEYS: u64 = 100;
/// A delivery counts if it arrives within this time after its put was due.
pub(super) const LAG_MAX: Duration = Duration::from_millis(300);
/// A put that fails, or has no answer after this time, is recorded with this latency.
const PUT_TIMEOUT: Duration = Duration::from_secs(5);
const WATCH_CONNECTIONS_PER_NODE: usize = 4;
const LISTERS_PER_NODE: usize = 2;

/// Opens connections, and waits until each has been served once.
async fn connect(access: &Access, endpoints: &[String], per_node: usize) -> anyhow::Result<Vec<Connection>> {
    let connections = access.connect(endpoints, per_node * endpoints.len()).await?;
    for connection in &connections {
        answered(kv(connection).range(pb::RangeRequest { key: "none".into(), ..Default::default() })).await?;
    }
    Ok(connections)
}

/// Writes `count` keys below `prefix`.
pub(super) async fn put_all(at: &Connection, prefix: &str, count: u64, value_bytes: usize) -> anyhow::Result<()> {
    let put = async |number| {
        let key = format!("{prefix}{number}").into();
        answered(kv(at).put(pb::PutRequest { key, value: value(value_bytes, number), ..Default::default() })).await
    };
    try_join_all((0..count).map(put)).await.map(drop)
}

/// Puts at a fixed rate. Each value begins with the time at which it was due, in microseconds since `epoch`.
pub(super) struct Writer {
    connections: Vec<Connection>,
    epoch: Instant,
}

impl Writer {
    pub(super) async fn connect(access: Access, endpoints: Vec<String>, epoch: Instant) -> anyhow::Result<Self> {
        Ok(Self { connections: connect(&access, &endpoints, 1).await?, epoch })
    }

    /// Returns the p99 of the puts in milliseconds, and how many have failed.
    pub(super) async fn run(self, seconds: u64) -> anyhow::Result<(f64, u64)> {
        let begin = Instant::now();
        let interval = 1_000_000 / PUTS_PER_SECOND;
        let puts = (0..seconds * PUTS_PER_SECOND).zip(self.connections.iter().cycle()).map(|(number, connection)| {
            // A fixed interval would always meet the quotas in the same part of their period.
            let due = begin + Duration::from_micros(number * interval + rand::random_range(0..interval));
            self.put(connection, number, due)
        });
        let mut latency = histogram();
        let mut failed = 0;
        for answer in join_all(puts).await {
            failed += u64::from(answer.is_none());
            latency.record(answer.unwrap_or_else(|| micros_between(begin, begin + PUT_TIMEOUT)))?;
        }
        Ok((millis(latency.value_at_quantile(0.99)), failed))
    }

    /// Returns the latency in microseconds, unless the put fails.
    async fn put(&self, connection: &Connection, number: u64, due: Instant) -> Option<u64> {
        tokio::time::sleep_until(due.into()).await;
        let mut value = micros_between(self.epoch, due).to_be_bytes().to_vec();
        fill(&mut value, VALUE_BYTES, number);
        let key = format!("{WATCHED}{}", number % WRITTEN_KEYS).into();
        let request = pb::PutRequest { key, value: value.into(), ..Default::default() };
        tokio::time::timeout(PUT_TIMEOUT, kv(connection).put(request)).await.ok()?.ok()?;
        Some(micros(due))
    }
}

/// Opens `count` streams, each with one watch of all that the writers put. They are stalled until they are read.
pub(super) async fn open_watches(access: &Access, endpoints: &[String], count: u64) -> anyhow::Result<Vec<Messages>> {
    let connections = connect(access, endpoints, WATCH_CONNECTIONS_PER_NODE).await?;
    let range_end = prefix_end(WATCHED.as_bytes());
    let create = pb::WatchCreateRequest { key: WATCHED.into(), range_end, ..Default::default() };
    let open = |(_, connection)| open_watch(connection, &create);
    answered(try_join_all((0..count).zip(connections.iter().cycle()).map(open))).await
}

/// Tries twice, because etcd's proxy sometimes cancels a new stream when thousands arrive at once.
async fn open_watch(connection: &Connection, create: &pb::WatchCreateRequest) -> anyhow::Result<Messages> {
    match watch(connection, vec![create.clone()]).await {
        Ok(stream) => Ok(stream),
        Err(error) => {
            eprintln!("opening a watch again: {error:#}");
            watch(connection, vec![create.clone()]).await
        }
    }
}

/// Clients that count what they have received. Dropping this ends them.
#[derive(Default)]
pub(super) struct Readers {
    tasks: JoinSet<anyhow::Result<()>>,
    done: Arc<AtomicU64>,
}

impl Readers {
    /// Counts the events that arrive in time.
    pub(super) fn watching(streams: Vec<Messages>, epoch: Instant) -> Self {
        let mut readers = Self::default();
        for stream in streams {
            readers.tasks.spawn(receive(stream, epoch, readers.done.clone()));
        }
        readers
    }

    /// Repeats a list of all listed keys, and counts the answers.
    pub(super) async fn listing(access: &Access, endpoints: &[String], serializable: bool) -> anyhow::Result<Self> {
        let mut readers = Self::default();
        for connection in connect(access, endpoints, LISTERS_PER_NODE).await? {
            readers.tasks.spawn(list(connection, serializable, readers.done.clone()));
        }
        Ok(readers)
    }

    pub(super) fn done(&self) -> u64 {
        self.done.load(Ordering::Relaxed)
    }

    /// Fails if a client has got an error or a wrong answer.
    pub(super) fn check(mut self) -> anyhow::Result<()> {
        self.tasks.try_join_next().unwrap_or(Ok(Ok(())))?
    }
}

async fn receive(mut stream: Messages, epoch: Instant, done: Arc<AtomicU64>) -> anyhow::Result<()> {
    loop {
        let response: pb::WatchResponse = stream.message().await?;
        let now = epoch.elapsed();
        for event in response.events {
            let due = event.kv.and_then(|kv| kv.value.first_chunk().copied()).context("an event has no value")?;
            let is_in_time = now <= Duration::from_micros(u64::from_be_bytes(due)) + LAG_MAX;
            done.fetch_add(is_in_time.into(), Ordering::Relaxed);
        }
    }
}

async fn list(connection: Connection, serializable: bool, done: Arc<AtomicU64>) -> anyhow::Result<()> {
    let range_end = prefix_end(LISTED.as_bytes());
    let request = pb::RangeRequest { key: LISTED.into(), range_end, serializable, ..Default::default() };
    let mut kv = kv(&connection);
    loop {
        let keys = kv.range(request.clone()).await?.into_inner().kvs.len() as u64;
        anyhow::ensure!(keys == LISTED_KEYS, "a list returned {keys} keys, expected {LISTED_KEYS}");
        done.fetch_add(1, Ordering::Relaxed);
    }
}
