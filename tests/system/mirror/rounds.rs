//! The move and the way back under load, with and without a kill.
//!
//! A round starts an etcd and its mirror, and moves at 2,000 writes a second. It then restores a standby, sets the rate
//! that `--plan` names, and goes back. The short form has a debug build, so it uses a tenth of the rates and checks no
//! time.

use std::process::Stdio;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tailwater_testkit::{acceptance, number, seed};
use tailwater_tests::cluster::{Cluster, Mirrored, printed};
use tokio::time::{Instant, sleep};

use crate::mirror::load::{Load, Period};
use crate::mirror::support::*;

const RATE: u64 = 2000;
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// How long the load runs before and after writes change sides.
const AROUND: Duration = Duration::from_secs(2);

/// A debug build of the clients can't send at the full rate.
fn is_full() -> bool {
    !cfg!(debug_assertions) && acceptance()
}

fn scaled(rate: u64) -> u64 {
    if is_full() { rate } else { rate / 10 }
}

/// Returns the number that comes after `words`.
fn number_after(text: &str, words: &str) -> u64 {
    let rest = text.rsplit_once(words).unwrap_or_else(|| panic!("no {words:?} in {text}")).1;
    rest.split(|c: char| !c.is_ascii_digit()).next().unwrap().parse().unwrap()
}

/// The process to kill.
#[derive(Clone, Copy, Debug)]
enum Victim {
    Leader,
    Follower,
    Fanout,
    /// The leader of the etcd that gives up or takes over the writes.
    Etcd,
    Command,
}

/// When to kill it.
#[derive(Clone, Copy, Debug)]
enum Moment {
    Planning,
    Holding,
    Afterwards,
}

struct Round {
    mirrored: Mirrored,
    load: Load,
    /// Set if the round kills processes.
    random: Option<StdRng>,
}

impl Round {
    /// Runs `tailwater move` between two stretches of load, and returns its output. `other` is the standby, if the
    /// writes go there.
    async fn change_sides(&mut self, arguments: &[&str], rate: u64, other: Option<&mut Cluster>) -> String {
        self.load.set_rate(rate);
        sleep(AROUND).await;
        self.load.take_period();
        let begun = Instant::now();
        sleep(AROUND).await;
        let (output, killed) = if self.random.is_some() {
            self.steer_and_kill(arguments, other).await
        } else {
            (self.mirrored.steer(arguments).await.unwrap(), "no kill".to_owned())
        };
        sleep(AROUND).await;
        let Period { writes, slowest, errors } = self.load.take_period();
        let achieved = writes * 1000 / u64::try_from(begun.elapsed().as_millis()).unwrap();
        let (tries, failed) = (1 + output.matches("Trying again").count(), errors.len());
        eprintln!(
            "  move {arguments:?}: {achieved} of {rate} writes/s, slowest {slowest:.0?}, {failed} failed, {tries} tries, {killed}"
        );
        if self.random.is_none() {
            assert!(errors.is_empty(), "{errors:?}");
            assert!(!is_full() || slowest < PAUSE_MAX && achieved * 100 >= rate * 97, "too slow: {output}");
        }
        output
    }

    async fn steer_and_kill(&mut self, arguments: &[&str], other: Option<&mut Cluster>) -> (String, String) {
        // A killed leader's watch may still be counted at etcd.
        let arguments = &[arguments, &["--yes"]].concat();
        let random = self.random.as_mut().unwrap();
        let victims = [Victim::Leader, Victim::Leader, Victim::Follower, Victim::Fanout, Victim::Etcd, Victim::Command];
        let moments = [Moment::Planning, Moment::Holding, Moment::Holding, Moment::Afterwards];
        let (victim, moment) =
            (victims[random.random_range(0..victims.len())], moments[random.random_range(0..moments.len())]);
        let (delay, fanout) = (Duration::from_micros(random.random_range(0..10_000)), random.random_range(3..5));
        let mut command = self.mirrored.move_command(arguments).unwrap();
        let Mirrored { cluster, etcd } = &mut self.mirrored;
        let etcd = other.unwrap_or(etcd);
        let (leader, etcd_leader) = (cluster.leader().await.unwrap(), etcd.leader().await.unwrap());
        let logged = cluster.log(leader).len();
        let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let sign = match moment {
            Moment::Planning => "progress of the move",
            Moment::Holding => "holding writes",
            Moment::Afterwards => "took over at revision",
        };
        while !cluster.log(leader)[logged..].contains(sign) && child.try_wait().unwrap().is_none() {
            sleep(Duration::from_millis(1)).await;
        }
        sleep(delay).await;
        match victim {
            Victim::Leader => cluster.kill(leader).unwrap(),
            Victim::Follower => cluster.kill((leader + 1) % 3).unwrap(),
            Victim::Fanout => cluster.kill(fanout).unwrap(),
            Victim::Etcd => etcd.kill(etcd_leader).unwrap(),
            Victim::Command => child.kill().await.unwrap(),
        }
        sleep(AROUND).await;
        etcd.heal().await.unwrap();
        cluster.heal().await.unwrap();
        let output = match victim {
            Victim::Command => self.mirrored.steer(arguments).await,
            _ => printed(&child.wait_with_output().await.unwrap()),
        };
        (output.unwrap(), format!("killed: {victim:?}, {moment:?}"))
    }
}

async fn round(seed: Option<u64>) {
    let etcd = start_etcd(3, &[]).await;
    let old = client(etcd.urls());
    compact(&old, write_every_kind(&old, "before").await).await;
    let mirrored = start_mirror(etcd).await;
    let front = client(mirrored.fanout_urls());
    let load = Load::start(&mirrored.fanout_urls(), scaled(RATE)).await;
    let mut round = Round { mirrored, load, random: seed.map(StdRng::seed_from_u64) };
    let moved = round.change_sides(&[], scaled(RATE), None).await;
    let moved_at = i64::try_from(number_after(&moved, "took over at revision ")).unwrap();

    // The standby has to catch up with whatever is written while it starts.
    round.load.set_rate(scaled(RATE) / 10);
    let mut standby = start_standby(&round.mirrored.cluster, &[]).await;
    let plan = round.mirrored.steer(&["--plan", "--standby", standby.url(0)]).await.unwrap();
    let rate = number_after(&plan, "can follow ");
    round.change_sides(&["--undo"], scaled(rate).max(20), Some(&mut standby)).await;

    let Round { mirrored, mut load, .. } = round;
    load.stop_writing().await;
    let (new, first) = (client(standby.urls()), load.first);
    let last = put(&front, "last", "").await;
    assert_equal(&front, &new).await;
    assert_eq!(old.range(everything()).await.unwrap().header.unwrap().revision, moved_at, "the old etcd stays fenced");
    let ours = history(&front, first, last).await;
    assert!(ours == history(&new, first, last).await, "the standby has another history");
    assert!(ours.starts_with(&history(&old, first, moved_at).await), "the old etcd has another history");
    load.check(&ours).await;
    standby.finish();
    mirrored.finish();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn writes_move_over_and_back_under_load() {
    let Some(_turn) = turn("a move under load").await else { return };
    for number in 0..number("MOVE_ROUNDS").unwrap_or(if is_full() { 20 } else { 1 }) {
        eprintln!("round {number}");
        Box::pin(round(None)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_kill_in_any_phase_loses_nothing() {
    let Some(_turn) = turn("a move with kills").await else { return };
    let first = seed();
    for seed in first..first + number("MOVE_KILL_ROUNDS").unwrap_or(if is_full() { 10 } else { 1 }) {
        eprintln!("SEED={seed}");
        Box::pin(round(Some(seed))).await;
    }
}
