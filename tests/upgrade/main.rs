//! Upgrades a cluster from the first release to this one, while clients write and watch.
//!
//! Three members and a fanout are replaced one by one, and one member is rolled back along the way. No write or event
//! may be lost. Once all members are upgraded, the old program must refuse to start on their data.
//!
//! `build.sh` builds the first release from this repository's history. `scripts/test.sh` runs that script and passes
//! the program's path in `TAILWATER_RELEASED`. Without this variable, the test is skipped.

mod load;

use std::io::Write as _;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use load::Load;
use tailwater_tests::Kind;
use tailwater_tests::cluster::{Cluster, Fanout, Setup};
use tailwater_transport::{LinkConfig, fetch_text};

/// How long anything may take on a busy machine.
const PATIENCE: Duration = Duration::from_secs(60);
/// Number of writes that must succeed before the next process is stopped.
const WRITES: usize = 50;

fn released() -> Option<PathBuf> {
    let path = std::env::var_os("TAILWATER_RELEASED").filter(|path| !path.is_empty());
    if path.is_none() {
        let reason = "skipped: upgrades from the first release, since TAILWATER_RELEASED doesn't name its program";
        // Avoid the print macros: the test runner hides their output when a test passes.
        writeln!(std::io::stderr(), "{reason}").expect("standard error can be written");
    }
    path.map(PathBuf::from)
}

/// Returns the format level that a member reports, or 0 for releases that predate format levels.
async fn level(cluster: &Cluster, slot: usize) -> anyhow::Result<u64> {
    let text = fetch_text(cluster.url(slot), "/status", PATIENCE, &LinkConfig::default()).await?;
    let status: serde_json::Value = serde_json::from_str(&text)?;
    Ok(status["node"]["format_level"].as_u64().unwrap_or(0))
}

/// Restarts a node with `program` (`None` means this release), and waits until writes resume.
async fn replace(cluster: &mut Cluster, slot: usize, program: Option<&PathBuf>, load: &Load) -> anyhow::Result<()> {
    cluster.stop(slot).await?;
    cluster.set_program(slot, program.cloned());
    cluster.restart(slot).await?;
    load.wait_for(load.answered() + WRITES, PATIENCE).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_upgrade_under_load_can_be_rolled_back_until_the_last_member() -> anyhow::Result<()> {
    let Some(released) = released() else { return Ok(()) };
    let mut cluster = Cluster::new(Setup::new(Kind::Tailwater, 3)).await?;
    let fanout = cluster.add_fanout(Fanout::following(0..3)).await?;
    for slot in 0..=fanout {
        cluster.set_program(slot, Some(released.clone()));
        cluster.launch(slot)?;
    }
    for slot in 0..=fanout {
        cluster.wait_until_serving(slot).await?;
    }
    let load = Load::start(cluster.urls(), cluster.url(fanout));
    load.wait_for(WRITES, PATIENCE).await?;

    // Upgrade part of the cluster, then roll one member back.
    replace(&mut cluster, fanout, None, &load).await?;
    replace(&mut cluster, 0, None, &load).await?;
    replace(&mut cluster, 1, None, &load).await?;
    assert_eq!((level(&cluster, 0).await?, level(&cluster, 1).await?), (1, 1), "member 2 runs the first release");
    replace(&mut cluster, 0, Some(&released), &load).await?;
    // Now complete the upgrade.
    replace(&mut cluster, 0, None, &load).await?;
    replace(&mut cluster, 2, None, &load).await?;

    let begin = Instant::now();
    for slot in 0..3 {
        while level(&cluster, slot).await? < 2 {
            anyhow::ensure!(begin.elapsed() < PATIENCE, "member {slot} still has format level 1");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
    load.wait_for(load.answered() + WRITES, PATIENCE).await?;
    load.finish(&cluster, PATIENCE).await?;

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
