//! Runs every workload of `tailwater bench` against Tailwater and etcd, and checks the output.
//!
//! The benchmark's validator must also detect each fault that a proxy plants: a stale read, and an event that is
//! dropped, duplicated, reordered or missing its `prev_kv`.

mod replay;

use std::process::Output;

use anyhow::Context;
use tailwater_api::etcdserverpb as pb;
use tailwater_testkit::{PATIENCE, command, left_out, until};
use tailwater_tests::proxy::{Deviation, Proxy};
use tailwater_tests::{Kind, Options, Server, program};
use tailwater_transport::{LinkConfig, fetch_text};

/// A short workload that watches a few keys with `prev_kv`.
const WATCH: &[&str] = &[
    "watch",
    "--streams=6",
    "--watch-conns=2",
    "--keys-per-range=5",
    "--prev-kv",
    "--clients=4",
    "--rate=200",
    "--seconds=2",
];
/// Concurrent reads and writes of the same key.
const RANGE: &[&str] = &["range", "--puts=300", "--clients=4", "--rate=1500", "--seconds=2"];

async fn bench(endpoint: &str, arguments: &[&str]) -> anyhow::Result<Output> {
    let program = program(Kind::Tailwater)?;
    let output = tokio::process::Command::from(command(program))
        .arg("bench")
        .args(arguments)
        .args(["--endpoints", endpoint, "--json"])
        .output()
        .await?;
    Ok(output)
}

fn report(output: &Output) -> anyhow::Result<serde_json::Value> {
    let text = String::from_utf8_lossy(&output.stdout);
    serde_json::from_str(&text).with_context(|| format!("{text} {}", String::from_utf8_lossy(&output.stderr)))
}

/// Runs a benchmark that must succeed, and returns its report.
async fn passes(endpoint: &str, arguments: &[&str]) -> anyhow::Result<serde_json::Value> {
    let output = bench(endpoint, arguments).await?;
    let report = report(&output)?;
    anyhow::ensure!(output.status.success(), "{arguments:?}: {report}");
    anyhow::ensure!(report["operations"].as_u64() > Some(0) && report["failed"] == 0, "{arguments:?}: {report}");
    Ok(report)
}

fn figure(report: &serde_json::Value, name: &str) -> anyhow::Result<f64> {
    report["figures"][name].as_f64().with_context(|| format!("{name} is missing: {report}"))
}

/// Returns the count from which the report has computed a rate.
fn count(report: &serde_json::Value, rate: &str) -> anyhow::Result<f64> {
    Ok((figure(report, rate)? * seconds(report)?).round())
}

fn seconds(report: &serde_json::Value) -> anyhow::Result<f64> {
    report["seconds"].as_f64().with_context(|| format!("the duration is missing: {report}"))
}

/// Returns Tailwater, plus etcd if it is installed.
fn kinds(test: &str) -> Vec<Kind> {
    let mut kinds = vec![Kind::Tailwater];
    match program(Kind::Etcd) {
        Ok(_) => kinds.push(Kind::Etcd),
        Err(error) => left_out(test, &error.to_string()),
    }
    kinds
}

#[tokio::test]
async fn every_workload_runs_and_is_valid() -> anyhow::Result<()> {
    let workloads: &[&[&str]] = &[
        &["put", "--clients=4", "--conns=2", "--total=300"],
        &["put", "--rate=500", "--clients=8", "--seconds=1", "--validate"],
        &["txn-put", "--clients=3", "--total=200"],
        &["lease-flood", "--nodes=50", "--clients=5", "--rate=300", "--seconds=1"],
        &["lease-flood", "--steady", "--nodes=50", "--clients=5", "--total=100"],
        &["migrate", "--key-space=600", "--val-size=100", "--clients=8", "--renewals=200", "--nodes=20"],
        &["list", "--key-space=50", "--total=5", "--renewals=200", "--nodes=20"],
        &["keepalive", "--clients=3", "--total=200"],
        &["range", "--clients=3", "--total=300", "--key-space=20"],
        &["range", "--clients=3", "--total=300", "--serializable"],
        &["list", "--key-space=700", "--total=20"],
        &["list", "--key-space=700", "--total=20", "--how=paged", "--page=100", "--no-load"],
        &["list", "--key-space=700", "--total=20", "--how=keys-only", "--no-load"],
        &["list", "--key-space=700", "--total=20", "--how=count-only", "--no-load"],
        &["consistent-read", "--clients=4", "--resources=2", "--conns=2", "--total=20"],
        &["watch", "--streams=20", "--watch-conns=2", "--ranges=4", "--watches-per-stream=2", "--total=200"],
        &["stalled", "--streams=20", "--watch-conns=2", "--rate=200", "--seconds=1"],
        &["lagging", "--revisions=2000", "--rate=200", "--seconds=1"],
        &[
            "kube",
            "--nodes=1000",
            "--pods=20",
            "--pods-per-second=5",
            "--api-servers=2",
            "--prefixes=6",
            "--seconds=3",
            "--validate",
        ],
    ];
    for kind in kinds("every_workload_runs_and_is_valid") {
        let server = Server::start(kind, &Options::default()).await?;
        for workload in workloads {
            passes(server.url(), workload).await.with_context(|| format!("{kind:?}"))?;
        }
        for workload in [WATCH, RANGE] {
            let report = passes(server.url(), &[workload, &["--validate"]].concat()).await?;
            anyhow::ensure!(report["violations"] == 0, "{kind:?}: {report}");
        }
    }
    let server = Server::start(Kind::Tailwater, &Options::default()).await?;
    passes(server.url(), &["list", "--key-space=700", "--total=20", "--how=stream"]).await?;
    Ok(())
}

#[tokio::test]
async fn consistent_reads_ask_for_progress_only_beside_puts_and_at_most_every_100_ms() -> anyhow::Result<()> {
    for kind in kinds("consistent_reads_ask_for_progress_only_beside_puts_and_at_most_every_100_ms") {
        let server = Server::start(kind, &Options::default()).await?;
        let quiet = passes(server.url(), &["consistent-read", "--puts=0", "--total=5"]).await?;
        anyhow::ensure!(figure(&quiet, "progress requests/s")? <= 0.0, "{kind:?}: {quiet}");
        // The run ends after a number of reads, because a stall could leave a fixed time with only one.
        let reads = ["consistent-read", "--total=100", "--seconds=60", "--validate"];
        let busy = passes(server.url(), &reads).await?;
        let requests = count(&busy, "progress requests/s")?;
        anyhow::ensure!(requests >= 1.0 && requests <= 1.0 + seconds(&busy)? * 10.0, "{kind:?}: {busy}");
    }
    Ok(())
}

#[tokio::test]
async fn the_api_servers_watch_at_every_endpoint() -> anyhow::Result<()> {
    let servers = [
        Server::start(Kind::Tailwater, &Options::default()).await?,
        Server::start(Kind::Tailwater, &Options::default()).await?,
    ];
    let endpoints = format!("--endpoints={},{}", servers[0].url(), servers[1].url());
    let mut kube = tokio::process::Command::from(command(program(Kind::Tailwater)?));
    kube.args(["bench", "kube", "--api-servers=2", "--prefixes=3", "--nodes=10", "--seconds=600", &endpoints]);
    let _running = kube.kill_on_drop(true).spawn()?;
    for server in &servers {
        until("each endpoint has one API server's watchers", async || {
            let status = fetch_text(server.url(), "/status", PATIENCE, &LinkConfig::default()).await;
            status.is_ok_and(|json| json.contains("\"watchers\":3,"))
        })
        .await;
    }
    Ok(())
}

#[tokio::test]
async fn kubernetes_1_38_has_gets_and_no_previous_values() -> anyhow::Result<()> {
    // The only events are those of 20 pods, which are created and then updated.
    let kube = ["kube", "--nodes=1", "--pods=20", "--prefixes=3", "--total=40", "--validate"];
    let mut bytes_per_event = Vec::new();
    for (version, has_gets) in [("--kubernetes=1.37", false), ("--kubernetes=1.38", true)] {
        let server = Server::start(Kind::Tailwater, &Options::default()).await?;
        let report = passes(server.url(), &[&kube[..], &[version]].concat()).await?;
        anyhow::ensure!(figure(&report, "get p50 ms").is_ok() == has_gets, "{version}: {report}");
        bytes_per_event.push(figure(&report, "watch MB/s")? * 1e6 / figure(&report, "events/s")?);
    }
    anyhow::ensure!(bytes_per_event[0] > bytes_per_event[1], "{bytes_per_event:?}");
    Ok(())
}

#[tokio::test]
async fn kubernetes_lists_its_resources_periodically() -> anyhow::Result<()> {
    let kube = ["kube", "--nodes=1", "--pods=20", "--prefixes=3", "--list-period=1"];
    let server = Server::start(Kind::Tailwater, &Options::default()).await?;
    // On a busy machine, a short run may end before the pods are listed.
    for seconds in ["--seconds=2", "--seconds=30"] {
        let report = passes(server.url(), &[&kube[..], &[seconds]].concat()).await?;
        if figure(&report, "periodic lists")? >= 9.0 && figure(&report, "periodic list MB/s")? > 0.0 {
            return Ok(());
        }
    }
    anyhow::bail!("three API servers didn't list their three resources")
}

/// A write that met a conflict was counted but dropped. So after a stall, the model created pods and updated none.
#[tokio::test]
async fn kubernetes_makes_every_write_although_they_conflict() -> anyhow::Result<()> {
    // At this rate, each pod's creation and its update are sent at once.
    let kube = ["kube", "--nodes=1", "--pods=20", "--prefixes=3", "--total=40", "--pods-per-second=100000"];
    let server = Server::start(Kind::Tailwater, &Options::default()).await?;
    let report = passes(server.url(), &[&kube[..], &["--api-servers=1", "--validate"]].concat()).await?;
    anyhow::ensure!(count(&report, "events/s")? == 40.0, "{report}");
    Ok(())
}

#[tokio::test]
async fn tenants_get_users_if_auth_is_on_and_leave_the_store_as_it_was() -> anyhow::Result<()> {
    // Each of three tenants has two rounds, so it renews both of its leader leases.
    let tenants = ["tenants", "--tenants=3", "--rate=50", "--total=24", "--validate"];
    for kind in kinds("tenants_get_users_if_auth_is_on_and_leave_the_store_as_it_was") {
        let server = Server::start(kind, &Options::default()).await?;
        let channel = tonic::transport::Endpoint::from_shared(server.url().to_owned())?.connect().await?;
        let mut kv = pb::kv_client::KvClient::new(channel.clone());
        let mut auth = pb::auth_client::AuthClient::new(channel);
        passes(server.url(), &["put", "--prefix=/bench/tenants/", "--total=5"]).await?;
        let all = pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
        let before = kv.range(all.clone()).await?.into_inner().kvs;
        let without_auth = passes(server.url(), &tenants).await?;

        let (name, password) = ("root".to_owned(), "secret".to_owned());
        let root = pb::AuthUserAddRequest { name: name.clone(), password: password.clone(), ..Default::default() };
        auth.user_add(root).await?;
        auth.role_add(pb::AuthRoleAddRequest { name: name.clone() }).await?;
        auth.user_grant_role(pb::AuthUserGrantRoleRequest { user: name.clone(), role: name.clone() }).await?;
        auth.auth_enable(pb::AuthEnableRequest {}).await?;
        let with_auth = passes(server.url(), &[&tenants[..], &["--user=root:secret"]].concat()).await?;
        for (report, users) in [(without_auth, 0.0), (with_auth, 3.0)] {
            for (name, expected) in [("users", users), ("watches", 180.0), ("events received", 6.0)] {
                anyhow::ensure!(figure(&report, name)? == expected, "{kind:?}, {name}: {report}");
            }
        }

        let token = auth.authenticate(pb::AuthenticateRequest { name, password }).await?.into_inner().token;
        let mut disable = tonic::Request::new(pb::AuthDisableRequest {});
        disable.metadata_mut().insert("token", token.parse()?);
        auth.auth_disable(disable).await?;
        let users = auth.user_list(pb::AuthUserListRequest {}).await?.into_inner().users;
        let roles = auth.role_list(pb::AuthRoleListRequest {}).await?.into_inner().roles;
        anyhow::ensure!(users == ["root"] && roles == ["root"], "{kind:?}: {users:?}, {roles:?}");
        anyhow::ensure!(kv.range(all).await?.into_inner().kvs == before, "{kind:?}: keys were changed or left");
    }
    Ok(())
}

#[tokio::test]
async fn planted_faults_are_found() -> anyhow::Result<()> {
    let server = Server::start(Kind::Tailwater, &Options::default()).await?;
    let faults = [
        (Deviation::EventDropped, WATCH),
        (Deviation::EventDoubled, WATCH),
        (Deviation::EventReordered, WATCH),
        (Deviation::EventWithoutPrevious, WATCH),
        (Deviation::ReadStale, RANGE),
    ];
    for workload in [WATCH, RANGE] {
        let proxy = Proxy::start(server.url(), Deviation::Nothing).await?;
        let output = bench(proxy.url(), &[workload, &["--validate"]].concat()).await?;
        let report = report(&output)?;
        anyhow::ensure!(output.status.success() && report["violations"] == 0, "the proxy alone: {report}");
    }
    for (planted, workload) in faults {
        let proxy = Proxy::start(server.url(), planted).await?;
        let output = bench(proxy.url(), &[workload, &["--validate"]].concat()).await?;
        anyhow::ensure!(!output.status.success(), "{planted:?} was not found");
        // A missing event may instead abort the run with an error and no report.
        if let Ok(report) = report(&output) {
            anyhow::ensure!(report["violations"].as_u64() > Some(0), "{planted:?}: {report}");
        }
    }
    Ok(())
}

#[tokio::test]
async fn an_unreachable_endpoint_is_named_in_the_error() -> anyhow::Result<()> {
    let output = bench("http://127.0.0.1:1", &["put"]).await?;
    let text = String::from_utf8_lossy(&output.stderr);
    anyhow::ensure!(!output.status.success() && text.contains("http://127.0.0.1:1 can't be reached"), "{text}");
    let output = bench("http://127.0.0.1:1", &["put", "--clients=0"]).await?;
    let text = String::from_utf8_lossy(&output.stderr);
    anyhow::ensure!(text.contains("--conns and --clients must be at least 1"), "{text}");
    Ok(())
}
