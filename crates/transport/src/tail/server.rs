//! The tail's gRPC service: validates requests, limits their concurrency and dispatches them.

use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use prost::Message as _;
use tailwater_api::errors::NO_DESCRIPTION;
use tailwater_api::etcdserverpb as pb;
use tailwater_api::tail as wire;
use tailwater_api::tail::tail_server::{Tail, TailServer};
use tailwater_eventlog::{EventLog, HashError, StoreHash};
use tailwater_model::{Background, KeyRange, MemberId, Position, Revision, Scope, Source};
use tailwater_state::{Authenticated, Shown};
use tokio::sync::{Notify, Semaphore, watch};
use tokio_util::task::TaskTracker;
use tonic::{Request, Response, Status};

use super::codec::{
    ANSWER_BYTES_MAX, COPY_ONLY, HEARTBEAT_MS, PROTOCOL_VERSION, QUESTION_BYTES_MAX, READER, cursor_in, range_in,
};
use super::delegated_auth::{authenticated_out, shown_in};
use super::describe::OUTLINE;
use super::description::{ClusterReport, NodeReport};
use super::hash::HashFailed;
use super::level::caller_without_level;
use super::metrics;
use super::neighbors::read_offer;
use super::own_node::OwnNode;
use super::rate::ByteRate;
use super::serving::{self, Messages, Serving, Sink};
use super::topology::Topology;
use crate::check_release;
use crate::workers::LinkTasks;
use follow::{Follower, Wanted};
use hold::{Handovers, Hold};
use secrets::{Marked, Needs};

mod chunks;
mod copy;
mod follow;
mod history;
mod hold;
mod secrets;
mod transfer;

/// The default of [`TailServiceConfig::followers_max`], which every node uses.
pub(super) const FOLLOWERS_MAX: usize = 256;

/// Settings for the tail service.
#[derive(Clone, Debug)]
pub struct TailServiceConfig {
    /// This node's cluster ID. Readers from other clusters are rejected. Default 0, which disables the check.
    pub cluster_id: u64,
    /// Maximum interval between messages to a follower, unless the follower asks for a longer one. Default 100 ms.
    pub heartbeat_interval: Duration,
    /// Maximum concurrent followers. Each uses a thread while it catches up. Default 256.
    pub followers_max: usize,
    /// Maximum concurrent transfers. State copies between members have a separate limit of the same size. Default 4.
    pub transfers_max: usize,
    /// Maximum concurrent history reads. Further reads wait. Default 8.
    pub history_reads_max: usize,
    /// Combined rate limit for transfers and copies, so that they don't starve writes; 0 means unlimited. Default 128
    /// MiB/s.
    pub transfer_bytes_per_second: u64,
    /// Combined rate limit for history reads; 0 means unlimited. Default 64 MiB/s.
    pub history_bytes_per_second: u64,
    /// A transfer, copy or history read is aborted if its reader stalls for this long. Default 60 s.
    pub stall_max: Duration,
    /// Maximum time for which rows in the `log` and `base` column families are retained for a transfer or copy. Default
    /// 1 h.
    pub hold_max: Duration,
}

impl Default for TailServiceConfig {
    fn default() -> Self {
        Self {
            cluster_id: 0,
            heartbeat_interval: Duration::from_millis(100),
            followers_max: FOLLOWERS_MAX,
            transfers_max: 4,
            history_reads_max: 8,
            transfer_bytes_per_second: 128 << 20,
            history_bytes_per_second: 64 << 20,
            stall_max: Duration::from_secs(60),
            hold_max: Duration::from_secs(3600),
        }
    }
}

/// A node's view of the cell's status: the path to the cell and the time since the last contact.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SourceView {
    /// Node IDs from the cell down to and including this node.
    pub path: Vec<u64>,
    /// Time since the last contact with the cell. Zero on the leader; on other members, the age of the leader's last
    /// message.
    pub age: Duration,
    /// Size of the state on a member's disk, and how much of it is in use; 0 if not reported.
    pub store_bytes: (u64, u64),
}

/// The messages of a snapshot.
pub type SnapshotMessages = Pin<Box<dyn futures_util::Stream<Item = Result<pb::SnapshotResponse, Status>> + Send>>;

/// Authenticates a client against the state at the given position or later. Returns `None` for invalid credentials.
pub type LoginChecker = Box<
    dyn Fn(Position, Shown) -> Pin<Box<dyn Future<Output = Result<Option<Authenticated>, Status>> + Send>>
        + Send
        + Sync,
>;

/// Runs a maintenance task on this member, or forwards it.
pub type Maintainer = Box<
    dyn Fn(wire::MaintainRequest) -> Pin<Box<dyn Future<Output = Result<wire::MaintainResponse, Status>> + Send>>
        + Send
        + Sync,
>;

/// Maximum number of history reads that use the CPU at once. They run at a low priority, so this many together still
/// have less scheduling weight than one write plane thread.
const HISTORY_TURNS: usize = 2;
/// The longest heartbeat interval that a follower can request. Each hop adds up to this much to the age of a node's
/// data.
const HEARTBEAT_INTERVAL_MAX: Duration = Duration::from_millis(200);
/// Maximum size of a reader's self-description, in bytes.
const ANNOUNCED_BYTES_MAX: usize = 64 << 10;

struct Inner {
    config: TailServiceConfig,
    node: Arc<dyn OwnNode>,
    /// The event log, which other members copy and whose rows are retained during transfers. `None` on a relay.
    log: Option<EventLog>,
    /// The clock values in heartbeats are measured from this instant.
    started: Instant,
    marked: Marked,
    topology: Topology,
    /// Guards that retain the log after a transfer has finished, until the transfer's reader starts following.
    holds: Handovers,
    recent: Mutex<Weak<chunks::Recent>>,
    followers: Arc<Semaphore>,
    transfers: Arc<Semaphore>,
    copies: Arc<Semaphore>,
    history_reads: Arc<Semaphore>,
    /// Limits how many history reads scan for events at once. Reads that are waiting for their reader don't count.
    history_turns: Semaphore,
    /// Notified when a transfer or copy begins.
    transferring: Notify,
    transfer_rate: Arc<ByteRate>,
    history_rate: Arc<ByteRate>,
    stopping: watch::Sender<bool>,
    threads: TaskTracker,
}

/// Serves a source to other nodes. Clones share state.
#[derive(Clone)]
pub struct TailService {
    inner: Arc<Inner>,
}

impl TailService {
    /// Creates the service of `node`. If `log` is given, members can copy it.
    #[must_use]
    pub fn new(config: TailServiceConfig, node: Arc<dyn OwnNode>, log: Option<EventLog>) -> Self {
        metrics::register_service(log.is_some());
        let semaphore = |permits: usize| Arc::new(Semaphore::new(permits.min(Semaphore::MAX_PERMITS)));
        let inner = Inner {
            node,
            log,
            started: Instant::now(),
            marked: Marked::default(),
            topology: Topology::default(),
            holds: Handovers::default(),
            recent: Mutex::default(),
            followers: semaphore(config.followers_max),
            transfers: semaphore(config.transfers_max),
            copies: semaphore(config.transfers_max),
            history_reads: semaphore(config.history_reads_max),
            history_turns: Semaphore::new(HISTORY_TURNS),
            transferring: Notify::new(),
            transfer_rate: Arc::new(ByteRate::new(config.transfer_bytes_per_second)),
            history_rate: Arc::new(ByteRate::new(config.history_bytes_per_second)),
            stopping: watch::Sender::new(false),
            threads: TaskTracker::new(),
            config,
        };
        Self { inner: Arc::new(inner) }
    }

    fn node(&self) -> &dyn OwnNode {
        &*self.inner.node
    }

    /// Returns the readers of this node.
    #[must_use]
    pub fn topology(&self) -> &Topology {
        &self.inner.topology
    }

    /// Returns the gRPC service.
    #[must_use]
    pub fn into_grpc(self) -> TailServer<Self> {
        TailServer::new(self).max_decoding_message_size(QUESTION_BYTES_MAX).max_encoding_message_size(ANSWER_BYTES_MAX)
    }

    /// Ends every stream with UNAVAILABLE, so that readers switch to other sources.
    pub fn stop(&self) {
        self.inner.stopping.send_replace(true);
        self.inner.threads.close();
    }

    /// Pauses or resumes the service. While it is paused, existing and new streams fail, and readers use other sources.
    pub fn pause(&self, is_paused: bool) {
        self.inner.stopping.send_replace(is_paused);
    }

    /// Resolves after [`TailService::stop`], once all stream threads have released the source.
    pub async fn ended(&self) {
        self.inner.threads.wait().await;
    }

    /// Whether a fanout or member is copying the state.
    #[must_use]
    pub fn is_transferring(&self) -> bool {
        let Inner { transfers, copies, config, .. } = &*self.inner;
        transfers.available_permits().min(copies.available_permits()) < config.transfers_max
    }

    /// Waits until [`TailService::is_transferring`] is true. Only one caller may wait at a time.
    pub async fn transfer_begun(&self) {
        while !self.is_transferring() {
            self.inner.transferring.notified().await;
        }
    }

    /// Overrides [`TailServiceConfig::transfer_bytes_per_second`].
    pub fn set_transfer_rate(&self, bytes_per_second: u64) {
        self.inner.transfer_rate.bytes_per_second.store(bytes_per_second, Ordering::Relaxed);
    }

    /// Waits until the rate limit has delayed a history read since the last call. Only one caller may wait at a time.
    pub async fn history_held_back(&self) {
        self.inner.history_rate.held_back.notified().await;
    }

    /// Returns the bytes of all history reads so far.
    #[must_use]
    pub fn history_bytes(&self) -> u64 {
        self.inner.history_rate.taken_bytes.load(Ordering::Relaxed)
    }

    /// Overrides [`TailServiceConfig::history_bytes_per_second`].
    pub fn set_history_rate(&self, bytes_per_second: u64) {
        self.inner.history_rate.bytes_per_second.store(bytes_per_second, Ordering::Relaxed);
    }

    /// Returns the number of open streams.
    #[must_use]
    pub fn streams(&self) -> usize {
        self.inner.threads.len()
    }

    /// Checks the reader's protocol version and cluster ID.
    fn check(&self, version: u32, cluster_id: u64) -> Result<(), Status> {
        let own = self.inner.config.cluster_id;
        if version != PROTOCOL_VERSION {
            let text = format!("unsupported protocol version {version}; expected {PROTOCOL_VERSION}");
            return Err(Status::failed_precondition(text));
        }
        if own != 0 && cluster_id != 0 && own != cluster_id {
            return Err(Status::failed_precondition(format!(
                "this source is part of cluster {own:x}, not {cluster_id:x}"
            )));
        }
        Ok(())
    }

    /// Refuses a node whose release is too old. `reader` is how it describes itself, if it does.
    fn check_caller<T>(
        &self,
        request: &Request<T>,
        cluster_id: u64,
        reader: Option<&wire::Node>,
    ) -> Result<(), Status> {
        let named = reader.filter(|it| !it.version.is_empty()).map(|it| (it.name.clone(), it.version.as_str()));
        let Some((name, release)) = named.or_else(|| caller_without_level(request, cluster_id)) else { return Ok(()) };
        let checked = match self.node().old_peers() {
            Some(old_peers) => old_peers.check(&name, release),
            None => check_release(&name, release),
        };
        checked.map_err(|refusal| Status::failed_precondition(refusal.to_string()))
    }

    fn serving(&self, kind: &'static str, slots: &Arc<Semaphore>) -> Result<Serving, Status> {
        let permit = Arc::clone(slots).try_acquire_owned();
        let permit =
            permit.map_err(|_| Status::resource_exhausted(format!("too many readers of this kind: {kind}")))?;
        let thread = self.inner.threads.token();
        Ok(Serving {
            kind,
            background: None,
            permit,
            thread,
            stopping: self.inner.stopping.subscribe(),
            rate: None,
            stall_max: None,
        })
    }

    /// Returns the settings for a bulk stream, which has a rate limit and a stall timeout.
    fn bulk(&self, kind: &'static str, slots: &Arc<Semaphore>) -> Result<Serving, Status> {
        let rate = Some(Arc::clone(&self.inner.transfer_rate));
        let stall_max = Some(self.inner.config.stall_max);
        let serving = self.serving(kind, slots)?;
        self.inner.transferring.notify_one();
        Ok(Serving { background: Some(Background::Transfer), rate, stall_max, ..serving })
    }
}

#[tonic::async_trait]
impl Tail for TailService {
    type FollowStream = Messages<wire::FollowResponse>;
    type TransferStream = Messages<wire::TransferResponse>;
    type HistoryStream = Messages<wire::HistoryResponse>;
    type CopyStream = Messages<wire::CopyResponse>;
    type SnapshotStream = SnapshotMessages;

    async fn follow(&self, request: Request<wire::FollowRequest>) -> Result<Response<Self::FollowStream>, Status> {
        let asked = request.metadata().get(HEARTBEAT_MS).and_then(|asked| asked.to_str().ok()?.parse().ok());
        let asked = Duration::from_millis(asked.unwrap_or(0)).min(HEARTBEAT_INTERVAL_MAX);
        let heartbeat_interval = self.inner.config.heartbeat_interval.max(asked);
        let tasks = request.extensions().get::<LinkTasks>().cloned().unwrap_or_default();
        let asked = request.get_ref();
        self.check(asked.protocol_version, asked.cluster_id)?;
        self.check_caller(&request, asked.cluster_id, asked.reader.as_ref())?;
        let request = request.into_inner();
        let cursor = request.cursor.as_ref().map(cursor_in).ok_or_else(|| Status::invalid_argument("no cursor"))?;
        if request.reader.as_ref().is_some_and(|reader| reader.encoded_len() > ANNOUNCED_BYTES_MAX) {
            return Err(Status::invalid_argument(
                "the connecting node's metadata (name, roles and URLs) exceeds the size limit",
            ));
        }
        let ranges = request.ranges.into_iter().map(range_in).collect();
        let needs = Needs { cluster_id: request.cluster_id, without_secrets: request.without_secrets };
        let serving = self.serving("follow", &self.inner.followers)?;
        let inner = Arc::clone(&self.inner);
        let announced = request.reader.map(NodeReport::from_wire).unwrap_or_default();
        let reader = inner.topology.register(NodeReport { id: MemberId(request.reader_id), ..announced });
        let (sink, messages) = Sink::new(serving);
        let wanted = Wanted { cursor, ranges, needs, heartbeat_interval };
        tasks.spawn(Follower::new(inner, reader, wanted, sink).serve());
        Ok(Response::new(messages))
    }

    async fn transfer(
        &self,
        request: Request<wire::TransferRequest>,
    ) -> Result<Response<Self::TransferStream>, Status> {
        let will_follow = !request.metadata().contains_key(COPY_ONLY);
        let announced =
            request.metadata().get_bin(READER).and_then(|it| prost::Message::decode(it.to_bytes().ok()?).ok());
        let asked = request.get_ref();
        self.check(asked.protocol_version, asked.cluster_id)?;
        self.check_caller(&request, asked.cluster_id, announced.as_ref())?;
        let request = request.into_inner();
        let serving = self.bulk("transfer", &self.inner.transfers)?;
        let inner = Arc::clone(&self.inner);
        Ok(Response::new(serving::spawn(serving, move |sink| {
            let _listed = announced.map(|node| inner.topology.register(NodeReport::from_wire(node)));
            transfer::serve(&inner, request, will_follow, sink)
        })?))
    }

    async fn history(&self, request: Request<wire::HistoryRequest>) -> Result<Response<Self::HistoryStream>, Status> {
        let request = request.into_inner();
        self.check(request.protocol_version, request.cluster_id)?;
        let permit = Arc::clone(&self.inner.history_reads).acquire_owned().await;
        let serving = Serving {
            kind: "history",
            background: Some(Background::History),
            permit: permit.map_err(|_| Status::unavailable("the source is shutting down"))?,
            thread: self.inner.threads.token(),
            stopping: self.inner.stopping.subscribe(),
            rate: Some(Arc::clone(&self.inner.history_rate)),
            stall_max: Some(self.inner.config.stall_max),
        };
        let inner = Arc::clone(&self.inner);
        Ok(Response::new(serving::spawn(serving, move |sink| history::serve(&inner, request, sink))?))
    }

    async fn copy(&self, request: Request<wire::CopyRequest>) -> Result<Response<Self::CopyStream>, Status> {
        let request = request.into_inner();
        self.check(request.protocol_version, request.cluster_id)?;
        let Some(log) = self.inner.log.clone() else {
            return Err(Status::unimplemented(
                "this node does not store history on disk, so a member can't copy data from it",
            ));
        };
        let serving = self.bulk("copy", &self.inner.copies)?;
        let inner = Arc::clone(&self.inner);
        Ok(Response::new(serving::spawn(serving, move |sink| copy::serve(&inner, &log, &request, sink))?))
    }

    async fn hash(&self, request: Request<wire::HashRequest>) -> Result<Response<wire::HashResponse>, Status> {
        let request = request.into_inner();
        self.check(request.protocol_version, request.cluster_id)?;
        let at = Revision(request.revision);
        let Some(log) = self.inner.log.clone() else {
            let asked = self.node().hash(at).ok_or_else(|| Status::unimplemented("this node has no log to hash"))?;
            let hash = asked.await.map_err(hash_refused)?;
            return Ok(Response::new(hash_out(hash, true)));
        };
        // Hash requests share a concurrency limit with copies, because both read all of the data.
        let permit = Arc::clone(&self.inner.copies).try_acquire_owned();
        let _permit = permit.map_err(|_| Status::resource_exhausted("too many copies and hashes are in progress"))?;
        let at = Some(at).filter(|at| *at != Revision(0));
        let as_etcd = request.as_etcd;
        let hashed = tokio::task::spawn_blocking(move || if as_etcd { log.hash_kv(at) } else { log.hash(at) }).await;
        let hashed = hashed.map_err(|_| Status::unavailable("the source is shutting down"))?;
        let hash = hashed.map_err(|error| match error {
            HashError::Compacted(_) => Status::out_of_range(error.to_string()),
            HashError::Future(_) => Status::not_found(error.to_string()),
            HashError::Storage(_) => Status::data_loss(error.to_string()),
        })?;
        Ok(Response::new(hash_out(hash, as_etcd)))
    }

    async fn snapshot(
        &self,
        request: Request<wire::SnapshotRequest>,
    ) -> Result<Response<Self::SnapshotStream>, Status> {
        let request = request.into_inner();
        self.check(request.protocol_version, request.cluster_id)?;
        let opening =
            self.node().snapshot().ok_or_else(|| Status::unimplemented("this node does not serve snapshots"))?;
        Ok(Response::new(opening.await?))
    }

    async fn describe(
        &self,
        request: Request<wire::DescribeRequest>,
    ) -> Result<Response<wire::DescribeResponse>, Status> {
        let offered = read_offer(request.metadata());
        let wants_outline = request.metadata().contains_key(OUTLINE);
        let asked = request.get_ref();
        self.check(asked.protocol_version, asked.cluster_id)?;
        self.check_caller(&request, asked.cluster_id, None)?;
        let request = request.into_inner();
        let node = self.node();
        // This comes first, because the guard lets anyone ask for an outline.
        if wants_outline {
            let description = node.description().ok_or_else(|| Status::unavailable(NO_DESCRIPTION))?;
            return Ok(Response::new(description.outline().to_wire()));
        }
        if request.settings_only
            && let Some(settings) = node.settings(&request.known_revocations)
        {
            let neighbors = node.neighbors().map(|known| known.exchange(&offered, Instant::now()));
            let neighbors = neighbors.unwrap_or_default();
            return Ok(Response::new(wire::DescribeResponse {
                settings: Some(settings),
                neighbors,
                ..Default::default()
            }));
        }
        let description = node.description().ok_or_else(|| Status::unavailable(NO_DESCRIPTION))?;
        let topology = &self.inner.topology;
        let (readers, count) =
            if request.count_readers { (Vec::new(), topology.count()) } else { (topology.reports(), 0) };
        let description = ClusterReport { readers, ..description };
        let reader_count = u32::try_from(count).unwrap_or(u32::MAX);
        let store = node.store();
        let lacks_route = node.route().is_some_and(|route| route.is_failing);
        let window_seconds = node.window().map(|reach| reach.as_secs());
        let answer = description.to_wire();
        Ok(Response::new(wire::DescribeResponse { reader_count, store, lacks_route, window_seconds, ..answer }))
    }

    async fn maintain(
        &self,
        request: Request<wire::MaintainRequest>,
    ) -> Result<Response<wire::MaintainResponse>, Status> {
        let request = request.into_inner();
        self.check(request.protocol_version, request.cluster_id)?;
        let running =
            self.node().maintain(request).ok_or_else(|| Status::unavailable("this node is still starting"))?;
        Ok(Response::new(running.await?))
    }

    async fn vouch(
        &self,
        request: Request<wire::DelegatedAuthRequest>,
    ) -> Result<Response<wire::DelegatedAuthResponse>, Status> {
        let request = request.into_inner();
        self.check(request.protocol_version, request.cluster_id)?;
        let shown = shown_in(request.shown).ok_or_else(|| Status::invalid_argument("no credentials were given"))?;
        let at = Position(request.position);
        let checking = if request.jwt { self.node().check_jwt(at, shown) } else { self.node().check_login(at, shown) };
        let checking =
            checking.ok_or_else(|| Status::unavailable("this node is not ready to authenticate clients yet"))?;
        let authenticated = checking.await?;
        Ok(Response::new(wire::DelegatedAuthResponse { jwt: request.jwt, ..authenticated_out(authenticated) }))
    }
}

/// Checks that the source holds all of the requested ranges.
fn covers(source: &dyn Source, ranges: &[KeyRange]) -> Result<(), Status> {
    if Scope::new(source.ranges()).covers_all(ranges) {
        Ok(())
    } else {
        Err(Status::failed_precondition("out of scope: this source does not serve all of the requested keys"))
    }
}

fn hash_out(hash: StoreHash, as_etcd: bool) -> wire::HashResponse {
    let StoreHash { hash, compacted, revision } = hash;
    wire::HashResponse { hash, compacted_revision: compacted.0, revision: revision.0, as_etcd }
}

fn hash_refused(failed: HashFailed) -> Status {
    match failed {
        HashFailed::Compacted(text) => Status::out_of_range(text),
        HashFailed::NotReached(text) => Status::not_found(text),
        HashFailed::Failed(status) => status,
        HashFailed::Connect(_) | HashFailed::Silent => Status::unavailable(failed.to_string()),
    }
}
