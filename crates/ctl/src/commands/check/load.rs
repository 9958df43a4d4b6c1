//! Generates load by writing random keys over many connections.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io::{IsTerminal as _, Write as _};
use std::time::{Duration, Instant};

use rand::RngExt as _;
use tailwater_client::{Client, KeyRange, api as pb};
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;

use crate::command::Call;
use crate::failure::{self, Failure};
use crate::settings::{self, Settings};
use crate::{commands::hold, go};

/// Timeout for deleting the written keys.
const CLEANUP: Duration = Duration::from_secs(30);

/// The write workload of a check.
pub(super) struct Load {
    pub(super) prefix: String,
    pub(super) key_bytes: usize,
    pub(super) value_bytes: usize,
    pub(super) connections: usize,
    pub(super) writes: u32,
    /// The write rate. `None` writes as fast as the servers allow.
    pub(super) writes_per_second: Option<u32>,
}

/// The results of a write workload.
#[derive(Default)]
pub(super) struct Results {
    /// How long each write took, in seconds.
    pub(super) seconds: Vec<f64>,
    /// Number of occurrences of each error message.
    pub(super) errors: BTreeMap<String, usize>,
}

impl Results {
    /// Returns the output lines that report the errors; empty if there were none.
    pub(super) fn complaints(&self) -> Vec<String> {
        let errors = self.errors.iter().map(|(text, count)| format!("FAIL: ERROR({text}) -> {count}"));
        let title = (!self.errors.is_empty()).then(|| "FAIL: too many errors".to_owned());
        title.into_iter().chain(errors).collect()
    }
}

/// Returns the key range that the workload writes to.
fn range(prefix: &str) -> KeyRange {
    KeyRange::prefix(prefix.to_owned())
}

/// Fails if any keys already exist under the prefix, because the cleanup would delete them.
pub(super) async fn require_empty(client: &Client, prefix: &str, quote: &str) -> Result<(), Failure> {
    let range = range(prefix);
    let key = range.start().clone();
    let range_end = range.end().clone();
    let read = pb::RangeRequest { key, range_end, limit: 1, ..Default::default() };
    if client.range(read).await?.kvs.is_empty() {
        return Ok(());
    }
    let quoted = go::quote(prefix);
    let reason = format!("prefix {quoted} has keys. Delete with {quote}etcdctl del --prefix {prefix}{quote} first");
    Err(Failure::new(failure::INVALID_INPUT, reason))
}

/// Runs the writes until they finish or a signal arrives.
pub(super) async fn drive(settings: &Settings, load: &Load) -> Result<Results, Failure> {
    let results = RefCell::default();
    tokio::select! {
        written = write(settings, load, &results) => written?,
        stopped = hold::stopped() => stopped?,
    }
    Ok(results.into_inner())
}

async fn write(settings: &Settings, load: &Load, results: &RefCell<Results>) -> Result<(), Failure> {
    let mut idle: Vec<Client> = Vec::new();
    for _ in 0..load.connections {
        idle.push(settings.client().await?);
    }
    let mut ticks = load.writes_per_second.map(|rate| {
        let mut ticks = tokio::time::interval(Duration::from_secs(1) / rate);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Burst);
        ticks
    });
    let mut writes = JoinSet::new();
    let mut left = load.writes;
    while left > 0 || !writes.is_empty() {
        let next = async {
            match &mut ticks {
                Some(ticks) => drop(ticks.tick().await),
                None => tokio::task::yield_now().await,
            }
        };
        tokio::select! {
            () = next, if left > 0 && !idle.is_empty() => {
                left -= 1;
                show_progress(load.writes - left, load.writes);
                let client = idle.pop().expect("one is idle");
                let put = load.put();
                writes.spawn(async move {
                    let started = Instant::now();
                    let outcome = client.put(put).await.map(|_| started.elapsed().as_secs_f64());
                    (client, outcome)
                });
            }
            Some(write) = writes.join_next() => {
                let (client, outcome) = write.expect("a write does not panic");
                idle.push(client);
                let results = &mut *results.borrow_mut();
                match outcome {
                    Ok(seconds) => results.seconds.push(seconds),
                    Err(error) => *results.errors.entry(failure::reason(&error)).or_default() += 1,
                }
            }
        }
    }
    Ok(())
}

impl Load {
    fn put(&self) -> pb::PutRequest {
        let mut key = self.prefix.as_bytes().to_vec();
        key.extend(rand::rng().random::<u64>().to_be_bytes());
        key.resize(self.prefix.len() + self.key_bytes, 0);
        pb::PutRequest { key: key.into(), value: vec![0; self.value_bytes].into(), ..Default::default() }
    }
}

/// Prints progress in 1% steps if standard error is a terminal.
fn show_progress(done: u32, all: u32) {
    let mut out = std::io::stderr().lock();
    let step = (all / 100).max(1);
    if out.is_terminal() && (done.is_multiple_of(step) || done == all) {
        let end = if done == all { "\n" } else { "" };
        write!(out, "\r{done} / {all}{end}").ok();
    }
}

/// Deletes the written keys, then compacts and defragments if `--auto-compact` and `--auto-defrag` are set.
pub(super) async fn clean_up(call: &Call, settings: &Settings, client: &Client, prefix: &str) -> Result<(), Failure> {
    let range = range(prefix);
    let key = range.start().clone();
    let range_end = range.end().clone();
    let delete = client.delete_range(pb::DeleteRangeRequest { key, range_end, prev_kv: false });
    let deleted = match tokio::time::timeout(CLEANUP, delete).await {
        Ok(deleted) => deleted.map_err(|error| failure::reason(&error)),
        Err(_) => Err(failure::DEADLINE.to_owned()),
    };
    match deleted {
        Err(reason) => settings::write(format!("FAIL: Cleanup failed during key deletion: ERROR({reason})\n"))?,
        Ok(deleted) if call.flags.bool("auto-compact") => {
            let revision = deleted.header.map_or(0, |header| header.revision);
            settings::write(format!("Compacting with revision {revision}\n"))?;
            client.compact(pb::CompactionRequest { revision, physical: true }).await?;
            settings::write(format!("Compacted with revision {revision}\n"))?;
        }
        Ok(_) => {}
    }
    if call.flags.bool("auto-defrag") {
        for endpoint in &settings.endpoints {
            settings::write(format!("Defragmenting {}\n", go::quote(endpoint)))?;
            let client = settings.client_of(std::slice::from_ref(endpoint)).await?;
            client.defragment(pb::DefragmentRequest {}).await?;
            settings::write(format!("Defragmented {}\n", go::quote(endpoint)))?;
        }
    }
    Ok(())
}
