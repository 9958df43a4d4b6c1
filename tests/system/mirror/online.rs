//! `tailwater snapshot restore` from a running etcd, or from its directory.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use tailwater_client::Client;
use tailwater_testkit::{async_command, own_peer_flags};
use tailwater_tests::cluster::{Gate, Link, printed};
use tailwater_tests::{Kind, Options, Server, program};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::Command;

use crate::mirror::obstacles::enable_auth;
use crate::mirror::support::*;

fn restore(from: &str, data: &Path) -> Command {
    let mut command = async_command(program(Kind::Tailwater).unwrap());
    command.args(["snapshot", "restore", "--from", from, "--data-dir"]).arg(data).kill_on_drop(true);
    command
}

async fn serve(data: &Path) -> Server {
    let prepare = |place: &Path, _: &str| Ok(std::fs::rename(data, place)?);
    Server::start_on(Kind::Tailwater, &Options::default(), prepare).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_copy_has_the_writes_after_its_snapshot_even_if_they_are_compacted() {
    let Some(_turn) = turn("an online copy").await else { return };
    let etcd = start_etcd(1, QUICK).await;
    let (direct, home) = (client(etcd.urls()), tempfile::tempdir().unwrap());
    let first = write_every_kind(&direct, "before").await;
    let data = home.path().join("data");
    let endpoints = format!("http://127.0.0.1:{},{}", tailwater_testkit::free_port(), etcd.url(0));
    let mut command = restore(&endpoints, &data);
    command.args(own_peer_flags().split(' '));
    let mut child = command.arg("--until-quiet=4s").stderr(Stdio::piped()).spawn().unwrap();
    let mut log = BufReader::new(child.stderr.take().unwrap()).lines();
    while !log.next_line().await.unwrap().expect("it catches up").contains("stop the writers now") {}
    let last = write_every_kind(&direct, "meanwhile").await;
    let written = history(&direct, first, last).await;
    compact(&direct, last).await;
    assert!(child.wait().await.unwrap().success());
    let server = serve(&data).await;
    assert_equal(&client([server.url()]), &direct).await;
    assert!(history(&client([server.url()]), first, last).await == written);
    etcd.finish();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_that_turns_up_after_the_quiet_time_begins_it_again() {
    let Some(_turn) = turn("a late write").await else { return };
    let etcd = start_etcd(1, QUICK).await;
    let (direct, home) = (client(etcd.urls()), tempfile::tempdir().unwrap());
    let (gate, data) = (Gate::start(etcd.url(0)).await.unwrap(), home.path().join("data"));
    put(&direct, "early", "").await;
    let mut command = restore(gate.url(), &data);
    command.args(own_peer_flags().split(' '));
    let mut child = command.arg("--until-quiet=2s").stderr(Stdio::piped()).spawn().unwrap();
    let mut log = BufReader::new(child.stderr.take().unwrap()).lines();
    while !log.next_line().await.unwrap().expect("it catches up").contains("stop the writers now") {}
    gate.set(Link::Held);
    put(&direct, "held", "").await;
    tokio::time::sleep(Duration::from_millis(2200)).await;
    gate.set(Link::Open);
    tokio::time::sleep(Duration::from_millis(300)).await;
    put(&direct, "late", "").await;
    assert!(child.wait().await.unwrap().success());
    let server = serve(&data).await;
    assert_equal(&client([server.url()]), &direct).await;
    etcd.finish();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_etcd_with_auth_is_copied_with_its_users() {
    let Some(_turn) = turn("an online copy with auth").await else { return };
    let etcd = start_etcd(1, QUICK).await;
    let home = tempfile::tempdir().unwrap();
    let data = home.path().join("data");
    write_every_kind(&client(etcd.urls()), "before").await;
    enable_auth(&client(etcd.urls())).await;
    let run = async |arguments: &[&str]| printed(&restore(etcd.url(0), &data).args(arguments).output().await.unwrap());
    assert!(refusal(run(&[]).await).contains("--user=root"));
    let two = "--initial-cluster=default=http://localhost:2380,other=http://localhost:2381";
    assert!(refusal(run(&["--user=root:secret", two]).await).contains("a single-member cluster"));
    let flags = format!("--user=root:secret {}", own_peer_flags());
    run(&Vec::from_iter(flags.split(' '))).await.unwrap();
    let server = serve(&data).await;
    let as_root = |url: &str| Client::builder([url]).user("root", "secret").build().unwrap();
    assert_equal(&as_root(server.url()), &as_root(etcd.url(0))).await;
    etcd.finish();
}

/// etcd acknowledges a write before its database has it.
#[tokio::test(flavor = "multi_thread")]
async fn the_directory_of_a_killed_etcd_is_refused_until_its_database_has_all_writes() {
    let Some(_turn) = turn("a killed etcd").await else { return };
    let mut etcd = start_etcd(1, &["--backend-batch-interval=1h"]).await;
    let (home, directory) = (tempfile::tempdir().unwrap(), etcd.data(0).to_owned());
    put(&client(etcd.urls()), "only in the log", "").await;
    etcd.kill(0).unwrap();
    let run = async |source: &Path, name: &str, flags: &[&str]| {
        let mut command = async_command(program(Kind::Tailwater).unwrap());
        command.args(["snapshot", "restore"]).arg(source).arg("--data-dir").arg(home.path().join(name));
        printed(&command.args(own_peer_flags().split(' ')).args(flags).output().await.unwrap())
    };
    for (source, flags) in [(&directory, &[][..]), (&directory.join("member/snap/db"), &["--skip-hash-check"])] {
        let refused = refusal(run(source, "data", flags).await);
        assert!(refused.contains("only in etcd's log: 1.") && refused.contains("--accept-loss"), "{refused}");
        assert!(!home.path().join("data").exists());
    }
    run(&directory, "lossy", &["--accept-loss"]).await.unwrap();

    etcd.heal().await.unwrap();
    etcd.stop(0).await.unwrap();
    run(&directory, "data", &[]).await.unwrap();
    let server = serve(&home.path().join("data")).await;
    assert_eq!(client([server.url()]).range(everything()).await.unwrap().count, 1);
    etcd.finish();
}
