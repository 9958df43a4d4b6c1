//! Plants deviations in a proxy in front of a second etcd. Each kind of run must detect the deviations in its area.

use std::ops::Range;
use std::time::Duration;

use tailwater_testkit::acceptance;
use tailwater_tests::Kind;
use tailwater_tests::proxy::{Deviation, Proxy};

use crate::differential::run::Difference;
use crate::differential::{auth, endpoint, http, json, maintenance, missing, operations, recipes, run};

/// Each deviation must be detected within this many seeds.
const SEEDS_MAX: u64 = 50;
/// How long a run waits for a response that a deviation may have dropped. Runs without a deviation wait much longer.
const DROPPED_AFTER: Duration = Duration::from_secs(5);

/// Returns the first seed that finds `deviation`. The search starts there, and goes on if the timing hides it.
fn stored_seed(deviation: Deviation) -> u64 {
    match deviation {
        Deviation::TombstoneMissing => 1,
        Deviation::KeysOnlyWithoutLease => 2,
        Deviation::RightWithoutEnd => 3,
        _ => 0,
    }
}

/// Runs seeds against `subject` until one finds a difference. Returns that seed and the difference.
async fn seeds_until_found(
    reference: &str,
    subject: &str,
    seeds: Range<u64>,
    run: impl AsyncFn(&str, &str, u64, usize) -> anyhow::Result<()>,
) -> Option<(u64, Difference)> {
    for seed in seeds {
        let Err(error) = run(reference, subject, seed, operations()).await else { continue };
        match error.downcast::<Difference>() {
            Ok(difference) => return Some((seed, difference)),
            Err(error) => panic!("{error:#}"),
        }
    }
    None
}

/// Checks that an unmodified proxy shows no difference, and that each of `deviations` is detected.
async fn each_is_found(
    deviations: &[Deviation],
    run: impl AsyncFn(&str, &str, u64, usize) -> anyhow::Result<()> + Copy,
) {
    each_is_found_by(deviations, run, run).await;
}

/// Like [`each_is_found`], but `search` runs the seeds that have a deviation.
async fn each_is_found_by(
    deviations: &[Deviation],
    run: impl AsyncFn(&str, &str, u64, usize) -> anyhow::Result<()>,
    search: impl AsyncFn(&str, &str, u64, usize) -> anyhow::Result<()> + Copy,
) {
    if missing("planted deviations", &[("DIFF_REFERENCE", Kind::Etcd)]) {
        return;
    }
    let (reference, _a) = endpoint("planted", "DIFF_REFERENCE", Kind::Etcd).await.unwrap();
    let (upstream, _b) = endpoint("planted", "DIFF_UPSTREAM", Kind::Etcd).await.unwrap();
    let proxy = Proxy::start(&upstream, Deviation::Nothing).await.unwrap();
    let untouched = seeds_until_found(&reference, proxy.url(), 0..if acceptance() { 5 } else { 1 }, run).await;
    nothing_is_found(untouched);
    for deviation in deviations {
        let proxy = Proxy::start(&upstream, *deviation).await.unwrap();
        let found = seeds_until_found(&reference, proxy.url(), stored_seed(*deviation)..SEEDS_MAX, search).await;
        tell(&format!("{deviation:?}"), found);
    }
}

fn nothing_is_found(found: Option<(u64, Difference)>) {
    if let Some((_, difference)) = found {
        panic!("the proxy alone makes a difference: {difference}");
    }
}

#[expect(clippy::print_stdout, reason = "how soon each is found tells how strong the test is")]
fn tell(deviation: &str, found: Option<(u64, Difference)>) {
    let found = found.map(|(seed, _)| seed);
    println!("{deviation} found by seed {found:?}");
    assert!(found.is_some(), "{deviation} was not found within {SEEDS_MAX} seeds");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn planted_deviations_of_the_store_are_found() {
    let deviations = [
        Deviation::CountLimited,
        Deviation::KeysOnlyWithoutLease,
        Deviation::TombstoneMissing,
        Deviation::ProgressTooHigh,
        Deviation::VersionNotReset,
    ];
    let search = async |reference: &str, subject: &str, seed: u64, operations: usize| {
        run::run_within(DROPPED_AFTER, reference, subject, seed, operations).await
    };
    each_is_found_by(&deviations, run::run, search).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn planted_deviations_of_auth_are_found() {
    each_is_found(&[Deviation::RightWithoutEnd], auth::run).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn planted_deviations_of_locks_and_elections_are_found() {
    let search = async |reference: &str, subject: &str, seed: u64, steps: usize| {
        recipes::run_within(DROPPED_AFTER, reference, subject, seed, steps).await
    };
    each_is_found_by(&[Deviation::LockKeyInCapitals, Deviation::ProclamationUnobserved], recipes::run, search).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn planted_deviations_of_maintenance_are_found() {
    let deviations = [Deviation::StatusWithoutAlarms, Deviation::HashOfNothingCompacted];
    each_is_found(&deviations, maintenance::run).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn planted_deviations_of_json_are_found() {
    if missing("planted deviations", &[("DIFF_REFERENCE", Kind::Etcd)]) {
        return;
    }
    let (reference, _a) = endpoint("planted", "DIFF_REFERENCE", Kind::Etcd).await.unwrap();
    let (upstream, _b) = endpoint("planted", "DIFF_UPSTREAM", Kind::Etcd).await.unwrap();
    let run = async |through: &str, seeds: Range<u64>| {
        // Setup uses gRPC, which this proxy doesn't support, so it goes directly to the server.
        let run = async |reference: &str, _: &str, seed: u64, steps: usize| {
            json::run_through(reference, &upstream, through, seed, steps).await
        };
        seeds_until_found(&reference, &upstream, seeds, run).await
    };
    let untouched = http::proxy(&upstream, |body| body).await.unwrap();
    nothing_is_found(run(&untouched.url, 0..1).await);
    let planted = http::proxy(&upstream, json::count_as_number).await.unwrap();
    tell("a count that is a number", run(&planted.url, 0..SEEDS_MAX).await);
}
