//! Upgrades from the last release, and opens the stored data of every release.
//!
//! Three members, a fanout and a gateway are replaced one by one while clients write and watch, and some are rolled
//! back along the way. No write or event may be lost.
//!
//! `tests/upgrade/releases.txt` lists the releases, and `build.sh` beside it builds the last one's program from this
//! repository's history. `make test-all` runs that script. The stored data is in `tests/fixtures/releases`.

mod cells;
mod fixture;
mod gateways;
mod leaders;
mod load;
mod quotas;
mod space;
mod stored;
mod tables;
mod watches;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use load::Load;
use tailwater_testkit::{PATIENCE, left_out, tool, until};
use tailwater_tests::Kind;
use tailwater_tests::cluster::{Cluster, Fanout, Setup};
use tailwater_transport::{LinkConfig, fetch_text};

/// Number of writes that must succeed before the next process is stopped.
const WRITES: usize = 50;
const RELEASES: &str = include_str!("../../upgrade/releases.txt");
/// The format level of a new cluster that uses no feature that raises it.
const USUAL_LEVEL: u64 = 2;

/// Returns the version and the commit of each release, oldest first.
fn releases() -> impl Iterator<Item = (&'static str, &'static str)> {
    let lines = RELEASES.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    lines.map(|line| line.split_once(' ').expect("a commit follows the version"))
}

/// Returns the format level that a member reports.
async fn level(url: &str) -> anyhow::Result<u64> {
    let text = fetch_text(url, "/status", PATIENCE, &LinkConfig::default()).await?;
    let status: serde_json::Value = serde_json::from_str(&text)?;
    Ok(status["node"]["format_level"].as_u64().unwrap_or(0))
}

async fn wait_for_level(url: &str, wanted: u64) {
    let has_it = async || level(url).await.expect("the member answers") >= wanted;
    until(&format!("{url} has format level {wanted}"), has_it).await;
}

/// Restarts a node with `program` (`None` means this release), and waits until writes resume.
async fn replace(cluster: &mut Cluster, slot: usize, program: Option<&PathBuf>, load: &Load) -> anyhow::Result<()> {
    cluster.stop(slot).await?;
    cluster.set_program(slot, program.cloned());
    cluster.restart(slot).await?;
    load.wait_for(load.answered() + WRITES, PATIENCE).await
}

/// Finds the program of the last release, or reports the test as skipped.
pub(crate) fn last_release() -> Option<PathBuf> {
    let (version, commit) = releases().last().expect("there is a release");
    tool(&format!("release-{}", &commit[..7]))
        .inspect_err(|_| left_out(&format!("the upgrade from {version}"), "tests/upgrade/build.sh hasn't built it"))
        .ok()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_upgrade_from_the_last_release_and_a_rollback_lose_nothing() -> anyhow::Result<()> {
    let Some(released) = &last_release() else { return Ok(()) };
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
    for slot in 0..3 {
        wait_for_level(cluster.url(slot), USUAL_LEVEL).await;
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
        [level(cluster.url(0)).await?, level(cluster.url(1)).await?],
        [USUAL_LEVEL; 2],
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

    load.wait_for(load.answered() + WRITES, PATIENCE).await?;
    load.finish(&cluster, PATIENCE).await?;
    cluster.finish();
    Ok(())
}
