//! Writes to the keys of a prefix, and remembers what was acknowledged, so that a lost or repeated put is noticed.
//!
//! A move changes mod revisions, so the check compares each key's version and value instead.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use hdrhistogram::Histogram;
use parking_lot::Mutex;
use tailwater_api::etcdserverpb as pb;

use crate::connection::Connection;
use crate::drive::{Client, Pace, drive_until};
use crate::load::{Kv, connect, histogram, kv, micros, prefix_end};
use crate::tier::puts::{CONNECTIONS, SENDERS, none_failed};
use crate::validate::Mark;
use crate::workload::writes::Put;

pub(super) const PREFIX: &str = "/registry/pods/";
const PAGE_KEYS: i64 = 500;
/// The time limit for writing. Reaching it means that something is wrong.
const WRITING_MAX: Duration = Duration::from_secs(3600);

pub(super) struct Ledger {
    channels: Vec<Connection>,
    put: Put,
    acknowledged: Arc<Mutex<Acknowledged>>,
}

/// What the writers have noticed during a part of the run.
pub(super) struct Period {
    /// The microseconds from when each put was due to its response.
    pub(super) latency: Histogram<u64>,
    /// The longest time in which no put was acknowledged.
    pub(super) longest_gap: Duration,
}

struct Acknowledged {
    keys: BTreeMap<Bytes, Written>,
    last_at: Instant,
    period: Period,
}

/// How often a key was written, and the revision and number of its newest put.
#[derive(Default)]
struct Written {
    version: i64,
    revision: i64,
    number: u64,
}

struct Sender {
    kv: Kv,
    put: Put,
    acknowledged: Arc<Mutex<Acknowledged>>,
    /// The number of the first put. Each put has its own number, and so its own value.
    first: u64,
    pace: Pace,
    begin: Instant,
}

impl Ledger {
    /// Creates the keys as fast as the server accepts them.
    pub(super) async fn fill(endpoint: &str, keys: u64, value_bytes: usize) -> anyhow::Result<Self> {
        let acknowledged = Acknowledged { keys: BTreeMap::new(), last_at: Instant::now(), period: Period::new() };
        let ledger = Self {
            channels: connect(endpoint, CONNECTIONS).await?,
            put: Put { val_size: value_bytes, key_space: keys, prefix: PREFIX.to_owned(), sequential: false },
            acknowledged: Arc::new(Mutex::new(acknowledged)),
        };
        ledger.write(0, Pace { rate: 0, total: Some(keys), time: WRITING_MAX }, Arc::default()).await?;
        Ok(ledger)
    }

    /// Updates `rate` keys per second until `end`. Fails if a put has failed.
    pub(super) async fn update(&self, rate: u64, end: Arc<OnceLock<Instant>>) -> anyhow::Result<()> {
        self.write(self.put.key_space, Pace { rate, total: None, time: WRITING_MAX }, end).await
    }

    async fn write(&self, first: u64, pace: Pace, end: Arc<OnceLock<Instant>>) -> anyhow::Result<()> {
        let begin = Instant::now();
        let sender = |at: usize| Sender {
            kv: kv(&self.channels[at % CONNECTIONS]),
            put: self.put.clone(),
            acknowledged: Arc::clone(&self.acknowledged),
            first,
            pace,
            begin,
        };
        // Each sender waits for its next put to be due before it notices the end, so a low rate needs few of them.
        let senders = if pace.rate == 0 { SENDERS } else { SENDERS.min(usize::try_from(pace.rate)?) };
        none_failed(drive_until((0..senders).map(sender).collect(), pace, Arc::default(), end).await?).map(drop)
    }

    /// Ends a period, and begins the next.
    pub(super) fn take_period(&self) -> Period {
        std::mem::replace(&mut self.acknowledged.lock().period, Period::new())
    }

    /// Waits until the writers' endpoint serves the keys.
    pub(super) async fn await_served(&self) -> anyhow::Result<()> {
        kv(&self.channels[0]).range(pb::RangeRequest { key: self.put.key(0), ..Default::default() }).await?;
        Ok(())
    }

    /// Lists all keys, and checks that they are exactly what was acknowledged.
    pub(super) async fn check(&self) -> anyhow::Result<()> {
        let mut client = kv(&self.channels[0]);
        let range_end = prefix_end(PREFIX.as_bytes());
        let mut request = pb::RangeRequest { key: PREFIX.into(), range_end, limit: PAGE_KEYS, ..Default::default() };
        let mut found = 0;
        loop {
            let page = client.range(request.clone()).await?.into_inner();
            let Some(last) = page.kvs.last() else { break };
            request.key = [&last.key[..], b"\0"].concat().into();
            found += page.kvs.len();
            let acknowledged = self.acknowledged.lock();
            for kv in &page.kvs {
                let key = kv.key.escape_ascii();
                let written = acknowledged.keys.get(&kv.key).with_context(|| format!("{key} was never written"))?;
                ensure!(
                    kv.version == written.version,
                    "{key} has version {} after {} puts",
                    kv.version,
                    written.version
                );
                ensure!(kv.value == value(&self.put, written.number), "{key} doesn't have the value of its last put");
            }
        }
        let expected = self.acknowledged.lock().keys.len();
        ensure!(found == expected, "found {found} keys, but {expected} were written");
        Ok(())
    }
}

impl Period {
    fn new() -> Self {
        Self { latency: histogram(), longest_gap: Duration::ZERO }
    }
}

impl Acknowledged {
    fn note(&mut self, key: Bytes, revision: i64, number: u64) {
        let now = Instant::now();
        self.period.longest_gap = self.period.longest_gap.max(now - self.last_at);
        self.last_at = now;
        let written = self.keys.entry(key).or_default();
        written.version += 1;
        // Two puts of one key may be in flight at once.
        if revision > written.revision {
            written.revision = revision;
            written.number = number;
        }
    }
}

impl Client for Sender {
    async fn request(&mut self, number: u64) -> anyhow::Result<u64> {
        let due = self.pace.due(self.begin, number);
        let number = self.first + number;
        let key = self.put.key(number);
        let bytes = key.len() + self.put.val_size;
        let request = pb::PutRequest { key: key.clone(), value: value(&self.put, number), ..Default::default() };
        let header = self.kv.put(request).await?.into_inner().header.context("a response has no header")?;
        let mut acknowledged = self.acknowledged.lock();
        acknowledged.note(key, header.revision, number);
        acknowledged.period.latency.record(micros(due))?;
        Ok(bytes as u64)
    }
}

fn value(put: &Put, number: u64) -> Bytes {
    Mark { number, sent: 0 }.value(put.val_size)
}
