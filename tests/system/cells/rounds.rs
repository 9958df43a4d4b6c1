//! Three cells behind two gateways, under load and faults, with and without moves of a range.
//!
//! In each round, clients read, list, put, swap and delete fresh keys, some with leases. Watchers follow single keys,
//! single cells and several cells, and resume when their streams end. Meanwhile, nodes are killed or paused, and links
//! are held or cut. After the round, [`check`] judges all that they saw. The rounds of a test share one cluster.
//! [`planted`] shows that the checks fail on a stale read, a lost event and other violations.
//!
//! * `CELLS_ROUNDS=n` sets the number of rounds. The default is 1, or 100 with `ACCEPTANCE=1`.
//! * `CELLS_MEMBERS=n` sets the size of each cell. The default is 1, or 3 with `ACCEPTANCE=1`.
//! * `SEED=n` repeats the faults and the clients' choices, but not the timing.
//!
//! A failing test keeps its temporary directory, with the nodes' logs and the record of the round.

mod check;
mod clients;
mod faults;
mod layout;
mod mover;
mod planted;
mod record;
mod round;
mod watchers;
mod world;

use tailwater_testkit::{number, scaled};

use world::World;

async fn run(has_moves: bool) -> anyhow::Result<()> {
    let Some(mut world) = World::start(has_moves).await? else { return Ok(()) };
    // A cluster takes seconds to start, so the checks are tested on the record of the first round.
    planted::assert_all_are_found(&world.round().await?, world.checker.as_ref());
    for _ in 1..number("CELLS_ROUNDS").unwrap_or(scaled(1, 100)) {
        world.round().await?;
    }
    world.finish();
    Ok(())
}

// All traffic between the nodes passes through these threads. On a busy machine, two would get too little time.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn calls_and_watches_are_exact_through_faults() -> anyhow::Result<()> {
    run(false).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn calls_and_watches_are_exact_through_faults_and_moves() -> anyhow::Result<()> {
    run(true).await
}
