//! The stored data of every release opens whole.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use serde_json::{Value, json};

use super::fixture::{Fixture, ask, assert_contents, client_url, get_all, run};
use super::{releases, wait_for_level};

/// The first release with cells, archives and mirrors.
const FEATURES_SINCE: &str = "0.1.1";

fn of_each_release(since: &'static str, name: &str) -> impl Iterator<Item = Fixture> {
    let versions = releases().map(|(version, _)| version).skip_while(move |version| *version != since);
    versions.map(move |version| Fixture::unpack(version, name))
}

async fn assert_history(url: &str, flags: &str, facts: &Value) {
    assert_contents(url, flags, &facts["contents"]).await;
    assert_eq!(get_all(url, flags).unwrap()["header"]["revision"], facts["revision"]);
    let get_at = |revision: &Value| get_all(url, &format!("--rev={revision} {flags}"));
    assert_eq!(get_at(&facts["past"]["revision"]).unwrap()["kvs"], facts["past"]["keys"]);
    get_at(&facts["compacted"]).unwrap();
    let refusal = get_at(&json!(facts["compacted"].as_i64().unwrap() - 1)).unwrap_err();
    assert!(refusal.to_string().contains("has been compacted"), "{refusal}");

    let lease = facts["contents"]["leases"][0].as_str().unwrap();
    let lease = ask(url, &format!("lease timetolive {lease} --keys {flags}")).unwrap();
    assert!(["TTL(86400s)", "leased/a", "leased/b"].iter().all(|part| lease.contains(part)), "{lease}");
}

#[tokio::test]
async fn a_killed_member_keeps_its_history_and_its_users() {
    for fixture in of_each_release("0.1.0", "member") {
        let [member] = fixture.start(["one"], &[]).await;
        assert_history(&member.url, "--user=root:rootpw", &fixture.facts).await;
        ask(&member.url, "get --prefix /registry/pods/ --user=reader:readerpw").unwrap();
        let refusal = ask(&member.url, "get empty --user=reader:readerpw").unwrap_err();
        assert!(refusal.to_string().contains("permission denied"), "{refusal}");
    }
}

#[tokio::test]
async fn stopped_members_keep_their_history_and_take_writes() {
    for fixture in of_each_release("0.1.0", "cluster") {
        let members = fixture.start(["m1", "m2", "m3"], &[]).await;
        for member in &members {
            assert_history(&member.url, "", &fixture.facts).await;
            // 0.1.0 has left its cluster at level 1.
            wait_for_level(&member.url, 2).await;
        }
        assert_eq!(members[0].client().put("new", 1).await.unwrap() - 1, fixture.facts["revision"]);
    }
}

#[tokio::test]
async fn cells_keep_their_keys_and_their_archive() {
    for fixture in of_each_release(FEATURES_SINCE, "cells") {
        let [home, _events] = fixture.start(["home", "events"], &[]).await;
        assert_contents(&home.url, "", &fixture.facts["contents"]).await;
        if fixture.facts["has_archive"] == true {
            let archive = format!("--archive=file://{}", fixture.path("cells-archive").display());
            let verdict = run(["archive", "check", &archive]).unwrap();
            assert!(verdict.contains("All cells can be restored"), "{verdict}");
        }
    }
}

#[tokio::test]
async fn an_archive_restores_a_point_and_its_member_keeps_its_quota() {
    for fixture in of_each_release(FEATURES_SINCE, "archive") {
        let archive = format!("--archive=file://{}", fixture.path("archive").display());
        let key = format!("--archive-key-file={}", fixture.path("archive.key").display());
        let point = &fixture.facts["point"];
        let (revision, identity) = (format!("--revision={}", point["revision"]), fixture.identity("restored"));
        run(["archive", "restore", &archive, &key, &revision].into_iter().chain(identity.iter().map(String::as_str)))
            .unwrap();
        let [restored] = fixture.start(["restored"], &[]).await;
        assert_contents(&restored.url, "", &point["contents"]).await;

        let [member] = fixture.start(["archived"], &[&archive, &key]).await;
        assert_contents(&member.url, "", &fixture.facts["contents"]).await;
        if fixture.facts["has_quota"] == true {
            let refusal = ask(&member.url, "put /tenant/fourth x").unwrap_err();
            assert!(refusal.to_string().contains("space exceeded"), "{refusal}");
            assert!(ask(&member.url, "quota list").unwrap().contains("/tenant/"));
        }
    }
}

#[tokio::test]
async fn a_mirror_that_has_moved_keeps_its_keys_without_its_etcd() {
    for fixture in of_each_release(FEATURES_SINCE, "mirror") {
        let [mirror] = fixture.start(["mirror"], &["--follow-etcd", &client_url("source")]).await;
        assert_contents(&mirror.url, "", &fixture.facts["contents"]).await;
    }
}
