//! Upgrades two cells and their gateway one node at a time, and repairs cells whose data is from before repairs. Nodes
//! that don't know moves are shut out after one.

use anyhow::Context as _;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use tailwater_api::tail::{self, fact::Fact, tail_client::TailClient};
use tailwater_testkit::{Node, command, free_url};
use tailwater_tests::cells::steer;
use tailwater_tests::cluster::connect;
use tailwater_tests::{program, wait_until_serving};

use super::fixture::{Fixture, assert_contents, peer_url};
use super::*;
use crate::gateway::support::client::Client;

const MOVE: [&str; 5] = ["move", "--prefix", "m", "--to", "b"];
/// Part of the error that a source sends to a node of an earlier release.
const SHUT_OUT: &str = "this cluster has moved keys between cells";

async fn start_cell() -> anyhow::Result<Cluster> {
    let mut cell = Cluster::new(Setup::new(Kind::Tailwater, 1)).await?;
    cell.links().admit_strangers();
    cell.restart(0).await?;
    Ok(cell)
}

/// Starts a home with the key "m", and the cell "b".
async fn two_cells() -> anyhow::Result<(Cluster, Cluster)> {
    let (home, cell) = tokio::try_join!(start_cell(), start_cell())?;
    steer(home.url(0), &["init"])?;
    steer(home.url(0), &["add", "b", "--cell", cell.url(0), "--prefix", "z"])?;
    Client::new(home.url(0)).put("m", 1).await?;
    Ok((home, cell))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn released_cells_are_upgraded_under_load() -> anyhow::Result<()> {
    let Some(released) = last_release() else { return Ok(()) };
    let mut home = Cluster::new(Setup::new(Kind::Tailwater, 1)).await?;
    let mut cell = Cluster::new(Setup::new(Kind::Tailwater, 3)).await?;
    let gateway = home.add_fanout(Fanout::following([0]).with(&["--roles=gateway"])).await?;
    for (cluster, nodes) in [(&mut home, 2), (&mut cell, 3)] {
        cluster.links().admit_strangers();
        for slot in 0..nodes {
            cluster.set_program(slot, Some(released.clone()));
            cluster.launch(slot)?;
        }
        for slot in 0..nodes {
            cluster.wait_until_serving(slot).await?;
        }
    }
    let url = home.url(gateway).to_owned();
    steer(home.url(0), &["init"])?;
    steer(home.url(0), &["add", "b", "--cell", cell.url(0), "--range", "!", ""])?;
    let load = Load::start(vec![url.clone(), cell.url(0).to_owned()], &url);
    replace(&mut home, 0, None, &load).await?;
    for slot in 0..3 {
        replace(&mut cell, slot, None, &load).await?;
    }
    // The home goes back, and is upgraded again.
    replace(&mut home, 0, Some(&released), &load).await?;
    replace(&mut home, 0, None, &load).await?;
    replace(&mut home, gateway, None, &load).await?;
    load.finish(&cell, PATIENCE).await?;
    home.finish();
    cell.finish();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cells_from_before_repairs_replace_their_home() -> anyhow::Result<()> {
    let fixture = Fixture::unpack("0.1.1", "cells-of-level-4");
    let [mut home, cell @ ..] = fixture.start(["a", "b1", "b2", "b3"], &[]).await;
    let url = free_url();
    let mut serve = command(program(Kind::Tailwater)?);
    serve.args(["serve", "--roles=gateway", "--upstream", &peer_url("a")]);
    serve.args(["--listen-client-urls", &url, "--advertise-client-urls", &url]);
    let mut gateway = Node::started(serve, fixture.path("gateway.log"))?;
    wait_until_serving(&mut gateway, &url, "a").await?;
    assert_contents(&url, "", &fixture.facts["contents"]).await;
    // The level rises only when a new command is used.
    assert_eq!([level(&home.url).await?, level(&cell[0].url).await?], [4, 4]);

    home.process.kill();
    std::fs::remove_dir_all(fixture.path("a"))?;
    home.restart().await;
    until("the home detaches", async || steer(&url, &["show"]).is_ok_and(|shown| shown.contains("detached"))).await;
    steer(&url, &["replace", "home", "--cell", &home.url, "--accept-loss"])?;
    steer(&url, &["upgrade"])?;
    for member in &cell {
        wait_for_level(&member.url, 8).await;
    }
    Ok(())
}

/// The leaders can't notice a node that is cut off or paused, so it may still be running when a move begins. This test
/// makes the calls of such a node itself.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_move_shuts_out_callers_that_announce_no_level() -> anyhow::Result<()> {
    let (mut home, cell) = two_cells().await?;
    let relay = home.start_fanout(Fanout::following([0]).as_relay()).await?;
    let transfer = tail::TransferRequest { protocol_version: 1, ..Default::default() };
    let mut readers = Vec::new();
    let mut secret = Vec::new();
    for slot in [0, relay] {
        let mut source = TailClient::new(connect(&home.peer_url(slot))?);
        let described = source.describe(tail::DescribeRequest { protocol_version: 1, ..Default::default() }).await?;
        secret = described.into_inner().cells.context("no table")?.secret.into();
        let cursor = source.transfer(transfer.clone()).await?.into_inner().message().await?.context("no begin")?.at;
        let follow = tail::FollowRequest { protocol_version: 1, cursor, ..Default::default() };
        let mut stream = source.follow(follow.clone()).await?.into_inner();
        stream.message().await?;
        readers.push((source, follow, stream));
    }
    let router = Client::new(home.url(0)).with_header("tailwater-cell", &format!("{}/0", BASE64.encode(secret)));
    router.get("a").await?;

    steer(home.url(0), &MOVE)?;
    let refusal = router.get("a").await.expect_err("the header has no mark");
    assert!(refusal.message().contains("this endpoint's release doesn't support"), "{refusal}");
    for (mut source, follow, mut stream) in readers {
        let mut refusals = vec![tokio::time::timeout(PATIENCE, end_without_moves(&mut stream)).await?];
        for resume_at in [None, follow.cursor] {
            let mut rows = source.transfer(tail::TransferRequest { resume_at, ..transfer.clone() }).await?.into_inner();
            refusals.push(rows.message().await.expect_err("no transfer begins"));
        }
        refusals.push(source.follow(follow).await?.into_inner().message().await.expect_err("not even a heartbeat"));
        for refusal in refusals {
            assert!(refusal.message().contains(SHUT_OUT), "{refusal}");
        }
    }
    home.finish();
    cell.finish();
    Ok(())
}

/// Reads a tail until it fails, and checks that none of its tables has a move.
async fn end_without_moves(stream: &mut tonic::Streaming<tail::FollowResponse>) -> tonic::Status {
    loop {
        let frames = match stream.message().await {
            Ok(message) => message.expect("the stream ends with an error").frames,
            Err(status) => return status,
        };
        for fact in frames.into_iter().flat_map(|frame| frame.facts) {
            assert!(!matches!(fact.fact, Some(Fact::Cells(table)) if table.step > 0));
        }
    }
}
