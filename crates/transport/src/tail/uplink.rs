//! The connection to one of several sources, maintained by a background task.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use tailwater_api::errors::NO_DESCRIPTION;
use tailwater_api::tail as wire;
use tailwater_api::tail::tail_client::TailClient;
use tailwater_model::{KeyRange, MemberId, Scope};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tonic::transport::Channel;

use super::codec::{ANSWER_BYTES_MAX, PROTOCOL_VERSION};
use super::description::ClusterReport;
use super::level::announcing_level;
use super::metrics;
use crate::endpoint::{Received, connect_counting};
use crate::{Backoff, ConnectError, LinkConfig};

/// A connection that lasts this long resets the backoff.
const STABLE: Duration = Duration::from_secs(5);

/// Minimum interval between warnings about unreachable sources.
const TELL_INTERVAL: Duration = Duration::from_secs(30);

/// Delay between rounds of searching for a better source.
const SEEK_PAUSE: Duration = Duration::from_millis(500);

/// A source that stopped responding is ranked below the others for this long. It may still report itself as healthy,
/// for example if the link to it drops only large packets.
const SILENCE_REMEMBERED: Duration = Duration::from_secs(30);

/// A source whose data is older than this isn't worth switching to. This limit must be shorter than the stall time
/// after which a reader looks for another source, or readers would keep switching between equally stale sources.
const FRESH_AGE_MAX: Duration = Duration::from_millis(1500);

/// How often a reader that uses a fallback checks whether a configured source is back.
const RETURN_PAUSE: Duration = Duration::from_secs(2);

/// The rating of a source that accepts connections, but may be a proxy or belong to another cluster.
const UNDESCRIBED: Worth = Worth::Last("it did not report its status");

/// When each URL was last dropped for being silent.
type Silences = Arc<Mutex<BTreeMap<String, Instant>>>;

/// An established connection.
#[derive(Clone)]
pub(super) struct Connected {
    /// The connection's sequence number.
    pub(super) number: u64,
    pub(super) url: String,
    pub(super) channel: Channel,
    pub(super) client: TailClient<Channel>,
    /// Whether this source was recently dropped for being silent.
    pub(super) was_silent: bool,
    /// Bytes received on the connection, across all calls.
    pub(super) received: Received,
    /// The cluster's format level as reported by the source at connection time; 0 if not reported.
    pub(super) format_level: u32,
}

/// A source that accepted a connection.
struct Found {
    channel: Channel,
    received: Received,
    format_level: u32,
}

/// Handle to the task that maintains the connection. Dropping it stops the task.
pub(super) struct Uplink {
    connected: watch::Sender<Option<Connected>>,
    /// Sequence number of the connection that should be replaced by a better one; 0 if none.
    unloved: watch::Sender<u64>,
    silences: Silences,
    configured: Vec<String>,
    fallbacks: Arc<Mutex<Vec<String>>>,
    task: AbortHandle,
}

impl Uplink {
    pub(super) fn start(runtime: &Handle, urls: Vec<String>, config: LinkConfig, wishes: Wishes) -> Self {
        let connected = watch::Sender::new(None);
        let unloved = watch::Sender::new(0);
        let fallbacks = Arc::<Mutex<_>>::default();
        let silences = Silences::default();
        let keeper = Keeper {
            urls: urls.clone(),
            configured: urls.len(),
            fallbacks: fallbacks.clone(),
            config,
            wishes,
            connected: connected.clone(),
            unloved: unloved.subscribe(),
            silences: silences.clone(),
            warned: Mutex::default(),
            at: 0,
            number: 0,
        };
        let task = runtime.spawn(keeper.run()).abort_handle();
        Self { connected, unloved, silences, configured: urls, fallbacks, task }
    }

    /// Whether there is a source to switch to: several are configured, or a fallback is in use.
    pub(super) fn has_others(&self) -> bool {
        self.configured.len() > 1 || self.uses_fallback()
    }

    pub(super) fn uses_fallback(&self) -> bool {
        self.connected.borrow().as_ref().is_some_and(|it| !self.configured.contains(&it.url))
    }

    /// Sets the sources to use while none of the configured ones answers.
    pub(super) fn set_fallbacks(&self, mut urls: Vec<String>) {
        urls.retain(|url| !self.configured.contains(url));
        *self.fallbacks.lock() = urls;
    }

    /// Waits for a connection. Cancel safe.
    pub(super) async fn connected(&self) -> Connected {
        let mut connected = self.connected.subscribe();
        match connected.wait_for(Option::is_some).await {
            Ok(connected) => connected.clone().expect("it was waited for"),
            // Can't happen, because `self` owns the sender.
            Err(_) => std::future::pending().await,
        }
    }

    /// Waits up to `timeout` for a connection.
    pub(super) async fn connected_within(&self, timeout: Duration) -> Option<Connected> {
        tokio::time::timeout(timeout, self.connected()).await.ok()
    }

    /// Returns the cluster's format level as reported by the current source at connection time, or 0 if unknown.
    pub(super) fn format_level(&self) -> u32 {
        self.connected.borrow().as_ref().map_or(0, |connected| connected.format_level)
    }

    /// Whether this is the current connection.
    pub(super) fn is_current(&self, connected: &Connected) -> bool {
        self.connected.borrow().as_ref().is_some_and(|current| current.number == connected.number)
    }

    /// Starts searching for a better source, or stops searching if `reason` is `None`. This connection stays in use
    /// until a better source replaces it.
    pub(super) fn seek(&self, connected: &Connected, reason: Option<&str>) {
        let wanted = reason.map_or(0, |_| connected.number);
        let is_new = self.unloved.send_if_modified(|unloved| std::mem::replace(unloved, wanted) != wanted);
        if is_new && let Some(reason) = reason {
            tracing::info!(source = connected.url, reason, "looking for a better source of the tail");
        }
    }

    /// Like [`Uplink::leave`], but also prefers the other sources for a while.
    pub(super) fn leave_silent(&self, left: &Connected) {
        self.silences.lock().insert(left.url.clone(), Instant::now());
        self.leave(left, "the source is not responding");
    }

    /// Switches to the next source, unless this connection is no longer the current one.
    pub(super) fn leave(&self, left: &Connected, reason: &str) {
        let is_left = self.connected.send_if_modified(|connected| {
            let is_current = connected.as_ref().is_some_and(|current| current.number == left.number);
            if is_current {
                *connected = None;
            }
            is_current
        });
        if is_left {
            ::metrics::counter!(metrics::SOURCES_LEFT).increment(1);
            tracing::info!(source = left.url, reason, "leaving the source of the tail");
        }
    }
}

impl Drop for Uplink {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Creates a client for a connection, with this protocol's limits.
pub(super) fn client(channel: Channel) -> TailClient<Channel> {
    TailClient::new(channel).max_decoding_message_size(ANSWER_BYTES_MAX)
}

/// The reader's identity and its requirements for a source.
#[derive(Clone)]
pub(super) struct Wishes {
    /// Used to detect loops. A source whose path to the cell goes through this node has nothing new to offer.
    pub(super) reader_id: MemberId,
    pub(super) cluster_id: u64,
    /// The ranges that a source must hold. Empty means all keys.
    pub(super) ranges: Vec<KeyRange>,
    /// A source whose data is older than this is only used as a last resort.
    pub(super) core_age_max: Duration,
    /// How long to wait for a source's description. A source that stays silent for longer is only used as a last
    /// resort.
    pub(super) answer_max: Duration,
}

/// A source's rating.
#[derive(Debug, PartialEq, Eq)]
enum Worth {
    Good,
    /// Up to date, but other sources are preferred.
    Spare(&'static str),
    /// Only usable as a last resort.
    Last(&'static str),
    Never(&'static str),
}

impl Wishes {
    /// Returns a source's rating and format level. A source is rated before it is used, because a transfer takes a long
    /// time and should not burden the leader, which is already busy.
    async fn judge(&self, mut client: TailClient<Channel>, received: &Received) -> (Worth, u32) {
        let request = wire::DescribeRequest {
            protocol_version: PROTOCOL_VERSION,
            cluster_id: self.cluster_id,
            settings_only: false,
        };
        match received.wait(self.answer_max, client.describe(announcing_level(request))).await {
            Some(Ok(answer)) => {
                let source = ClusterReport::from_wire(answer.into_inner());
                (self.worth(&source), source.node.format_level)
            }
            // The source itself replied that it has no description yet, so it will be rated by its heartbeats. The
            // status code alone isn't enough, because a proxy returns the same code for a dead source.
            Some(Err(status)) if status.message() == NO_DESCRIPTION => (Worth::Good, 0),
            // The source may still be able to serve the tail, but it must not replace a source that is working.
            _ => (UNDESCRIBED, 0),
        }
    }

    fn worth(&self, source: &ClusterReport) -> Worth {
        let ClusterReport { node, leader, .. } = source;
        if node.path.contains(&self.reader_id.0) {
            Worth::Never("it is downstream of this node")
        } else if !Scope::new(&node.ranges).covers_all(&self.ranges) {
            Worth::Never("it does not hold the required key ranges")
        } else if !node.ready || node.path.is_empty() || node.core_age > self.core_age_max.min(FRESH_AGE_MAX) {
            Worth::Last("it is not up to date")
        } else if leader.is_none() {
            Worth::Last("it has no leader")
        } else if *leader == Some(node.id) {
            Worth::Spare("it is the leader, which is already busy")
        } else {
            Worth::Good
        }
    }
}

/// Connects to the sources in turn. Skips last-resort sources until all others have been tried.
struct Keeper {
    /// The configured sources, followed by the fallbacks while one of those is in use.
    urls: Vec<String>,
    /// The number of configured sources.
    configured: usize,
    fallbacks: Arc<Mutex<Vec<String>>>,
    config: LinkConfig,
    wishes: Wishes,
    connected: watch::Sender<Option<Connected>>,
    unloved: watch::Receiver<u64>,
    silences: Silences,
    /// When a warning about an unreachable source was last logged.
    warned: Mutex<Option<Instant>>,
    /// Index of the next URL to try.
    at: usize,
    /// The number of the newest connection.
    number: u64,
}

impl Keeper {
    async fn run(mut self) {
        let mut backoff = Backoff::new(self.config.backoff.0, self.config.backoff.1);
        loop {
            let usable = self.search_all().await;
            let count = self.urls.len();
            // Rotate among the last-resort sources, in case one of them returns a description but can't serve the tail.
            if let Some((at, _, found)) =
                usable.into_iter().min_by_key(|(at, ..)| (at + count - self.at % count) % count)
            {
                self.at = (at + 1) % count;
                let since = Instant::now();
                self.hold(self.urls[at].clone(), found).await;
                if since.elapsed() >= STABLE {
                    backoff.reset();
                }
            }
            backoff.wait().await;
        }
    }

    /// Searches the configured sources and, if none of them answers, the fallbacks.
    async fn search_all(&mut self) -> Vec<(usize, Worth, Found)> {
        let count = self.configured;
        self.urls.truncate(count);
        let usable = self.search((0..count).map(|step| (self.at + step) % count)).await;
        if usable.iter().any(|(_, worth, _)| *worth != UNDESCRIBED) {
            return usable;
        }
        self.urls.extend(self.fallbacks.lock().iter().cloned());
        let mut members = self.search(count..self.urls.len()).await;
        members.retain(|(_, worth, _)| !matches!(worth, Worth::Last(_)));
        if members.is_empty() {
            self.urls.truncate(count);
            return usable;
        }
        tracing::warn!(
            upstream = self.urls[..count].join(","),
            "no upstream answers, so this node follows another member. Update --upstream before its next start, unless \
             those nodes will come back"
        );
        members
    }

    /// Waits until a configured source is up to date again.
    async fn await_configured(&self) -> (usize, Found) {
        loop {
            tokio::time::sleep(RETURN_PAUSE).await;
            if let Some(back) = self.best_of(0..self.configured).await {
                return back;
            }
        }
    }

    /// Tries the URLs at the given indexes, in order. Returns the first good source or, if there is none, all usable
    /// ones. A slow attempt continues in parallel with the next, so that one slow name lookup doesn't hold up the
    /// others.
    async fn search(&self, mut order: impl Iterator<Item = usize>) -> Vec<(usize, Worth, Found)> {
        let mut attempts = FuturesUnordered::new();
        let mut usable = Vec::new();
        loop {
            let next = order.next();
            attempts.extend(next.map(|at| async move { (at, self.try_source(&self.urls[at]).await) }));
            let (at, tried) = match tokio::time::timeout(self.config.connect_timeout, attempts.next()).await {
                Ok(Some(ended)) => ended,
                Err(_) if next.is_some() || usable.is_empty() => continue,
                Ok(None) | Err(_) => return usable,
            };
            let source = &self.urls[at];
            match tried {
                Ok((Worth::Good, found)) => return vec![(at, Worth::Good, found)],
                Ok((Worth::Never(reason), _)) => tracing::debug!(source, reason, "skipping a source of the tail"),
                Ok((worth @ (Worth::Spare(reason) | Worth::Last(reason)), found)) => {
                    tracing::debug!(source, reason, "trying other sources of the tail first");
                    usable.push((at, worth, found));
                }
                Err(error) => self.log_unreachable(source, &error),
            }
        }
    }

    fn log_unreachable(&self, source: &str, error: &ConnectError) {
        let mut warned = self.warned.lock();
        if warned.is_none_or(|warned| warned.elapsed() >= TELL_INTERVAL) {
            *warned = Some(Instant::now());
            tracing::warn!(source, %error, "can't reach a candidate source");
        } else {
            tracing::debug!(source, %error, "can't reach a candidate source");
        }
    }

    /// Connects to a source and rates it.
    async fn try_source(&self, url: &str) -> Result<(Worth, Found), ConnectError> {
        let (channel, received) = connect_counting(url, &self.config).await?;
        let (mut worth, format_level) = self.wishes.judge(client(channel.clone()), &received).await;
        if worth == Worth::Good && self.silent_at(url).is_some() {
            worth = Worth::Spare("it recently stopped responding");
        }
        Ok((worth, Found { channel, received, format_level }))
    }

    /// Returns when a source was dropped for being silent, if that happened recently.
    fn silent_at(&self, url: &str) -> Option<Instant> {
        self.silences.lock().get(url).copied().filter(|at| at.elapsed() < SILENCE_REMEMBERED)
    }

    /// Keeps a connection until the reader gives up on it. Searches for a better source on request.
    async fn hold(&mut self, mut url: String, found: Found) {
        self.give_out(&url, found);
        let mut left = self.connected.subscribe();
        // This task holds a sender, so the channel can't close.
        let mut is_left = std::pin::pin!(async move { drop(left.wait_for(Option::is_none).await) });
        loop {
            let number = self.number;
            let mut unloved = self.unloved.clone();
            let better = async {
                // An error means that the uplink was dropped, which also aborts this task.
                if unloved.wait_for(|unloved| *unloved == number).await.is_err() {
                    std::future::pending::<()>().await;
                }
                let better = self.better_than(&url).await;
                if better.is_none() {
                    tokio::time::sleep(SEEK_PAUSE).await;
                }
                better
            };
            let better = tokio::select! {
                () = &mut is_left => return,
                better = better => better,
                back = self.await_configured(), if self.urls.len() > self.configured => Some(back),
            };
            let Some((at, found)) = better else { continue };
            if at < self.configured {
                self.urls.truncate(self.configured);
            }
            url.clone_from(&self.urls[at]);
            self.at = (at + 1) % self.urls.len();
            ::metrics::counter!(metrics::SOURCES_LEFT).increment(1);
            tracing::info!(source = url, "switching to a better source of the tail");
            self.give_out(&url, found);
        }
    }

    fn give_out(&mut self, url: &str, found: Found) {
        self.number += 1;
        tracing::debug!(source = url, "connected to a source of the tail");
        let Found { channel, received, format_level } = found;
        let client = client(channel.clone());
        let was_silent = self.silent_at(url).is_some();
        let number = self.number;
        let url = url.to_owned();
        self.connected.send_replace(Some(Connected {
            number,
            url,
            channel,
            client,
            was_silent,
            received,
            format_level,
        }));
    }

    /// Returns an up-to-date source other than `url`.
    async fn better_than(&self, url: &str) -> Option<(usize, Found)> {
        let others: Vec<usize> = (0..self.urls.len()).filter(|at| self.urls[*at] != url).collect();
        self.best_of(others.into_iter()).await
    }

    /// Returns an up-to-date source: the first good one or, failing that, the one that went silent least recently.
    async fn best_of(&self, order: impl Iterator<Item = usize>) -> Option<(usize, Found)> {
        let usable = self.search(order).await.into_iter();
        let fresh = usable.filter(|(_, worth, _)| !matches!(worth, Worth::Last(_))).map(|(at, _, found)| (at, found));
        fresh.min_by_key(|(at, _)| self.silent_at(&self.urls[*at]))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proxy_tests::{DEAD_SERVER, Reply, serve};

    async fn judge(url: String, answer_max: Duration) -> (Worth, u32) {
        let channel = Channel::from_shared(url).expect("a URL").connect_lazy();
        let wishes = Wishes {
            reader_id: MemberId(1),
            cluster_id: 1,
            ranges: Vec::new(),
            core_age_max: Duration::MAX,
            answer_max,
        };
        wishes.judge(client(channel), &Received::default()).await
    }

    #[tokio::test]
    async fn a_hung_source_is_a_last_resort() {
        let hung = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
        let url = format!("http://{}", hung.local_addr().expect("it is bound"));
        assert!(matches!(judge(url, Duration::from_millis(50)).await, (Worth::Last(_), 0)));
    }

    /// A good source ends the search, so a reader would never get to the leader, which is only a spare.
    #[tokio::test]
    async fn a_dead_source_behind_a_proxy_is_a_last_resort() {
        for reply in DEAD_SERVER {
            let (worth, _) = judge(serve(reply).await, tailwater_testkit::PATIENCE).await;
            assert!(matches!(worth, Worth::Last(_)), "{reply:?}: {worth:?}");
        }
    }

    #[tokio::test]
    async fn a_source_without_a_description_is_good() {
        // Released nodes send this text.
        let url = serve(Reply::Grpc(tonic::Code::Unavailable, "this node does not know yet what it is")).await;
        assert_eq!(judge(url, tailwater_testkit::PATIENCE).await, (Worth::Good, 0));
    }
}
