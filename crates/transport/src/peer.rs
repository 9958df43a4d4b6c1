//! Raft messages between members.
//!
//! Each peer has two lanes, one for appends and one for everything else. A lane is a separate connection with a single
//! stream and a byte limit. A message counts against the limit from when it is queued until it is acknowledged, so the
//! limit includes socket and HTTP/2 buffers. HTTP/2 flow control paces the sender. Acknowledgements release the bytes,
//! measure the round trip, and detect a peer that stays connected but stops reading.

mod announced;
mod arriving;
pub(crate) mod lane;
mod link;
mod log_history;
mod release;
mod service;
#[cfg(test)]
mod tests;
mod twin;

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use tailwater_api::peer::Hello;
use tailwater_consensus::{Consensus, LogHistory, PeerTransport};
use tailwater_eventlog::{Staged, Staging};
use tailwater_model::{Member, MemberId, Position};
use tailwater_text::progress::Progress;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tonic::Status;

use self::announced::Announced;
pub(crate) use self::arriving::count_entries;
use self::link::Link;
pub use self::log_history::ComparisonService;
pub use self::service::PeerService;
use crate::endpoint::Received;
use crate::led::find_led;
use crate::tail::copy_counting;
use crate::workers::{LinkTasks, LinkWorkers};
use crate::{CopyConfig, CopyFailed, Directory, Greeter, LinkConfig, OldPeers, RefusalReason};

/// Maximum number of refusals to remember, so that each is logged only once.
const REFUSALS_MAX: usize = 64;
/// Maximum number of links to senders that are not in the local member list.
const UNLISTED_MAX: usize = 16;
/// How long members may keep reporting a leader that has just died.
const DEAD_LEADER_PATIENCE: Duration = Duration::from_secs(5);
/// How often to check whether linked nodes that aren't in the member list have been removed.
const SWEEP_PERIOD: Duration = Duration::from_secs(1);

/// Receives incoming raft messages and reports of lost outgoing messages.
pub trait PeerSink: Send + Sync {
    /// Delivers a message from another member. Must not block.
    fn receive(&self, message: &[u8]);

    /// Delivers messages that arrived together. Must not block, but may send messages.
    fn receive_batch(&self, messages: Vec<Bytes>) {
        for message in &messages {
            self.receive(message);
        }
    }

    /// Reports that a message to `member` was lost.
    fn report_unreachable(&self, member: MemberId);

    /// See [`Consensus::report_disconnected`].
    fn report_disconnected(&self, _member: MemberId) {}

    /// Whether `member` was permanently removed from the cell.
    fn is_removed(&self, member: MemberId) -> bool;

    /// Whether the local member may notify another member that it has been removed. See
    /// [`Consensus::confirms_removals`].
    fn confirms_removals(&self) -> bool {
        true
    }

    /// Called when a peer reports that the local member was removed.
    fn report_removed(&self);

    /// Whether `member` [was removed](Self::is_removed) only because the local member was forced to continue without
    /// it.
    fn has_left_behind(&self, _member: MemberId) -> bool {
        false
    }

    /// Returns a summary of the local member's log history, to send to a peer.
    fn log_history(&self) -> LogHistory {
        LogHistory::default()
    }

    /// Compares a peer's log history with the local member's and returns `false` if they have diverged. `is_refused`
    /// means that the peer has already found a difference.
    fn compare(&self, _from: MemberId, _log_history: &LogHistory, is_refused: bool) -> bool {
        !is_refused
    }

    /// The cell's format level. Members that don't support it are rejected.
    fn format_level(&self) -> u32 {
        1
    }
}

impl PeerSink for Consensus {
    fn receive(&self, message: &[u8]) {
        Self::receive(self, message);
    }

    fn receive_batch(&self, messages: Vec<Bytes>) {
        Self::receive_batch(self, messages);
    }

    fn report_unreachable(&self, member: MemberId) {
        Self::report_unreachable(self, member);
    }

    fn report_disconnected(&self, member: MemberId) {
        Self::report_disconnected(self, member);
    }

    fn is_removed(&self, member: MemberId) -> bool {
        Self::is_removed(self, member)
    }

    fn confirms_removals(&self) -> bool {
        Self::confirms_removals(self)
    }

    fn report_removed(&self) {
        Self::report_removed(self);
    }

    fn has_left_behind(&self, member: MemberId) -> bool {
        Self::has_left_behind(self, member)
    }

    fn log_history(&self) -> LogHistory {
        Self::log_history(self)
    }

    fn compare(&self, from: MemberId, log_history: &LogHistory, is_refused: bool) -> bool {
        Self::compare(self, from, log_history, is_refused)
    }

    fn format_level(&self) -> u32 {
        self.status().format_level
    }
}

/// Settings for the raft transport.
#[derive(Clone, Debug)]
pub struct PeersConfig {
    /// The local member's ID.
    pub member_id: MemberId,
    /// Connection settings.
    pub link: LinkConfig,
    /// Maximum bytes of appends queued or in flight to one peer. Default 128 MiB, twice raft's own in-flight limit.
    pub append_bytes_max: usize,
    /// Maximum bytes of all other messages queued or in flight to one peer. Default 4 MiB.
    pub urgent_bytes_max: usize,
    /// Maximum batch size in bytes. A larger message is sent alone. Default 1 MiB.
    pub batch_bytes_max: usize,
    /// Maximum size of a sent or received message. Must exceed the largest raft entry, which holds either a batch of
    /// commands or one request of the maximum size. Default 256 MiB.
    pub message_bytes_max: usize,
    /// A peer is disconnected if data is in flight to it and it receives none of that data for this long, even if its
    /// connection is alive. Default 20 s.
    pub ack_timeout: Duration,
}

impl PeersConfig {
    /// Returns the default settings.
    #[must_use]
    pub fn new(member_id: MemberId) -> Self {
        Self {
            member_id,
            link: LinkConfig::default(),
            append_bytes_max: 128 << 20,
            urgent_bytes_max: 4 << 20,
            batch_bytes_max: 1 << 20,
            message_bytes_max: 256 << 20,
            ack_timeout: Duration::from_secs(20),
        }
    }
}

/// Raft's transport to the other members. Clones share state.
///
/// Create it before the replica, which sends through it, then pass the replica to [`Peers::attach`]. The two form a
/// reference cycle, so only [`Peers::stop`] frees them.
#[derive(Clone)]
pub struct Peers {
    inner: Arc<Inner>,
    links: Arc<RwLock<Links>>,
}

#[derive(Default)]
struct Links {
    by_id: HashMap<MemberId, Link>,
    /// The task that cleans up links to non-members.
    sweeper: Option<AbortHandle>,
}

impl Drop for Links {
    fn drop(&mut self) {
        if let Some(handle) = &self.sweeper {
            handle.abort();
        }
    }
}

/// State shared by links and streams.
pub(crate) struct Inner {
    config: PeersConfig,
    greeter: Greeter,
    handle: Handle,
    /// Runs the connections of the append lanes.
    append_tasks: LinkTasks,
    sink: RwLock<Option<Arc<dyn PeerSink>>>,
    stopping: watch::Sender<bool>,
    /// The sender and reason for each refusal that has been logged.
    refusals: Mutex<Vec<(u64, String)>>,
    announced: Announced,
    reports_disconnects: AtomicBool,
    election_timeout: OnceLock<Duration>,
    /// See [`Peers::refused_for_twin`].
    twin: watch::Sender<Option<String>>,
    /// See [`Peers::append_bytes_received`].
    appended: Received,
    /// See [`Peers::copy_progress`].
    copied: Mutex<Option<Progress>>,
}

impl Peers {
    /// Creates a transport with no peers. It drops incoming messages until a replica is attached. Links run on
    /// `handle`.
    #[must_use]
    pub fn new(config: PeersConfig, directory: Arc<Directory>, handle: Handle) -> Self {
        let inner = Inner {
            greeter: Greeter::new(config.member_id, directory),
            config,
            handle,
            append_tasks: LinkTasks::default(),
            sink: RwLock::default(),
            stopping: watch::channel(false).0,
            refusals: Mutex::default(),
            announced: Announced::default(),
            reports_disconnects: AtomicBool::new(false),
            election_timeout: OnceLock::new(),
            twin: watch::channel(None).0,
            appended: Received::default(),
            copied: Mutex::default(),
        };
        Self { inner: Arc::new(inner), links: Arc::default() }
    }

    /// Sets whether the replica hears of members whose streams have ended. `--early-election`.
    pub fn set_reports_disconnects(&self, reports: bool) {
        self.inner.reports_disconnects.store(reports, Ordering::Relaxed);
    }

    /// Sets the election timeout that new streams announce. Only the first call has an effect.
    pub fn announce_election_timeout(&self, timeout: Duration) {
        self.inner.election_timeout.get_or_init(|| timeout);
    }

    /// Lets the append lanes move to `workers`.
    pub fn send_appends_on(&self, workers: &LinkWorkers) {
        self.inner.append_tasks.allow(workers);
    }

    /// Starts delivering incoming messages to this replica.
    pub fn attach(&self, sink: Arc<dyn PeerSink>) {
        *self.inner.sink.write() = Some(sink);
    }

    /// Closes all links and streams, and releases the replica.
    pub fn stop(&self) {
        self.inner.stopping.send_replace(true);
        *self.links.write() = Links::default();
        self.inner.sink.write().take();
    }

    /// Returns the service that receives raft messages from other members.
    #[must_use]
    pub fn service(&self) -> PeerService {
        PeerService::new(self.clone())
    }

    /// Returns the service that other members call to compare their log history with this member's.
    #[must_use]
    pub fn comparison(&self) -> ComparisonService {
        ComparisonService::new(self.clone())
    }

    /// Returns the list of members.
    #[must_use]
    pub fn directory(&self) -> &Arc<Directory> {
        self.inner.greeter.directory()
    }

    /// Returns this member's greeter, for use by other protocols on the peer URLs.
    #[must_use]
    pub fn greeter(&self) -> &Greeter {
        &self.inner.greeter
    }

    /// Returns the record of the peers that were refused as too old.
    #[must_use]
    pub fn old_peers(&self) -> &OldPeers {
        &self.inner.config.link.old_peers
    }

    /// Returns the members whose link is currently up.
    #[must_use]
    pub fn active(&self) -> Vec<MemberId> {
        let mut active: Vec<_> =
            self.links.read().by_id.iter().filter(|(_, link)| link.is_active()).map(|(id, _)| *id).collect();
        active.sort_unstable();
        active
    }

    /// Whether any other member is connected to this one.
    #[must_use]
    pub fn is_reached(&self) -> bool {
        !self.reached_by().is_empty()
    }

    /// Returns the members that are connected to this one, sorted. For outgoing connections, see [`Peers::active`].
    #[must_use]
    pub fn reached_by(&self) -> Vec<MemberId> {
        self.inner.announced.senders()
    }

    /// Returns the total bytes received for raft entries and [copies](Self::copy_member_state), including partially
    /// received messages. The total keeps growing while a member is catching up, however slowly. Other traffic isn't
    /// counted.
    #[must_use]
    pub fn append_bytes_received(&self) -> u64 {
        self.inner.appended.bytes()
    }

    /// Like [`crate::copy_member_state`], but the data counts towards [`Peers::append_bytes_received`].
    ///
    /// # Errors
    /// See [`CopyFailed`].
    pub async fn copy_member_state(
        &self,
        urls: &[String],
        staging: Staging,
        position: Position,
        config: &CopyConfig,
    ) -> Result<Staged, CopyFailed> {
        let Inner { appended, copied, .. } = &*self.inner;
        let staged = copy_counting(urls, staging, position, config, appended.clone(), copied).await;
        copied.lock().take();
        staged
    }

    /// Returns how far [`Peers::copy_member_state`] has come, while it runs.
    #[must_use]
    pub fn copy_progress(&self) -> Option<Progress> {
        self.inner.copied.lock().clone()
    }

    /// Records the URLs that a sender announced. They are needed if the sender is missing from the member list, or its
    /// address there is stale.
    fn heard_of(&self, member: MemberId, urls: &[String]) {
        let mut links = self.links.write();
        if [MemberId(0), self.inner.config.member_id].contains(&member)
            || urls.is_empty()
            || *self.inner.stopping.borrow()
        {
            return;
        }
        if links.by_id.contains_key(&member) {
            self.directory().hear(member, urls);
            return;
        }
        let members = self.directory().members();
        if links.by_id.keys().filter(|id| is_unlisted(**id, &members)).count() < UNLISTED_MAX {
            tracing::info!(
                member = hex(member),
                ?urls,
                "contacted by a member that is not in the local member list yet"
            );
            self.directory().hear(member, urls);
            links.by_id.insert(member, Link::start(self.inner.clone(), member, Vec::new()));
            self.start_sweeping(&mut links);
        }
    }

    /// Starts a task that closes links to removed members. It exits once all remaining links are to current members.
    fn start_sweeping(&self, links: &mut Links) {
        if links.sweeper.as_ref().is_some_and(|sweeper| !sweeper.is_finished()) {
            return;
        }
        let inner = self.inner.clone();
        let links_again = Arc::downgrade(&self.links);
        let sweeping = async move {
            loop {
                tokio::time::sleep(SWEEP_PERIOD).await;
                let Some(links) = links_again.upgrade() else { return };
                let members = inner.greeter.directory().members();
                let mut links = links.write();
                links.by_id.retain(|id, _| !inner.is_removed(*id));
                if links.by_id.keys().all(|id| !is_unlisted(*id, &members)) {
                    links.sweeper = None;
                    return;
                }
            }
        };
        links.sweeper = Some(self.inner.handle.spawn(sweeping).abort_handle());
    }

    #[cfg(test)]
    fn sessions(&self, to: MemberId) -> usize {
        self.links.read().by_id.get(&to).map_or(0, Link::sessions)
    }

    #[cfg(test)]
    fn held_bytes(&self, to: MemberId) -> usize {
        self.links.read().by_id.get(&to).map_or(0, Link::held_bytes)
    }
}

impl PeerTransport for Peers {
    fn send(&self, to: MemberId, message: Bytes) {
        if let Some(link) = self.links.read().by_id.get(&to) {
            link.send(message);
        }
    }

    fn connected_for(&self, to: MemberId) -> Option<Duration> {
        self.links.read().by_id.get(&to).and_then(Link::active_for)
    }

    fn format_level(&self, of: MemberId) -> u32 {
        self.inner.announced.level(of)
    }

    fn election_timeout(&self, of: MemberId) -> Option<Duration> {
        self.inner.announced.election_timeout(of)
    }

    fn find_led(&self, members: &[Member]) -> Option<(Member, MemberId)> {
        let PeersConfig { member_id, link, .. } = &self.inner.config;
        let cluster_id = self.directory().cluster_id();
        self.inner.handle.block_on(find_led(members, *member_id, cluster_id, link, DEAD_LEADER_PATIENCE))
    }

    fn set_members(&self, members: &[Member]) {
        self.inner.greeter.directory().set_members(members);
        let mut links = self.links.write();
        if *self.inner.stopping.borrow() {
            return;
        }
        let this = self.inner.config.member_id;
        for member in members.iter().filter(|member| member.id != this) {
            let urls = &member.peer_urls;
            if links.by_id.get(&member.id).is_none_or(|link| link.urls() != urls) {
                // Drop the old link first, because both update the same metrics.
                links.by_id.remove(&member.id);
                links.by_id.insert(member.id, Link::start(self.inner.clone(), member.id, urls.clone()));
            }
        }
        // A peer missing from the list was either removed, or added by an entry that this member has not applied yet.
        links.by_id.retain(|id, _| !self.inner.is_removed(*id));
        if links.by_id.keys().any(|id| is_unlisted(*id, members)) {
            self.start_sweeping(&mut links);
        }
    }
}

fn is_unlisted(id: MemberId, members: &[Member]) -> bool {
    members.iter().all(|member| member.id != id)
}

impl Inner {
    /// Returns the replica, if it has been attached.
    fn sink(&self) -> Option<Arc<dyn PeerSink>> {
        self.sink.read().clone()
    }

    fn report_unreachable(&self, member: MemberId) {
        if let Some(sink) = self.sink() {
            sink.report_unreachable(member);
        }
    }

    fn report_if_disconnected(&self, member: MemberId) {
        if self.reports_disconnects.load(Ordering::Relaxed)
            && !self.announced.senders().contains(&member)
            && let Some(sink) = self.sink()
        {
            sink.report_disconnected(member);
        }
    }

    /// Whether a member was permanently removed. Being absent from the member list doesn't prove this, because the list
    /// may be stale.
    fn is_removed(&self, member: MemberId) -> bool {
        self.sink().is_some_and(|sink| sink.is_removed(member))
    }

    /// Validates a hello. A removed sender is notified of its removal even if it addressed a different member, because
    /// all the members it knows about may have been replaced.
    fn check_hello(&self, hello: Option<&Hello>) -> Result<MemberId, Status> {
        self.greeter.check(hello).or_else(|refusal| {
            if let (Some(hello), Some(RefusalReason::WrongMember(_))) = (hello, RefusalReason::of(&refusal)) {
                self.check_removed(MemberId(hello.from))?;
            }
            Err(refusal)
        })
    }

    /// Rejects a sender that is no longer a member.
    fn check_removed(&self, from: MemberId) -> Result<(), Status> {
        match self.sink() {
            // Don't tell the sender that it was removed. That would make it shut down, even though its own cell may
            // still be running.
            Some(sink) if sink.has_left_behind(from) => Err(Status::unavailable(
                "this member was forced to continue without the others (--force-new-cluster), and is now a separate \
                 cluster",
            )),
            Some(sink) if sink.is_removed(from) => Err(if sink.confirms_removals() {
                self.greeter.refuse_removed()
            } else {
                Status::unavailable(
                    "the connecting member appears to have been removed from the cluster, but only a voting member \
                     can confirm that",
                )
            }),
            _ => Ok(()),
        }
    }

    /// Rejects a sender that doesn't support the cell's format level.
    fn check_level(&self, hello: &Hello) -> Result<(), Status> {
        let level = self.sink().map_or(1, |sink| sink.format_level());
        let supported = hello.format_level.max(1);
        if supported >= level {
            return Ok(());
        }
        // Use a plain status. The refused member logs its text, but not that of a `Refusal` with an unknown reason.
        Err(Status::unavailable(format!(
            "this cluster has format level {level}, and the refused member's program supports level {supported}: start the new \
             release on it"
        )))
    }

    /// Logs a refusal once per sender and reason, because a rejected sender keeps retrying.
    fn log_refusal(&self, hello: Option<&Hello>, remote: Option<SocketAddr>, refusal: &Status) {
        let from = hello.map_or(0, |hello| hello.from);
        let key = (from, refusal.message().to_owned());
        let mut refusals = self.refusals.lock();
        if refusals.contains(&key) || refusals.len() >= REFUSALS_MAX {
            return;
        }
        let remote = remote.map(|remote| remote.to_string());
        let from = MemberId(from);
        let cluster_id = hello.map_or(0, |hello| hello.cluster_id);
        let reason = refusal.message();
        tracing::error!(from = hex(from), remote, cluster_id = format!("{cluster_id:x}"), reason, "refused a peer");
        refusals.push(key);
    }
}

/// Formats an ID the way etcd does in metric labels.
fn hex(id: MemberId) -> String {
    format!("{:x}", id.0)
}
