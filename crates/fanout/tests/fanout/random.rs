//! Tests random mixes of writes, compactions and watchers against a record of everything that was written.

use std::sync::Arc;

use tailwater_fanout::{Fanout, FanoutConfig};
use tailwater_testkit::number;

use crate::support::World;
use crate::support::worlds::{Reader, run_all};

/// Number of random worlds per test. Set `SEED` to run a single seed, or `SEEDS` to change the number.
const SEEDS: u64 = 160;

fn attach(_seed: u64, world: &Arc<World>, config: FanoutConfig) -> Reader {
    Reader { fanout: Fanout::start(config, world.clone()), disturb: Box::new(|_| {}), scoped: false }
}

#[test]
fn watchers_of_even_seeds_get_what_etcd_guarantees() {
    match number("SEED") {
        Some(seed) => run_all(std::iter::once(seed), attach),
        None => run_all((0..number("SEEDS").unwrap_or(SEEDS)).map(|seed| 2 * seed), attach),
    }
}

#[test]
fn watchers_of_odd_seeds_get_what_etcd_guarantees() {
    if number("SEED").is_none() {
        run_all((0..number("SEEDS").unwrap_or(SEEDS)).map(|seed| 2 * seed + 1), attach);
    }
}
