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
        txn.metadata_mut().insert("tailwater-position-min", "0".parse().unwrap());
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
        fs::create_dir(&folder).unwrap();
        server.wait_for("the audit log is written again");
        run_all(&server, "put after v");
        server.signal("TERM");
        server.wait();
        let keys: Vec<_> = lines(&path).iter().filter_map(|line| line["keys"][0].get("key").cloned()).collect();
        assert_eq!(keys, ["during", "after"][usize::from(!is_served)..]);
    }
}

#[tokio::test]
async fn compared_keys_leases_and_rights_are_named_and_so_is_a_node_without_a_log() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let flag = format!("--audit-log={}", file.path().display());
    let mut member = Server::start(&[&flag, "--audit-level=all", "--audit-prefix=/s/"]);
    assert!(!member.command("status").unwrap().contains("no audit log"));
    let upstream = member.arguments[4].replace("listen-peer-urls", "upstream");
    let _fanout = Server::start_bare(&["--roles=fanout,gateway", "--name=f", &upstream]);
    until("status names it", async || member.command("status").unwrap().contains("f: no audit log")).await;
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

#[test]
fn slips_in_the_flags_are_refused() {
    let folder = tempfile::tempdir().unwrap();
    for (flags, cause) in [
        ("--audit-log=stderr", "the ordinary log"),
        ("--audit-log=one --log-outputs=stderr,one", "the ordinary log"),
        (r#"--audit-log=stdout --audit-rotation-config-json={"maxsiz":1}"#, "is none of"),
        ("--audit-level=all", "need --audit-log"),
    ] {
        let mut serve = crate::support::tailwater(&[]);
        serve.args(crate::support::serve_flags(free_port(), &folder.path().join("data")));
        serve.args(flags.split(' ')).current_dir(&folder);
        let (_, errors) = crate::support::outcome(serve);
        assert!(errors.contains(cause), "{flags}: {errors}");
    }
}
