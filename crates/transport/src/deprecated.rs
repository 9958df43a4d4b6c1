//! Deprecated items kept for compatibility: the old names of renamed items, and the setters that give a [`TailService`]
//! its [`OwnNode`] piece by piece.
#![expect(deprecated, reason = "these call each other")]

use std::any::Any;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tailwater_api::tail as wire;
use tailwater_consensus::plane::route_health::RouteVerdict;
use tailwater_consensus::{Authenticated, Shown};
use tailwater_eventlog::{EventLog, StoreHash};
use tailwater_model::{FreshnessReport, Position, Revision, Source};
use tonic::Status;

use crate::{
    Answering, ClusterReport, CoreWord, DescriptionTeller, HashFailed, LinkConfig, LoginChecker, Maintainer, Neighbors,
    OwnNode, RejectedNode, SnapshotMessages, TailService, TailServiceConfig, fetch_authenticated,
};

/// Creates an independent source for each reader.
pub type SourceFactory = Box<dyn Fn() -> Arc<dyn Source> + Send + Sync>;

/// Returns this node's current view of the cell's status.
pub type CoreWordTeller = Box<dyn Fn() -> CoreWord + Send + Sync>;

/// Asks another node for the client-facing hash of the data up to a revision. Revision 0 means the latest.
pub type HashForwarder =
    Box<dyn Fn(Revision) -> Pin<Box<dyn Future<Output = Result<StoreHash, HashFailed>> + Send>> + Send + Sync>;

/// Starts a snapshot, either from this node's log or from another node.
pub type SnapshotOpener =
    Box<dyn Fn() -> Pin<Box<dyn Future<Output = Result<SnapshotMessages, Status>> + Send>> + Send + Sync>;

/// See [`RejectedNode`].
#[deprecated(note = "use `RejectedNode`")]
pub type TurnedAway = RejectedNode;

/// See [`LoginChecker`].
#[deprecated(note = "use `LoginChecker`")]
pub type VouchAnswerer = LoginChecker;

type Reporter<T> = Box<dyn Fn() -> T + Send + Sync>;

/// The [`OwnNode`] that the setters fill.
struct Slots {
    source: SourceFactory,
    word: CoreWordTeller,
    freshness: OnceLock<Reporter<FreshnessReport>>,
    quota_bytes: OnceLock<Reporter<Option<u64>>>,
    description: OnceLock<Reporter<ClusterReport>>,
    settings: OnceLock<Reporter<wire::CellSettings>>,
    store: OnceLock<Reporter<wire::StoreLoad>>,
    on_older_node: OnceLock<Box<dyn Fn(IpAddr) + Send + Sync>>,
    hashes: OnceLock<HashForwarder>,
    snapshots: OnceLock<SnapshotOpener>,
    maintainer: OnceLock<Maintainer>,
    logins: OnceLock<LoginChecker>,
    jwts: OnceLock<LoginChecker>,
}

impl OwnNode for Slots {
    fn source(&self) -> Arc<dyn Source> {
        (self.source)()
    }

    fn core_word(&self) -> CoreWord {
        (self.word)()
    }

    fn freshness(&self) -> Option<FreshnessReport> {
        self.freshness.get().map(|report| report())
    }

    fn quota_bytes(&self) -> Option<u64> {
        self.quota_bytes.get()?()
    }

    fn description(&self) -> Option<ClusterReport> {
        self.description.get().map(|report| report())
    }

    fn settings(&self, _: &[u64]) -> Option<wire::CellSettings> {
        self.settings.get().map(|report| report())
    }

    fn neighbors(&self) -> Option<&Neighbors> {
        None
    }

    fn store(&self) -> Option<wire::StoreLoad> {
        self.store.get().map(|report| report())
    }

    fn window(&self) -> Option<Duration> {
        None
    }

    fn route(&self) -> Option<RouteVerdict> {
        None
    }

    fn note_older_node(&self, address: IpAddr) {
        if let Some(note) = self.on_older_node.get() {
            note(address);
        }
    }

    fn hash(&self, at: Revision) -> Answering<StoreHash, HashFailed> {
        self.hashes.get().map(|ask| ask(at))
    }

    fn snapshot(&self) -> Answering<SnapshotMessages> {
        self.snapshots.get().map(|open| open())
    }

    fn maintain(&self, request: wire::MaintainRequest) -> Answering<wire::MaintainResponse> {
        self.maintainer.get().map(|run| run(request))
    }

    fn check_login(&self, at: Position, shown: Shown) -> Answering<Option<Authenticated>> {
        self.logins.get().map(|check| check(at, shown))
    }

    fn check_jwt(&self, at: Position, shown: Shown) -> Answering<Option<Authenticated>> {
        self.jwts.get().map(|check| check(at, shown))
    }
}

impl TailService {
    /// Creates a service for a source, which tells readers nothing else until a setter says how. If `log` is given,
    /// members can copy it.
    #[must_use]
    pub fn new(config: TailServiceConfig, source: SourceFactory, log: Option<EventLog>, word: CoreWordTeller) -> Self {
        let slots = Slots {
            source,
            word,
            freshness: OnceLock::new(),
            quota_bytes: OnceLock::new(),
            description: OnceLock::new(),
            settings: OnceLock::new(),
            store: OnceLock::new(),
            on_older_node: OnceLock::new(),
            hashes: OnceLock::new(),
            snapshots: OnceLock::new(),
            maintainer: OnceLock::new(),
            logins: OnceLock::new(),
            jwts: OnceLock::new(),
        };
        Self::of_node(config, Arc::new(slots), log)
    }

    /// Sets the handler for Describe requests, which fail until it is set.
    ///
    /// # Panics
    /// If called twice.
    #[deprecated(note = "use `of_node`")]
    pub fn report_with(&self, report: impl Fn() -> ClusterReport + Send + Sync + 'static) {
        assert!(self.slots().description.set(Box::new(report)).is_ok(), "the Describe handler is already set");
    }

    /// Sets the function that reports this node's freshness. Without it, readers assume that this node is up to date.
    ///
    /// # Panics
    /// If called twice.
    #[deprecated(note = "use `of_node`")]
    pub fn report_freshness_with(&self, report: impl Fn() -> FreshnessReport + Send + Sync + 'static) {
        assert!(self.slots().freshness.set(Box::new(report)).is_ok(), "the freshness reporter is already set");
    }

    /// Sets the handler that forwards Hash requests if this node has no log.
    ///
    /// # Panics
    /// If called twice.
    #[deprecated(note = "use `of_node`")]
    pub fn forward_hashes(&self, forwarder: HashForwarder) {
        assert!(self.slots().hashes.set(forwarder).is_ok(), "the hash forwarder is already set");
    }

    /// Sets the handler for Snapshot requests.
    ///
    /// # Panics
    /// If called twice.
    #[deprecated(note = "use `of_node`")]
    pub fn serve_snapshots(&self, opener: SnapshotOpener) {
        assert!(self.slots().snapshots.set(opener).is_ok(), "the Snapshot handler is already set");
    }

    /// Sets the handler for delegated auth (Vouch requests), which authenticates clients.
    ///
    /// # Panics
    /// If called twice.
    #[deprecated(note = "use `of_node`")]
    pub fn check_logins_with(&self, answerer: LoginChecker) {
        assert!(self.slots().logins.set(answerer).is_ok(), "the Vouch handler is already set");
    }

    #[doc(hidden)]
    #[deprecated(note = "use `of_node`")]
    pub fn check_jwts_with(&self, answerer: LoginChecker) {
        assert!(self.slots().jwts.set(answerer).is_ok(), "the handler for JWTs is already set");
    }

    #[doc(hidden)]
    #[deprecated(note = "use `of_node`")]
    pub fn maintain_with(&self, maintainer: Maintainer) {
        assert!(self.slots().maintainer.set(maintainer).is_ok(), "the Maintain handler is already set");
    }

    #[doc(hidden)]
    #[deprecated(note = "use `of_node`")]
    pub fn report_quota_with(&self, report: impl Fn() -> Option<u64> + Send + Sync + 'static) {
        assert!(self.slots().quota_bytes.set(Box::new(report)).is_ok(), "the quota reporter is already set");
    }

    #[doc(hidden)]
    #[deprecated(note = "use `of_node`")]
    pub fn report_settings_with(&self, report: impl Fn() -> wire::CellSettings + Send + Sync + 'static) {
        assert!(self.slots().settings.set(Box::new(report)).is_ok(), "the settings reporter is already set");
    }

    #[doc(hidden)]
    #[deprecated(note = "use `of_node`")]
    pub fn report_store_with(&self, report: impl Fn() -> wire::StoreLoad + Send + Sync + 'static) {
        assert!(self.slots().store.set(Box::new(report)).is_ok(), "the store reporter is already set");
    }

    #[doc(hidden)]
    #[deprecated(note = "use `of_node`")]
    pub fn note_older_nodes_with(&self, note: impl Fn(IpAddr) + Send + Sync + 'static) {
        assert!(self.slots().on_older_node.set(Box::new(note)).is_ok(), "the handler for older nodes is already set");
    }

    /// Like [`Self::report_with`].
    #[deprecated(note = "use `of_node`")]
    pub fn describe_with(&self, teller: DescriptionTeller) {
        self.report_with(move || teller().into());
    }

    fn slots(&self) -> &Slots {
        let node: &dyn Any = self.node();
        node.downcast_ref().expect("the setters are only for a service from `new`")
    }

    /// See [`TailService::check_logins_with`].
    #[deprecated(note = "use `of_node`")]
    pub fn vouch_with(&self, checker: LoginChecker) {
        self.check_logins_with(checker);
    }
}

/// See [`fetch_authenticated`].
#[deprecated(note = "use `fetch_authenticated`")]
pub async fn fetch_vouched(
    url: &str,
    cluster_id: u64,
    asked: (Position, Shown),
    timeout: Duration,
    link: &LinkConfig,
) -> Result<Option<Authenticated>, HashFailed> {
    fetch_authenticated(url, cluster_id, asked, timeout, link).await
}
