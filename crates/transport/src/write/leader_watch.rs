//! Tracks this node's view of the current leader.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tailwater_model::MemberId;
use tailwater_plane::Plane;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::AbortHandle;

/// How often a local replica is polled if it doesn't announce its changes. Waiters learn of a new leader within this time.
const PERIOD: Duration = Duration::from_millis(10);

/// The leader according to the local replica or, if there is no replica, according to other nodes.
pub(super) struct LeaderWatch {
    replica: Option<Arc<dyn Plane>>,
    leader: watch::Sender<MemberId>,
    /// The node that got the requests before [`LeaderWatch::redirect`], and still answers them. 0 if there is none.
    former: AtomicU64,
    task: Mutex<Option<AbortHandle>>,
}

impl LeaderWatch {
    pub(super) fn start(replica: Option<Arc<dyn Plane>>, handle: &Handle) -> Self {
        let leader = watch::channel(MemberId(0)).0;
        let task = replica.clone().map(|replica| handle.spawn(look(replica, leader.clone())).abort_handle());
        Self { replica, leader, former: AtomicU64::new(0), task: Mutex::new(task) }
    }

    /// Stops polling the replica, and instead checks it whenever `changes` signals a change.
    pub(super) fn look_after(&self, mut changes: watch::Receiver<MemberId>, handle: &Handle) {
        let Some(replica) = self.replica.clone() else { return };
        let sender = self.leader.clone();
        changes.mark_changed();
        let looking = handle.spawn(async move {
            while changes.changed().await.is_ok() {
                publish(&*replica, &sender);
            }
        });
        if let Some(polling) = self.task.lock().replace(looking.abort_handle()) {
            polling.abort();
        }
    }

    /// Returns the current leader, or 0 if none is known.
    pub(super) fn now(&self) -> MemberId {
        let Some(replica) = &self.replica else { return *self.leader.borrow() };
        let leader = replica.status().leader;
        // Update the channel too. Otherwise a caller that waits for the returned leader to change would see the
        // channel's older value, and mistake it for a change.
        if *self.leader.borrow() != leader {
            publish(&**replica, &self.leader);
        }
        leader
    }

    /// Records the leader that the tail names. Ignored if there is a local replica, which is more reliable.
    pub(super) fn hint(&self, leader: MemberId) {
        self.change(|known| {
            let had_former = self.former.swap(0, Ordering::Relaxed) != 0;
            std::mem::replace(known, leader) != leader || had_former
        });
    }

    /// Like [`LeaderWatch::hint`], but the requests that are under way keep waiting where they are.
    pub(super) fn redirect(&self, to: MemberId) {
        self.change(|known| {
            let former = std::mem::replace(known, to);
            if former != to {
                self.former.store(former.0, Ordering::Relaxed);
            }
            former != to
        });
    }

    /// Records the leader according to the node that was `asked`, or 0 if it failed to respond. Ignored if another
    /// leader has become known since.
    pub(super) fn heard(&self, asked: MemberId, leader: MemberId) {
        if *self.leader.borrow() != leader {
            self.change(|known| [asked, MemberId(0)].contains(known) && std::mem::replace(known, leader) != leader);
        }
    }

    fn change(&self, change: impl FnOnce(&mut MemberId) -> bool) {
        if self.replica.is_none() {
            self.leader.send_if_modified(change);
        }
    }

    fn still_answers(&self, asked: MemberId) -> bool {
        self.former.load(Ordering::Relaxed) == asked.0
    }

    /// Resolves when the known leader is no longer `leader`.
    pub(super) async fn changed_from(&self, leader: MemberId) {
        // This can't fail, because `self` owns the sender.
        drop(self.leader.subscribe().wait_for(|now| *now != leader).await);
    }

    /// Resolves when the current leader is neither `asked` (the member that received the request) nor `known` (the
    /// known leader at the time of the request). If no leader was known at that time, keeps waiting until there is one.
    pub(super) async fn is_elsewhere(&self, asked: MemberId, known: MemberId) {
        drop(
            self.leader.subscribe().wait_for(|now| *now != known && *now != asked && !self.still_answers(asked)).await,
        );
    }

    /// Resolves when a successor to `leader` is known.
    pub(super) async fn succeeded(&self, leader: MemberId) {
        drop(
            self.leader
                .subscribe()
                .wait_for(|now| *now != leader && *now != MemberId(0) && !self.still_answers(leader))
                .await,
        );
    }
}

impl Drop for LeaderWatch {
    fn drop(&mut self) {
        for handle in self.task.get_mut().iter() {
            handle.abort();
        }
    }
}

/// Reads the replica's leader under the channel's lock, so that an older view never replaces a newer one.
fn publish(replica: &dyn Plane, sender: &watch::Sender<MemberId>) {
    sender.send_if_modified(|known| {
        let leader = replica.status().leader;
        std::mem::replace(known, leader) != leader
    });
}

async fn look(replica: Arc<dyn Plane>, sender: watch::Sender<MemberId>) {
    let mut period = tokio::time::interval(PERIOD);
    loop {
        period.tick().await;
        publish(&*replica, &sender);
    }
}
