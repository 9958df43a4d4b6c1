//! The clients that list and watch, and compare everything that they get with the model.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::ensure;
use bytes::Bytes;
use futures_util::future::try_join_all;
use prost::Message;
use tailwater_api::etcdserverpb as pb;
use tailwater_api::mvccpb::{Event, KeyValue};
use tokio::task::JoinHandle;

use super::store::{Model, ROOT};
use super::{PATIENCE, RETRY_PAUSE};
use crate::connection::Access;
use crate::load::{connect, kv, prefix_end, watch};

pub(super) const CLIENTS: usize = 3;

/// What all clients share.
#[derive(Clone)]
pub(super) struct Readers {
    pub(super) endpoints: Vec<String>,
    /// Number of keys per page.
    pub(super) page: u32,
    /// Whether the clients run at the lowest priority, because they share one CPU with the writer.
    pub(super) yields: bool,
    pub(super) model: Arc<Model>,
}

/// How the clients did in one phase.
#[derive(Default)]
pub(super) struct Outcome {
    /// How long each client took. Those that gave up are left out.
    pub(super) times: Vec<Duration>,
    /// The size of all responses.
    pub(super) bytes: u64,
}

impl Readers {
    /// Has each client list all keys at the old revision.
    pub(super) fn list(&self) -> JoinHandle<anyhow::Result<Outcome>> {
        self.start(Self::list_as)
    }

    /// Has each client watch from the old revision, until it has the latest write.
    pub(super) fn watch(&self) -> JoinHandle<anyhow::Result<Outcome>> {
        self.start(Self::watch_as)
    }

    /// Runs the clients on a thread of their own, so that the writer doesn't wait while they check a response.
    fn start(
        &self,
        read: impl AsyncFn(&Self, usize, &AtomicU64) -> anyhow::Result<()> + Send + 'static,
    ) -> JoinHandle<anyhow::Result<Outcome>> {
        let readers = self.clone();
        tokio::task::spawn_blocking(move || {
            if readers.yields {
                rustix::process::nice(19)?;
            }
            let bytes = AtomicU64::new(0);
            let begin = Instant::now();
            let timed = async |client| match tokio::time::timeout(PATIENCE, read(&readers, client, &bytes)).await {
                Ok(ended) => ended.map(|()| Some(begin.elapsed())),
                Err(_) => Ok(None),
            };
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            let times = runtime.block_on(try_join_all((0..CLIENTS).map(&timed)))?;
            Ok(Outcome { times: times.into_iter().flatten().collect(), bytes: bytes.load(Ordering::Relaxed) })
        })
    }

    /// Asks the endpoints for pages in turn, as an API server does.
    async fn list_as(&self, client: usize, bytes: &AtomicU64) -> anyhow::Result<()> {
        let channels = Access::default().connect(&self.endpoints, self.endpoints.len()).await?;
        let mut key = Bytes::from(ROOT);
        let mut rest = &self.model.listed[..];
        for channel in channels.iter().cycle().skip(client) {
            let request = pb::RangeRequest {
                key: key.clone(),
                range_end: prefix_end(ROOT.as_bytes()),
                limit: self.page.into(),
                revision: self.model.revision,
                ..Default::default()
            };
            let page = match kv(channel).range(request).await {
                Err(status) if status.code() == tonic::Code::ResourceExhausted => {
                    tokio::time::sleep(RETRY_PAUSE).await;
                    continue;
                }
                answer => answer?.into_inner(),
            };
            bytes.fetch_add(page.encoded_len() as u64, Ordering::Relaxed);
            rest = check_page(&page, rest, self.page.try_into()?)?;
            let Some(last) = page.kvs.last().filter(|_| page.more) else { break };
            key = [&last.key[..], &[0]].concat().into();
        }
        Ok(())
    }

    async fn watch_as(&self, client: usize, bytes: &AtomicU64) -> anyhow::Result<()> {
        let channels = connect(&self.endpoints[client % self.endpoints.len()], 1).await?;
        let mut reached = self.model.revision;
        let create = pb::WatchCreateRequest {
            key: ROOT.into(),
            range_end: prefix_end(ROOT.as_bytes()),
            start_revision: reached + 1,
            prev_kv: true,
            ..Default::default()
        };
        let mut stream = watch(&channels[0], vec![create]).await?;
        while reached < self.model.newest() {
            let response: pb::WatchResponse = stream.message().await?;
            ensure!(!response.canceled, "a watch was cancelled: {}", response.cancel_reason);
            bytes.fetch_add(response.encoded_len() as u64, Ordering::Relaxed);
            for event in &response.events {
                // Each write changes one key, and the watch covers them all.
                reached += 1;
                check_event(&self.model, reached, event).await?;
            }
        }
        Ok(())
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of {CLIENTS} clients finished, after {:.1?}", self.times.len(), self.times)
    }
}

/// Checks a page against the keys that the list still lacks, and returns those that follow the page.
fn check_page<'a>(page: &pb::RangeResponse, rest: &'a [KeyValue], limit: usize) -> anyhow::Result<&'a [KeyValue]> {
    let (expected, after) = rest.split_at(limit.min(rest.len()));
    let left = rest.len();
    ensure!(page.kvs == expected, "the page of the last {left} keys differs from what was written");
    ensure!(usize::try_from(page.count) == Ok(left), "a page counts {} keys instead of {left}", page.count);
    ensure!(page.more != after.is_empty(), "the page of the last {left} keys is wrong about whether more follow");
    Ok(after)
}

async fn check_event(model: &Model, revision: i64, event: &Event) -> anyhow::Result<()> {
    loop {
        let is_equal = model.events.lock().get(&revision).map(|written| written == event);
        if let Some(is_equal) = is_equal {
            ensure!(is_equal, "the event that should have revision {revision} differs from what was written");
            return Ok(());
        }
        // The event has arrived before the response to its write.
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pair(key: &'static str, value: &'static str) -> KeyValue {
        KeyValue { key: key.into(), value: value.into(), ..Default::default() }
    }

    #[test]
    fn a_page_must_have_the_written_keys_and_count_the_rest() {
        let rest = [pair("a", "1"), pair("b", "1"), pair("c", "1")];
        let right = pb::RangeResponse { kvs: rest[..2].to_vec(), count: 3, more: true, ..Default::default() };
        assert_eq!(check_page(&right, &rest, 2).ok(), Some(&rest[2..]));
        for wrong in [
            pb::RangeResponse { kvs: vec![pair("a", "1"), pair("b", "2")], ..right.clone() },
            pb::RangeResponse { kvs: rest[..1].to_vec(), ..right.clone() },
            pb::RangeResponse { count: 2, ..right.clone() },
            pb::RangeResponse { more: false, ..right.clone() },
        ] {
            assert!(check_page(&wrong, &rest, 2).is_err(), "{wrong:?}");
        }
    }

    #[tokio::test]
    async fn an_event_must_have_the_written_previous_value() {
        let update = |previous| Event { kv: Some(pair("a", "2")), prev_kv: previous, ..Default::default() };
        let written = update(Some(pair("a", "1")));
        let model = Model { revision: 4, listed: Vec::new(), events: parking_lot::Mutex::default() };
        model.events.lock().insert(5, written.clone());
        assert!(check_event(&model, 5, &written).await.is_ok());
        for wrong in [update(None), update(Some(pair("a", "0")))] {
            assert!(check_event(&model, 5, &wrong).await.is_err(), "{wrong:?}");
        }
    }
}
