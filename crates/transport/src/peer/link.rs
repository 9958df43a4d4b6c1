//! The link to one peer. It keeps one session open per lane and reconnects after a failure.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use metrics::{Counter, Gauge, Histogram, counter, gauge, histogram};
use parking_lot::Mutex;
use tailwater_api::origin::accepted;
use tailwater_api::peer::peer_client::PeerClient;
use tailwater_model::MemberId;
use tokio::task::AbortHandle;
use tokio::time::Instant;
use tonic::Status;

use super::announced::announcing_timeout;
use super::lane::{Lane, LaneKind};
use super::{Inner, hex, log_history};
use crate::backoff::Backoff;
use crate::endpoint::{ConnectError, connect_for_session};
use crate::hello::RefusalReason;
use crate::metrics as names;
use crate::workers::LinkTasks;

/// How long to wait for a peer to accept a hello.
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
/// Retry interval for a peer whose log history has diverged from the local member's.
const DIVERGED_PAUSE: Duration = Duration::from_secs(1);

/// A link to one peer. Dropping it ends its sessions.
#[derive(Debug)]
pub(super) struct Link {
    shared: Arc<LinkShared>,
    tasks: Vec<AbortHandle>,
}

/// State shared by a link's tasks.
pub(super) struct LinkShared {
    inner: Arc<Inner>,
    to: MemberId,
    urls: Vec<String>,
    urgent: Arc<Lane>,
    append: Arc<Lane>,
    /// Number of open sessions.
    sessions: AtomicUsize,
    /// When the link last came up. At least one session has been open ever since.
    up_since: Mutex<Option<Instant>>,
    /// The last refusal that was logged.
    refused: Mutex<Option<RefusalReason>>,
    /// Whether the peer has already been logged as unreachable.
    is_down_told: AtomicBool,
    /// Whether the peer has ever been reached.
    was_reached: AtomicBool,
    counts: Counts,
}

impl std::fmt::Debug for LinkShared {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LinkShared").field("to", &self.to).field("urls", &self.urls).finish_non_exhaustive()
    }
}

struct Counts {
    sent_bytes: Counter,
    failures: Counter,
    disconnected: Counter,
    active: Gauge,
    known: Gauge,
    round_trip: Histogram,
    queue_bytes: [Gauge; 2],
}

impl Counts {
    fn new(local: MemberId, to: MemberId) -> Self {
        let local = hex(local);
        let to = hex(to);
        // The receiving side updates these counters. Register them here so that they are exported from the start.
        for name in [names::RECEIVED_BYTES, names::RECEIVED_FAILURES] {
            counter!(name, "From" => to.clone()).increment(0);
        }
        let queue = |lane: LaneKind| gauge!(names::PEER_QUEUE_BYTES, "To" => to.clone(), "lane" => lane.name());
        Self {
            sent_bytes: counter!(names::SENT_BYTES, "To" => to.clone()),
            failures: counter!(names::SENT_FAILURES, "To" => to.clone()),
            disconnected: counter!(names::DISCONNECTED_PEERS, "Local" => local.clone(), "Remote" => to.clone()),
            active: gauge!(names::ACTIVE_PEERS, "Local" => local.clone(), "Remote" => to.clone()),
            known: gauge!(names::KNOWN_PEERS, "Local" => local, "Remote" => to.clone()),
            round_trip: histogram!(names::ROUND_TRIP_SECONDS, "To" => to.clone()),
            queue_bytes: [queue(LaneKind::Urgent), queue(LaneKind::Append)],
        }
    }
}

/// Why a session ended.
#[derive(Debug, thiserror::Error)]
enum Broken {
    #[error(transparent)]
    Connect(#[from] ConnectError),
    #[error("{}", .0.message())]
    Status(#[from] Status),
    #[error("the peer closed the stream")]
    Ended,
    #[error("the peer's raft log has diverged from this member's")]
    Diverged,
    #[error("timed out waiting for an acknowledgement")]
    Silent,
}

impl Link {
    pub(super) fn start(inner: Arc<Inner>, to: MemberId, urls: Vec<String>) -> Self {
        let config = &inner.config;
        let shared = Arc::new(LinkShared {
            to,
            urls,
            urgent: Arc::new(Lane::new(config.urgent_bytes_max)),
            append: Arc::new(Lane::new(config.append_bytes_max)),
            sessions: AtomicUsize::new(0),
            up_since: Mutex::default(),
            refused: Mutex::new(None),
            is_down_told: AtomicBool::new(false),
            was_reached: AtomicBool::new(false),
            counts: Counts::new(config.member_id, to),
            inner: inner.clone(),
        });
        shared.counts.known.set(1.0);
        shared.counts.active.set(0.0);
        let tasks = [LaneKind::Urgent, LaneKind::Append].map(|kind| {
            let running = run(shared.clone(), kind);
            inner.handle.spawn(running).abort_handle()
        });
        Self { shared, tasks: tasks.into() }
    }

    /// Returns the peer's URLs from the member list.
    pub(super) fn urls(&self) -> &Vec<String> {
        &self.shared.urls
    }

    /// Queues a message. If the lane is full, drops the message and notifies raft, so that raft stops pipelining.
    pub(super) fn send(&self, message: bytes::Bytes) {
        let kind = LaneKind::of(&message);
        if message.len() > self.shared.inner.config.message_bytes_max {
            tracing::error!(
                to = hex(self.shared.to),
                bytes = message.len(),
                "dropping a raft message that exceeds the size limit for peer messages"
            );
            self.shared.counts.failures.increment(1);
            return;
        }
        if !self.shared.lane(kind).push(message) {
            self.shared.counts.failures.increment(1);
            self.shared.inner.report_unreachable(self.shared.to);
        }
        self.shared.show_queue(kind);
    }

    pub(super) fn is_active(&self) -> bool {
        self.shared.sessions.load(Ordering::Relaxed) > 0
    }

    /// Returns how long the link has continuously had at least one connection, or `None` if it is down.
    pub(super) fn active_for(&self) -> Option<Duration> {
        let since = *self.shared.up_since.lock();
        since.filter(|_| self.is_active()).map(|since| since.elapsed())
    }

    #[cfg(test)]
    pub(super) fn sessions(&self) -> usize {
        self.shared.sessions.load(Ordering::Relaxed)
    }

    #[cfg(test)]
    pub(super) fn held_bytes(&self) -> usize {
        self.shared.urgent.held_bytes() + self.shared.append.held_bytes()
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        for handle in &self.tasks {
            handle.abort();
        }
        self.shared.urgent.reset();
        self.shared.append.reset();
        self.shared.counts.known.set(0.0);
        self.shared.counts.active.set(0.0);
        for gauge in &self.shared.counts.queue_bytes {
            gauge.set(0.0);
        }
    }
}

impl LinkShared {
    fn lane(&self, kind: LaneKind) -> &Arc<Lane> {
        match kind {
            LaneKind::Urgent => &self.urgent,
            LaneKind::Append => &self.append,
        }
    }

    fn show_queue(&self, kind: LaneKind) {
        let gauge = &self.counts.queue_bytes[usize::from(kind == LaneKind::Append)];
        gauge.set(self.lane(kind).held_bytes() as f64);
    }

    /// Returns the URL for an attempt, rotating through all known URLs.
    fn url(&self, attempt: usize) -> Option<String> {
        let mut urls = self.inner.greeter.directory().peer_urls(self.to);
        let at = attempt % urls.len().max(1);
        (at < urls.len()).then(|| urls.swap_remove(at))
    }

    /// Logs the same message as etcd on the first connection. Startup scripts such as Bitnami's wait for this message.
    fn report_reached(&self) {
        if !self.was_reached.swap(true, Ordering::Relaxed) {
            tracing::info!(
                { "local-member-id" = hex(self.inner.config.member_id), "remote-peer-id" = hex(self.to) },
                "established TCP streaming connection with remote peer"
            );
        }
    }

    /// Logs why the link is down. Doesn't repeat the message until the link has been up again or the reason changes.
    fn report(&self, kind: LaneKind, url: &str, broken: &Broken, was_up: bool) {
        let refusal = match broken {
            Broken::Status(status) if status.code() == tonic::Code::AlreadyExists => {
                self.inner.twin.send_replace(Some(status.message().to_owned()));
                return;
            }
            Broken::Status(status) => RefusalReason::of(status),
            _ => None,
        };
        let Some(refusal) = refusal else {
            if was_up {
                tracing::warn!(to = hex(self.to), url, lane = kind.name(), %broken, "lost the connection to a peer");
            } else if !self.is_down_told.swap(true, Ordering::Relaxed) {
                tracing::warn!(to = hex(self.to), url, %broken, "a peer can't be reached");
                let link = self.inner.config.link.clone();
                let url = url.to_owned();
                tokio::spawn(async move {
                    if let Some(error) = link.refusal_by(&url).await {
                        tracing::warn!(url, error, "a peer rejected this member's certificate");
                    }
                });
            } else {
                tracing::debug!(to = hex(self.to), url, lane = kind.name(), %broken, "a peer can't be reached");
            }
            return;
        };
        let is_new = self.refused.lock().replace(refusal) != Some(refusal);
        if is_new {
            // Startup scripts look for this field, which etcd also logs.
            let error = matches!(refusal, RefusalReason::ClusterId(_)).then_some("cluster ID mismatch");
            tracing::error!(to = hex(self.to), url, reason = %refusal, error, "a peer rejected this member's connection");
        }
        if refusal == RefusalReason::Removed
            && let Some(sink) = self.inner.sink()
        {
            sink.report_removed();
        }
    }
}

/// Maintains one lane's session for the lifetime of the link. Reuses a URL that worked, and otherwise tries the next
/// one.
///
/// Sessions are opened even if there is nothing to send. That way, members compare their log histories before any of
/// them starts an election, and a new leader already has connections even if the certificates have since expired.
async fn run(link: Arc<LinkShared>, kind: LaneKind) {
    let lane = link.lane(kind).clone();
    let (first, longest) = link.inner.config.link.backoff;
    let mut backoff = Backoff::new(first, longest);
    let mut attempt = 0_usize;
    loop {
        if let Some(url) = link.url(attempt) {
            let mut is_up = None;
            let broken = match session(&link, kind, &url, &mut is_up).await {
                Ok(never) => match never {},
                Err(broken) => broken,
            };
            let was_up = is_up.take().is_some();
            if was_up {
                backoff.reset()
            } else {
                attempt = attempt.wrapping_add(1)
            }
            if matches!(broken, Broken::Diverged) {
                lane.reset();
                tokio::time::sleep(DIVERGED_PAUSE).await;
                continue;
            }
            if matches!(broken, Broken::Connect(_)) {
                link.inner.report_if_disconnected(link.to);
            }
            link.report(kind, &url, &broken, was_up);
        }
        lane.reset();
        link.show_queue(kind);
        link.counts.failures.increment(1);
        link.inner.report_unreachable(link.to);
        backoff.wait().await;
    }
}

/// A guard that counts a session as up until it is dropped.
struct Up<'a>(&'a LinkShared);

impl<'a> Up<'a> {
    fn new(link: &'a LinkShared) -> Self {
        let mut up_since = link.up_since.lock();
        if link.sessions.fetch_add(1, Ordering::Relaxed) == 0 {
            *up_since = Some(Instant::now());
        }
        link.counts.active.set(1.0);
        drop(up_since);
        Self(link)
    }
}

impl Drop for Up<'_> {
    fn drop(&mut self) {
        if self.0.sessions.fetch_sub(1, Ordering::Relaxed) == 1 {
            self.0.counts.active.set(0.0);
            self.0.counts.disconnected.increment(1);
        }
    }
}

enum Never {}

/// Runs one connection, from the hello until it fails.
async fn session<'a>(
    link: &'a LinkShared,
    kind: LaneKind,
    url: &str,
    is_up: &mut Option<Up<'a>>,
) -> Result<Never, Broken> {
    let config = &link.inner.config;
    let lane = link.lane(kind);
    let tasks = if kind == LaneKind::Append { link.inner.append_tasks.clone() } else { LinkTasks::default() };
    // The guard closes the connection no matter how the session ends.
    let (channel, _cut) = connect_for_session(url, &config.link, tasks).await?;
    let compared = tokio::time::timeout(HELLO_TIMEOUT, log_history::ask(&link.inner, channel.clone(), link.to)).await;
    if !compared.map_err(|_| Broken::Silent)?? {
        return Err(Broken::Diverged);
    }
    let connection = channel.clone();
    let outgoing = lane.begin(link.inner.greeter.hello(link.to), config.batch_bytes_max);
    let outgoing = announcing_timeout(outgoing, link.inner.election_timeout.get().copied());
    let mut client = PeerClient::new(channel).max_encoding_message_size(usize::MAX);
    let answer = tokio::time::timeout(config.ack_timeout.min(HELLO_TIMEOUT), client.exchange(outgoing)).await;
    let mut acks = accepted(answer.map_err(|_| Broken::Silent)??)?;
    tracing::info!(to = hex(link.to), url, lane = kind.name(), "established the link to a peer");
    link.report_reached();
    *is_up = Some(Up::new(link));
    // Don't share the urgent lane's connection, so that other requests can't delay heartbeats.
    let _shared = (kind == LaneKind::Append).then(|| link.inner.greeter.directory().share(link.to, connection));
    *link.refused.lock() = None;
    link.is_down_told.store(false, Ordering::Relaxed);
    lane.open();
    let mut counted = 0;
    loop {
        // Wake at the earliest possible timeout and check again, because a new batch may have been sent meanwhile.
        let overdue = lane.silent_since().unwrap_or_else(Instant::now) + config.ack_timeout;
        let ack = tokio::select! {
            ack = acks.message() => ack?.ok_or(Broken::Ended)?,
            () = tokio::time::sleep_until(overdue) => match lane.silent_since() {
                Some(since) if since + config.ack_timeout <= Instant::now() => return Err(Broken::Silent),
                _ => continue,
            },
        };
        if let Some(round_trip) = lane.acknowledge(ack.received_bytes, Instant::now())
            && kind == LaneKind::Urgent
        {
            link.counts.round_trip.record(round_trip);
        }
        link.counts.sent_bytes.increment(ack.received_bytes.saturating_sub(counted));
        counted = counted.max(ack.received_bytes);
        link.show_queue(kind);
    }
}
