//! Mistakes and accidents that must not lose or hide data.

use std::process::Command;

use tailwater_api::etcdserverpb::{self as pb, lease_client::LeaseClient};
use tailwater_testkit::until;
use tailwater_tests::cells::steer;
use tailwater_tests::cluster::{Cluster, Fanout, Setup, connect};
use tailwater_tests::{Kind, Node, Server, program};

use crate::cells::snapshots::restored;
use crate::cells::support::{add, keys, list, put, server, try_put};

/// Runs a client command, and returns its output.
fn ask(url: &str, words: &[&str]) -> String {
    let output = Command::new(program(Kind::Tailwater).unwrap()).args(words).args(["--endpoints", url]).output();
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
    assert_refused(add(home, other, "c"), "there is a cell c with other members");
    put(home, "b0").await;
    assert_refused(add(home, other, "b"), "the home has the key \"b0\"");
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
    let home = restored(Kind::Tailwater, &tailwater, &file, &["--prefix=b", "--except"]).await;
    let cell = restored(Kind::Tailwater, &tailwater, &file, &["--prefix=b"]).await;
    ask(home.url(), &["lease", "revoke", "1"]);
    put_leased(cell.url(), "b3", 3).await;
    assert_refused(add(home.url(), cell.url(), "b"), "would lose the key \"b3\"");
    ask(cell.url(), &["del", "b3"]);
    add(home.url(), cell.url(), "b").unwrap();
    assert_eq!(keys(&list(home.url()).await), ["b2"]);
}

#[tokio::test]
async fn a_cluster_becomes_a_cell_only_after_its_archive_is_switched_off() {
    let (mut node, home) = (Node::new().unwrap(), server().await);
    let (folder, url) = (node.root().join("archive"), node.endpoint().to_owned());
    let archive = vec![("TAILWATER_ARCHIVE".to_owned(), format!("file://{}", folder.display()))];
    node.start(archive.clone()).await.unwrap();
    until("the archive begins", async || folder.join("life-1").exists()).await;
    assert_refused(add(home.url(), &url, "b"), "without --archive");
    // A new leader hasn't heard from the writer yet.
    node.kill().unwrap();
    node.start(archive).await.unwrap();
    assert_refused(steer(&url, &["init"]), "without --archive");
    node.kill().unwrap();
    node.start(Vec::new()).await.unwrap();
    steer(&url, &["init"]).unwrap();
}

// The links between members are tasks, and must run while a command blocks this thread.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gateways_and_cells_do_not_follow_a_home_that_was_restored_alone() {
    let (mut home, cell) = (Cluster::start(Setup::new(Kind::Tailwater, 1)).await.unwrap(), server().await);
    home.links().admit_strangers();
    add(home.url(0), cell.url(), "b").unwrap();
    let gateway = home.start_fanout(Fanout::following([0]).with(&["--roles=gateway"])).await.unwrap();
    let file = home.data(0).with_extension("snapshot");
    ask(home.url(0), &["snapshot", "save", file.to_str().unwrap()]);
    put_leased(home.url(0), "b", 7).await;
    home.kill(0).unwrap();
    std::fs::remove_dir_all(home.data(0)).unwrap();
    home.restore(0, &file).unwrap();
    home.restart(0).await.unwrap();
    until("status shows it", async || ask(home.url(gateway), &["status"]).contains("has lost the table")).await;
    assert_refused(add(home.url(0), cell.url(), "b"), "a table that the home has lost");
    until("the cell refuses the word", async || cell.log().contains("has another table")).await;
    for url in [home.url(gateway), cell.url()] {
        assert_eq!(ask(url, &["get", "b"]), "b\nv\n");
    }
    home.finish();
}
