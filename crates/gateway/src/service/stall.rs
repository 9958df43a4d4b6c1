//! Keeps calls from waiting for a node that makes no progress, while another one could serve them.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::Notify;

use crate::Gateway;
use crate::wire::status::Fault;

/// A replica refuses a gateway's call after this long without progress, if the gateway allows that.
const WITHOUT_PROGRESS_MAX: Duration = Duration::from_millis(500);

/// Whether a member forwards its clients' calls, because its disk has stalled.
#[derive(Default)]
pub(crate) struct Stall {
    is_on: AtomicBool,
    begun: Notify,
}

/// A response extension with the request of a call that a stall has interrupted. The call had no effect.
#[derive(Clone)]
pub(crate) struct Interrupted(pub(crate) Bytes);

impl Stall {
    pub(crate) fn is_on(&self) -> bool {
        self.is_on.load(Ordering::SeqCst)
    }

    pub(crate) fn set(&self, is_on: bool) {
        self.is_on.store(is_on, Ordering::SeqCst);
        self.begun.notify_waiters();
    }

    pub(super) async fn wait(&self) {
        loop {
            let begun = self.begun.notified();
            if self.is_on() {
                return;
            }
            begun.await;
        }
    }
}

impl Gateway {
    /// Resolves once this node's state has stood still for a while.
    pub(super) async fn stands_still(&self) {
        loop {
            let before = self.fanout().visible();
            tokio::time::sleep(WITHOUT_PROGRESS_MAX).await;
            if self.fanout().visible() == before {
                return;
            }
        }
    }

    /// Waits as a serializable read does, for a call that reports on this node. Such a call is answered during a stall.
    pub(super) async fn settle_for_report(&self) -> Result<(), Fault> {
        self.settle(true).await.or_else(|fault| if fault == Fault::disk_stalls() { Ok(()) } else { Err(fault) })
    }
}
