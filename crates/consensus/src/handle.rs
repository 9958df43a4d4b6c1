//! The handle that the rest of the server uses to access the write plane.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use bytes::{Buf, Bytes};
use crossbeam::channel::TrySendError;
use parking_lot::Mutex;
use raft::eraftpb::Message;
use raft_prost::Message as _;
use tailwater_eventlog::{EventLog, Staged};
use tailwater_model::{MemberId, Position};
use tailwater_plane::{ConsensusStatus, ProposeError};
use tailwater_raft_log::RaftLogView;
use tokio::sync::{oneshot, watch};

use crate::error::REMOVED;
use crate::parts::Threads;
use crate::replica::apply::ApplyJob;
use crate::replica::core::CatchUp;
use crate::replica::queue::Sender;
use crate::replica::shared::{INBOX_ITEMS_MAX, INBOX_MESSAGE_BYTES_MAX, Shared};
use crate::{InstallError, PeerTransport};

mod cells;
mod divergence;
mod freshness;
mod healing;
mod journal;
mod leases;
mod level;
mod members;
mod mirror;
mod order;
mod plane;
mod propose;
mod reads;
mod rejected;
mod settling;
mod space;
mod tenant_reports;
mod tenants;

pub use cells::UNCONFIRMED_PAUSE;
pub use freshness::MemberFreshness;
pub use healing::{Claim, ClaimError, Promotion};
pub use rejected::{RejectReason, RejectedMember};

/// A handle to the running replica. Clones share the same replica.
#[derive(Clone)]
pub struct Consensus {
    pub(crate) shared: Arc<Shared>,
    /// The running threads. Taken by the first call to `stop`.
    pub(crate) threads: Arc<Mutex<Option<Threads>>>,
    pub(crate) events: EventLog,
    pub(crate) log: RaftLogView,
    /// Weak because the transport may itself hold a `Consensus`. The threads own the transport.
    pub(crate) peers: Weak<dyn PeerTransport>,
    /// Cleared on stop, so that the apply thread sees its queue disconnect.
    pub(crate) apply: Arc<Mutex<Option<Sender<ApplyJob>>>>,
}

impl Consensus {
    /// Queues a raft message from another member. If the message can't be decoded or the inbox is full, it is dropped
    /// as if the network had lost it.
    pub fn receive(&self, bytes: &[u8]) {
        self.accept(bytes);
        self.shared.wake();
    }

    /// Like [`Consensus::receive`], but handles the messages on this thread if that is quick. It may then call the
    /// transport, so the caller must hold none of the transport's locks.
    pub fn receive_batch(&self, messages: Vec<Bytes>) {
        for message in messages {
            self.accept(message);
        }
        self.shared.take_turn();
    }

    fn accept(&self, encoded: impl Buf) {
        let bytes = encoded.remaining();
        let message = match Message::decode(encoded) {
            Ok(message) => message,
            Err(error) => return tracing::warn!(%error, "failed to decode a raft message"),
        };
        let config = &self.shared.config;
        // A member that doesn't know it was removed must not disrupt the cell.
        if message.to != config.member_id.0 || self.is_removed(MemberId(message.from)) || self.shared.stopping() {
            return;
        }
        let mut inbox = self.shared.inbox.lock();
        let room = inbox.messages.is_empty() || inbox.message_bytes + bytes <= INBOX_MESSAGE_BYTES_MAX;
        if room && inbox.messages.len() < INBOX_ITEMS_MAX {
            inbox.message_bytes += bytes;
            inbox.messages.push(message);
        }
    }

    /// Whether a member was permanently removed from the cell. The transport rejects such a member.
    #[must_use]
    pub fn is_removed(&self, member: MemberId) -> bool {
        self.shared.cell.lock().removed.binary_search(&member).is_ok()
    }

    /// Whether this member was forced to continue without `member`, whose cell may still be running. The transport
    /// rejects `member` as it would a removed member, but doesn't give removal as the reason.
    #[must_use]
    pub fn has_left_behind(&self, member: MemberId) -> bool {
        self.shared.left_behind.contains(&member.0)
    }

    /// Whether this member may tell a removed member that it was removed, which stops that member permanently.
    ///
    /// Only a voter may do so. A learner can apply a removal before any remaining voter knows that it is committed.
    /// Those voters may then need the removed member's vote to elect a leader.
    #[must_use]
    pub fn confirms_removals(&self) -> bool {
        self.is_voter()
    }

    /// Whether this member is a voter in the membership that it has applied.
    #[must_use]
    pub fn is_voter(&self) -> bool {
        self.shared.cell.lock().conf_state.voters.contains(&self.shared.config.member_id.0)
    }

    /// Stops this member because a peer reports that it was removed. A member that was offline during its removal has
    /// no other way to find out.
    pub fn report_removed(&self) {
        self.shared.told_removed.store(true, Ordering::Release);
        self.shared.wake();
    }

    /// Returns a channel that signals when this member must copy another member's state to catch up. The value is
    /// `None` while log replication is enough.
    #[must_use]
    pub fn catch_up_wanted(&self) -> watch::Receiver<Option<CatchUp>> {
        self.shared.catch_up.subscribe()
    }

    /// Returns a watch channel for the current leader, as reported by [`Consensus::status`].
    #[must_use]
    pub fn leader_changes(&self) -> watch::Receiver<MemberId> {
        self.shared.leader.subscribe()
    }

    /// Calls `observe` after each tick, on the replica thread, so the caller needs no timer of its own. `observe` must
    /// not block.
    pub fn observe_ticks(&self, observe: impl FnMut() + Send + 'static) {
        self.shared.observe_ticks(Box::new(observe));
    }

    /// Returns the event log, which stores this member's state and stages incoming copies.
    #[must_use]
    pub fn event_log(&self) -> EventLog {
        self.events.clone()
    }

    /// Reports that a message to `member` was lost. The leader then sends it one probe at a time until it responds.
    pub fn report_unreachable(&self, member: MemberId) {
        let mut inbox = self.shared.inbox.lock();
        if !inbox.unreachable.contains(&member) {
            inbox.unreachable.push(member);
        }
        drop(inbox);
        self.shared.wake();
    }

    /// Reports that all streams from `member` have ended, and that it hasn't come back. If it is the leader, this member
    /// asks for an election.
    pub fn report_disconnected(&self, member: MemberId) {
        self.shared.inbox.lock().disconnected.insert(member);
        self.shared.wake();
    }

    /// Installs a copied state that [`Consensus::catch_up_wanted`] asked for. The member switches to the copy, tail
    /// readers restart, and then the raft log is adjusted to match. Durable on return; the directory can be opened
    /// after a crash at any point. Cancel safe: dropping the future doesn't cancel the install.
    ///
    /// # Errors
    /// See [`InstallError`].
    pub async fn install(&self, staged: Staged) -> Result<(), InstallError> {
        let (reply, answer) = oneshot::channel();
        let mut job = ApplyJob::Install(Box::new(staged), reply);
        loop {
            let Some(apply) = self.apply.lock().clone() else { return Err(InstallError::Stopped) };
            job = match apply.try_send(job) {
                Ok(()) => break,
                Err(TrySendError::Disconnected(_)) => return Err(InstallError::Stopped),
                // The apply thread is busy. The copy has already taken a long time, so a short extra delay is harmless.
                Err(TrySendError::Full(job)) => job,
            };
            drop(apply);
            tokio::time::sleep(self.shared.config.heartbeat_interval).await;
        }
        answer.await.unwrap_or(Err(InstallError::Stopped))
    }

    /// Transfers leadership to a voter, and returns once that voter is the leader.
    ///
    /// # Errors
    /// `NoLeader` if this member isn't the leader; `BadTransferee` for a learner or a non-member; `Timeout` if the
    /// target doesn't take over within one and a half election timeouts.
    pub async fn move_leader(&self, to: MemberId) -> Result<(), ProposeError> {
        self.hand_over(&[to]).await.map(drop)
    }

    /// Like [`Consensus::move_leader`], to whichever of `candidates` has the most entries. Returns the new leader.
    ///
    /// # Errors
    /// The same.
    pub async fn hand_over(&self, candidates: &[MemberId]) -> Result<MemberId, ProposeError> {
        if self.status().leader != self.shared.config.member_id {
            return Err(ProposeError::NoLeader);
        }
        if !candidates.iter().all(|id| self.shared.cell.lock().conf_state.voters.contains(&id.0)) {
            return Err(ProposeError::BadTransferee);
        }
        self.shared.inbox.lock().move_leader = Some(candidates.to_vec());
        self.shared.wake();
        let tick = self.shared.config.heartbeat_interval;
        for _ in 0..self.shared.config.election_ticks * 3 / 2 {
            tokio::time::sleep(tick).await;
            let leader = self.status().leader;
            if candidates.contains(&leader) {
                return Ok(leader);
            }
        }
        Err(ProposeError::Timeout)
    }

    /// Returns how long the last raft log sync took.
    #[must_use]
    pub fn last_sync(&self) -> std::time::Duration {
        std::time::Duration::from_micros(self.shared.sync_micros.load(Ordering::Relaxed))
    }

    /// Returns how long the raft log's current write and sync have taken so far, in whole ticks.
    #[must_use]
    pub fn current_sync(&self) -> std::time::Duration {
        let Shared { ticks, writing_since, config, .. } = &*self.shared;
        let ticks = ticks.load(Ordering::Relaxed).saturating_sub(writing_since.load(Ordering::Relaxed));
        // The first tick may have come right after the start.
        let ticks = ticks.saturating_sub(1);
        config.heartbeat_interval.saturating_mul(u32::try_from(ticks).unwrap_or(u32::MAX))
    }

    /// Returns this member's ID.
    #[must_use]
    pub fn member_id(&self) -> MemberId {
        self.shared.config.member_id
    }

    /// Returns this member's current status. Cheap to call.
    #[must_use]
    pub fn status(&self) -> ConsensusStatus {
        let mut status = self.shared.status.lock().clone();
        status.applied = Position(self.shared.applied.get());
        status.format_level = self.shared.level.load(Ordering::Relaxed);
        (status.disk_bytes, status.disk_bytes_in_use) = self.events.disk_bytes();
        status
    }

    /// Resolves when the replica has stopped. Returns the reason if it stopped on its own (for example, after a disk
    /// failure or log corruption), or `None` after [`Consensus::stop`].
    pub async fn stopped(&self) -> Option<String> {
        let mut end = self.shared.end.subscribe();
        match end.wait_for(Option::is_some).await {
            Ok(end) => end.clone().flatten(),
            Err(_) => None,
        }
    }

    /// Whether the replica has stopped because this member was removed from its cell.
    #[must_use]
    pub fn has_left(&self) -> bool {
        matches!(&*self.shared.end.borrow(), Some(Some(reason)) if reason == REMOVED)
    }

    /// Stops the threads once the queued appends are synced, and flushes the state. Blocks. The files stay open until
    /// the last clone of this handle and of the source is dropped. After that, the directory can be reopened.
    pub fn stop(&self) {
        self.shared.stop();
        self.apply.lock().take();
        let Some(threads) = self.threads.lock().take() else { return };
        threads.join();
        if let Err(error) = self.events.flush() {
            // The raft log still has the unflushed changes.
            tracing::error!(%error, "failed to flush the state at shutdown");
        }
        self.shared.reclaimer.stop(&self.events);
        self.shared.end.send_if_modified(|end| end.is_none() && end.replace(None).is_none());
    }
}
