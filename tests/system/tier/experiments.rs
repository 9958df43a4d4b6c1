//! Runs small versions of the load generator's tier experiments, and checks the results that don't depend on machine
//! load.

use anyhow::Context;
use tailwater_testkit::{async_command, built, left_out};
use tailwater_tests::{Kind, program};

use crate::tier::run::{Plan, Standing, say, standing};

/// Runs an experiment and returns its output, or `None` if it is skipped.
async fn run(experiment: &str, arguments: &[&str]) -> anyhow::Result<Option<String>> {
    if standing() != Standing::Fanouts {
        return Ok(None);
    }
    let (Ok(bench), Ok(server)) = (built("tailwater-bench"), program(Kind::Tailwater)) else {
        left_out(
            experiment,
            "no tailwater-bench beside this test: run `cargo build --workspace`, or set TAILWATER_BENCH",
        );
        return Ok(None);
    };
    let _turn = Plan::turn().await?;
    let mut command = async_command(bench);
    command.arg(experiment).arg("--tailwater").arg(server).args(arguments).kill_on_drop(true);
    let output = command.output().await.with_context(|| format!("starting {command:?}"))?;
    let (said, errors) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    say(&said);
    anyhow::ensure!(output.status.success(), "{experiment}: {errors}");
    Ok(Some(said.into_owned()))
}

/// Stalled watches and lists stay within the memory bound, and get all their data once they resume reading.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_clients_stay_within_the_bound() -> anyhow::Result<()> {
    let small = ["--watch-memory-bytes=16777216", "--streams=100", "--lists=10", "--listed=1000", "--ranges=40"];
    let much = ["--connections=10", "--value-bytes=65536", "--bytes=33554432"];
    let Some(said) = run("bound", &[&small[..], &much].concat()).await? else { return Ok(()) };
    anyhow::ensure!(said.contains("\nkept: 100 stalled streams"), "the bound: {said}");
    Ok(())
}

/// The leader sends as many bytes for a relay with four fanouts as for a single fanout.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_relay_costs_the_leader_as_much_as_one_fanout() -> anyhow::Result<()> {
    let small = ["--rounds=1", "--seconds=1", "--rate=100", "--members=1"];
    let Some(said) = run("topology", &small).await? else { return Ok(()) };
    anyhow::ensure!(said.contains("kept: bytes sent for a relay"), "what the leader sends: {said}");
    Ok(())
}

/// Every reader of the bare server and of the fanout must get every write, or the experiment fails.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_delivery_is_measured_beside_the_bare_server() -> anyhow::Result<()> {
    let Some(said) = run("deliveries", &["--rounds=1", "--seconds=1"]).await? else { return Ok(()) };
    for load in ["rare", "large"] {
        let ratio = said.lines().find_map(|line| line.strip_prefix(&format!("{load}, tailwater: ")));
        let ratio: f64 = ratio.and_then(|text| text.split(' ').next()).context(said.clone())?.parse()?;
        anyhow::ensure!(ratio.is_finite() && ratio > 0.0, "{said}");
    }
    Ok(())
}

/// Each agent checks that it gets exactly the events that it has missed, and then a new one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_crowd_resumes_on_a_new_fanout() -> anyhow::Result<()> {
    let small = ["--agents=200", "--streams=200", "--members=1", "--rows=passwords,distant,watches"];
    let Some(said) = run("crowd", &small).await? else { return Ok(()) };
    anyhow::ensure!(said.contains("kept: watches, memory"), "{said}");
    Ok(())
}

/// The clients compare each page and each event with what was written. Only a small window needs the members.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_list_and_watch_from_an_old_revision() -> anyhow::Result<()> {
    let mut recording = b"KVTRACE1".to_vec();
    for number in 0..200u64 {
        let is_delete = number % 7 == 6;
        let key = format!("/registry/pods/default/{:02}", number % 20 + number / 150 * 5);
        // The values don't compress, so no small window can hold them.
        let word = |at: u64| (number * 500 + at).wrapping_mul(0x9e37_79b9_7f4a_7c15).to_le_bytes();
        let value: Vec<u8> = (0..if is_delete { 0 } else { 500 }).flat_map(word).collect();
        recording.push(is_delete.into());
        recording.extend([number + 1, number + 2, 0].map(u64::to_le_bytes).concat());
        recording.extend([u32::try_from(key.len())?, u32::try_from(value.len())?].map(u32::to_le_bytes).concat());
        recording.extend(key.bytes().chain(value));
    }
    let file = tempfile::NamedTempFile::new()?;
    std::fs::write(&file, recording)?;
    let history = format!("--history={}", file.path().display());
    let row = ["--rows=old-revision", &history, "--rounds=1", "--seconds=1", "--members=1", "--rate=20"];
    let small = ["--store-bytes=1000000", "--age-bytes=16000000", "--page=50"];
    for (window, sent) in [("--window-bytes=268435456", "kept"), ("--window-bytes=1048576", "MISSED")] {
        let Some(said) = run("lists", &[&row[..], &small, &[window]].concat()).await? else { return Ok(()) };
        anyhow::ensure!(said.contains("kept: 3 of 3 clients caught up"), "{said}");
        anyhow::ensure!(said.contains(&format!("{sent}: the members sent")), "{window}: {said}");
    }
    Ok(())
}

/// Each step fails unless the new node serves the key that was written last.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn both_servers_are_saved_restored_and_copied() -> anyhow::Result<()> {
    let out = tempfile::tempdir()?;
    let etcd = format!("--etcd={}", program(Kind::Etcd)?.display());
    let small = ["--rows=recovery-small", "--shrink=100", &etcd, &format!("--out={}", out.path().display())];
    let Some(said) = run("suite", &small).await? else { return Ok(()) };
    for step in ["save a snapshot, s", "until the member serves, s", "add a learner, until it serves, s"] {
        let row = said.lines().find(|line| line.contains(step)).with_context(|| format!("{step}: {said}"))?;
        let seconds = row.split('|').filter_map(|cell| cell.trim().parse::<f64>().ok()).take(2);
        anyhow::ensure!(seconds.filter(|seconds| *seconds > 0.0).count() == 2, "{row}");
    }
    Ok(())
}
