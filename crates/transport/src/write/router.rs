//! Routes a node's write plane requests to the current leader.

mod attempts;
mod barriers;
mod questions;

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::try_join_all;
use parking_lot::Mutex;
use tailwater_api::write::{RequestId, command::Command};
use tailwater_model::{LeaseId, MemberId};
use tailwater_plane::reads::Follower;
use tailwater_plane::route::Route;
use tailwater_plane::settling::{KnownLog, OUTCOME_LABELS, RequestIds, SETTLED_WRITES, Settled, Unaccepted};
use tailwater_plane::{ConsensusStatus, Plane, Proposal, ProposeError, Reply, Request, Response, reply};
use tailwater_state::{Applied, ApplyError};
use tokio::runtime::Handle;

use self::barriers::Barriers;
use self::questions::Question as _;
use super::leader_stream::{self, LeaderStream, StreamConfig};
use super::leader_watch::LeaderWatch;
use super::permit::Permits;
use super::reach::{Reach, ReachLog};
use crate::metrics::{ROUTED_BATCHES, ROUTED_BREAKS, ROUTED_REQUESTS};
use crate::{Greeter, LinkConfig};

/// Maximum in-flight lease renewals per client stream. Limited because many streams share
/// [`RouterConfig::requests_max`].
const RENEWALS_MAX: usize = 32;

/// Settings for requests to a remote leader.
#[derive(Clone, Debug)]
pub struct RouterConfig {
    /// Connection settings.
    pub link: LinkConfig,
    /// Request timeout. Matches the replica's: 5 s + 2 × election timeout.
    pub request_timeout: Duration,
    /// Maximum number of pending requests. Default 65,536.
    pub requests_max: usize,
    /// Maximum total size of pending requests. Default 256 MiB.
    pub request_bytes_max: usize,
    /// Size limit for a batch of requests, in bytes. Default 1 MiB.
    pub batch_bytes_max: usize,
}

impl RouterConfig {
    /// Returns the default settings.
    #[must_use]
    pub fn new(request_timeout: Duration) -> Self {
        Self {
            link: LinkConfig::default(),
            request_timeout,
            requests_max: 1 << 16,
            request_bytes_max: 256 << 20,
            batch_bytes_max: 1 << 20,
        }
    }
}

/// Sends each request to the leader, which is either the local replica or a remote member. One stream to a remote
/// leader stays open for as long as that member is the leader. Requests wait while no leader is known. Clones share
/// state.
///
/// A command takes effect at most once. If it was never sent, or was rejected by a non-leader, it is routed again. If
/// its answer is lost, the leader is asked what became of it, and it fails with `LeaderChanged` only if that one can't
/// tell. Barriers and lease reads are safe to repeat, so they are retried until they time out.
#[derive(Clone)]
pub struct Router {
    inner: Arc<Inner>,
}

struct Inner {
    replica: Option<Arc<dyn Plane>>,
    greeter: Greeter,
    config: RouterConfig,
    /// Replaces [`RouterConfig::request_timeout`], which is only the first value.
    request_timeout_ms: AtomicU64,
    leader: LeaderWatch,
    permits: Permits,
    streams: Mutex<HashMap<MemberId, Arc<LeaderStream>>>,
    reach: Arc<ReachLog>,
    barriers: Arc<Barriers>,
    /// Round-robin counter that picks a member when no leader is known. Only used without a replica.
    turn: AtomicUsize,
    ids: RequestIds,
    /// Only used without a replica.
    log: OnceLock<Box<dyn Fn() -> KnownLog + Send + Sync>>,
    unaccepted: Mutex<Option<Unaccepted>>,
    handle: Handle,
}

impl Router {
    /// Creates a router. It sends requests to `replica` while that replica is the leader, and otherwise to a member
    /// listed in `greeter`'s directory. Streams run on `handle`. Without a replica, the router tries the members in
    /// turn until it finds one that knows the leader.
    #[must_use]
    pub fn new(replica: Option<Arc<dyn Plane>>, greeter: Greeter, config: RouterConfig, handle: Handle) -> Self {
        Self::start(replica, greeter, config, Arc::default(), handle)
    }

    /// Creates a member's router, whose barriers `follower` confirms while another member leads.
    #[must_use]
    pub fn of_member(
        replica: Arc<dyn Plane>,
        follower: Arc<dyn Follower>,
        greeter: Greeter,
        config: RouterConfig,
        handle: Handle,
    ) -> Self {
        Self::start(Some(replica), greeter, config, Arc::new(Barriers::of_member(follower)), handle)
    }

    /// Creates a member's second router, with its own streams on `handle`. The barriers of both share their questions.
    #[must_use]
    pub fn twin(&self, handle: Handle) -> Self {
        let Inner { replica, greeter, config, barriers, .. } = &*self.inner;
        Self::start(replica.clone(), greeter.clone(), config.clone(), barriers.clone(), handle)
    }

    fn start(
        replica: Option<Arc<dyn Plane>>,
        greeter: Greeter,
        config: RouterConfig,
        barriers: Arc<Barriers>,
        handle: Handle,
    ) -> Self {
        for name in [ROUTED_REQUESTS, ROUTED_BATCHES, ROUTED_BREAKS] {
            metrics::counter!(name).increment(0);
        }
        for outcome in OUTCOME_LABELS {
            metrics::counter!(SETTLED_WRITES, "outcome" => outcome).increment(0);
        }
        let inner = Inner {
            leader: LeaderWatch::start(replica.clone(), &handle),
            permits: Permits::new(config.requests_max, config.request_bytes_max),
            request_timeout_ms: AtomicU64::new(millis(config.request_timeout)),
            replica,
            greeter,
            config,
            streams: Mutex::default(),
            reach: Arc::default(),
            barriers,
            turn: AtomicUsize::new(0),
            ids: RequestIds::new(rand::random()),
            log: OnceLock::new(),
            unaccepted: Mutex::default(),
            handle,
        };
        Self { inner: Arc::new(inner) }
    }

    /// Makes the router use `changes`, rather than polling its replica, to detect a new leader.
    pub fn look_after(&self, changes: tokio::sync::watch::Receiver<MemberId>) {
        self.inner.leader.look_after(changes, &self.inner.handle);
    }

    /// Lets a router without a replica give its writes request IDs. Only the first call has an effect.
    pub fn learn_log_from(&self, log: impl Fn() -> KnownLog + Send + Sync + 'static) {
        self.inner.log.get_or_init(|| Box::new(log));
    }

    /// Changes [`RouterConfig::request_timeout`] for later requests.
    pub fn set_request_timeout(&self, timeout: Duration) {
        self.inner.request_timeout_ms.store(millis(timeout), Ordering::Relaxed);
    }

    /// Sets the current leader. Used by nodes without a replica, which learn the leader from the tail.
    pub fn set_leader(&self, leader: MemberId) {
        self.inner.leader.hint(leader);
    }

    /// Sends new requests to another node, while the leader stays the same. Those under way finish on their old route.
    pub fn redirect(&self, to: MemberId) {
        self.inner.leader.redirect(to);
    }

    /// Returns what the streams have found out since the last call.
    #[must_use]
    pub fn take_reach(&self) -> Reach {
        let streams = self.inner.streams.lock();
        self.inner.reach.take(streams.iter().filter(|(_, stream)| !stream.is_idle()).map(|(node, _)| *node).collect())
    }

    /// Returns whether `node` accepts a new stream. This sends it no request, and leaves the open streams alone.
    pub async fn probe(&self, node: MemberId) -> bool {
        leader_stream::probe(node, &self.inner.stream_config()).await
    }

    #[cfg(test)]
    pub(super) fn batches_sent(&self) -> usize {
        self.inner.streams.lock().values().map(|stream| stream.batches_sent()).sum()
    }

    #[cfg(test)]
    pub(super) fn turns(&self) -> usize {
        self.inner.turn.load(Ordering::Relaxed)
    }

    #[cfg(test)]
    pub(super) fn greeter(&self) -> &Greeter {
        &self.inner.greeter
    }
}

impl Plane for Router {
    fn propose<'a>(&'a self, proposal: Proposal<'a>) -> Reply<'a, Applied> {
        Box::pin(self.inner.route_command(proposal))
    }

    fn ask_leader(&self, request: Request) -> Reply<'_, Response> {
        match request {
            Request::Barrier => reply(self.inner.barrier(), Response::Barrier),
            Request::KeepAlive(ids) => Box::pin(self.inner.keep_alive(ids)),
            Request::Leases => Box::pin(self.inner.leases()),
            request => Box::pin(self.inner.ask_leader(request)),
        }
    }

    fn handles_ids(&self) -> bool {
        self.inner.replica.as_ref().is_none_or(|replica| replica.handles_ids())
    }

    fn passes_ids(&self) -> bool {
        self.handles_ids()
    }

    fn known_log(&self) -> Option<KnownLog> {
        self.inner.known_log()
    }

    fn settle(&self, id: RequestId) -> Reply<'_, Settled> {
        Box::pin(async move { self.inner.ask(&id).await })
    }

    fn alarm_instead_of(&self, command: &Command) -> Option<Command> {
        self.inner.replica.as_ref()?.alarm_instead_of(command)
    }

    fn status(&self) -> ConsensusStatus {
        match &self.inner.replica {
            Some(replica) => replica.status(),
            None => ConsensusStatus { leader: self.inner.leader.now(), ..Default::default() },
        }
    }
}

impl Inner {
    fn known_log(&self) -> Option<KnownLog> {
        match &self.replica {
            Some(replica) => replica.known_log(),
            None => self.log.get().map(|log| log()),
        }
    }

    /// Proposes a command. As in etcd, it is rejected if it doesn't fit in local storage, even if the leader has more
    /// space.
    async fn route_command(&self, proposal: Proposal<'_>) -> Result<Applied, ProposeError> {
        let alarm = self
            .replica
            .as_ref()
            .and_then(|replica| replica.alarm_instead_of(&proposal.command))
            .map(|alarm| Box::new(Proposal::internal(alarm)));
        let Some(alarm) = alarm else {
            let route = proposal.id.map_or_else(|| Ok(Route::new(proposal.repeat())), |id| self.route_for(*id))?;
            return self.follow(route, &proposal).await;
        };
        if let Err(error) = self.ask(&*alarm).await {
            tracing::warn!(%error, "failed to raise the NOSPACE alarm");
        }
        Err(ApplyError::NoSpace.into())
    }

    /// Begins to pass on another node's write. A fanout of 0.6.0 names its relay in the ID, and a leader of 0.6.0 would
    /// tell it to try again forever. So the ID must name the leader that this node knows.
    fn route_for(&self, id: RequestId) -> Result<Route, ProposeError> {
        match self.log.get().map_or_else(|| self.leader.now(), |log| log().leader) {
            MemberId(0) => Err(ProposeError::NoLeader),
            MemberId(leader) if leader == id.leader => Ok(Route::passing_on(id)),
            MemberId(_) => Err(ProposeError::IdUnsupported),
        }
    }

    async fn ask_leader(&self, request: Request) -> Result<Response, ProposeError> {
        self.ask(&request).await
    }

    async fn keep_alive(&self, ids: Vec<LeaseId>) -> Result<Response, ProposeError> {
        if let Some(replica) = self.leading_replica() {
            match replica.ask_leader(Request::KeepAlive(ids.clone())).await {
                Err(ProposeError::NoLeader | ProposeError::LeaderChanged) => {}
                answered => return answered,
            }
        }
        // Concurrent renewals are batched, so the leader confirms its leadership once for all pending renewals.
        let mut renewed = Vec::with_capacity(ids.len());
        for together in ids.chunks(RENEWALS_MAX) {
            for one in try_join_all(together.iter().map(|id| self.ask_leader(Request::KeepAlive(vec![*id])))).await? {
                renewed.append(&mut one.try_into()?);
            }
        }
        Ok(Response::KeepAlive(renewed))
    }

    async fn leases(&self) -> Result<Response, ProposeError> {
        if let Some(replica) = &self.replica {
            match replica.ask_leader(Request::Leases).await {
                // Fall back to the leader. In a mirror, only the leader can query the source etcd.
                Err(ProposeError::NoLeader) => {}
                answered => return answered,
            }
        }
        self.ask_leader(Request::Leases).await
    }

    fn request_timeout(&self) -> Duration {
        Duration::from_millis(self.request_timeout_ms.load(Ordering::Relaxed))
    }

    /// Returns the local replica if it is the leader.
    fn leading_replica(&self) -> Option<&Arc<dyn Plane>> {
        self.replica.as_ref().filter(|_| self.leader.now() == self.greeter.member_id())
    }

    /// Returns the stream to a leader, and closes idle streams to former leaders.
    fn stream(&self, leader: MemberId) -> Arc<LeaderStream> {
        let mut streams = self.streams.lock();
        if streams.len() > 1 {
            streams.retain(|member, stream| *member == leader || !stream.is_idle());
        }
        let start = || Arc::new(LeaderStream::start(leader, self.stream_config(), &self.handle));
        streams.entry(leader).or_insert_with(start).clone()
    }

    fn stream_config(&self) -> StreamConfig {
        StreamConfig {
            greeter: self.greeter.clone(),
            link: self.config.link.clone(),
            batch_bytes_max: self.config.batch_bytes_max,
            reach: Some(self.reach.clone()),
        }
    }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
