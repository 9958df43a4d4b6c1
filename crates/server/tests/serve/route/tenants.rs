//! `top`, `du` and quotas.

use serde_json::{Value, json};
use tailwater_testkit::until;

use super::*;
use crate::support::command;

const FULL: &str = "etcdserver: mvcc: database space exceeded";
const TOO_MANY: &str = "etcdserver: too many requests";

fn json(server: &Server, line: &str) -> Value {
    serde_json::from_str(&server.command(&format!("{line} -w json")).unwrap()).unwrap()
}

#[track_caller]
pub(super) fn refused(server: &Server, line: &str, reason: &str) {
    let error = server.command(line).unwrap_err();
    assert!(error.contains(reason), "{error}");
}

#[track_caller]
pub(super) fn run_all(server: &Server, lines: &str) {
    lines.split("; ").for_each(|line| drop(server.command(line).expect(line)));
}

/// Enables auth, and returns a token of the user `u`, who has `/a/`.
pub(super) async fn add_tenant(server: &Server) -> String {
    run_all(
        server,
        "user add root:hunter2; user add u:hunter2; role add r; role grant-permission r readwrite /a/ --prefix",
    );
    run_all(server, "user grant-role u r; auth enable");
    let request = pb::AuthenticateRequest { name: "u".into(), password: "hunter2".into() };
    pb::auth_client::AuthClient::new(server.channel().await).authenticate(request).await.unwrap().into_inner().token
}

pub(super) async fn from_address(server: &Server, last: u8) -> tonic::transport::Channel {
    let endpoint = tonic::transport::Endpoint::from_shared(format!("http://127.0.0.1:{}", server.port)).unwrap();
    endpoint.local_address(Some([127, 0, 0, last].into())).connect().await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn top_and_the_log_name_a_client_behind_a_gateway() {
    let tier = Tier::with_flags(&["--warning-unary-request-duration=1ns".into()]);
    let (token, channel) = (add_tenant(&tier.gateway).await, from_address(&tier.gateway, 7).await);
    let (mut kv, watch) = (pb::kv_client::KvClient::new(channel.clone()), Watch::on(channel, &token).await);
    watch.create(prefix("/a/quiet/"), 0).await;
    until("top has the client", async || {
        kv.put(by(&token, put("/a/b/\x1b", &"v".repeat(1 << 19)))).await.unwrap();
        kv.range(by(&token, prefix("/a/b/"))).await.unwrap();
        tokio::time::sleep(Duration::from_millis(300)).await;
        let top = json(&tier.fanouts[0], "top --user=root:hunter2");
        let first = |field: &str| &top["clients"][0][field];
        let seen = json!([
            (["name", "address", "watches", "connections"].map(first)),
            top["prefixes"][0]["name"],
            top["keys"][0]["name"]
        ]);
        seen == json!([["u", "127.0.0.7", 1, 1], "/a/b/", r"/a/b/\x1b"]) && first("writes") != 0 && first("lists") != 0
    })
    .await;
    tier.fanouts[0].kv().await.put(by(&token, put("/a/c", "secret"))).await.unwrap();
    for words in [
        ["127.0.0.7:", r#""user":"u""#, "/a/b0", "barrier=", "walk="],
        ["/a/c", "queued=", "committed=", "applied=", "rest="],
    ] {
        let log = tier.fanouts[0].log();
        assert!(
            log.lines().any(|line| words.iter().all(|word| line.contains(word))) && !log.contains("secret"),
            "{log}"
        );
    }
    for line in ["top", "du", "du /a", "quota list", "quota remove --prefix=/a/"] {
        refused(&tier.gateway, &format!("{line} --user=u:hunter2"), "permission denied");
    }
    assert_eq!(json(&tier.gateway, "du /a/ --user=u:hunter2")["total"]["keys"], 2);
    for server in [&tier.gateway, &tier.member] {
        let mut client = tailwater_api::tenants::tenants_client::TenantsClient::new(server.channel().await);
        assert_eq!(client.report(by(&token, Default::default())).await.unwrap_err().code(), Code::PermissionDenied);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_user_has_limited_leases_and_watches_and_root_does_not() {
    let tier = Tier::start(&[""]);
    let (token, gateway) = (add_tenant(&tier.gateway).await, &tier.gateway);
    refused(gateway, "quota set --for-user=typo --leases=1 --user=root:hunter2", "there is no user");
    assert_eq!(tier.member.metric("tailwater_format_level"), 2.0, "a refused quota keeps the way back");
    run_all(gateway, "quota set --for-user=* --leases=1 --watches=2 --user=root:hunter2");
    let lease = gateway.command("lease grant 500 --user=u:hunter2").unwrap();
    refused(gateway, "lease grant 500 --user=u:hunter2", FULL);
    run_all(gateway, "lease grant 500 --user=root:hunter2; lease grant 500 --user=root:hunter2");
    run_all(
        gateway,
        &format!(
            "lease revoke {} --user=u:hunter2; lease grant 500 --user=u:hunter2",
            lease.split(' ').nth(1).unwrap()
        ),
    );
    let only_two = async |server: &Server| {
        let (mut watch, mut reasons) = (Watch::on(server.channel().await, &token).await, Vec::new());
        for folder in ["/a/1/", "/a/2/", "/a/3/"] {
            watch.create(prefix(folder), 0).await;
            reasons.push(watch.next().await.cancel_reason);
        }
        reasons == ["", "", TOO_MANY]
    };
    until("the fanout has the limit", async || only_two(gateway).await).await;
    until("ended watches no longer count", async || only_two(gateway).await).await;
    let upstream = tier.fanouts[0].arguments.iter().find(|flag| flag.starts_with("--upstream")).unwrap();
    let unused = Server::start_bare(&["--roles=fanout,gateway", upstream]);
    assert!(only_two(&unused).await, "a new fanout knows the limit at its first call");
}

/// A gateway swaps equal watchers for placeholders, and for a moment each has two watches at the fanout.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shared_watchers_count_once_and_other_tenants_see_no_quota() {
    let tier = Tier::start(&[""]);
    let (token, gateway) = (add_tenant(&tier.gateway).await, &tier.gateway);
    run_all(&tier.member, "quota set --for-user=u --watches=100 --user=root:hunter2");
    let mut watch = Watch::on(gateway.channel().await, &token).await;
    for _ in 0..100 {
        watch.create(prefix("/a/"), 0).await;
        assert_eq!(watch.next().await.cancel_reason, "");
    }
    let used = || json(gateway, "quota list --user=root:hunter2")[0]["used"]["watches"].clone();
    until("the leader has the count", async || used() == 100).await;
    watch.create(prefix("/a/"), 0).await;
    assert_eq!(watch.next().await.cancel_reason, TOO_MANY);
    let mut kv = tier.fanouts[0].kv().await;
    kv.put(by(&token, put("/a/large", &"v".repeat(40 << 10)))).await.unwrap();
    for _ in 0..100 {
        assert_eq!(watch.next().await.events.len(), 1);
    }
    kv.put(by(&token, put("/a/last", ""))).await.unwrap();
    let top = || json(gateway, "top --user=root:hunter2").to_string();
    until("top has all of it", async || top().contains("/a/last")).await;
    assert!(!top().contains("0.0.0.0"), "the shared watch is no client: {}", top());
    assert_eq!(json(gateway, "top --limit=0 --user=root:hunter2")["clients"], json!([]));

    let names_user = |port: u16, token: &str| {
        let metrics = request(port, "GET", "/metrics", &format!("Authorization: {token}\r\n")).body;
        assert!(metrics.contains("\ntailwater_ready"), "{metrics}");
        metrics.contains(r#"user="u""#)
    };
    until("the metrics URL has the quota", async || names_user(tier.member.metrics_port, "")).await;
    let login = pb::AuthenticateRequest { name: "root".into(), password: "hunter2".into() };
    let root = pb::auth_client::AuthClient::new(gateway.channel().await).authenticate(login).await.unwrap();
    let shown = ["", &token, &root.get_ref().token].map(|token| names_user(tier.member.port, token));
    assert_eq!(shown, [false, false, true]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_without_a_metrics_url_names_tenants_only_to_root() {
    let (home, port) = (tempfile::tempdir().unwrap(), free_port());
    let mut program = crate::support::tailwater(&[]);
    program.args(crate::support::serve_flags(port, &home.path().join("data"))).arg(CHEAP_HASHES);
    let mut member = tailwater_testkit::Node::started(program, home.path().join("log")).unwrap();
    member.wait_for_log(tailwater_testkit::READY).unwrap();
    let run = |line: &str| command(&format!("{line} --endpoints=127.0.0.1:{port}")).unwrap();
    let names_tenant =
        |token: &str| request(port, "GET", "/metrics", &format!("Authorization: {token}\r\n")).body.contains("zebra");
    run("quota set --prefix=/zebra/ --keys=1");
    until("anybody sees the quota without auth", async || names_tenant("")).await;

    for line in ["user add root:word", "user add u:word", "user grant-role root root", "auth enable"] {
        run(line);
    }
    let mut auth = pb::auth_client::AuthClient::connect(format!("http://127.0.0.1:{port}")).await.unwrap();
    assert!(!names_tenant(""));
    for name in ["u", "root"] {
        let login = pb::AuthenticateRequest { name: name.into(), password: "word".into() };
        let token = auth.authenticate(login).await.unwrap().into_inner().token;
        assert_eq!(names_tenant(&token), name == "root");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watcher_over_two_cells_counts_once_and_a_flag_publishes_quotas() {
    let (home, cell) = (Server::start(&[CHEAP_HASHES, "--public-quota-metrics"]), Server::start(&[CHEAP_HASHES]));
    run_all(&home, &format!("cells init; cells add b --prefix=/a/b/ --cell=127.0.0.1:{}", cell.port));
    let token = add_tenant(&home).await;
    run_all(&home, "quota set --for-user=u --watches=2 --user=root:hunter2");
    let mut watch = Watch::on(home.channel().await, &token).await;
    for _ in 0..2 {
        // The home has the keys before and after those of the cell.
        watch.create(prefix("/a/"), 0).await;
        assert_eq!(watch.next().await.cancel_reason, "");
    }
    let used = || json(&home, "quota list --user=root:hunter2")[0]["used"]["watches"].clone();
    until("the leader has the count", async || used() == 2).await;
    until("anybody sees the quota", async || get(home.port, "/metrics").body.contains(r#"user="u""#)).await;
}

#[test]
fn quotas_and_sizes_cover_all_cells_and_survive_a_snapshot() {
    let (mut home, cell, folder) = (Server::start(&[]), Server::start(&[]), tempfile::tempdir().unwrap());
    let add = format!("cells add b --prefix=/t/b/ --cell=127.0.0.1:{}", cell.port);
    run_all(&home, "cells init; quota set --prefix=/t/ --keys=1");
    refused(&home, &add, "would cover keys of another cell");
    refused(&cell, "cells show", "single cell");
    run_all(&home, &format!("quota remove --prefix=/t/; {add}; put /t/a/1 old; put /t/a/1 v; put /t/b/1 v"));
    refused(&home, "quota set --prefix=/t/ --keys=1", "several cells");
    run_all(
        &cell,
        "quota set --prefix=/t/a/ --keys=1; quota set --prefix=/t/b/ --bytes=10; quota set --for-user=* --leases=5",
    );
    let (quotas, sizes, folder_name) =
        (home.command("quota list").unwrap(), json(&cell, "du"), folder.path().display());
    let expected =
        json!({"name": "/t/", "is_key": false, "keys": 2, "live_bytes": 14, "history_bytes": 9, "versions": 3});
    assert_eq!(sizes["children"], json!([expected]));
    run_all(&home, &format!("snapshot save {folder_name}/file"));
    assert_eq!(command(&format!("du --snapshot={folder_name}/file")), home.command("du"));
    let peer = tailwater_testkit::own_peer_flags();
    command(&format!("snapshot restore {folder_name}/file --data-dir={folder_name}/data {peer}")).unwrap();
    let mut restored = Server::start_in(folder.path(), &[]);
    restored.wait_for(r#""format-level":12"#);
    assert_eq!((restored.command("quota list").unwrap(), home.metric("tailwater_format_level")), (quotas, 12.0));
    for server in [&home, &restored] {
        for line in ["put /t/a/2 v", "put /t/b/2 v"].into_iter() {
            refused(server, line, FULL);
        }
        run_all(server, "del /t/b/1; put /t/b/2 v");
    }
    home.wait_for("a quota was exceeded");
    assert_eq!(home.metric(r#"tailwater_quota_used{prefix="/t/a/",resource="bytes",user=""}"#), 7.0);
}

#[tokio::test]
async fn a_full_store_names_its_largest_prefix() {
    let mut server = Server::start(&["--quota-backend-bytes=4MiB"]);
    let mut kv = server.kv().await;
    kv.put(put("/t/small/k", &"v".repeat(1 << 17))).await.unwrap();
    until("the store is full", async || kv.put(put("/t/large/k", &"v".repeat(1 << 19))).await.is_err()).await;
    server.wait_for(r#""prefix":"/t/large/""#);
    assert_eq!(json(&server, "du /t/")["children"][0]["live_bytes"], 10 + (1 << 19));
    assert_eq!(json(&server, r"du --escaped /t/\x73mall/")["total"]["keys"], 1);
    let endpoints = format!("--endpoints=127.0.0.1:{}", server.port);
    let (code, warning) = crate::support::outcome(crate::support::tailwater(&["du", r"/t/\x73mall/", &endpoints]));
    assert!(code == Some(0) && warning.contains("add --escaped"), "{warning}");
    run_all(&server, "quota set --prefix=/t/large/ --history-bytes=1MiB");
}

#[test]
fn a_compaction_of_older_history_frees_no_quota() {
    let (server, large) = (Server::start(&[]), format!("put /h/1 {}", "v".repeat(9000)));
    run_all(&server, &format!("put a v; put a v; quota set --prefix=/h/ --history-bytes=10000; {large}; compaction 2"));
    refused(&server, &large, FULL);
    run_all(&server, &format!("compaction 4; {large}"));
}
