//! Upgrades two cells and their gateway one node at a time, and then uses the commands that their release lacked. Nodes
//! of a release without moves prevent a move, and are shut out after one.

use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use tailwater_api::tail::{self, fact::Fact, tail_client::TailClient};
use tailwater_tests::cells::steer;
use tailwater_tests::cluster::connect;

use super::*;
use crate::gateway::support::client::{Client, create, key};

const BEFORE_MOVES: &str = "339571e";
const MOVE: [&str; 5] = ["move", "--prefix", "m", "--to", "b"];
/// Part of the error that a source sends to a node of an earlier release.
const SHUT_OUT: &str = "this cluster has moved keys between cells";

/// Starts a cell of one member, which runs `program` or else this release.
async fn cell_running(program: Option<&PathBuf>) -> anyhow::Result<Cluster> {
    let mut cell = Cluster::new(Setup::new(Kind::Tailwater, 1)).await?;
    cell.links().admit_strangers();
    cell.set_program(0, program.cloned());
    cell.restart(0).await?;
    Ok(cell)
}

/// Starts a home with the key "m", and the cell "b", which runs `program` or else this release.
async fn two_cells(program: Option<&PathBuf>) -> anyhow::Result<(Cluster, Cluster)> {
    let (home, cell) = tokio::try_join!(cell_running(None), cell_running(program))?;
    steer(home.url(0), &["init"])?;
    steer(home.url(0), &["add", "b", "--cell", cell.url(0), "--prefix", "z"])?;
    Client::new(home.url(0)).put("m", 1).await?;
    Ok((home, cell))
}

/// Starts a fanout or gateway that runs `program`, without waiting for it. Returns its slot.
async fn launch(cell: &mut Cluster, node: Fanout, program: &Path) -> anyhow::Result<usize> {
    let slot = cell.add_fanout(node).await?;
    cell.set_program(slot, Some(program.to_owned()));
    cell.launch(slot)?;
    Ok(slot)
}

fn gateway() -> Fanout {
    Fanout::following([0]).with(&["--roles=gateway"])
}

#[track_caller]
fn assert_refused(endpoint: &str, words: &[&str], cause: &str) {
    let refusal = steer(endpoint, words).expect_err(cause).to_string();
    assert!(refusal.contains(cause), "{refusal}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn released_cells_are_upgraded_under_load_and_repaired() -> anyhow::Result<()> {
    let Some(released) = released("685be28") else { return Ok(()) };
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
    let refusal = steer(home.url(0), &["upgrade"]).expect_err("the cell is older").to_string();
    assert!(refusal.contains("the cell b runs an earlier release"), "{refusal}");
    for slot in 0..3 {
        replace(&mut cell, slot, None, &load).await?;
    }
    // Until a new command is used, every node can go back.
    replace(&mut home, 0, Some(&released), &load).await?;
    replace(&mut home, 0, None, &load).await?;
    replace(&mut home, gateway, None, &load).await?;
    assert_eq!([level(&home, 0).await?, level(&cell, 0).await?], [4, 4]);
    load.finish(&cell, PATIENCE).await?;

    home.kill(0)?;
    std::fs::remove_dir_all(home.data(0))?;
    home.restart(0).await?;
    until("the home detaches", async || steer(&url, &["show"]).is_ok_and(|shown| shown.contains("detached"))).await;
    steer(&url, &["replace", "home", "--cell", home.url(0), "--accept-loss"])?;
    steer(&url, &["upgrade"])?;
    wait_for_level(&cell, 8).await;
    home.finish();
    cell.finish();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_move_is_refused_for_a_released_member() -> anyhow::Result<()> {
    let Some(released) = released(BEFORE_MOVES) else { return Ok(()) };
    let (home, cell) = two_cells(Some(&released)).await?;
    assert_refused(home.url(0), &MOVE, &format!("the member m0 at {} runs 0.2.0", cell.url(0)));
    assert!(level(&home, 0).await? < 10);
    home.finish();
    cell.finish();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_move_is_refused_for_a_released_gateway_or_fanout() -> anyhow::Result<()> {
    let Some(released) = released(BEFORE_MOVES) else { return Ok(()) };
    let (home, mut cell) = two_cells(None).await?;
    let gateway = launch(&mut cell, gateway(), &released).await?;
    cell.wait_until_serving(gateway).await?;
    assert_refused(home.url(0), &MOVE, "a gateway or other node at 127.0.0.1 runs an earlier release");
    assert_refused(cell.url(gateway), &MOVE, &format!("the gateway f1 at {} runs 0.2.0", cell.url(gateway)));

    let relay = cell.start_fanout(Fanout::following([0]).as_relay()).await?;
    let fanout = launch(&mut cell, Fanout::following([relay]), &released).await?;
    cell.wait_until_serving(fanout).await?;
    assert_refused(home.url(0), &MOVE, &format!("the fanout f3 at {} runs 0.2.0", cell.url(fanout)));
    assert!(level(&home, 0).await?.max(level(&cell, 0).await?) < 10);
    if tailwater_testkit::acceptance() {
        cell.kill(gateway)?;
        cell.kill(fanout)?;
        until("the leaders forget the stopped nodes", async || steer(home.url(0), &MOVE).is_ok()).await;
    }
    home.finish();
    cell.finish();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn released_nodes_serve_nothing_after_a_move() -> anyhow::Result<()> {
    let Some(released) = released(BEFORE_MOVES) else { return Ok(()) };
    let (mut home, mut cell) = two_cells(None).await?;
    steer(home.url(0), &MOVE)?;
    let relay = cell.start_fanout(Fanout::following([0]).as_relay()).await?;
    let of_member = launch(&mut cell, Fanout::following([0]), &released).await?;
    let of_relay = launch(&mut cell, Fanout::following([relay]), &released).await?;
    let gateway = launch(&mut home, gateway(), &released).await?;
    for (cluster, slot) in [(&cell, of_member), (&cell, of_relay), (&home, gateway)] {
        until("the node logs why it is refused", async || cluster.log(slot).contains(SHUT_OUT)).await;
        assert!(fetch_text(cluster.url(slot), "/readyz", PATIENCE, &LinkConfig::default()).await.is_err());
        let client = Client::new(cluster.url(slot));
        let (read, written) = tokio::join!(client.get("m"), client.put("m", 2));
        assert!(read.is_err() && written.is_err(), "{read:?}, {written:?}");
        if let Ok(mut stream) = client.open("Watch/Watch", &create(key("m"))).await {
            stream.next::<tailwater_api::etcdserverpb::WatchResponse>().await.expect_err("no watch is created");
        }
    }

    let older = cell_running(Some(&released)).await?;
    let add = ["add", "c", "--cell", older.url(0), "--prefix", "c"];
    assert_refused(home.url(0), &add, "the cell c runs an earlier release");
    cell.kill_all()?;
    let replace = ["replace", "b", "--cell", older.url(0), "--accept-loss"];
    assert_refused(home.url(0), &replace, "the cell b runs an earlier release");
    for cluster in [home, cell, older] {
        cluster.finish();
    }
    Ok(())
}

/// The leaders can't notice a node that is cut off or paused, so it may still be running when a move begins. This test
/// makes the calls of such a node itself.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_move_shuts_out_callers_that_announce_no_level() -> anyhow::Result<()> {
    let (mut home, cell) = two_cells(None).await?;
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
