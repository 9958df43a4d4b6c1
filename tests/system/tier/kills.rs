//! Kills and stops fanouts and their upstreams at random, while clients watch and write.

use std::time::Duration;

use anyhow::Context;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use tailwater_testkit::{acceptance, left_out, scaled, seed, tool};
use tailwater_tests::cluster::Fanout;

use crate::tier::client::put;
use crate::tier::load::{Puts, Shape, channels, next_write};
use crate::tier::run::{Plan, Tier, number, say};
use crate::tier::watchers::{Amount, Interruption, Watchers};

const PREFIX: &str = "/w/";
/// Minimum downtime of a killed or stopped node.
const AWAY: Duration = Duration::from_millis(400);
/// Time after a drain at which the watchers' interruptions are collected. Longer interruptions are counted as silent.
const SETTLED_AFTER: Duration = Duration::from_millis(2500);

/// The fault that a round injects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    KillFanout,
    DrainFanout,
    KillRelay,
    StopRelay,
    KillMember,
    StopMember,
    /// Kills a fanout and one of its sources at once.
    KillBoth,
}

const FAULTS: [Fault; 7] = [
    Fault::DrainFanout,
    Fault::KillFanout,
    Fault::KillRelay,
    Fault::StopRelay,
    Fault::KillMember,
    Fault::StopMember,
    Fault::KillBoth,
];

/// The tier has a relay in slot 3 and three fanouts for clients. Two of them prefer the relay, and one prefers the
/// members.
///
/// As in etcd, watches that require a leader end after three election timeouts without one. With the default of one
/// second, a debug build on a busy machine may need that long for an election, so the short run doubles the timeout.
fn plan() -> Plan {
    let patience = scaled("--election-timeout=2000", "--election-timeout=1000");
    let fanout = |upstream: &[usize]| Fanout::following(upstream.iter().copied()).with(&[patience]);
    Plan::new("timed_watchers_of_killed_fanouts_lose_nothing")
        .members(|setup| setup.flags.push(patience.to_owned()))
        .fanout(fanout(&[1, 2, 0]).as_relay())
        .fanout(fanout(&[3, 1, 2, 0]))
        .fanout(fanout(&[2, 0, 1, 3]))
        .fanout(fanout(&[3, 0]))
}

struct Run {
    tier: Tier,
    watchers: Watchers,
    random: StdRng,
    /// Number of fanout faults so far.
    hits: usize,
    interruptions: Vec<Interruption>,
}

impl Run {
    /// The fanouts that clients use.
    fn serving(&self) -> &[usize] {
        &self.tier.fanouts[1..]
    }

    fn relay(&self) -> usize {
        self.tier.fanouts[0]
    }

    fn one_of(&mut self, slots: &[usize]) -> usize {
        slots[self.random.random_range(0..slots.len())]
    }

    async fn round(&mut self, fault: Fault) -> anyhow::Result<()> {
        let members = self.tier.members.clone();
        let member = self.one_of(&members);
        // Pick fanouts in turn. In a short run, random picks might miss all those that have watchers.
        let fanout = self.serving()[self.hits % self.serving().len()];
        self.hits += usize::from(matches!(fault, Fault::KillFanout | Fault::DrainFanout | Fault::KillBoth));
        let source = if self.random.random_bool(0.5) { self.relay() } else { member };
        match fault {
            Fault::KillFanout => self.kill(&[fanout]).await,
            Fault::DrainFanout => self.drain(fanout).await,
            Fault::KillRelay => self.kill(&[self.relay()]).await,
            Fault::StopRelay => self.stop(self.relay()).await,
            Fault::KillMember => self.kill(&[member]).await,
            Fault::StopMember => self.stop(member).await,
            Fault::KillBoth => self.kill(&[fanout, source]).await,
        }
    }

    async fn kill(&mut self, slots: &[usize]) -> anyhow::Result<()> {
        for slot in slots {
            self.tier.cluster.kill(*slot)?;
        }
        tokio::time::sleep(AWAY).await;
        for slot in slots {
            self.tier.cluster.launch(*slot)?;
        }
        for slot in slots {
            self.tier.cluster.wait_until_serving(*slot).await?;
        }
        Ok(())
    }

    async fn stop(&mut self, slot: usize) -> anyhow::Result<()> {
        self.tier.cluster.stop(slot).await?;
        tokio::time::sleep(AWAY).await;
        self.tier.cluster.restart(slot).await
    }

    /// Sends SIGTERM to a fanout, and records how long its watchers were interrupted.
    async fn drain(&mut self, slot: usize) -> anyhow::Result<()> {
        let status = self.tier.cluster.status(slot).await.context("it serves")?;
        let id = status.header.context("an answer has a header")?.member_id;
        self.watchers.judge(id).await?;
        let begin = tokio::time::Instant::now();
        self.tier.cluster.stop(slot).await?;
        tokio::time::sleep_until(begin + SETTLED_AFTER).await;
        self.interruptions.push(self.watchers.settled().await?);
        self.tier.cluster.restart(slot).await
    }
}

/// Returns one fault per round, evenly distributed over the kinds and shuffled.
fn faults(rounds: usize, random: &mut StdRng) -> Vec<Fault> {
    let mut faults: Vec<Fault> = FAULTS.iter().copied().cycle().take(rounds).collect();
    faults.shuffle(random);
    faults
}

fn report(interruptions: &[Interruption]) -> Option<u64> {
    let mut all: Vec<u64> = interruptions.iter().flat_map(|one| one.milliseconds.iter().copied()).collect();
    all.sort_unstable();
    let median = *all.get(all.len() / 2)?;
    let (p99, most) = (all[all.len() * 99 / 100], all[all.len() - 1]);
    let silent: usize = interruptions.iter().map(|one| one.silent).sum();
    say(&format!(
        "| drains | watchers drained | not live ms: median | p99 | most | still silent after {} ms |\n|---|---|---|---|---|---|",
        SETTLED_AFTER.as_millis()
    ));
    let watchers: usize = interruptions.iter().map(|one| one.watchers).sum();
    say(&format!("| {} | {watchers} | {median} | {p99} | {most} | {silent} |", interruptions.len()));
    Some(median)
}

/// Sends SIGKILL or SIGTERM to fanouts, a relay and members, one or two at a time, while writing through all nodes.
///
/// The watchers use Go's clientv3 as Kubernetes does: they require a leader, use prev_kv and request progress. Their
/// events are compared with a member's log. None may be missed, duplicated, reordered, altered, split from its revision
/// or sent after a progress notification that covers it. No watch may end in a way that makes Kubernetes list again.
/// After a drain, the median of the watchers' longest event delays must be at most 1 s in the full run.
///
/// Runs 7 rounds with 50 watchers (full run: 100 rounds with 1,000). `TIER_ROUNDS=n` sets the number of rounds.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn timed_watchers_of_killed_fanouts_lose_nothing() -> anyhow::Result<()> {
    let Ok(program) = tool("tier-watchers") else {
        left_out("timed_watchers_of_killed_fanouts_lose_nothing", "no tier-watchers: run `make reference`");
        return Ok(());
    };
    let Some(tier) = plan().start().await? else { return Ok(()) };
    let seed = seed();
    say(&format!("SEED={seed}"));
    let mut random = StdRng::seed_from_u64(seed);
    let groups = scaled(10, 40);
    let shape = Shape { prefix: PREFIX, groups, keys: 5, value_bytes: 256, mixed: true };
    let writers = channels(&tier.urls(&(0..tier.members.len() + tier.fanouts.len()).collect::<Vec<_>>()))?;
    let first = put(&tier.cluster.channel(0)?, "/w/000/first", "0").await?;
    let amount = Amount { watchers: scaled(50, 1000), clients: scaled(10, 50), prefix: PREFIX, groups, from: first };
    let (serving, members) = (tier.urls(&tier.fanouts[1..]), tier.urls(&tier.members));
    let watchers = Watchers::start(&program, &serving, &members, &amount).await?;
    let puts = Puts::start(writers, scaled(100, 400), shape);
    let mut run = Run { tier, watchers, random: StdRng::seed_from_u64(seed ^ 1), hits: 0, interruptions: Vec::new() };
    let rounds = usize::try_from(number("TIER_ROUNDS", scaled(FAULTS.len() as u64, 100)))?;
    for (round, fault) in faults(rounds, &mut random).into_iter().enumerate() {
        if acceptance() {
            say(&format!("round {} of {rounds}: {fault:?}", round + 1));
        }
        run.round(fault).await.with_context(|| format!("round {}: {fault:?}", round + 1))?;
        next_write(&puts.counts, Duration::from_secs(20)).await?;
    }
    let (answered, failed) = puts.end().await?;
    run.tier.cluster.heal().await?;
    let last = put(&run.tier.cluster.channel(0)?, "/w/000/last", "0").await?;
    let verdict = run.watchers.finish(last).await?;
    verdict.check()?;
    say(&format!(
        "{rounds} rounds; {answered} writes, {} failed; {} watchers of {} events in the log got {} events and changed their \
         replica {} times: 0 missed, 0 duplicate, 0 out of order, 0 ended",
        failed.values().sum::<u64>(),
        verdict.watchers,
        verdict.log,
        verdict.events,
        verdict.moves
    ));
    anyhow::ensure!(verdict.moves > 0, "no watcher ever lost its replica: this tested nothing");
    match report(&run.interruptions) {
        Some(median) => anyhow::ensure!(
            !acceptance() || median <= 1000,
            "after a drain watchers were live again after {median} ms in the median"
        ),
        // The only drain of a short run may hit a fanout that all watchers have just left.
        None => anyhow::ensure!(!acceptance(), "no fanout that was drained had watchers"),
    }
    run.tier.cluster.finish();
    Ok(())
}
