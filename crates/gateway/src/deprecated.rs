//! Deprecated items kept for compatibility: functions that take the deprecated `WritePlane`, the old names of renamed
//! items, and the setters that give an API server its [`Members`] piece by piece.
#![expect(deprecated, reason = "these adapt it")]

use std::any::Any;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tailwater_api::tail::{MaintainResponse, maintain_request::Task};
use tailwater_eventlog::{EventLog, StoreHash};
use tailwater_fanout::Fanout;
use tailwater_model::{MemberId, Position, Revision};
use tailwater_plane::{Plane, WritePlane, adapt};
use tailwater_state::{Authenticated, Shown};

use crate::{
    ApiServer, ApiServerConfig, Asking, AuthConfig, AuthDelegate, AuthTeller, AutoCompaction, Fault, Forwarder,
    ListedUrls, LoginForwarder, Members, SnapshotPieces, auto_compact,
};

/// Asks a member for the hash of its store up to a revision. `None` means the newest revision.
pub type HashForwarder =
    Box<dyn Fn(Option<Revision>) -> Pin<Box<dyn Future<Output = Result<StoreHash, Fault>> + Send>> + Send + Sync>;

/// Asks a member for its snapshot.
pub type SnapshotForwarder =
    Box<dyn Fn() -> Pin<Box<dyn Future<Output = Result<SnapshotPieces, Fault>> + Send>> + Send + Sync>;

/// Runs a task on a member. Without a task, the member only reports its status.
#[doc(hidden)]
pub type MemberAsker = Box<dyn Fn(MemberId, Option<Task>) -> Asking<MaintainResponse> + Send + Sync>;

/// The [`Members`] that the setters fill.
#[derive(Default)]
struct Slots {
    asker: OnceLock<MemberAsker>,
    hashes: OnceLock<HashForwarder>,
    snapshots: OnceLock<SnapshotForwarder>,
    stale_snapshots: OnceLock<SnapshotForwarder>,
    logins: OnceLock<LoginForwarder>,
    listed_urls: OnceLock<ListedUrls>,
    quota_bytes: OnceLock<Box<dyn Fn() -> Option<u64> + Send + Sync>>,
}

impl Members for Slots {
    fn maintain(&self, member: MemberId, task: Option<Task>) -> Asking<MaintainResponse> {
        match self.asker.get() {
            Some(ask) => ask(member, task),
            None => Box::pin(async { Err(Fault::unserved("etcdserverpb.Maintenance", tailwater_api::grpc::MEMBER)) }),
        }
    }

    fn hash(&self, at: Option<Revision>) -> Option<Asking<StoreHash>> {
        self.hashes.get().map(|ask| ask(at))
    }

    fn snapshot(&self, may_be_stale: bool) -> Option<Asking<SnapshotPieces>> {
        let slot = if may_be_stale { &self.stale_snapshots } else { &self.snapshots };
        slot.get().map(|ask| ask())
    }

    fn check_login(&self, shown: Shown) -> Option<Asking<Option<Authenticated>>> {
        self.logins.get().map(|ask| ask(shown))
    }

    fn listed_urls(&self) -> Option<&ListedUrls> {
        self.listed_urls.get()
    }

    fn quota_bytes(&self) -> Option<u64> {
        self.quota_bytes.get()?()
    }
}

impl ApiServer {
    /// Creates an API server over the two planes, which asks nothing of the members until a setter says how. `storage`
    /// is set if this process is a member. `render_metrics` returns the body of `/metrics`.
    ///
    /// # Panics
    /// If the auth settings are invalid. [`crate::AuthConfig::validate`] reports why.
    #[must_use]
    pub fn with_plane(
        write_plane: Arc<dyn Plane>,
        fanout: Fanout,
        storage: Option<EventLog>,
        config: ApiServerConfig,
        render_metrics: Box<dyn Fn() -> String + Send + Sync>,
    ) -> Self {
        Self::with_members(write_plane, fanout, storage, Box::<Slots>::default(), config, render_metrics)
    }

    /// Sets the forwarder for hash requests, for a process that has no store.
    ///
    /// # Panics
    /// If called more than once.
    #[deprecated(note = "use `with_members`")]
    pub fn forward_hashes(&self, forwarder: HashForwarder) {
        assert!(self.slots().hashes.set(forwarder).is_ok(), "the hash forwarder is already set");
    }

    /// Sets the forwarder for snapshot requests, for a process that has no store.
    ///
    /// # Panics
    /// If called more than once.
    #[deprecated(note = "use `with_members`")]
    pub fn forward_snapshots(&self, forwarder: SnapshotForwarder) {
        assert!(self.slots().snapshots.set(forwarder).is_ok(), "the snapshot forwarder is already set");
    }

    /// Sets the forwarder that authenticates clients when this node has only redacted secrets.
    ///
    /// # Panics
    /// If called more than once.
    #[deprecated(note = "use `with_members`")]
    pub fn forward_logins(&self, forwarder: LoginForwarder) {
        assert!(self.slots().logins.set(forwarder).is_ok(), "the login forwarder is already set");
    }

    #[doc(hidden)]
    #[deprecated(note = "use `with_members`")]
    pub fn forward_stale_snapshots(&self, forwarder: SnapshotForwarder) {
        assert!(self.slots().stale_snapshots.set(forwarder).is_ok(), "the snapshot forwarder is already set");
    }

    #[doc(hidden)]
    #[deprecated(note = "use `with_members`")]
    pub fn ask_members_with(&self, asker: MemberAsker) {
        assert!(self.slots().asker.set(asker).is_ok(), "the member asker is already set");
    }

    #[doc(hidden)]
    #[deprecated(note = "use `with_members`")]
    pub fn answer_for_members(
        &self,
        client_urls: Vec<String>,
        quota_bytes: impl Fn() -> Option<u64> + Send + Sync + 'static,
    ) {
        self.slots().listed_urls.get_or_init(|| ListedUrls::new(client_urls, None));
        self.slots().quota_bytes.get_or_init(|| Box::new(quota_bytes));
    }

    fn slots(&self) -> &Slots {
        let members: &dyn Any = self.members();
        members.downcast_ref().expect("the setters are only for an API server from `with_plane`")
    }

    /// See [`ApiServer::with_plane`].
    #[deprecated(note = "use `with_plane`")]
    #[must_use]
    pub fn new(
        write_plane: Arc<dyn WritePlane>,
        fanout: Fanout,
        storage: Option<EventLog>,
        config: ApiServerConfig,
        render_metrics: Box<dyn Fn() -> String + Send + Sync>,
    ) -> Self {
        Self::with_plane(adapt(write_plane), fanout, storage, config, render_metrics)
    }
}

impl Forwarder {
    #[doc(hidden)]
    #[deprecated(note = "use `list_urls`")]
    pub fn advertise(&self, client_urls: Vec<String>) {
        self.list_urls(ListedUrls::new(client_urls, None));
    }
}

impl AuthDelegate {
    /// See [`AuthDelegate::with_plane`].
    #[deprecated(note = "use `with_plane`")]
    #[must_use]
    pub fn new(config: &AuthConfig, state: AuthTeller, write_plane: Arc<dyn WritePlane>, patience: Duration) -> Self {
        Self::with_plane(config, state, adapt(write_plane), patience)
    }
}

/// See [`auto_compact`].
#[deprecated(note = "use `auto_compact`")]
pub async fn run_auto_compaction(
    mode: AutoCompaction,
    write_plane: Arc<dyn WritePlane>,
    own: MemberId,
    newest: impl Fn() -> Revision,
) {
    let plane = adapt(write_plane);
    let may_have_cells = || plane.status().format_level >= tailwater_state::machine::CELLS_LEVEL;
    auto_compact(mode, plane.clone(), own, newest, may_have_cells).await;
}

/// See [`ApiServer`].
#[deprecated(note = "use `ApiServer`")]
pub type Gateway = ApiServer;

/// See [`ApiServerConfig`].
#[deprecated(note = "use `ApiServerConfig`")]
pub type GatewayConfig = ApiServerConfig;

/// See [`AuthDelegate`].
#[deprecated(note = "use `AuthDelegate`")]
pub type Voucher = AuthDelegate;

/// See [`LoginForwarder`].
#[deprecated(note = "use `LoginForwarder`")]
pub type VouchForwarder = LoginForwarder;

impl AuthDelegate {
    /// See [`AuthDelegate::check`].
    #[deprecated(note = "use `check`")]
    pub async fn vouch(&self, at: Position, shown: Shown) -> Result<Option<Authenticated>, Fault> {
        self.check(at, shown).await
    }
}
