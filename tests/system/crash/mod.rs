//! Kills the server at random points under load. No acknowledged write may be lost, and no revision reused.
//!
//! The tests cover a plain SIGKILL, a flipped bit, and a power cut that keeps only synced data and torn writes. The
//! preloaded `dropsync.c` simulates the power cuts; see `SyncedDisk`.
//!
//! `ACCEPTANCE=1` runs the tests at full size. A failing run prints its seed, and `SEED=n` replays the same decisions.

mod compact;
mod flip;
mod load;

use std::time::Duration;

use anyhow::Context;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tailwater_testkit::{acceptance, seed};

use crate::crash::load::Load;
use tailwater_tests::{Cut, Node, SyncedDisk};

/// The data that a crash loses.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Loss {
    /// The process is killed, and all written data survives.
    Nothing,
    /// A power cut: synced data survives, plus a random part of the rest.
    Unsynced,
    /// A power cut on a disk that lies about syncs.
    Everything,
}

/// Runs `rounds` cycles of load, crash, restart and check. `flags` are passed to the server.
async fn crash_rounds(rounds: usize, loss: Loss, seed: u64, flags: &[&str]) -> anyhow::Result<()> {
    let mut random = StdRng::seed_from_u64(seed);
    let mut node = Node::new()?.with(flags);
    let disk = if loss == Loss::Nothing { None } else { Some(SyncedDisk::new(node.root(), loss == Loss::Everything)?) };
    let mut load = Load::new(seed);
    for round in 0..rounds {
        if let Some(disk) = &disk {
            disk.reset()?;
        }
        node.start(disk.as_ref().map(SyncedDisk::environment).unwrap_or_default()).await?;
        load.check(node.endpoint()).await.with_context(|| format!("round {round}, after the restart"))?;
        let running = load.begin(node.endpoint()).await?;
        tokio::time::sleep(Duration::from_millis(random.random_range(30..300))).await;
        node.kill()?;
        running.end(&mut load).await?;
        if let Some(disk) = &disk {
            disk.cut(&mut Cut { random: &mut random })?;
        }
    }
    node.start(Vec::new()).await?;
    load.check(node.endpoint()).await.context("at the end")?;
    anyhow::ensure!(load.acknowledged() > rounds as u64, "the load must have written something");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_under_16_writers_loses_nothing() {
    let seed = seed();
    let rounds = if acceptance() { 50 } else { 4 };
    if let Err(error) = crash_rounds(rounds, Loss::Nothing, seed, &[]).await {
        panic!("SEED={seed}: {error:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_power_cut_loses_no_acknowledged_write() {
    let seed = seed();
    let rounds = if acceptance() { 200 } else { 6 };
    if let Err(error) = crash_rounds(rounds, Loss::Unsynced, seed, &[]).await {
        panic!("SEED={seed}: {error:?}");
    }
}

/// etcd 14685: after a crash during a rewrite, the state lacked entries that its applied index included. Here the raft
/// log is so short that the state is flushed constantly, so most crashes hit a flush.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_crash_while_the_state_is_written_out_loses_nothing() {
    let seed = seed();
    let rounds = if acceptance() { 50 } else { 3 };
    for loss in [Loss::Nothing, Loss::Unsynced] {
        if let Err(error) = crash_rounds(rounds, loss, seed, &["--raft-log-bytes=262144"]).await {
            panic!("SEED={seed}: {error:?}");
        }
    }
}

/// With `DROPSYNC_IGNORE=1`, syncs preserve nothing, so the check must fail.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_check_notices_a_disk_that_ignores_syncs() {
    let seed = seed();
    let found = crash_rounds(4, Loss::Everything, seed, &[]).await;
    assert!(found.is_err(), "SEED={seed}: a disk that keeps nothing went unnoticed: the crash test tests nothing");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_compaction_resumes_after_the_restart() {
    let seed = seed();
    let revisions = if acceptance() { 1_000_000 } else { 20_000 };
    if let Err(error) = compact::killed_midway(revisions, seed).await {
        panic!("SEED={seed}: {error:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flipped_bit_is_reported_or_harmless() {
    let seed = seed();
    if let Err(error) = flip::every_kind_of_file(seed).await {
        panic!("SEED={seed}: {error:?}");
    }
}
