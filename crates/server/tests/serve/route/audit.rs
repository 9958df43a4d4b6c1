//! The audit log.

use std::fs;
use std::path::Path;

use serde_json::{Value, json};
use tailwater_testkit::until;

use super::tenants::{add_tenant, from_address, refused, run_all};
use super::*;

fn lines(path: &Path) -> Vec<Value> {
    fs::read_to_string(path).unwrap().lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lines_say_who_did_what_and_hold_no_secret() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let flag = format!("--audit-log={}", file.path().display());
    let mut member = Server::start(&[&flag, "--audit-level=all", "--audit-prefix=/a/x", CHEAP_HASHES]);
    let upstream = member.arguments[4].replace("listen-peer-urls", "upstream");
    let (gateway, token) = (Server::start_bare(&["--roles=gateway", &upstream]), add_tenant(&member).await);
    let write = |key| vec![pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put(key, "hunter2"))) }];
    for server in [&gateway, &member] {
        let channel = from_address(server, 7).await;
        let mut kv = pb::kv_client::KvClient::new(channel.clone());
        let mut txn =
            by(&token, pb::TxnRequest { success: write("/a/x\n\""), failure: write("/a/x2"), compare: Vec::new() });
        // A client can't name another address.
        txn.metadata_mut().insert("tailwater-remote", "AAAAAAAAAAAAAP__CgAAAQAB".parse().unwrap());
        // A gateway refuses all calls that claim to be forwarded.
        if std::ptr::eq(server, &raw const member) {
            txn.metadata_mut().insert("tailwater-position-min", "0".parse().unwrap());
        }
        kv.txn(txn).await.unwrap();
        kv.put(by(&token, put("/a/unaudited", ""))).await.unwrap();
        kv.put(by(&token, put("/b/", "hunter2"))).await.unwrap_err();
        kv.range(by(&token, prefix("/a/"))).await.unwrap();
        let mut watch = Watch::on(channel, &token).await;
        watch.create(prefix("/a/"), 0).await;
        watch.next().await;
    }
    refused(&gateway, "get k --user=u:hunter22", "authentication failed");
    run_all(&gateway, "auth disable --user=root:hunter2");
    member.signal("TERM");
    member.wait();

    let all = lines(file.path());
    let text = json!(all).to_string();
    assert!(
        !text.contains("hunter2")
            && !text.contains(&token)
            && all.iter().zip(1..).all(|(line, seq)| line["seq"] == seq)
    );
    assert!(all.is_sorted_by_key(|line| line["time"].as_str()));
    let of_client = all.iter().filter(|line| line["remote"].as_str().is_some_and(|it| it.starts_with("127.0.0.7:")));
    let seen: Vec<_> =
        of_client.map(|line| json!(["user", "method", "keys", "outcome", "revision"].map(|it| &line[it]))).collect();
    let folder = json!([{"key": "/a/", "range_end": "/a0"}]);
    let expected = [2, 4].map(|revision| {
        [
            json!(["u", "KV/Txn", [{"key": "/a/x\\x0a\""}], "ok", revision]),
            json!(["u", "KV/Put", [{"key": "/b/"}], "denied", null]),
            json!(["u", "KV/Range", folder, "ok", revision + 1]),
            json!(["u", "Watch/Watch", folder, "ok", null]),
        ]
    });
    assert_eq!(seen, expected.concat());
    for wanted in [
        json!({"method": "Audit/Start", "seq": 1}),
        json!({"method": "Auth/UserGrantRole", "request": {"user": "u", "role": "r"}}),
        json!({"method": "Auth/Authenticate", "outcome": "denied", "user": null, "request": {"name": "u"}}),
        json!({"method": "KV/Txn", "ops": ["put"]}),
        json!({"method": "Auth/AuthDisable", "user": "root"}),
        json!({"method": "Audit/Stop", "seq": all.len()}),
    ] {
        assert!(
            all.iter().any(|line| wanted.as_object().unwrap().iter().all(|(name, it)| line[name] == *it)),
            "{wanted}: {text}"
        );
    }
}

#[tokio::test]
async fn a_log_that_cannot_be_written_keeps_its_lines_or_refuses_calls() {
    for mode in ["continue", "refuse"] {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("audit");
        let flags = [format!("--audit-log={}", path.display()), format!("--audit-on-failure={mode}")];
        let mut server = Server::start(&[&flags[0], &flags[1], "--audit-level=writes"]);
        until("the folder is gone", async || fs::remove_dir_all(&folder).is_ok()).await;
        until("the node notices", async || server.find_metric("tailwater_audit_failing") == Some(1.0)).await;
        assert!(server.command("status").unwrap().contains("the audit log can't be written"));
        let is_served = server.kv().await.put(put("during", "v")).await.is_ok();
        assert_eq!([is_served, !server.command("get during").unwrap().is_empty()], [mode == "continue"; 2]);
        assert_eq!(get(server.port, "/readyz").status == 200, is_served);
        assert_eq!(server.command("status").unwrap().contains("not ready"), !is_served);
        let status: Value = serde_json::from_str(&get(server.port, "/status").body).unwrap();
        assert_eq!(status["node"]["ready"], is_served);
        fs::create_dir(&folder).unwrap();
        server.wait_for("writing the audit log has resumed");
        run_all(&server, "put after v");
        server.signal("TERM");
        server.wait();
        let keys: Vec<_> = lines(&path).iter().filter_map(|line| line["keys"][0].get("key").cloned()).collect();
        assert_eq!(keys, ["during", "after"][usize::from(!is_served)..]);
    }
}

#[tokio::test]
async fn lines_that_never_reach_their_file_are_in_the_ordinary_log() {
    let folder = tempfile::tempdir().unwrap();
    let flag = format!("--audit-log={}", folder.path().join("audit").display());
    let mut server = Server::start(&[&flag, "--audit-level=writes"]);
    until("the folder is gone", async || fs::remove_dir_all(&folder).is_ok()).await;
    until("the node notices", async || server.find_metric("tailwater_audit_failing") == Some(1.0)).await;
    run_all(&server, "put during v");
    server.signal("TERM");
    server.wait();
    let log = server.log();
    let all = log.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    let audited: Vec<_> = all.filter(|line| line["msg"] == "audit" && line["method"] != "Audit/Start").collect();
    let seen: Vec<_> = audited.iter().map(|line| json!([line["method"], line["keys"][0]["key"]])).collect();
    assert_eq!(seen, [json!(["KV/Put", "during"]), json!(["Audit/Stop", null])], "{log}");
}

#[tokio::test]
async fn compared_keys_leases_and_rights_are_named() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let flag = format!("--audit-log={}", file.path().display());
    let mut member = Server::start(&[&flag, "--audit-level=all", "--audit-prefix=/s/"]);
    let success = vec![pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put("/n", ""))) }];
    let compare = vec![pb::Compare { key: "/s/1".into(), ..Default::default() }];
    member.kv().await.txn(pb::TxnRequest { compare, success, failure: Vec::new() }).await.unwrap();
    refused(&member, &format!("put /s/{} v --lease=1f", "k".repeat(1100)), "lease not found");
    run_all(&member, "role add r; role grant-permission r read /q");
    member.signal("TERM");
    member.wait();
    let text = fs::read_to_string(&file).unwrap();
    for part in [r#""compared":[{"key":"/s/1"}]"#, r#""lease":"1f""#, r#""is_cut":true"#, r#""perm.permType":"READ""#] {
        assert!(text.contains(part), "{part}: {text}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn floods_are_bounded_and_changes_are_complete() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("audit");
    let (flag, rotation) = (format!("--audit-log={}", path.display()), r#"{"maxsize":1,"maxbackups":1}"#);
    let rotation = format!("--audit-rotation-config-json={rotation}");
    let mut member = Server::start(&[&flag, &rotation, "--audit-level=all", CHEAP_HASHES]);
    let (token, mut kv) = (add_tenant(&member).await, member.kv().await);
    let keys = || (0..100).map(|number| format!("/a/{number:0200}"));
    let write = |key: String| pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put(&key, ""))) };
    let writes = pb::TxnRequest { success: keys().map(write).collect(), ..Default::default() };
    let reads = pb::TxnRequest { success: keys().map(|key| read_op(prefix(&key))).collect(), ..Default::default() };
    for _ in 0..40 {
        kv.txn(writes.clone()).await.unwrap_err();
        kv.txn(by(&token, reads.clone())).await.unwrap();
    }
    kv.txn(by(&token, writes)).await.unwrap();
    let mut second = crate::support::tailwater(&[]);
    second.args(crate::support::serve_flags(free_port(), &folder.path().join("data"))).arg(&flag);
    assert!(crate::support::outcome(second).1.contains("another node is already writing to this file"));
    member.signal("TERM");
    member.wait();

    let all = lines(&path);
    let txns: Vec<_> = all.iter().filter(|line| line["method"] == "KV/Txn").collect();
    let (change, others) = txns.split_last().unwrap();
    assert_eq!(change["keys"], keys().map(|key| json!({ "key": key })).collect::<Value>());
    assert_eq!((&change["ops"], &change["omitted"]), (&json!(vec!["put"; 100]), &Value::Null));
    for (outcome, kind, client) in [("denied", "failures", "127.0.0.1"), ("ok", "reads", "u")] {
        let written: Vec<_> = others.iter().filter(|line| line["outcome"] == outcome).collect();
        for line in &written {
            let named = line["keys"].as_array().unwrap().len();
            assert!(line.to_string().len() < 6000 && line["omitted"]["keys"] == 100 - named, "{line}");
        }
        let reports = all.iter().filter(|line| line["kind"] == kind);
        let omitted: u64 = reports.map(|line| line["clients"][client].as_u64().unwrap()).sum();
        assert!(omitted > 0 && written.len() as u64 + omitted == 40, "{kind}: {} and {omitted}", written.len());
    }
}

#[tokio::test]
async fn the_end_of_a_lease_names_its_keys_once() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("audit");
    let mut member = Server::start(&[&format!("--audit-log={}", path.display()), "--audit-level=writes"]);
    let mut leases = pb::lease_client::LeaseClient::new(member.channel().await);
    leases.lease_grant(pb::LeaseGrantRequest { id: 0x1f, ttl: 600 }).await.unwrap();
    run_all(&member, "put a v --lease=1f; put b v --lease=1f; lease revoke 1f");
    let mut kv = member.kv().await;
    until("a short lease has a key", async || {
        leases.lease_grant(pb::LeaseGrantRequest { id: 0x2f, ttl: 1 }).await.ok();
        kv.put(pb::PutRequest { lease: 0x2f, ..put("c", "") }).await.is_ok()
    })
    .await;
    until("it has expired", async || member.command("get c").unwrap().is_empty()).await;
    until("that has a line", async || fs::read_to_string(&path).unwrap().contains(r#""revision":6"#)).await;
    // The next start replays the raft log.
    member.signal("KILL");
    member.wait();
    let mut again = member.again(folder.path().join("log"));
    again.wait_ready();
    again.signal("TERM");
    again.wait();
    let ends = lines(&path).into_iter().filter(|line| line["method"] == "Audit/LeaseEnd" && !line["keys"].is_null());
    let ends: Vec<_> = ends.map(|it| json!([it["cause"], it["request"]["ID"], it["keys"], it["revision"]])).collect();
    let revoked = json!(["revoked", "1f", [{"key": "a"}, {"key": "b"}], 4]);
    assert_eq!(ends, [revoked, json!(["expired", "2f", [{"key": "c"}], 6])]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_gateway_goes_around_a_node_that_refuses_calls() {
    let folder = tempfile::tempdir().unwrap();
    let flag = format!("--audit-log={}", folder.path().join("audit").display());
    let member = Server::start(&[&flag, "--audit-level=writes", "--audit-on-failure=refuse"]);
    let upstream = member.arguments[4].replace("listen-peer-urls", "upstream");
    let gateway = Server::start_bare(&["--roles=gateway", &upstream]);
    until("the folder is gone", async || fs::remove_dir_all(&folder).is_ok()).await;
    until("the member notices", async || member.find_metric("tailwater_audit_failing") == Some(1.0)).await;
    // The only replica still serves the calls that need no line.
    let mut kv = gateway.kv().await;
    assert!(kv.put(put("k", "v")).await.unwrap_err().message().contains("audit log"));
    kv.range(prefix("k")).await.unwrap();
    let _fanout = Server::start_bare(&["--roles=fanout,gateway", &upstream]);
    let ready = r#"tailwater_gateway_replicas{state="ready"}"#;
    until("the gateway knows the fanout", async || gateway.find_metric(ready) == Some(2.0)).await;
    for _ in 0..20 {
        kv.put(put("k", "v")).await.unwrap();
    }
}

#[test]
fn slips_in_the_flags_are_refused() {
    let folder = tempfile::tempdir().unwrap();
    for (flags, cause) in [
        ("--audit-log=stderr", "the server log"),
        ("--audit-log=one --log-outputs=stderr,one", "the server log"),
        (r#"--audit-log=stdout --audit-rotation-config-json={"maxsiz":1}"#, "is not one of"),
        ("--audit-level=all", "require --audit-log"),
    ] {
        let mut serve = crate::support::tailwater(&[]);
        serve.args(crate::support::serve_flags(free_port(), &folder.path().join("data")));
        serve.args(flags.split(' ')).current_dir(&folder);
        let (_, errors) = crate::support::outcome(serve);
        assert!(errors.contains(cause), "{flags}: {errors}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fanout_audits_what_its_members_do_besides_what_its_flags_ask_for() {
    let member = Server::start(&["--audit-log=stdout", "--audit-level=all", "--audit-prefix=/s/"]);
    let upstream = member.arguments[4].replace("listen-peer-urls", "upstream");
    let file = tempfile::NamedTempFile::new().unwrap();
    let flag = format!("--audit-log={}", file.path().display());
    let mut bare = Server::start_bare(&["--roles=fanout", &upstream]);
    let mut with_log = Server::start_bare(&["--roles=fanout", &upstream, &flag, "--audit-level=writes"]);
    assert!(!member.command("status").unwrap().contains("no audit log"));
    for fanout in [&mut bare, &mut with_log] {
        run_all(fanout, "put /s/1 v; get /s/1; put /other v; get /other");
        fanout.signal("TERM");
        fanout.wait();
    }
    let calls = |text: String| -> Vec<String> {
        let lines = text.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
        let call = |line: Value| Some(format!("{} {}", line["method"].as_str()?, line["keys"][0]["key"].as_str()?));
        lines.filter_map(call).collect()
    };
    assert_eq!(calls(bare.log()), ["KV/Put /s/1", "KV/Range /s/1"]);
    assert_eq!(calls(fs::read_to_string(&file).unwrap()), ["KV/Put /s/1", "KV/Range /s/1", "KV/Put /other"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_names_a_member_without_a_log() {
    let member = Server::start(&["--name=m"]);
    let upstream = member.arguments[4].replace("listen-peer-urls", "upstream");
    let _fanout = Server::start_bare(&["--roles=fanout", &upstream, "--audit-log=stdout"]);
    until("status names it", async || member.command("status").unwrap().contains("m: no audit log")).await;
}
