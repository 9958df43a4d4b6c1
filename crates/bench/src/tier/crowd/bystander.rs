//! A client that was connected before the crowd. It puts keys at a fixed rate, and watches them.

use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tailwater_api::etcdserverpb as pb;

use super::store;
use crate::connection::Connection;
use crate::load::{histogram, micros, open_watch};
use crate::messages::Messages;
use crate::stalled::millis;

const PREFIX: &str = "/watch/";
const PERIOD: Duration = Duration::from_millis(10);

pub(super) struct Bystander {
    connection: Connection,
    events: Messages,
}

impl Bystander {
    pub(super) async fn start(connection: &Connection) -> anyhow::Result<Self> {
        store::put(connection, PREFIX.to_owned()).await?;
        Ok(Self { connection: connection.clone(), events: open_watch(connection, 0).await? })
    }

    /// Returns the p99 of puts and of their events in ms, from when each put was due.
    pub(super) async fn measure_during(
        mut self,
        work: impl Future<Output = anyhow::Result<()>>,
    ) -> anyhow::Result<[f64; 2]> {
        let begun = Instant::now();
        let due = |number: u32| begun + PERIOD * number;
        let put = async |number| store::put(&self.connection, format!("{PREFIX}{number}")).await.map(|_| due(number));
        let mut work = std::pin::pin!(work);
        let mut is_working = true;
        let mut in_flight = FuturesUnordered::new();
        let mut sent = 0;
        let [mut puts, mut events] = [histogram(), histogram()];
        while is_working || puts.len().min(events.len()) < u64::from(sent) {
            tokio::select! {
                done = &mut work, if is_working => is_working = done.map(|()| false)?,
                () = tokio::time::sleep_until(due(sent).into()), if is_working => {
                    in_flight.push(put(sent));
                    sent += 1;
                }
                Some(due) = in_flight.next() => puts.record(micros(due?))?,
                response = self.events.message::<pb::WatchResponse>() => {
                    for kv in response?.events.into_iter().filter_map(|event| event.kv) {
                        events.record(micros(due(str::from_utf8(&kv.key[PREFIX.len()..])?.parse()?)))?;
                    }
                }
            }
        }
        Ok([puts, events].map(|times| millis(times.value_at_quantile(0.99))))
    }
}
