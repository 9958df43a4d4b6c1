//! Upgrades a cluster from a release to this one, while clients write and watch.
//!
//! Three members, a fanout and a gateway are replaced one by one, and some are rolled back along the way. No write or
//! event may be lost. Once all members are upgraded, the first release must refuse to start on their data.
//!
//! `tests/upgrade/releases.txt` lists the releases, and `build.sh` beside it builds their programs from this
//! repository's history. `make test-all` runs that script.

mod cells;
mod gateways;
mod leaders;
mod load;
mod quotas;
mod space;
mod tables;
mod watches;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use load::Load;
use tailwater_testkit::{PATIENCE, left_out, scaled, tool, until};
use tailwater_tests::Kind;
use tailwater_tests::cluster::{Cluster, Fanout, Setup};
use tailwater_transport::{LinkConfig, fetch_text};

/// Number of writes that must succeed before the next process is stopped.
const WRITES: usize = 50;
const RELEASES: &str = include_str!("../../upgrade/releases.txt");
/// The only release that doesn't know format level 2.
const FIRST_RELEASE: &str = "8ad819a";

/// Returns the abbreviated commit of each release, newest first.
fn releases() -> impl Iterator<Item = &'static str> {
    let lines = RELEASES.lines().rev().filter(|line| !line.is_empty() && !line.starts_with('#'));
    lines.map(|line| &line.split_whitespace().nth(1).expect("a commit follows the version")[..7])
}

/// Returns the format level that a member reports, or 0 for releases that predate format levels.
async fn level(cluster: &Cluster, slot: usize) -> anyhow::Result<u64> {
    let text = fetch_text(cluster.url(slot), "/status", PATIENCE, &LinkConfig::default()).await?;
    let status: serde_json::Value = serde_json::from_str(&text)?;
    Ok(status["node"]["format_level"].as_u64().unwrap_or(0))
}

async fn wait_for_level(cluster: &Cluster, wanted: u64) {
    for slot in 0..3 {
        let has_it = async || level(cluster, slot).await.expect("the member answers") >= wanted;
        until(&format!("member {slot} has format level {wanted}"), has_it).await;
    }
}

/// Restarts a node with `program` (`None` means this release), and waits until writes resume.
async fn replace(cluster: &mut Cluster, slot: usize, program: Option<&PathBuf>, load: &Load) -> anyhow::Result<()> {
    cluster.stop(slot).await?;
    cluster.set_program(slot, program.cloned());
    cluster.restart(slot).await?;
    load.wait_for(load.answered() + WRITES, PATIENCE).await
}

/// Finds the program of a release, or reports the test as skipped.
pub(crate) fn released(commit: &str) -> Option<PathBuf> {
    let found = tool(&format!("release-{commit}"));
    found
        .inspect_err(|_| left_out(&format!("the upgrade from {commit}"), "tests/upgrade/build.sh hasn't built it"))
        .ok()
}

/// Upgrades a cluster that runs `released`. While its members are mixed, they must stay at `released_level`.
async fn upgrade(released: &PathBuf, released_level: u64) -> anyhow::Result<Cluster> {
    let mut cluster = Cluster::new(Setup::new(Kind::Tailwater, 3)).await?;
    let fanout = cluster.add_fanout(Fanout::following(0..3)).await?;
    let gateway = cluster.add_fanout(Fanout::following(0..3).with(&["--roles=gateway"])).await?;
    for slot in 0..=gateway {
        cluster.set_program(slot, Some(released.clone()));
        cluster.launch(slot)?;
    }
    for slot in 0..=gateway {
        cluster.wait_until_serving(slot).await?;
    }
    // A new cluster begins at level 1.
    if released_level > 1 {
        wait_for_level(&cluster, released_level).await;
    }
    let load = Load::start(cluster.urls(), cluster.url(gateway));
    load.wait_for(WRITES, PATIENCE).await?;

    // The gateway is first newer than its replicas, and then older.
    replace(&mut cluster, gateway, None, &load).await?;
    replace(&mut cluster, gateway, Some(released), &load).await?;
    // Upgrade part of the cluster, then roll one member back.
    replace(&mut cluster, fanout, None, &load).await?;
    replace(&mut cluster, 0, None, &load).await?;
    replace(&mut cluster, 1, None, &load).await?;
    assert_eq!(
        (level(&cluster, 0).await?, level(&cluster, 1).await?),
        (released_level, released_level),
        "member 2 runs the release"
    );
    // The release must read table files that this one has written.
    tables::rewrite(&cluster, 0).await?;
    replace(&mut cluster, 0, Some(released), &load).await?;
    load.check_writes(&cluster, 0).await?;
    // Now complete the upgrade.
    replace(&mut cluster, gateway, None, &load).await?;
    replace(&mut cluster, 0, None, &load).await?;
    replace(&mut cluster, 2, None, &load).await?;

    wait_for_level(&cluster, 2).await;
    load.wait_for(load.answered() + WRITES, PATIENCE).await?;
    load.finish(&cluster, PATIENCE).await?;
    Ok(cluster)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_upgrade_from_a_release_and_a_rollback_lose_nothing() -> anyhow::Result<()> {
    // The short run takes only the two newest releases.
    for commit in releases().take(scaled(2, usize::MAX)) {
        let Some(released) = released(commit) else { continue };
        eprintln!("upgrading from {commit}");
        let released_level = if commit == FIRST_RELEASE { 1 } else { 2 };
        upgrade(&released, released_level).await?.finish();
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_upgrade_under_load_can_be_rolled_back_until_the_last_member() -> anyhow::Result<()> {
    let Some(released) = released(FIRST_RELEASE) else { return Ok(()) };
    let mut cluster = upgrade(&released, 1).await?;

    // Rolling back is no longer possible.
    cluster.stop(0).await?;
    cluster.set_program(0, Some(released));
    cluster.launch(0)?;
    let begin = Instant::now();
    while cluster.is_running(0) {
        anyhow::ensure!(begin.elapsed() < PATIENCE, "the first release runs on the data of format level 2");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let log = cluster.log(0);
    let reason = log.lines().last().context("it said nothing")?;
    assert!(reason.contains("a newer release wrote this: start that one"), "{reason}");
    cluster.set_program(0, None);
    cluster.restart(0).await?;
    cluster.finish();
    Ok(())
}
