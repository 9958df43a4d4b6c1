//! What a router's streams have found out about the nodes that they lead to.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use tailwater_model::MemberId;

/// Only a fanout collects the failures, so other nodes must stop adding to them.
const FAILED_MAX: usize = 16;

/// What has happened since the last [`Router::take_reach`](crate::Router::take_reach).
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Reach {
    /// The node that has answered last, if any has.
    pub answered: Option<MemberId>,
    /// The nodes to which a stream has broken, or couldn't be opened.
    pub failed: BTreeSet<MemberId>,
    /// The nodes for which requests are waiting now.
    pub awaited: BTreeSet<MemberId>,
}

/// Collects a [`Reach`] from all streams of a router.
#[derive(Default)]
pub(super) struct ReachLog {
    answered: AtomicU64,
    failed: Mutex<BTreeSet<MemberId>>,
}

impl ReachLog {
    pub(super) fn on_answer(&self, node: MemberId) {
        self.answered.store(node.0, Ordering::Relaxed);
    }

    pub(super) fn on_failure(&self, node: MemberId) {
        let mut failed = self.failed.lock();
        if failed.len() < FAILED_MAX {
            failed.insert(node);
        }
        // An earlier answer says nothing about the link any more.
        let _ = self.answered.compare_exchange(node.0, 0, Ordering::Relaxed, Ordering::Relaxed);
    }

    pub(super) fn take(&self, awaited: BTreeSet<MemberId>) -> Reach {
        let answered = Some(self.answered.swap(0, Ordering::Relaxed)).filter(|id| *id != 0).map(MemberId);
        Reach { answered, failed: std::mem::take(&mut self.failed.lock()), awaited }
    }
}
