//! The cluster, and the steps of a round.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tailwater_api::etcdserverpb as pb;
use tailwater_testkit::{eventually, left_out, number, scaled, seed, until};
use tailwater_tests::Kind;
use tailwater_tests::cells::steer;
use tailwater_tests::cluster::{Cluster, Fanout, Setup};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::check::{self, Checker};
use super::clients::{Client, revoke};
use super::faults::{Fault, KINDS, suffer};
use super::layout::{CELLS, FOLDERS, GATEWAYS, Keys, MOVED, Span, ranges};
use super::mover::Mover;
use super::record::{Answer, Record};
use super::round::{CALL_TIMEOUT, Round};
use super::watchers::{Habit, Watcher};
use crate::cells::support::kv;

const CLIENTS: usize = 6;
/// How long the clients go on once the cluster is healthy.
const CALM: Duration = Duration::from_millis(300);

type Tasks = JoinSet<anyhow::Result<()>>;

pub(super) struct World {
    has_moves: bool,
    cluster: Cluster,
    /// The URLs of the gateways.
    gateways: Vec<String>,
    pub(super) checker: Option<Checker>,
    random: StdRng,
    rounds: u64,
    moves: usize,
}

impl World {
    /// Starts the cells and the gateways. If the test can't run here, reports it as skipped and returns `None`.
    pub(super) async fn start(has_moves: bool) -> anyhow::Result<Option<Self>> {
        if !std::path::Path::new("/proc/net/tcp").exists() {
            left_out("rounds on cells", "the proxies between nodes need /proc");
            return Ok(None);
        }
        let size = usize::try_from(number("CELLS_MEMBERS").unwrap_or(scaled(1, 3)))?;
        let flags = ["--heartbeat-interval=100", "--election-timeout=500"].map(String::from).into();
        let mut cluster = Cluster::new(Setup { flags, ..Setup::new(Kind::Tailwater, CELLS.len() * size) }).await?;
        cluster.divide(size).await?;
        cluster.heal().await?;
        let urls = cluster.urls();
        steer(&urls[0], &["init"])?;
        for (name, members) in CELLS.into_iter().zip(urls.chunks(size)).skip(1) {
            steer(&urls[0], &["add", name, "--cell", &members.join(","), "--prefix", name])?;
        }
        for _ in 0..GATEWAYS {
            cluster.add_fanout(Fanout::following(0..size).with(&["--roles=gateway"])).await?;
        }
        cluster.heal().await?;
        let gateways = cluster.urls().split_off(cluster.size());
        let random = StdRng::seed_from_u64(seed());
        Ok(Some(Self { has_moves, cluster, gateways, checker: Checker::find(), random, rounds: 0, moves: 0 }))
    }

    /// Plays one round, checks it, and returns its record.
    pub(super) async fn round(&mut self) -> anyhow::Result<Record> {
        self.rounds += 1;
        let round = Arc::new(Round::new(Keys::of_round(self.rounds), &self.gateways));
        let played = self.play(&round).await;
        let record = round.record().clone();
        if let Err(error) = played.and_then(|()| check::all(&record, self.checker.as_ref())) {
            let file = self.cluster.data(0).with_file_name("record.txt");
            std::fs::write(&file, record.to_string())?;
            return Err(error.context(format!("round {}, recorded in {}", self.rounds, file.display())));
        }
        eprintln!("round {} took {:.1?}: {}", self.rounds, round.now(), summary(&record));
        self.moves += record.moves.len();
        self.delete_keys().await;
        Ok(record)
    }

    pub(super) fn finish(self) {
        self.cluster.finish();
    }

    async fn play(&mut self, round: &Arc<Round>) -> anyhow::Result<()> {
        let start = round.read(0, &Span::all()).await?;
        let (last, _) = watch::channel(None);
        let mut watchers = Tasks::new();
        let mut watch = |span: Span, gateway, habit| {
            watchers.spawn(
                Watcher { round: round.clone(), span, gateway, habit, last: last.subscribe() }.run(start.clone()),
            );
        };
        for (index, (span, habit)) in live_watchers(&round.keys).into_iter().enumerate() {
            watch(span, index % GATEWAYS, habit);
        }
        for key in &round.keys.quiet {
            round.insist(0, &Span::key(key), || round.put(0, None)).await?;
        }
        self.load(round, start.revision).await?;
        let end = end_leases(round).await?;
        // These read the whole round from the cells' history.
        for (index, span) in ranges().into_iter().enumerate() {
            watch(span, index % GATEWAYS, Habit::Polling);
        }
        last.send_replace(Some(end.revision));
        join(watchers).await
    }

    /// Runs the clients, the moves and the faults, and leaves the cluster healthy.
    async fn load(&mut self, round: &Arc<Round>, start: i64) -> anyhow::Result<()> {
        // The first fault takes each kind in turn.
        let mut faults = Vec::new();
        for kind in [self.rounds % KINDS, self.random.random_range(0..KINDS)] {
            faults.push(Fault::choose(kind, &self.cluster, &mut self.random).await?);
        }
        eprintln!("round {}: {faults:?}", self.rounds);
        let (stop_clients, are_clients_stopped) = watch::channel(false);
        let mut clients = Tasks::new();
        for index in 0..CLIENTS {
            let client = Client::new(round.clone(), index, StdRng::from_rng(&mut self.random), start);
            clients.spawn(client.run(are_clients_stopped.clone()));
        }
        let (stop_mover, is_mover_stopped) = watch::channel(false);
        let mut movers = Tasks::new();
        if self.has_moves {
            let random = StdRng::from_rng(&mut self.random);
            let (has_begun, mut begun) = watch::channel(false);
            let endpoints = self.gateways.clone();
            let mover = Mover { round: round.clone(), endpoints, random, earlier: self.moves, has_begun };
            movers.spawn(mover.run(is_mover_stopped));
            // The command refuses to begin while a member is away, so earlier faults would never hit a move. If the
            // mover fails first, its error is reported below.
            drop(begun.wait_for(|has_begun| *has_begun).await);
        }
        suffer(&faults, &mut self.cluster, round, &mut self.random).await?;
        stop_mover.send_replace(true);
        join(movers).await?;
        sleep(CALM).await;
        stop_clients.send_replace(true);
        join(clients).await
    }

    /// Keeps the lists of later rounds short.
    async fn delete_keys(&self) {
        for Span { key, end } in FOLDERS.map(Span::folder) {
            let delete = pb::DeleteRangeRequest { key: key.into(), range_end: end.into(), ..Default::default() };
            eventually("a delete succeeds", async || kv(&self.gateways[0]).delete_range(delete.clone()).await.ok())
                .await;
        }
    }
}

/// The watchers that run for the whole round. Consecutive ones use different gateways.
fn live_watchers(keys: &Keys) -> Vec<(Span, Habit)> {
    let mut watchers = Vec::new();
    let habits = [Habit::Polling, Habit::Silent, Habit::Roaming].into_iter().cycle();
    let single_keys = keys.busy[..FOLDERS.len()].iter().map(|key| Span::key(key));
    watchers.extend(ranges().into_iter().chain(single_keys).zip(habits));
    watchers.extend(keys.quiet.iter().map(|key| (Span::key(key), Habit::Silent)));
    // A gateway serves equal watchers from one watch.
    watchers.extend([Habit::Polling, Habit::Silent, Habit::Silent].map(|habit| (Span::folder(MOVED), habit)));
    watchers.push((Span::all(), Habit::Polling));
    watchers
}

/// Revokes all leases, waits until their keys are gone, and returns the last state of the round.
async fn end_leases(round: &Round) -> anyhow::Result<Answer> {
    let leases: Vec<i64> = round.record().lease_ends.keys().copied().collect();
    let revokes =
        leases.into_iter().map(|id| until("a lease ends", async move || revoke(round, 0, id, CALL_TIMEOUT).await));
    futures_util::future::join_all(revokes).await;
    let without_leases = async || match round.read(0, &Span::all()).await {
        Ok(list) if list.found.values().any(|entry| entry.lease != 0) => None,
        list => Some(list),
    };
    let last = eventually("the keys of ended leases are deleted", without_leases).await?;
    // This tells the other gateway of the last revision.
    round.read(1, &Span::all()).await?;
    Ok(last)
}

async fn join(mut tasks: Tasks) -> anyhow::Result<()> {
    while let Some(ended) = tasks.join_next().await {
        ended.context("a task panicked")??;
    }
    Ok(())
}

/// Says how much a round has checked.
fn summary(record: &Record) -> String {
    let answered = record.operations.iter().filter(|operation| operation.answer().is_some()).count();
    let runs = record.watchers.iter().flat_map(|watched| &watched.runs);
    let replies = runs.clone().flat_map(|run| &run.replies);
    format!(
        "{answered} of {} operations answered, {} events, {} progress notifications, {} moves, {} watches compacted",
        record.operations.len(),
        replies.clone().map(|reply| reply.events.len()).sum::<usize>(),
        replies.filter(|reply| reply.events.is_empty()).count(),
        record.moves.len(),
        runs.filter(|run| run.compacted.is_some()).count(),
    )
}
