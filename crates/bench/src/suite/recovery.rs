//! Times a backup, a restore, a new fanout and a new member.
//!
//! These can use several cores, so servers and commands share CPUs 0 and 1 even with `--pin`.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::ensure;
use bytes::Bytes;
use tailwater_api::etcdserverpb as pb;
use tokio::process::Command;

use super::experiment::Told;
use super::long::{PREFIX, compact, told};
use super::rows::long as rows;
use super::{Sample, Setup};
use crate::drive::{Client, Pace, drive};
use crate::load::{Kv, SCATTER, answered, connect, histogram, kv, value};
use crate::server::second::{self, Second};
use crate::server::{Program, Running, exited_children_cpu_seconds, pin_self, pin_self_to};
use crate::tier::cluster::Fanout;
use crate::tier::puts::none_failed;

const WRITERS: usize = 8;
/// Each txn of the fill has about this many bytes, and at most `TXN_KEYS_MAX` keys.
const TXN_BYTES: u64 = 110_000;
const TXN_KEYS_MAX: u64 = 100;
/// This key is written last, so a member that has it has all others.
const LAST_KEY: &str = "last";
/// Time limit for each step. Reaching it means that something is wrong.
const STEP_MAX: Duration = Duration::from_secs(3600);

/// The contents of a store.
#[derive(Debug)]
pub(crate) struct Store {
    pub(super) bytes: u64,
    /// The values of `--history` that have such a length are used.
    pub(super) recorded_bytes: Range<usize>,
    /// Without those, the values are incompressible and have this length.
    pub(super) generated_bytes: usize,
}

/// Returns whether etcd's tools are in the same directory as `etcd`.
pub(super) async fn has_tools(etcd: &Path) -> bool {
    let works = async |tool| second::run(Command::new(etcd.with_file_name(tool)).arg("version")).await.is_ok();
    works("etcdctl").await && works("etcdutl").await
}

pub(super) async fn run(program: &Program, setup: &Setup, store: &Store) -> anyhow::Result<Sample> {
    if setup.pin {
        pin_self_to("0,1")?;
    }
    let sample = measure(program, setup, store).await;
    if setup.pin {
        pin_self()?;
    }
    sample
}

async fn measure(program: &Program, setup: &Setup, store: &Store) -> anyhow::Result<Sample> {
    let begin = Instant::now();
    let is_etcd = program.name == "etcd";
    // With a short raft log, a new member gets a copy of the state, as it does in any cluster that has run for a while.
    let mut running = Running::start(program, &setup.data, false, &["--snapshot-count=1000".into()]).await?;
    fill(&running, values(setup, store)?, setup.shrunk(store.bytes)).await?;
    let mut watch = Stopwatch::new(&running)?;

    let folder = tempfile::tempdir_in(&setup.data)?;
    let snapshot = folder.path().join("backup.db");
    // The same client saves both servers' snapshots.
    let client = setup.etcd.as_ref().map_or_else(|| program.path.clone(), |etcd| etcd.with_file_name("etcdctl"));
    let mut save = Command::new(client);
    save.args(["--endpoints", &running.endpoint, "snapshot", "save"]).arg(&snapshot);
    watch.start().await?;
    second::run(&mut save).await?;
    watch.stop(&rows::BACKUP)?;

    let tool: PathBuf = if is_etcd { program.path.with_file_name("etcdutl") } else { program.path.clone() };
    watch.start().await?;
    let mut restored = running.restore(&tool, &snapshot).await?;
    stop_once_it_serves(&mut restored).await?;
    watch.stop(&rows::RESTORE)?;
    drop((restored, folder));

    if !is_etcd {
        watch.start().await?;
        Fanout::start(program, &running.peers, false, &[]).await?.stop().await?;
        watch.stop(&rows::NEW_FANOUT)?;
    }

    watch.start().await?;
    let mut learner = running.add_learner().await?;
    tokio::select! {
        served = stop_once_it_serves(&mut learner) => served?,
        failed = keep_writing(&running) => failed?,
    }
    watch.stop(&rows::NEW_MEMBER)?;

    let sample = told(&watch.figures, &histogram(), begin.elapsed(), running.usage()?);
    running.stop().await?;
    Ok(sample)
}

/// Measures seconds, and the CPU seconds of the first member and of all other processes that have exited meanwhile.
struct Stopwatch<'a> {
    running: &'a Running,
    began: (Instant, f64),
    figures: Vec<(&'static Told, f64)>,
}

impl<'a> Stopwatch<'a> {
    fn new(running: &'a Running) -> anyhow::Result<Self> {
        Ok(Self { running, began: Self::now(running)?, figures: Vec::new() })
    }

    fn now(running: &Running) -> anyhow::Result<(Instant, f64)> {
        Ok((Instant::now(), running.usage()?.cpu_seconds + exited_children_cpu_seconds()?))
    }

    /// Waits until the earlier steps have left no work for the member or the disk.
    async fn start(&mut self) -> anyhow::Result<()> {
        self.running.settle().await?;
        second::run(&mut Command::new("sync")).await?;
        self.began = Self::now(self.running)?;
        Ok(())
    }

    fn stop(&mut self, [seconds, cpu_seconds]: &'static [Told; 2]) -> anyhow::Result<()> {
        let (time, cpu) = Self::now(self.running)?;
        self.figures.extend([(seconds, (time - self.began.0).as_secs_f64()), (cpu_seconds, cpu - self.began.1)]);
        Ok(())
    }
}

async fn stop_once_it_serves(member: &mut Second) -> anyhow::Result<()> {
    let begin = Instant::now();
    while !has_last_key(&member.endpoint).await.unwrap_or(false) {
        member.check_running()?;
        ensure!(begin.elapsed() < STEP_MAX, "the second member did not start serving");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    member.stop().await
}

/// Writes a small key ten times a second, until a put fails.
///
/// After it has received a large snapshot, a learner of etcd 3.7 may not serve until the cluster's next write.
async fn keep_writing(running: &Running) -> anyhow::Result<()> {
    let mut kv = kv(&connect(&running.endpoint, 1).await?[0]);
    loop {
        kv.put(pb::PutRequest { key: "meanwhile".into(), ..Default::default() }).await?;
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

async fn has_last_key(endpoint: &str) -> anyhow::Result<bool> {
    // etcd's learners answer only serializable reads.
    let request = pb::RangeRequest { key: LAST_KEY.into(), serializable: true, ..Default::default() };
    let mut kv = kv(&connect(endpoint, 1).await?[0]);
    Ok(answered(kv.range(request)).await?.into_inner().count == 1)
}

fn values(setup: &Setup, store: &Store) -> anyhow::Result<Arc<[Bytes]>> {
    const GENERATED: u64 = 1000;
    let records = setup.history.as_deref().map(crate::history::read).transpose()?.unwrap_or_default();
    let values = records.into_iter().map(|record| record.value);
    let recorded: Arc<[Bytes]> = values.filter(|value| store.recorded_bytes.contains(&value.len())).collect();
    if !recorded.is_empty() {
        return Ok(recorded);
    }
    eprintln!("  the values are generated; --history FILE would give real ones");
    Ok((0..GENERATED).map(|number| value(store.generated_bytes, number)).collect())
}

/// Writes `bytes` of values under scattered keys, and compacts the store.
async fn fill(running: &Running, values: Arc<[Bytes]>, bytes: u64) -> anyhow::Result<()> {
    let mean = values.iter().map(|value| value.len() as u64).sum::<u64>() / values.len() as u64;
    let txn_keys = (TXN_BYTES / mean).clamp(1, TXN_KEYS_MAX);
    let txns = bytes.div_ceil(mean * txn_keys);
    eprintln!("  {} values of {mean} B", txns * txn_keys);
    let mut kv = kv(&connect(&running.endpoint, 1).await?[0]);
    let writer = Filler { kv: kv.clone(), values, txn_keys, keys: txns * txn_keys };
    let pace = Pace { rate: 0, total: Some(txns), time: STEP_MAX };
    none_failed(drive(vec![writer; WRITERS], pace, &Arc::default()).await?)?;
    kv.put(pb::PutRequest { key: LAST_KEY.into(), ..Default::default() }).await?;
    compact(&mut kv).await
}

#[derive(Clone)]
struct Filler {
    kv: Kv,
    values: Arc<[Bytes]>,
    txn_keys: u64,
    keys: u64,
}

impl Filler {
    fn put(&self, number: u64) -> anyhow::Result<pb::RequestOp> {
        let key = format!("{PREFIX}{:08}", number * SCATTER % self.keys).into();
        let value = self.values[usize::try_from(number * SCATTER)? % self.values.len()].clone();
        let put = pb::PutRequest { key, value, ..Default::default() };
        Ok(pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) })
    }
}

impl Client for Filler {
    async fn request(&mut self, number: u64) -> anyhow::Result<u64> {
        let numbers = number * self.txn_keys..(number + 1) * self.txn_keys;
        let success = numbers.map(|number| self.put(number)).collect::<anyhow::Result<_>>()?;
        let txn = pb::TxnRequest { success, ..Default::default() };
        let bytes = prost::Message::encoded_len(&txn) as u64;
        self.kv.txn(txn).await?;
        Ok(bytes)
    }
}
