//! State shared by all calls: the write plane, the read plane and the minimum position for reads.
//!
//! The modules below add the steps that many methods take: checking rights, waiting for a position, sending a write to
//! the leader, and counting a call for its tenant.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use arc_swap::{ArcSwap, Guard};
use futures_util::future::BoxFuture;
use http::HeaderMap;
use tailwater_api::etcdserverpb as pb;
use tailwater_eventlog::EventLog;
use tailwater_fanout::{Fanout, SocketShare};
use tailwater_model::{Cursor, ForwardingSecret, Position, Revision};
use tailwater_rpc::forwarded::NameKey;
use tailwater_rpc::methods::Method;
use tailwater_rpc::position::Place;
use tailwater_rpc::sender::Sender;
use tailwater_rpc::status::{Code, Fault};
use tailwater_rpc::term::HighestTerm;
use tailwater_rpc::token_use::TokenUses;
use tokio::sync::watch;

use crate::auth::{AuthView, Passwords, Tokens};
use crate::caller::Node;
use crate::config::{ApiServerConfig, CurrentConfig};
use crate::metrics::Calls;
use crate::server::cell::{Closing, Seen};
use crate::server::stall::Stall;
use crate::server::tenants::Tenants;
use crate::snapshot::Snapshots;
use crate::unready::Unready;
use answered::Answered;
pub use members::{Asking, ListedTier, ListedUrls, Members, NoMembers};
use tailwater_plane::{Plane, ProposeError, Request, Response};

mod answered;
mod authorize;
mod catch_up;
pub mod cell;
mod leaderless;
mod members;
mod request_ids;
pub mod stall;
pub mod tenants;
pub(crate) mod writes;

/// Serves the etcd API on top of the write and read planes. Clones share their state, none of which survives a restart.
///
/// *Invariant*: `answered`, the highest position that clients have seen, never decreases unless the fanout switches to
/// a different log history. An earlier position is never used for a read, for the header of a watch's create response,
/// or to start a watch that has no start revision.
#[derive(Clone)]
pub struct ApiServer {
    shared: Arc<Shared>,
}

struct Shared {
    write_plane: Arc<dyn Plane>,
    fanout: Fanout,
    storage: Option<EventLog>,
    snapshots: Option<Snapshots>,
    members: Box<dyn Members>,
    name_key: Option<NameKey>,
    own_node: Weak<dyn OwnNode>,
    token_uses: Arc<TokenUses>,
    seen: Arc<Seen>,
    highest_term: HighestTerm,
    closing: Closing,
    config: CurrentConfig,
    /// Cache of the most recently decoded auth state.
    auth: ArcSwap<AuthView>,
    answered: Answered,
    /// Whether this node's position was ahead of the leader's when the leader last confirmed a linearizable read.
    is_ahead: AtomicBool,
    serving: watch::Sender<bool>,
    unready: Unready,
    /// Whether this fanout's calls don't reach the leader.
    lacks_route: AtomicBool,
    draining: AtomicBool,
    stall: Stall,
    calls: Calls,
    tenants: Tenants,
    render_metrics: Box<dyn Fn() -> String + Send + Sync>,
}

/// What an [`ApiServer`] is made of.
pub struct ServerParts {
    /// The way to the leader.
    pub write_plane: Arc<dyn Plane>,
    /// Serves lists and watches.
    pub fanout: Fanout,
    /// The store, if this process is a member.
    pub storage: Option<EventLog>,
    /// Does what this node can't do itself.
    pub members: Box<dyn Members>,
    /// The settings at the start.
    pub config: ApiServerConfig,
    /// Other nodes sign user names with this. If it is empty, no name is accepted.
    pub forwarding_secret: ForwardingSecret,
    /// Returns the body of `/metrics`.
    pub render_metrics: Box<dyn Fn() -> String + Send + Sync>,
}

/// The node that owns an [`ApiServer`]. Unlike the server, it can reach other replicas and cells.
pub trait OwnNode: Node {
    /// Fails unless this node can route calls to the cell `name`.
    fn check_routes_to<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<(), Fault>>;
}

impl ApiServer {
    /// Creates the API server of `own_node`. It shares `token_uses` with that node's forwarders.
    ///
    /// # Panics
    /// If the auth settings are invalid. [`crate::auth::AuthConfig::validate`] reports why.
    #[must_use]
    pub fn new(parts: ServerParts, own_node: Weak<dyn OwnNode>, token_uses: Arc<TokenUses>) -> Self {
        let ServerParts { write_plane, fanout, storage, members, config, forwarding_secret, render_metrics } = parts;
        let (serving, _) = watch::channel(true);
        let calls = Calls::new(config.extensive_metrics, storage.is_some());
        Self {
            shared: Arc::new(Shared {
                write_plane,
                fanout,
                snapshots: storage.clone().map(Snapshots::new),
                storage,
                members,
                name_key: NameKey::new(&forwarding_secret),
                own_node,
                token_uses,
                seen: Arc::default(),
                highest_term: HighestTerm::default(),
                closing: Closing::default(),
                config: CurrentConfig::new(config),
                auth: ArcSwap::from_pointee(AuthView::of(Arc::default())),
                answered: Answered::default(),
                is_ahead: AtomicBool::new(false),
                serving,
                unready: Unready::default(),
                lacks_route: AtomicBool::new(false),
                draining: AtomicBool::new(false),
                stall: Stall::default(),
                calls,
                tenants: Tenants::default(),
                render_metrics,
            }),
        }
    }

    /// Returns the way to the members.
    pub fn members(&self) -> &dyn Members {
        &*self.shared.members
    }

    /// Returns the quota of the member whose size the write plane reports.
    pub(crate) fn quota_bytes(&self) -> u64 {
        self.members().quota_bytes().unwrap_or(self.config().quota_bytes)
    }

    pub(crate) fn snapshots(&self) -> Option<&Snapshots> {
        self.shared.snapshots.as_ref()
    }

    /// Returns the share of send buffer memory for a new client connection.
    #[must_use]
    pub fn share_for_socket(&self) -> SocketShare {
        self.fanout().share_for_socket()
    }

    /// Ends the watches on a client connection with UNAVAILABLE, so that the client resumes them on another connection.
    /// `peer` is the client's address, which each watch call carries as an extension.
    pub fn end_streams_of(&self, peer: SocketAddr) {
        self.fanout().end_streams_of(peer);
    }

    /// Makes health checks report "not ready" and "not serving". Calls are still served.
    pub fn drain(&self) {
        self.shared.draining.store(true, Ordering::SeqCst);
        self.shared.serving.send_replace(false);
    }

    /// Starts rejecting calls with UNAVAILABLE and the given reason, or resumes serving if `reason` is `None`. Health
    /// checks report the same state. A node that isn't receiving current changes must not serve stale data, so its
    /// clients have to use another node. Use [`Fanout::end_streams`] to end open streams. After twelve election timeouts,
    /// a watch that requires a leader is rejected with "no leader" instead.
    pub fn set_unready(&self, reason: Option<&'static str>) {
        self.shared.unready.set(reason);
        self.shared.serving.send_replace(reason.is_none() && !self.is_draining());
    }

    /// Whether this node is stopping.
    pub fn is_draining(&self) -> bool {
        self.shared.draining.load(Ordering::SeqCst)
    }

    /// Resets the highest position seen by clients. This happens automatically when the fanout loads a state from
    /// another history, or from a log that has diverged from the one it followed.
    pub fn forget_answered(&self) {
        self.shared.answered.forget();
    }

    /// Returns the reason for rejecting calls, or `None` if the node is ready.
    pub fn unready(&self) -> Option<&'static str> {
        self.shared.unready.reason()
    }

    /// Returns the error for a call that is rejected for `reason`.
    pub(crate) fn unready_fault(&self, reason: &str, method: Method, sender: &Sender, headers: &HeaderMap) -> Fault {
        self.shared.unready.fault(reason, method, sender, headers, self.config().election_timeout())
    }

    /// Sets whether this fanout's calls don't reach the leader. Gateways then prefer any other replica.
    pub fn set_lacks_route(&self, lacks_route: bool) {
        self.shared.lacks_route.store(lacks_route, Ordering::Relaxed);
    }

    pub(crate) fn lacks_route(&self) -> bool {
        self.shared.lacks_route.load(Ordering::Relaxed)
    }

    /// Subscribes to the serving status, which is true while the node is ready and not draining.
    pub(crate) fn serving(&self) -> watch::Receiver<bool> {
        self.shared.serving.subscribe()
    }

    /// Returns the configuration, parts of which can be changed.
    #[must_use]
    pub fn config(&self) -> &CurrentConfig {
        &self.shared.config
    }

    pub(crate) fn tokens(&self) -> Guard<Arc<Tokens>> {
        self.shared.config.tokens.load()
    }

    pub(crate) fn passwords(&self) -> &Passwords {
        &self.shared.config.passwords
    }

    pub(crate) fn auth_view(&self) -> &ArcSwap<AuthView> {
        &self.shared.auth
    }

    /// Returns the way to the leader.
    pub fn write_plane(&self) -> &dyn Plane {
        &*self.shared.write_plane
    }

    /// Sends a request to the leader, and returns the content of its response.
    pub(crate) async fn ask_leader<T: TryFrom<Response, Error = ProposeError>>(
        &self,
        request: Request,
    ) -> Result<T, ProposeError> {
        self.write_plane().ask_leader(request).await?.try_into()
    }

    /// Returns the fanout that serves this node's reads.
    pub fn fanout(&self) -> &Fanout {
        &self.shared.fanout
    }

    pub(crate) fn storage(&self) -> Option<&EventLog> {
        self.shared.storage.as_ref()
    }

    pub(crate) fn tenants(&self) -> &Tenants {
        &self.shared.tenants
    }

    pub(crate) fn calls(&self) -> &Calls {
        &self.shared.calls
    }

    pub(crate) fn render_metrics(&self) -> String {
        (self.shared.render_metrics)()
    }

    /// Builds a response header for `revision`.
    pub(crate) fn header(&self, revision: Revision) -> pb::ResponseHeader {
        let snapshot = self.shared.fanout.peek();
        if snapshot.cells.is_some() {
            self.shared.seen.raise(revision.0);
        }
        pb::ResponseHeader {
            cluster_id: snapshot.cluster_id_or(self.shared.config.cluster_id),
            member_id: self.shared.config.member_id,
            revision: revision.0,
            raft_term: self.shared.highest_term.raise(snapshot.term.0),
        }
    }

    /// Builds a response header for the newest revision that this node has seen in any cell.
    pub(crate) fn current_header(&self) -> pb::ResponseHeader {
        let snapshot = self.shared.fanout.peek();
        let elsewhere = if snapshot.cells.is_some() { self.seen().get() } else { Revision(0) };
        self.header(snapshot.cursor.revision.max(elsewhere))
    }

    /// Fills in the rest of a response header from the write plane, which only sets the revision.
    pub(crate) fn complete(&self, header: Option<pb::ResponseHeader>) -> Option<pb::ResponseHeader> {
        match header {
            Some(header) if header.revision > 0 => Some(self.header(Revision(header.revision))),
            _ => Some(self.current_header()),
        }
    }

    /// The highest position that any response from this node has reflected.
    pub(crate) fn answered(&self) -> Position {
        self.shared.answered.position(self.fanout().peek().history_number)
    }

    /// Records that a response may reflect anything up to the currently visible state.
    pub(crate) fn remember(&self) {
        if let Some((history_number, position)) = self.fanout().visible() {
            self.shared.answered.shown(history_number, position);
        }
    }

    /// Waits until a read may be served. Every read must reflect all earlier responses from this node. A
    /// linearizable read must also reflect every write that any node acknowledged before the read arrived.
    pub(crate) async fn settle(&self, serializable: bool) -> Result<(), Fault> {
        let confirmed = if serializable { Position(0) } else { self.confirmed().await? };
        // Read `answered` last, because the fanout may have discarded its log history during the barrier.
        self.reach(confirmed.max(self.answered())).await
    }

    /// Returns the position that a linearizable read must reflect, as confirmed by the leader. The position that this
    /// node had before asking should never be higher. If it is, either the members' disks were rolled back or this
    /// node's log has diverged from theirs. The node then has writes that the leader lacks, and may lack some of the
    /// leader's.
    pub(crate) async fn confirmed(&self) -> Result<Position, Fault> {
        let shown = self.fanout().peek().cursor.position;
        let confirmed = self.shared.write_plane.ask_leader(Request::Barrier).await.and_then(Position::try_from);
        if let Err(ProposeError::Timeout | ProposeError::NoLeader) = confirmed {
            self.calls().barrier_timed_out();
        }
        let confirmed = confirmed?;
        // A fanout that is loading a new state serves nothing, and the read waits for that state.
        let is_ahead = confirmed < shown && self.fanout().is_ready();
        // All reads share this flag, so only write it when it changes.
        let was_ahead = self.shared.is_ahead.load(Ordering::Relaxed);
        if was_ahead != is_ahead {
            self.shared.is_ahead.store(is_ahead, Ordering::Relaxed);
        }
        if !is_ahead {
            return Ok(confirmed);
        }
        if !was_ahead {
            tracing::error!(
                %shown,
                %confirmed,
                "refusing linearizable reads, because this node has entries that the leader lacks: either the \
                 members' disks or this node's disk were rolled back to an earlier state"
            );
        }
        let text = "tailwater: this node has entries that the leader lacks; use another node";
        Err(Fault::Other(Code::Unavailable, text.to_owned()))
    }

    /// Returns the key that checks what other nodes claim, if this node has a secret.
    pub fn name_key(&self) -> Option<&NameKey> {
        self.shared.name_key.as_ref()
    }

    /// Fails once the node has dropped this server.
    pub(crate) fn own_node(&self) -> Result<Arc<dyn OwnNode>, Fault> {
        self.shared.own_node.upgrade().ok_or(Fault::Stopped)
    }

    /// Returns the highest revision that this node has seen in any cell.
    pub fn seen(&self) -> &Arc<Seen> {
        &self.shared.seen
    }

    /// The term for response headers. It is at least the term of this node's own cell.
    pub fn highest_term(&self) -> &HighestTerm {
        self.shared.highest_term.raise(self.fanout().peek().term.0);
        &self.shared.highest_term
    }

    /// Returns the state of this member's stall, which the entry keeps up to date.
    pub fn stall(&self) -> &Stall {
        &self.shared.stall
    }

    pub(crate) fn closing(&self) -> &Closing {
        &self.shared.closing
    }

    /// Returns the record that this node shares with its forwarders.
    pub fn token_uses(&self) -> &Arc<TokenUses> {
        &self.shared.token_uses
    }

    /// Waits until this node reaches `place`, a position that a forwarding gateway's clients have already seen. Doesn't
    /// wait if that position belongs to another history or was discarded by a rollback. If the sender allows it with
    /// `may_refuse`, gives up when this node makes no progress.
    pub(crate) async fn reach_place(&self, place: Place, may_refuse: bool) -> Result<(), Fault> {
        let here = self.fanout().peek().cursor;
        if here.history != place.history || place.is_given_up(here) || self.is_visible(place.position) {
            return Ok(());
        }
        if self.fanout().visible().is_none() {
            // The fanout is loading a state that may never reach this position, so the caller should ask another
            // replica.
            return Err(Fault::Stopped);
        }
        Box::pin(async {
            tokio::select! {
                biased;
                reached = self.reach(place.position) => reached,
                () = self.stands_still(), if may_refuse => Err(Fault::behind()),
            }
        })
        .await
    }

    /// Records that a client of this node has got another node's answer, which reflects `place`.
    pub fn remember_place(&self, place: Place) {
        let snapshot = self.fanout().peek();
        if snapshot.cursor.history == place.history {
            self.shared.answered.shown(snapshot.history_number, place.position);
        }
    }

    /// Returns the highest position that any response from this node has reflected, with its history ID and term.
    pub fn place(&self) -> Place {
        let snapshot = self.fanout().peek();
        let Cursor { history, term, .. } = snapshot.cursor;
        Place { history, position: self.shared.answered.position(snapshot.history_number), term }
    }

    /// Waits until `position` is visible on this node.
    pub(crate) async fn reach(&self, position: Position) -> Result<(), Fault> {
        if self.is_visible(position) {
            return Ok(());
        }
        // Boxed, to keep the future small for calls that don't wait.
        Box::pin(async {
            let reaching =
                tokio::time::timeout(self.shared.config.request_timeout(), self.shared.fanout.reach(position));
            tokio::select! {
                biased;
                reached = reaching => Ok(reached.map_err(|_| Fault::Timeout)??),
                () = self.stall().wait() => Err(Fault::disk_stalls()),
            }
        })
        .await
    }

    /// Whether everything up to `position` is visible on this node.
    pub(crate) fn is_visible(&self, position: Position) -> bool {
        self.fanout().visible().map_or(Position(0), |(_, visible)| visible) >= position
    }
}

#[cfg(test)]
pub(crate) mod tests;
