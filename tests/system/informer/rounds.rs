//! Rounds of faults under writes. Each subscriber must get every change once and in order, and the caches must end up
//! equal to the servers' data.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tailwater_api::etcdserverpb as pb;
use tailwater_client::{Change, Client, Informer, Phase, Snapshot, Subscription};
use tailwater_testkit::{PATIENCE, acceptance, seed};
use tailwater_tests::Kind;
use tailwater_tests::cluster::{Cluster, Fanout, Gate, Link, Setup, connect};
use tokio::task::JoinHandle;

use crate::informer::history::{History, State, hash, held, range};
use crate::informer::support::{ALLOW_PINGS, PREFIX, builder};

/// The key that is written last.
const END: &str = "/c/end";
/// Minimum number of writes during a fault.
const WRITES: u64 = 60;
/// How long traffic is held. This exceeds the client's keepalive timeout.
const HELD: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    /// The informer's server is killed.
    Killed,
    /// All client links are cut, and the missed writes are compacted.
    Compacted,
    /// The link to the informer's server drops packets.
    Held,
    /// The informer's server is partitioned from the other servers.
    Isolated,
    /// All servers are killed.
    AllKilled,
    /// The link to the informer's server is cut.
    Cut,
    /// All client links drop packets, and the missed writes are compacted.
    HeldAndCompacted,
}

const FAULTS: [Fault; 7] = [
    Fault::Killed,
    Fault::Compacted,
    Fault::Held,
    Fault::Isolated,
    Fault::AllKilled,
    Fault::HeldAndCompacted,
    Fault::Cut,
];

/// A cluster under writes.
struct World {
    cluster: Cluster,
    /// One per slot.
    gates: Vec<Gate>,
    /// A client that bypasses the gates.
    direct: Client,
    history: History,
    writer: Writer,
    rng: StdRng,
}

/// A task that writes continuously.
struct Writer {
    done: Arc<AtomicU64>,
    stops: Arc<AtomicBool>,
    task: JoinHandle<()>,
}

fn rounds() -> usize {
    let asked = std::env::var("ROUNDS").ok().map(|rounds| rounds.parse().expect("ROUNDS is a number"));
    asked.unwrap_or(if acceptance() { 100 } else { 5 })
}

pub(crate) async fn run(kind: Kind) -> anyhow::Result<()> {
    let seed = seed();
    let (rounds, begin) = (rounds(), Instant::now());
    eprintln!("{kind:?}: {rounds} rounds, SEED={seed}");
    let mut world = World::start(kind, seed).await?;
    let client = builder(world.gates.iter().map(|gate| gate.url().to_owned())).build()?;
    let decode = |_: &[u8], value: bytes::Bytes| anyhow::Ok(hash(&value));
    let prompt = client.informer(range(), decode).start()?;
    // This informer has a subscriber that sometimes stalls it. It also uses `prev_kv` and small pages.
    let slow = client.informer(range(), decode).page_size(7).prev_kv(true).queue_changes_max(4).start()?;
    let collected =
        [tokio::spawn(collect(prompt.subscribe(), None)), tokio::spawn(collect(slow.subscribe(), Some(seed)))];
    let mut compactions = 0;
    for round in 0..rounds {
        let fault = FAULTS[round % FAULTS.len()];
        // Catch up first, so that any missed change belongs to this round.
        consistent(&prompt).await.with_context(|| format!("before round {round}, {fault:?}"))?;
        world.meet(fault, &prompt).await.with_context(|| format!("round {round}, {fault:?}"))?;
        compactions += usize::from(matches!(fault, Fault::Compacted | Fault::HeldAndCompacted));
        let written = world.write().await?;
        let seen = consistent(&prompt).await.with_context(|| format!("after round {round}, {fault:?}"))?;
        ensure!(seen.revision() >= written, "a consistent read is behind an earlier write");
        let relists = prompt.status().borrow().relists;
        ensure!(
            relists == compactions as u64,
            "{relists} relists after {compactions} compactions: round {round}, {fault:?}"
        );
    }
    world.finish().await?;
    let state = world.list().await?;
    let mut table = Vec::new();
    for (informer, told) in [&prompt, &slow].into_iter().zip(collected) {
        let told = tokio::time::timeout(PATIENCE, told).await.context("the last change was not told")??;
        ensure!(of(&*consistent(informer).await?) == state, "the cache is not what the servers have");
        let relists = world.history.judge(&told)?;
        let status = informer.status().borrow().clone();
        ensure!(status.gaps == 0 && status.duplicates == 0, "{status:?}");
        ensure!(status.relists == relists as u64, "{relists} told of {status:?}");
        table.push(format!("{} changes told, {} resumes, {relists} relists", told.len(), status.resumes));
    }
    eprintln!(
        "{kind:?}: {rounds} rounds in {} s, {} events, 0 missed, 0 twice; prompt: {}; slow: {}",
        begin.elapsed().as_secs(),
        world.history.len(),
        table[0],
        table[1]
    );
    world.cluster.finish();
    Ok(())
}

/// The content of a cache.
fn of(snapshot: &Snapshot<u64>) -> State {
    snapshot.iter().map(|object| (object.key.clone(), (object.stamp, object.value))).collect()
}

/// Retries a consistent read until the servers are available.
async fn consistent(informer: &Informer<u64>) -> anyhow::Result<Arc<Snapshot<u64>>> {
    let until = Instant::now() + PATIENCE;
    loop {
        match informer.consistent().await {
            Ok(snapshot) => return Ok(snapshot),
            Err(error) if Instant::now() > until => {
                anyhow::bail!("{error}; {:?}", informer.status().borrow());
            }
            Err(_) => tokio::time::sleep(Duration::from_millis(50)).await,
        }
    }
}

/// Collects a subscriber's changes up to the last key. For a slow subscriber, `slow` seeds the random pauses.
async fn collect(mut changes: Subscription<u64>, slow: Option<u64>) -> Vec<Change<u64>> {
    let mut rng = slow.map(StdRng::seed_from_u64);
    let mut told = Vec::new();
    // If the last key arrives as part of a list, read to the end of that list.
    let (mut is_listed, mut is_last) = (true, false);
    while let Some(change) = changes.next().await {
        match &change {
            Change::Relisted { .. } => is_listed = true,
            Change::Synced { .. } => is_listed = false,
            Change::Applied { new, .. } => is_last |= new.key == END,
            _ => {}
        }
        told.push(change);
        if is_last && !is_listed {
            break;
        }
        if let Some(rng) = rng.as_mut().filter(|_| told.len() % 16 == 0) {
            let pause = Duration::from_millis(rng.random_range(0..200));
            tokio::time::sleep(pause).await;
        }
    }
    told
}

impl World {
    async fn start(kind: Kind, seed: u64) -> anyhow::Result<Self> {
        let mut setup = Setup::new(kind, 3);
        setup.flags.push(ALLOW_PINGS.to_owned());
        let mut cluster = Cluster::start(setup).await?;
        if kind == Kind::Tailwater {
            cluster.start_fanout(Fanout::following([0, 1, 2]).with(&[ALLOW_PINGS])).await?;
        }
        let mut gates = Vec::new();
        for slot in 0..cluster.slots() {
            gates.push(Gate::start(cluster.url(slot)).await?);
        }
        let direct = builder(cluster.urls()).build()?;
        let writer = Writer::start(direct.clone(), seed);
        Ok(Self { cluster, gates, direct, history: History::new(), writer, rng: StdRng::seed_from_u64(seed) })
    }

    /// Injects one fault, then clears it.
    async fn meet(&mut self, fault: Fault, informer: &Informer<u64>) -> anyhow::Result<()> {
        let endpoint = informer.status().borrow().endpoint.clone();
        let used = self.gates.iter().position(|gate| gate.url() == endpoint).context("an endpoint is a gate")?;
        match fault {
            Fault::Killed => {
                self.cluster.kill(used)?;
                self.writer.write_some().await?;
            }
            Fault::AllKilled => {
                self.cluster.kill_all()?;
                tokio::time::sleep(Duration::from_millis(self.rng.random_range(0..500))).await;
            }
            Fault::Cut => {
                self.gates[used].set(Link::Cut);
                self.writer.write_some().await?;
            }
            Fault::Held => {
                self.gates[used].set(Link::Held);
                self.writer.write_some().await?;
                tokio::time::sleep(HELD).await;
            }
            Fault::Isolated => {
                let link = if self.rng.random() { Link::Cut } else { Link::Held };
                self.cluster.isolate(used, link);
                self.writer.write_some().await?;
                tokio::time::sleep(HELD).await;
            }
            Fault::Compacted => {
                self.gates.iter().for_each(|gate| gate.set(Link::Cut));
                crate::informer::support::until(informer, |status| status.phase == Phase::Connecting).await;
                self.compact().await?;
            }
            Fault::HeldAndCompacted => {
                self.gates.iter().for_each(|gate| gate.set(Link::Held));
                tokio::time::sleep(HELD).await;
                self.compact().await?;
            }
        }
        self.gates.iter().for_each(|gate| gate.set(Link::Open));
        self.cluster.heal().await
    }

    /// Waits for more writes, then compacts at the current revision.
    async fn compact(&mut self) -> anyhow::Result<()> {
        self.writer.write_some().await?;
        let url = self.cluster.url(0).to_owned();
        let revision = self.history.read_on(&url).await?;
        let mut kv = pb::kv_client::KvClient::new(connect(&url)?);
        kv.compact(pb::CompactionRequest { revision, physical: false }).await?;
        // A node that hasn't applied the compaction yet would let the informer resume without a new list.
        for slot in 0..self.cluster.slots() {
            self.cluster.wait_until_serving(slot).await?;
        }
        Ok(())
    }

    /// Writes a key outside the watched range, and returns the revision.
    async fn write(&self) -> anyhow::Result<i64> {
        let put = pb::PutRequest { key: "/other".into(), ..Default::default() };
        let until = Instant::now() + PATIENCE;
        loop {
            match self.direct.put(put.clone()).await {
                Ok(answer) => return Ok(answer.header.context("a header")?.revision),
                Err(error) if Instant::now() > until => return Err(error.into()),
                Err(_) => tokio::time::sleep(Duration::from_millis(50)).await,
            }
        }
    }

    /// Stops the writer, writes the last key, and reads the rest of the history.
    async fn finish(&mut self) -> anyhow::Result<()> {
        self.writer.stops.store(true, Ordering::Relaxed);
        (&mut self.writer.task).await?;
        self.direct.put(pb::PutRequest { key: END.into(), ..Default::default() }).await?;
        let url = self.cluster.url(0).to_owned();
        self.history.read_on(&url).await?;
        Ok(())
    }

    /// Lists the servers' final contents.
    async fn list(&self) -> anyhow::Result<State> {
        let mut end = PREFIX.as_bytes().to_vec();
        *end.last_mut().context("no prefix")? += 1;
        let range = pb::RangeRequest { key: PREFIX.into(), range_end: end.into(), ..Default::default() };
        let kvs = self.direct.range(range).await?.kvs;
        Ok(kvs.iter().map(|kv| (kv.key.clone(), held(kv))).collect())
    }
}

impl Writer {
    fn start(client: Client, seed: u64) -> Self {
        let (done, stops) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicBool::new(false)));
        let (count, stopped) = (done.clone(), stops.clone());
        let task = tokio::spawn(async move {
            let mut rng = StdRng::seed_from_u64(seed);
            while !stopped.load(Ordering::Relaxed) {
                // A failed write may still have taken effect. The history shows whether it did.
                if client.txn(txn(&mut rng)).await.is_ok() {
                    count.fetch_add(1, Ordering::Relaxed);
                }
                tokio::time::sleep(Duration::from_millis(rng.random_range(0..10))).await;
            }
        });
        Self { done, stops, task }
    }

    /// Waits for `WRITES` more writes.
    async fn write_some(&self) -> anyhow::Result<()> {
        let (enough, until) = (self.done.load(Ordering::Relaxed) + WRITES, Instant::now() + PATIENCE);
        while self.done.load(Ordering::Relaxed) < enough {
            ensure!(Instant::now() < until, "nothing can be written");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        Ok(())
    }
}

/// Returns a transaction that puts or deletes a few keys, sometimes including one outside the watched range.
fn txn(rng: &mut StdRng) -> pb::TxnRequest {
    use pb::request_op::Request;

    let first = rng.random_range(0..50);
    let mut success = Vec::new();
    for number in first..first + rng.random_range(1..4) {
        let key = format!("{PREFIX}{number:02}").into();
        // Some values are large enough to make the server fragment its responses.
        let size = if rng.random_ratio(1, 50) { 400_000 } else { rng.random_range(0..1000) };
        let value: String = (0..8).map(|_| rng.random_range('a'..='z')).chain(std::iter::repeat_n('-', size)).collect();
        success.push(if rng.random_ratio(1, 4) {
            Request::RequestDeleteRange(pb::DeleteRangeRequest { key, ..Default::default() })
        } else {
            Request::RequestPut(pb::PutRequest { key, value: value.into(), ..Default::default() })
        });
    }
    if rng.random_ratio(1, 5) {
        success.push(Request::RequestPut(pb::PutRequest { key: "/other".into(), ..Default::default() }));
    }
    let success = success.into_iter().map(|request| pb::RequestOp { request: Some(request) }).collect();
    pb::TxnRequest { success, ..Default::default() }
}
