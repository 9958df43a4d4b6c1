//! Shares the [`Order`] between a member's threads, and wakes those that wait for it.

use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use tailwater_model::{Revision, Slots};
use tailwater_state::machine::Machine;
use tokio::sync::Notify;

use super::order::Order;
use crate::ConsensusConfig;

/// The [`Order`] of one member, with the signals for those that wait for it.
pub struct SharedOrder {
    /// The core. Use [`SharedOrder::update`] for a change that may let a write go on.
    pub core: Mutex<Order>,
    /// Whether the host runs `keep_order` of `tailwater_cells`.
    is_started: AtomicBool,
    /// A copy of [`Order::is_on`], so that the writes of other clusters take no lock.
    is_on: AtomicBool,
    /// Notified when a request may be due.
    pub due: Notify,
    /// Notified when a waiting write may be able to go on.
    pub progress: Notify,
}

impl SharedOrder {
    pub(super) fn new(config: &ConsensusConfig) -> Self {
        Self {
            core: Mutex::new(Order::new(config.cluster_id, config.election_timeout())),
            is_started: AtomicBool::new(false),
            is_on: AtomicBool::new(false),
            due: Notify::new(),
            progress: Notify::new(),
        }
    }

    /// Makes writes wait for the order from now on. The caller must then exchange the core's requests.
    pub fn start(&self) {
        self.is_started.store(true, Ordering::Release);
    }

    /// Whether writes must follow real time across cells.
    pub fn is_on(&self) -> bool {
        self.is_on.load(Ordering::Acquire) && self.is_started.load(Ordering::Acquire)
    }

    /// Returns the cells that are given up.
    pub fn unordered(&self) -> Slots {
        self.core.lock().unordered()
    }

    /// Passes the applied state to the core.
    pub(super) fn note(&self, machine: &Machine) {
        let Some(table) = machine.table() else { return };
        let mut core = self.core.lock();
        if core.on_applied(table, machine.state().revision) {
            self.is_on.store(core.is_on(), Ordering::Release);
            drop(core);
            self.due.notify_one();
            self.progress.notify_waiters();
        }
    }

    /// See [`Order::on_batch`].
    pub(crate) fn on_batch(&self, is_alone: bool) {
        if self.is_on() && self.core.lock().on_batch(is_alone) {
            self.due.notify_one();
        }
    }

    /// Whether a write at `revision` may be answered. If not, the other cells are told of it.
    pub(crate) fn is_noted(&self, revision: Revision) -> bool {
        let mut core = self.core.lock();
        let (is_news, is_noted) = (core.cover(revision), core.noted() >= Some(revision));
        drop(core);
        if is_news && !is_noted {
            self.due.notify_one();
        }
        is_noted
    }

    /// Passes a message to the core, and wakes the waiting writes if that has changed anything for them.
    pub fn update<T>(&self, change: impl FnOnce(&mut Order) -> T) -> T {
        let mut core = self.core.lock();
        let before = core.noted();
        let result = change(&mut core);
        let has_changed = core.noted() != before;
        drop(core);
        if has_changed {
            self.progress.notify_waiters();
        }
        result
    }

    /// Repeats `check` after each progress, until it returns something.
    pub(crate) async fn wait_for<T>(&self, check: impl Fn() -> Option<T>) -> T {
        loop {
            let progress = self.progress.notified();
            if let Some(found) = check() {
                return found;
            }
            progress.await;
        }
    }
}
