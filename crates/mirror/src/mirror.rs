//! The state shared by the write plane and the leader's loops, and the code that starts and stops those loops.

use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tailwater_api::mirror::{State, Step, step::Change};
use tailwater_api::write::command::Command;
use tailwater_consensus::{Consensus, MirrorView};
use tailwater_eventlog::LocalSource;
use tailwater_model::{Position, Term};
use tailwater_plane::{Proposal, ProposeError};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::auth::{self, Confirmations};
use crate::job::Jobs;
use crate::report::Problems;
use crate::source::lag::{self, Lag};
use crate::source::session::Session;
use crate::standby::Fed;
use crate::{Dialer, job, metrics, source, standby};

/// How often a member checks whether it is the leader.
const LEADER_INTERVAL: Duration = Duration::from_millis(20);

/// A member's mirror settings.
#[derive(Clone)]
pub struct MirrorConfig {
    /// The source's client URLs. If empty, the URLs in the replicated state are used.
    pub source_urls: Vec<String>,
    /// Connects to the source and the standby.
    pub dialer: Arc<dyn Dialer>,
    /// The directory for temporary files during a copy. They take up as much space as the source's database.
    pub directory: PathBuf,
    /// How long a client's request may take, including any wait for the source.
    pub request_timeout: Duration,
    /// The cell's cluster ID.
    pub cluster_id: u64,
    /// This member's storage quota; 0 means none.
    pub quota_bytes: u64,
    /// Returns the Unix time in milliseconds.
    pub now_ms: fn() -> u64,
}

/// A member's write plane. In a cell that isn't a mirror, it passes every call to raft. Clones share their
/// state.
#[derive(Clone)]
pub struct Mirror {
    pub(crate) shared: Arc<Shared>,
}

/// See [`Mirror::keep_with`].
type Keep = Box<dyn Fn() -> BoxFuture<'static, Result<(), String>> + Send + Sync>;

/// See [`Mirror::fetch_metrics_with`].
type FetchMetrics = Box<dyn Fn(String) -> BoxFuture<'static, Option<String>> + Send + Sync>;

pub(crate) struct Shared {
    pub(crate) config: MirrorConfig,
    pub(crate) consensus: Consensus,
    pub(crate) views: watch::Receiver<MirrorView>,
    /// Reads this member's history. Set by [`Mirror::run`].
    history: OnceLock<LocalSource>,
    pub(crate) keep: OnceLock<Keep>,
    pub(crate) fetch_metrics: OnceLock<FetchMetrics>,
    /// The cluster ID and URL from the last connection to the source.
    pub(crate) reached: Mutex<Option<(u64, String)>>,
    /// The cluster ID of a different etcd that an operator has told this leader to copy.
    pub(crate) accepted: Mutex<Option<u64>>,
    /// The earliest time for the next full comparison with the source.
    pub(crate) next_comparison: Mutex<Instant>,
    /// When another move's fence was last seen in the source.
    pub(crate) saw_foreign_fence: Mutex<Option<Instant>>,
    /// The verified connection to the source, while this member is the leader and is following the source.
    pub(crate) session: watch::Sender<Option<Arc<Session>>>,
    pub(crate) auth: Confirmations,
    pub(crate) lag: Mutex<Lag>,
    /// The standby's progress, while this member is replicating to it.
    pub(crate) fed: watch::Sender<Option<Fed>>,
    pub(crate) problems: Mutex<Problems>,
    pub(crate) jobs: Jobs,
}

impl Mirror {
    /// Wraps a replica. No etcd is contacted until [`Mirror::run`] is called.
    #[must_use]
    pub fn new(consensus: Consensus, config: MirrorConfig) -> Self {
        let shared = Shared {
            config,
            views: consensus.mirror(),
            consensus,
            history: OnceLock::new(),
            keep: OnceLock::new(),
            fetch_metrics: OnceLock::new(),
            reached: Mutex::default(),
            accepted: Mutex::default(),
            next_comparison: Mutex::new(Instant::now()),
            saw_foreign_fence: Mutex::default(),
            session: watch::Sender::new(None),
            auth: Confirmations::default(),
            lag: Mutex::new(Lag::new()),
            fed: watch::Sender::new(None),
            problems: Mutex::default(),
            jobs: Jobs::default(),
        };
        Self { shared: Arc::new(shared) }
    }

    /// Sets the callback that saves the leader's data before a new copy of the source replaces it. The copy waits until
    /// `keep` succeeds, and `keep` may be called more than once for the same data. Call this once, before
    /// [`Mirror::run`].
    pub fn keep_with(&self, keep: impl Fn() -> BoxFuture<'static, Result<(), String>> + Send + Sync + 'static) {
        self.shared.keep.get_or_init(|| Box::new(keep));
    }

    /// Sets the callback that a plan uses to fetch the `/metrics` page from an etcd's client URL. Call this once,
    /// before [`Mirror::run`].
    pub fn fetch_metrics_with(
        &self,
        fetch: impl Fn(String) -> BoxFuture<'static, Option<String>> + Send + Sync + 'static,
    ) {
        self.shared.fetch_metrics.get_or_init(|| Box::new(fetch));
    }

    /// Does the leader's work whenever this member is the leader, and keeps the metrics current. Runs until dropped.
    /// `history` reads this member's own history.
    pub async fn run(self, history: LocalSource) {
        let shared = &*self.shared;
        shared.history.get_or_init(|| history);
        ::metrics::counter!(metrics::COPIES).increment(0);
        loop {
            shared.refresh_gauges();
            lag::publish(shared);
            if let Some(term) = shared.term_as_leader() {
                shared.jobs.forget();
                let deposed = async {
                    while shared.term_as_leader() == Some(term) {
                        shared.refresh_gauges();
                        lag::publish(shared);
                        sleep(LEADER_INTERVAL).await;
                    }
                };
                tokio::select! {
                    biased;
                    () = deposed => {}
                    never = Box::pin(lead(shared)) => match never {},
                }
                *shared.problems.lock() = Problems::default();
                *shared.accepted.lock() = None;
            }
            sleep(LEADER_INTERVAL).await;
        }
    }
}

async fn lead(shared: &Shared) -> Infallible {
    shared.settle().await;
    tokio::select! {
        biased;
        never = source::run(shared) => never,
        never = source::endpoints::run(shared) => never,
        never = auth::run(shared) => never,
        never = standby::run(shared) => never,
        never = job::run(shared) => never,
    }
}

impl Shared {
    pub(crate) fn view(&self) -> MirrorView {
        self.views.borrow().clone()
    }

    pub(crate) fn state(&self) -> Arc<State> {
        self.views.borrow().state.clone()
    }

    /// This member's newest revision.
    pub(crate) fn revision(&self) -> i64 {
        self.views.borrow().log.revision.0
    }

    pub(crate) fn unix_seconds(&self) -> u64 {
        (self.config.now_ms)() / 1000
    }

    /// Waits until the view satisfies `is_wanted`, and returns that view.
    pub(crate) async fn until(&self, is_wanted: impl FnMut(&MirrorView) -> bool) -> MirrorView {
        let mut views = self.views.clone();
        let view = views.wait_for(is_wanted).await.expect("the replica owns the sender, and we hold the replica");
        view.clone()
    }

    pub(crate) fn history(&self) -> &LocalSource {
        self.history.get().expect("only the leader's loops read the history")
    }

    /// Returns the term if this member considers itself the leader.
    pub(crate) fn term_as_leader(&self) -> Option<Term> {
        let status = self.consensus.status();
        (status.leader == self.consensus.member_id()).then_some(status.term)
    }

    /// Waits until this member has applied everything that is committed, however long that takes.
    pub(crate) async fn settle(&self) {
        // In a single-member cell, a barrier completes immediately, even while an entry is being applied. So also read
        // the lease table, because that read waits for the entry.
        while self.consensus.barrier().await.is_err() || self.consensus.lease_table().await.is_err() {
            sleep(LEADER_INTERVAL).await;
        }
    }

    /// Proposes a step based on `state`, and waits until it is applied.
    pub(crate) async fn step(&self, state: &State, change: Change) -> Result<Position, ProposeError> {
        let step = Step { epoch: state.epoch, attempt: state.attempt, change: Some(change) };
        Ok(self.consensus.execute(Proposal::internal(Command::Mirror(Box::new(step)))).await?.position)
    }
}

/// A guard that keeps a value published on a channel until the guard is dropped.
pub(crate) struct Published<'a, T>(&'a watch::Sender<Option<T>>);

impl<'a, T> Published<'a, T> {
    pub(crate) fn new(channel: &'a watch::Sender<Option<T>>, value: T) -> Self {
        channel.send_replace(Some(value));
        Self(channel)
    }
}

impl<T> Drop for Published<'_, T> {
    fn drop(&mut self) {
        self.0.send_replace(None);
    }
}
