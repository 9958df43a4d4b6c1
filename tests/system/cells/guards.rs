//! Mistakes and accidents that must not lose or hide data.

use tailwater_api::etcdserverpb::{self as pb, lease_client::LeaseClient};
use tailwater_testkit::command;
use tailwater_tests::cells::steer;
use tailwater_tests::cluster::connect;
use tailwater_tests::{Kind, Server, program};

use crate::cells::snapshots::restored;
use crate::cells::support::{add, keys, list, put, server, try_put};

/// Runs a client command, and returns its output.
fn ask(url: &str, words: &[&str]) -> String {
    let output = command(program(Kind::Tailwater).unwrap()).args(words).args(["--endpoints", url]).output();
    String::from_utf8(output.unwrap().stdout).unwrap()
}

async fn put_leased(url: &str, key: &str, id: i64) {
    LeaseClient::new(connect(url).unwrap()).lease_grant(pb::LeaseGrantRequest { id, ttl: 600 }).await.unwrap();
    try_put(url, key, id).await.unwrap();
}

#[track_caller]
fn assert_refused(outcome: anyhow::Result<String>, cause: &str) {
    let refusal = outcome.unwrap_err().to_string();
    assert!(refusal.contains(cause), "{refusal}");
}

#[tokio::test]
async fn a_refused_cluster_stays_as_it_was() {
    let servers = [server().await, server().await, server().await];
    let [home, cell, other] = servers.each_ref().map(Server::url);
    add(home, cell, "c").unwrap();
    assert_refused(add(home, other, "c"), "the cell c already exists with different members");
    put(home, "b0").await;
    assert_refused(add(home, other, "b"), "the home cell contains the key \"b0\"");
    ask(home, &["del", "b0"]);
    ask(other, &["user", "add", "reader", "--no-password"]);
    assert_refused(add(home, other, "b"), "would lose the user \"reader\"");
    put_leased(other, "b1", 7).await;
    assert_refused(add(home, other, "b"), "would lose the key \"b1\"");
    assert_refused(steer(other, &["show"]), "this cluster is a single cell");

    // The key stays even if the home has granted its lease after `init`.
    ask(other, &["user", "delete", "reader"]);
    put_leased(home, "a", 7).await;
    add(home, other, "b").unwrap();
    assert_eq!(keys(&list(home).await), ["a", "b1"]);
}

#[tokio::test]
async fn a_restored_part_is_added_after_a_lease_has_ended_in_the_home() {
    let (whole, folder, tailwater) = (server().await, tempfile::tempdir().unwrap(), program(Kind::Tailwater).unwrap());
    let file = folder.path().join("snapshot");
    put_leased(whole.url(), "b1", 1).await;
    put_leased(whole.url(), "b2", 2).await;
    ask(whole.url(), &["user", "add", "reader", "--no-password"]);
    ask(whole.url(), &["snapshot", "save", file.to_str().unwrap()]);
    let home = restored(Kind::Tailwater, &tailwater, &file, &["--prefix=b", "--except", "--bump-revision=0"]).await;
    let cell = restored(Kind::Tailwater, &tailwater, &file, &["--prefix=b", "--bump-revision=0"]).await;
    ask(home.url(), &["lease", "revoke", "1"]);
    put_leased(cell.url(), "b3", 3).await;
    assert_refused(add(home.url(), cell.url(), "b"), "would lose the key \"b3\"");
    ask(cell.url(), &["del", "b3"]);
    add(home.url(), cell.url(), "b").unwrap();
    assert_eq!(keys(&list(home.url()).await), ["b2"]);
}
