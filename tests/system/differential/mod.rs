//! Sends the same random operations to etcd (the *reference*) and Tailwater (the *subject*), and compares every
//! response.
//!
//! Separate tests cover keys, leases and watches; changing users and permissions; locks and elections; maintenance and
//! alarms; and valid and damaged JSON. For each area, `planted` verifies that deviations are detected.
//!
//! * `DIFF_REFERENCE`, `DIFF_SUBJECT`: URLs of running servers to use instead of starting new ones.
//! * `DIFF_SEEDS`: number of runs (default 3, or 50 with `ACCEPTANCE=1`).
//! * `DIFF_OPS`: operations per run (default 300, or 2000 with `ACCEPTANCE=1`).
//! * `DIFF_FIRST`: the seed of the first run (default 0).
//! * `SEED=n`: replays one run.
//! * `MIRROR=PATH`: the subject is a mirror of the etcd program at PATH.
//! * `CELLS=1`: the subject is three cells, whose revisions are compared by rank. Writes that they refuse because they
//!   touch two cells are skipped, and a lease only gets keys of one cell, since its end is a write too.
//! * `GATEWAY=1`: a fanout and a gateway stand in front of the subject.
//! * `DIFF_ETCD=1`: uses a second etcd as the subject, which validates the tests themselves.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on fails")]

mod answer;
mod auth;
mod expiry;
mod garbage;
mod generate;
mod http;
mod json;
mod json_requests;
mod json_text;
mod maintenance;
mod operation;
mod planted;
mod recipes;
mod run;
mod stream;
mod waiting;
mod watchers;

use run::Difference;
use tailwater_testkit::{acceptance, left_out, number};
use tailwater_tests::cells::{self, ThreeCells};
use tailwater_tests::cluster::Mirrored;
use tailwater_tests::{Kind, Options, Server, program};

use crate::mirror::secured::{Secured, Site};

const MIRRORED_RIGHTS: &str = "access_rights_through_a_mirror";
/// The subject of this test keeps only a few events in memory, so old reads and late watches need its disk.
const TINY_WINDOW: &str = "timed_tiny_window";
/// Number of concurrent runs.
const LANES: usize = 3;

fn seeds() -> std::ops::Range<u64> {
    let count = number("DIFF_SEEDS").unwrap_or(if acceptance() { 50 } else { 3 });
    let first = number("DIFF_FIRST").unwrap_or(0);
    number("SEED").map_or(first..first + count, |seed| seed..seed + 1)
}

fn operations() -> usize {
    usize::try_from(number("DIFF_OPS").unwrap_or(if acceptance() { 2000 } else { 300 })).unwrap()
}

/// The processes behind an endpoint.
enum Started {
    Server(Box<Server>),
    Mirror(Box<Mirrored>),
    SecuredMirror { nodes: Vec<Secured>, _site: Site },
    Cells(ThreeCells),
}

impl Started {
    fn log(&self) -> String {
        match self {
            Self::Server(server) => server.log(),
            Self::SecuredMirror { nodes, .. } => nodes[0].process.log(),
            Self::Cells(three) => three.cells[0].log(),
            Self::Mirror(mirrored) => mirrored.cluster.log(Mirrored::FANOUTS[0]),
        }
    }
}

/// Starts a mirror, and returns the URL of a fanout. Maintenance calls speak of the node that answers, and are compared
/// with those of a lone etcd, so they go to the leader instead.
async fn mirror(flags: &[String], is_for_maintenance: bool) -> anyhow::Result<(String, Option<Started>)> {
    let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
    let mut mirrored = Mirrored::new(Mirrored::new_etcd(1, &["--unsafe-no-fsync"]).await?, &flags).await?;
    mirrored.heal().await?;
    mirrored.cluster.keep_nothing();
    mirrored.etcd.keep_nothing();
    let slot = if is_for_maintenance { mirrored.cluster.leader().await? } else { Mirrored::FANOUTS[0] };
    Ok((mirrored.cluster.url(slot).to_owned(), Some(Started::Mirror(Box::new(mirrored)))))
}

/// Starts a mirror that follows with root's certificate, which stays valid when a step changes root's password.
async fn secured_mirror(flags: &[String]) -> (String, Option<Started>) {
    let site = Site::new();
    let etcd = site.etcd("etcd", "").await;
    let mut nodes = site.mirror(1, &etcd.followed_by_certificate(), &flags.join(" ")).await;
    nodes.push(etcd);
    (nodes[0].url.clone(), Some(Started::SecuredMirror { nodes, _site: site }))
}

/// Returns the URL in `variable`, or else starts a server for `test`.
async fn endpoint(test: &str, variable: &str, kind: Kind) -> anyhow::Result<(String, Option<Started>)> {
    if let Ok(url) = std::env::var(variable) {
        return Ok((url, None));
    }
    // The short interval makes periodic progress notifications occur during a run. etcd skips fsync to save time.
    let mut flags = vec!["--watch-progress-notify-interval=300ms".to_owned(), "--bcrypt-cost=4".to_owned()];
    if kind == Kind::Tailwater {
        // Report the same release line as the reference, because versions are compared too.
        flags.push("--reported-version=3.6.16".into());
        // This is etcd's default, and adds headers to each JSON answer.
        flags.push("--cors=*".into());
        if test == TINY_WINDOW {
            flags.push("--window-bytes=2000".into());
        }
        if test == MIRRORED_RIGHTS {
            return Ok(secured_mirror(&flags).await);
        }
        if Mirrored::chosen_etcd().is_some() {
            return mirror(&flags, ["maintenance", "json"].contains(&test)).await;
        }
    }
    let options = Options { flags, etcd_flags: vec!["--unsafe-no-fsync".into(), "--log-level=error".into()] };
    if kind == Kind::Tailwater && cells::is_chosen() {
        let three = ThreeCells::start(&options).await?;
        return Ok((three.front.url().to_owned(), Some(Started::Cells(three))));
    }
    let mut server = Server::start(kind, &options).await?;
    if kind == Kind::Etcd {
        maintenance::wait_for_storage_version(server.url()).await?;
    } else {
        server = server.or_gateway(&options).await?;
    }
    Ok((server.url().to_owned(), Some(Started::Server(Box::new(server)))))
}

/// Whether a required program is missing. If so, reports the test as skipped.
fn missing(test: &str, kinds: &[(&str, Kind)]) -> bool {
    for (variable, kind) in kinds {
        if let (Err(_), Err(error)) = (std::env::var(variable), program(*kind)) {
            left_out(test, &format!("{error:#}"));
            return true;
        }
    }
    false
}

/// Returns the two servers to compare, or `None` if a program is missing.
async fn servers(test: &str) -> Option<[(String, Option<Started>); 2]> {
    let subject = if number("DIFF_ETCD").is_some() { Kind::Etcd } else { Kind::Tailwater };
    let needed = [("DIFF_REFERENCE", Kind::Etcd), ("DIFF_SUBJECT", subject)];
    if missing("differential", &needed) {
        return None;
    }
    let reference = endpoint(test, "DIFF_REFERENCE", Kind::Etcd).await.unwrap();
    Some([reference, endpoint(test, "DIFF_SUBJECT", subject).await.unwrap()])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leases_expire_as_in_etcd() {
    let Some([(reference, _etcd), (subject, _server)]) = servers("expiry").await else { return };
    expiry::run(&reference, &subject).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn streams_of_garbage_end_as_in_etcd() {
    let Some([(reference, _etcd), (subject, _server)]) = servers("garbage").await else { return };
    garbage::run(&reference, &subject).await.unwrap();
}

/// Runs `seeds` in sequence on two servers. Returns the differences, each with a replay command.
async fn differences(test: &'static str, seeds: Vec<u64>) -> Vec<String> {
    let Some([(reference, etcd), (subject, server)]) = servers(test).await else { return Vec::new() };
    let operations = operations();
    let mut differences = Vec::new();
    for seed in seeds {
        let Err(error) = run::run(&reference, &subject, seed, operations).await else { continue };
        let replay = format!("replay: SEED={seed} DIFF_OPS={operations} make test ONLY=differential::{test}");
        differences.push(format!("{error:#}\n{replay}"));
        if !error.is::<Difference>() {
            // A server is down, so all further runs would fail too.
            differences.extend([etcd, server].iter().flatten().map(|server| last_lines(&server.log())));
            break;
        }
    }
    differences
}

fn last_lines(log: &str) -> String {
    let lines: Vec<&str> = log.lines().collect();
    format!("the end of a server's log:\n{}", lines[lines.len().saturating_sub(5)..].join("\n"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn answers_as_etcd_does() {
    compare_answers("answers").await;
}

/// On a busy machine a late watcher may still be reading the disk when the next compaction cancels it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn timed_tiny_window_changes_no_answer() {
    compare_answers(TINY_WINDOW).await;
}

async fn compare_answers(test: &'static str) {
    // Runs are mostly idle, so run several concurrently on separate servers.
    let is_given = ["DIFF_REFERENCE", "DIFF_SUBJECT"].iter().any(|variable| std::env::var(variable).is_ok());
    let lanes = if is_given { 1 } else { LANES };
    let mut runs = tokio::task::JoinSet::new();
    for lane in 0..lanes {
        let seeds: Vec<u64> = seeds().skip(lane).step_by(lanes).collect();
        if !seeds.is_empty() {
            runs.spawn(differences(test, seeds));
        }
    }
    let differences = runs.join_all().await.concat();
    assert!(differences.is_empty(), "{} runs differ:\n\n{}", differences.len(), differences.join("\n\n"));
}

/// Calls `run` for each seed with fresh servers, because users, alarms and leases would carry over.
async fn compare(test: &'static str, run: impl AsyncFn(&str, &str, u64, usize) -> anyhow::Result<()> + Copy) {
    let steps = operations();
    let lanes = (0..LANES).map(|lane| async move {
        let mut differences = Vec::new();
        for seed in seeds().skip(lane).step_by(LANES) {
            let Some([(reference, etcd), (subject, server)]) = servers(test).await else { break };
            let Err(error) = run(&reference, &subject, seed, steps).await else { continue };
            let replay = format!("replay: SEED={seed} DIFF_OPS={steps} make test ONLY=differential::{test}");
            differences.push(format!("{error:#}\n{replay}"));
            if !error.is::<Difference>() {
                differences.extend([etcd, server].iter().flatten().map(|server| last_lines(&server.log())));
            }
        }
        differences
    });
    let differences = futures_util::future::join_all(lanes).await.concat();
    assert!(differences.is_empty(), "{} runs differ:\n\n{}", differences.len(), differences.join("\n\n"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn access_rights_match_etcd() {
    if Mirrored::chosen_etcd().is_none() {
        compare("access_rights", auth::run).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn access_rights_through_a_mirror_match_etcd() {
    compare(MIRRORED_RIGHTS, auth::run).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locks_and_elections_match_etcd() {
    compare("locks", recipes::run).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn maintenance_matches_etcd() {
    compare("maintenance", maintenance::run).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn json_handling_matches_etcd() {
    compare("json", json::run).await;
}
