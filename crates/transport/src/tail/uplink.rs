//! The connection to one of several sources, maintained by a background task.

mod keeper;
mod rating;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use tailwater_api::tail::tail_client::TailClient;
use tailwater_model::MemberId;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::AbortHandle;

use super::codec::ANSWER_BYTES_MAX;
use super::description::ClusterReport;
use super::metrics;
use super::ranking::{Departure, Ranking, Rating, Routes, UpstreamPolicy};
use crate::endpoint::{Channel, Received};
use keeper::Keeper;
pub(super) use rating::{FRESH_AGE_MAX, Wishes};

/// The sources of a reader, and how to rank them.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Sources {
    pub(super) urls: Vec<String>,
    policy: UpstreamPolicy,
    reports: BTreeMap<String, ClusterReport>,
}

impl Sources {
    /// `reports` holds the sources' recent descriptions, by URL. If there are any, the other URLs are tried last.
    #[must_use]
    pub fn new(urls: Vec<String>, policy: UpstreamPolicy, reports: BTreeMap<String, ClusterReport>) -> Self {
        Self { urls, policy, reports }
    }

    fn ranking(self, wishes: &Wishes) -> Ranking {
        let rate = |url| self.reports.get(url).map_or(Rating::UNREACHABLE, |it| wishes.rate(it, it.readers.len()));
        let mut ranking = Ranking::new(self.urls.clone(), self.policy, Instant::now());
        for (at, url) in self.urls.iter().enumerate().filter(|_| !self.reports.is_empty()) {
            ranking.on_rating(at, rate(url), Instant::now());
        }
        ranking
    }
}

/// An established connection.
#[derive(Clone)]
pub(super) struct Connected {
    pub(super) url: String,
    /// The source's name; empty if not reported.
    pub(super) name: String,
    pub(super) channel: Channel,
    pub(super) client: TailClient<Channel>,
    /// Whether the source before this one was still working. The reader returns to it if this one doesn't serve.
    pub(super) is_move: bool,
    /// Whether this source was recently dropped for being silent.
    pub(super) was_silent: bool,
    /// Bytes received on the connection, across all calls.
    pub(super) received: Received,
    /// The cluster's format level as reported by the source at connection time; 0 if not reported.
    pub(super) format_level: u32,
    /// This channel also identifies the connection.
    progress: watch::Sender<Progress>,
}

/// What the reader has reported about one connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Progress {
    /// Whether the source has shown that it can continue at the reader's cursor.
    is_served: bool,
    standing: Standing,
    leader: Option<MemberId>,
    departure: Option<Departure>,
}

/// How well the reader is doing at its source.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Standing {
    /// The reader copies the state or catches up. It stays, because only this source may keep the log for it.
    #[default]
    Behind,
    /// The reader may move to a better source.
    CaughtUp,
    /// The reader needs another source for this reason, but stays until there is a fresh one.
    Stale(&'static str),
}

impl Connected {
    pub(super) fn is_served(&self) -> bool {
        self.progress.borrow().is_served
    }

    pub(super) fn note_served(&self) {
        self.progress.send_if_modified(|progress| !std::mem::replace(&mut progress.is_served, true));
    }

    pub(super) fn note_leader(&self, leader: MemberId) {
        self.progress.send_if_modified(|progress| progress.leader.replace(leader) != Some(leader));
    }

    pub(super) fn note_standing(&self, standing: Standing) {
        let mut before = standing;
        self.progress.send_if_modified(|progress| {
            before = std::mem::replace(&mut progress.standing, standing);
            before != standing
        });
        if let Standing::Stale(reason) = standing
            && !matches!(before, Standing::Stale(_))
        {
            tracing::info!(source = self.url, reason, "looking for a better source of the tail");
        }
    }

    fn is(&self, other: &Self) -> bool {
        self.progress.same_channel(&other.progress)
    }
}

/// Handle to the task that maintains the connection. Dropping it stops the task.
pub(super) struct Uplink {
    connected: watch::Sender<Option<Connected>>,
    configured: Vec<String>,
    fallbacks: watch::Sender<Vec<String>>,
    routes: watch::Sender<Routes>,
    task: AbortHandle,
}

impl Uplink {
    pub(super) fn start(runtime: &Handle, sources: Sources, wishes: Wishes) -> Self {
        let configured = sources.urls.clone();
        let connected = watch::Sender::new(None);
        let fallbacks = watch::Sender::new(Vec::new());
        let routes = watch::Sender::default();
        let keeper = Keeper {
            ranking: sources.ranking(&wishes),
            wishes,
            connected: connected.clone(),
            fallbacks: fallbacks.subscribe(),
            routes: routes.subscribe(),
            warned: None,
        };
        let task = runtime.spawn(keeper.run()).abort_handle();
        Self { connected, configured, fallbacks, routes, task }
    }

    /// Whether there is a source to switch to: several are configured, or a fallback is in use or needed.
    pub(super) fn has_others(&self) -> bool {
        self.configured.len() > 1 || self.uses_fallback() || self.routes.borrow().broken.is_some()
    }

    pub(super) fn set_routes(&self, routes: Routes) {
        self.routes.send_if_modified(|known| std::mem::replace(known, routes) != *known);
    }

    pub(super) fn uses_fallback(&self) -> bool {
        self.connected.borrow().as_ref().is_some_and(|it| !self.configured.contains(&it.url))
    }

    /// Sets the sources to use while none of the configured ones answers.
    pub(super) fn set_fallbacks(&self, urls: Vec<String>) {
        self.fallbacks.send_replace(urls);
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
        self.connected.borrow().as_ref().is_some_and(|current| current.is(connected))
    }

    /// Switches to another source, unless this connection is no longer the current one.
    pub(super) fn leave(&self, left: &Connected, departure: Departure, reason: &str) {
        let has_ended = matches!(departure, Departure::Ended | Departure::Crashed);
        let departure = if has_ended && !left.is_served() { Departure::Failed } else { departure };
        if self.connected.send_if_modified(|connected| connected.take_if(|current| current.is(left)).is_some()) {
            left.progress.send_modify(|progress| progress.departure = Some(departure));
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
