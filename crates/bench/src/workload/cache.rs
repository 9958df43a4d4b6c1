//! Models how a Kubernetes API server's watch cache serves consistent reads.
//!
//! A read gets the store's revision from a single-key Range request, and waits until the cache's watch has reached that
//! revision. If the last write was to another resource, only a progress notification can end the wait.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::Context;
use bytes::Bytes;
use tailwater_api::etcdserverpb as pb;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::connection::Connection;
use crate::load::{Kv, kv};
use crate::messages::Messages;
use crate::validate::Validator;

/// Minimum time between two progress requests: `progressRequestPeriod` in k8s.io/apiserver.
const REQUEST_PERIOD: Duration = Duration::from_millis(100);
/// A read fails after waiting this long: `blockTimeout` in k8s.io/apiserver.
const WAIT_MAX: Duration = Duration::from_secs(3);

/// The state of one resource's cache, kept up to date by its [`Feed`].
pub(super) struct Cache {
    /// The resource's prefix without the trailing slash, such as `/registry/pods`.
    resource: Bytes,
    /// The revision up to which the watch has delivered all events.
    reached: watch::Sender<i64>,
    /// The highest revision requested by any read. If it is above `reached`, at least one read is waiting.
    wanted: watch::Sender<i64>,
    /// Number of reads that had to wait.
    pub(super) waits: AtomicU64,
    /// Number of progress requests sent.
    pub(super) requests: AtomicU64,
    /// Number of progress notifications received.
    pub(super) notifications: AtomicU64,
}

/// A cache's watch, which runs on a dedicated stream.
pub(super) struct Feed {
    pub(super) cache: Arc<Cache>,
    stream: Messages,
    wanted: watch::Receiver<i64>,
    next_request: Instant,
}

impl Cache {
    /// Returns the revision up to which the watch has delivered all events.
    pub(super) fn revision(&self) -> i64 {
        *self.reached.borrow()
    }

    /// Performs one consistent read, and returns once the cache is fresh enough to serve it.
    ///
    /// # Errors
    /// Fails if the Range request fails, or if the watch doesn't reach the returned revision in time.
    pub(super) async fn read(&self, kv: &mut Kv, validator: Option<&Validator>) -> anyhow::Result<()> {
        let revision = current_revision(kv, &self.resource, validator).await?;
        if *self.reached.borrow() >= revision {
            return Ok(());
        }
        self.waits.fetch_add(1, Ordering::Relaxed);
        self.wanted.send_modify(|wanted| *wanted = revision.max(*wanted));
        let mut reached = self.reached.subscribe();
        tokio::time::timeout(WAIT_MAX, reached.wait_for(|reached| *reached >= revision))
            .await
            .with_context(|| format!("a watch didn't reach revision {revision} within {WAIT_MAX:?}"))??;
        Ok(())
    }
}

impl Feed {
    /// Watches a resource, starting from the store's current revision.
    pub(super) async fn open(channel: &Connection, resource: &str, prev_kv: bool) -> anyhow::Result<Self> {
        let (key, range_end) = range_of(resource);
        let resource = Bytes::from(resource.to_owned());
        let revision = current_revision(&mut kv(channel), &resource, None).await?;
        let create = pb::WatchCreateRequest {
            key,
            range_end,
            start_revision: revision + 1,
            prev_kv,
            progress_notify: true,
            ..Default::default()
        };
        let stream = crate::load::watch(channel, vec![create]).await?;
        let cache = Arc::new(Cache {
            resource,
            reached: watch::Sender::new(revision),
            wanted: watch::Sender::new(revision),
            waits: AtomicU64::new(0),
            requests: AtomicU64::new(0),
            notifications: AtomicU64::new(0),
        });
        Ok(Self { wanted: cache.wanted.subscribe(), cache, stream, next_request: Instant::now() })
    }

    /// Waits for the next response, applies it to the cache and returns it. While waiting, sends progress requests on
    /// behalf of pending reads.
    ///
    /// # Errors
    /// Fails if the watch is cancelled or its stream ends.
    pub(super) async fn next(&mut self) -> anyhow::Result<pb::WatchResponse> {
        loop {
            let reached = *self.cache.reached.borrow();
            let request_is_due = async {
                self.wanted.wait_for(|wanted| *wanted > reached).await.expect("the cache holds the sender");
                // Skip the timer if the request is already due, because the timer would round up to the next
                // millisecond.
                if Instant::now() < self.next_request {
                    tokio::time::sleep_until(self.next_request).await;
                }
            };
            tokio::select! {
                biased;
                response = self.stream.message() => return self.advance(response?),
                () = request_is_due => self.request_progress()?,
            }
        }
    }

    fn advance(&self, response: pb::WatchResponse) -> anyhow::Result<pb::WatchResponse> {
        anyhow::ensure!(!response.canceled, "a watch was cancelled: {}", response.cancel_reason);
        // In a response with events, the header's revision may be ahead of events that haven't been sent yet.
        let revision = if let Some(event) = response.events.last() {
            event.kv.as_ref().context("an event has no key")?.mod_revision
        } else {
            self.cache.notifications.fetch_add(1, Ordering::Relaxed);
            response.header.as_ref().context("a response has no header")?.revision
        };
        self.cache.reached.send_modify(|reached| *reached = revision.max(*reached));
        Ok(response)
    }

    fn request_progress(&mut self) -> anyhow::Result<()> {
        self.next_request = Instant::now() + REQUEST_PERIOD;
        self.cache.requests.fetch_add(1, Ordering::Relaxed);
        let request = pb::watch_request::RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
        self.stream.send(&pb::WatchRequest { request_union: Some(request) })
    }
}

/// Returns the key range of a resource's objects.
pub(super) fn range_of(resource: &str) -> (Bytes, Bytes) {
    (format!("{resource}/").into(), format!("{resource}0").into())
}

/// Gets the store's revision with the same linearizable Range request that an API server sends.
async fn current_revision(kv: &mut Kv, resource: &Bytes, validator: Option<&Validator>) -> anyhow::Result<i64> {
    let begun = validator.map(|validator| (validator, validator.begin_read(resource)));
    let answer = kv.range(pb::RangeRequest { key: resource.clone(), limit: 1, ..Default::default() }).await?;
    if let Some((validator, begin)) = begun {
        validator.end_read(begin, resource, answer.get_ref());
    }
    Ok(answer.into_inner().header.context("a response has no header")?.revision)
}
