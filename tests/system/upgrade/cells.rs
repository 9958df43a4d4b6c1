//! Upgrades two cells and their gateway one node at a time, and repairs cells whose data is from before repairs.

use tailwater_testkit::{Node, command, free_url};
use tailwater_tests::cells::steer;
use tailwater_tests::{program, wait_until_serving};

use super::fixture::{Fixture, assert_contents, peer_url};
use super::*;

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
