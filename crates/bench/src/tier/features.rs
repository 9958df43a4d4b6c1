//! Compares the CPU time of a call with etcd's, for each feature and interface.
//!
//! `rows` has the calls, `store` the servers and keys that they run on, `stopwatch` the measurement, and `table` the
//! output.

mod rows;
mod stopwatch;
mod store;
mod table;

use std::time::Duration;

use anyhow::{Context as _, ensure};
use clap::Args;
use futures_util::future::try_join_all;

use self::rows::Group;
use self::store::{Shape, Size, Store};
use self::table::Table;
use super::Common;

/// Time limit for each row. Reaching it means that something is wrong.
const ROW_MAX: Duration = Duration::from_secs(600);

/// The experiment's arguments.
#[derive(Args, Clone, Debug)]
pub(crate) struct Arguments {
    #[command(flatten)]
    common: Common,
    /// Run only the rows whose names begin with one of these. The rows "command/" need etcdctl and etcdutl in the same
    /// directory as --etcd.
    #[arg(long, value_delimiter = ',')]
    rows: Vec<String>,
    /// Numbers of keys in the store. Each is the n in the names of rows.
    #[arg(long, value_delimiter = ',', default_value = "200,20000", value_parser = clap::value_parser!(u32).range(1..))]
    sizes: Vec<u32>,
    /// Number of rounds, each with fresh servers.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
}

/// Runs the rows and prints their tables. Fails if a call failed or a count differs, but not for a missed goal.
pub(crate) async fn run(arguments: Arguments) -> anyhow::Result<()> {
    let Arguments { common, rows: wanted, sizes, rounds } = arguments;
    let mut groups = Vec::new();
    for keys in sizes {
        groups.extend(rows::select(Size(keys.into()), &wanted)?);
    }
    common.begin()?;
    let idle_shares = try_join_all(Shape::ALL.map(|shape| store::idle_share(&common, shape))).await?;
    let mut table = Table::default();
    for round in 1..=rounds {
        for group in &groups {
            eprintln!("round {round} of {rounds}: {}/, n = {}", group.name, group.size.0);
            for (shape, idle_share) in Shape::ALL.into_iter().zip(&idle_shares) {
                let store = Box::pin(Store::start(&common, shape, group.login, group.size, *idle_share)).await;
                let store = store.with_context(|| format!("preparing {} for {}/", shape.name(), group.name))?;
                measure(group, &store, &mut table).await;
                store.cluster.stop().await?;
            }
        }
    }
    table.print();
    let faults = table.faults();
    ensure!(faults.is_empty(), "some rows failed:\n{}", faults.join("\n"));
    Ok(())
}

async fn measure(group: &Group, store: &Store, table: &mut Table) {
    for row in &group.rows {
        let cost = tokio::time::timeout(ROW_MAX, (row.run)(store)).await.context("the row timed out").flatten();
        table.add(&row.name, group.size, store.shape, cost);
    }
}
