//! Measures what closing a revision adds to a read and to a watch. All calls go through the home, to other cells, one at
//! a time. A put takes one batch, so its latency is the yardstick.

use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use tailwater_api::etcdserverpb as pb;

use super::PREFIXES;
use crate::load::{Kv, connect, histogram, kv, micros, value, watch};
use crate::server::Running;
use crate::stalled::millis;
use crate::tier::figures::{Figures, verdict};

const CALLS: u64 = 1000;
/// Lets the cells finish one call's work before the next.
const PAUSE: Duration = Duration::from_millis(2);
const PUT: &str = "one put";
const READ: &str = "read of a cell that is ahead";
const LAGGING_READ: &str = "read of a cell that lags";
const WATCH: &str = "put to event, watch over one cell";
const MERGED_WATCH: &str = "put to event, watch over two cells";
const P50: &str = "p50 ms";
const P99: &str = "p99 ms";

pub(super) async fn measure(cells: &[Running], name: &'static str, figures: &mut Figures) -> anyhow::Result<()> {
    let channel = connect(&cells[0].endpoint, 1).await?.remove(0);
    let mut kv = kv(&channel);
    let mut add = |scenario, latency: Histogram<u64>| {
        figures.add(name, scenario, P50, millis(latency.value_at_quantile(0.5)));
        figures.add(name, scenario, P99, millis(latency.value_at_quantile(0.99)));
    };
    let mut puts = histogram();
    for (scenario, slot) in [(READ, 1), (LAGGING_READ, 2)] {
        let mut reads = histogram();
        for _ in 0..CALLS {
            let begun = Instant::now();
            put(&mut kv).await?;
            puts.record(micros(begun))?;
            tokio::time::sleep(PAUSE).await;
            let begun = Instant::now();
            kv.range(pb::RangeRequest { key: format!("{}k", PREFIXES[slot]).into(), ..Default::default() }).await?;
            reads.record(micros(begun))?;
        }
        add(scenario, reads);
    }
    add(PUT, puts);
    // The second cell is idle, so it must close each revision. That is the worst case.
    for (scenario, ranges) in [(WATCH, 1), (MERGED_WATCH, 2)] {
        let (key, range_end) = (PREFIXES[1].into(), format!("{}l", PREFIXES[ranges]).into());
        let mut stream = watch(&channel, vec![pb::WatchCreateRequest { key, range_end, ..Default::default() }]).await?;
        let mut delays = histogram();
        for _ in 0..CALLS {
            tokio::time::sleep(PAUSE).await;
            let begun = Instant::now();
            let event = async { stream.message::<pb::WatchResponse>().await.map(|_| micros(begun)) };
            delays.record(tokio::try_join!(put(&mut kv), event)?.1)?;
        }
        add(scenario, delays);
    }
    Ok(())
}

async fn put(kv: &mut Kv) -> anyhow::Result<()> {
    kv.put(pb::PutRequest { key: format!("{}k", PREFIXES[1]).into(), value: value(256, 0), ..Default::default() })
        .await?;
    Ok(())
}

#[expect(clippy::print_stdout, reason = "the result of the command")]
pub(super) fn print(figures: &Figures, name: &'static str) {
    figures.print(&[P50, P99]);
    let [put, one, two] = [PUT, WATCH, MERGED_WATCH].map(|scenario| figures.get(name, scenario, P50).median());
    println!(
        "\n{}: a second cell adds {:.2} ms to a watch; one batch takes {put:.2} ms",
        verdict(two - one <= put),
        two - one
    );
}
