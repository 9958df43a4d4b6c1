//! Keeps calls from waiting for a node that makes no progress, while another one could serve them.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tailwater_rpc::status::Fault;
use tokio::sync::Notify;

use crate::server::ApiServer;

/// A replica refuses a gateway's call after this long without progress, if the gateway allows that.
const WITHOUT_PROGRESS_MAX: Duration = Duration::from_millis(500);

/// Whether a member forwards its clients' calls, because its disk has stalled.
#[derive(Default)]
pub struct Stall {
    is_on: AtomicBool,
    /// Whether the stall has lasted so long that the watches have moved too.
    is_long: AtomicBool,
    begun: Notify,
}

/// A response extension with the request of a call that a stall has interrupted. The call had no effect.
#[derive(Clone)]
pub struct Interrupted(pub Bytes);

impl Stall {
    /// Whether calls are being forwarded.
    pub fn is_on(&self) -> bool {
        self.is_on.load(Ordering::SeqCst)
    }

    /// Starts a stall, which interrupts the calls that wait for the disk.
    pub fn begin(&self) {
        self.is_on.store(true, Ordering::SeqCst);
        self.begun.notify_waiters();
    }

    /// Also interrupts the open streams that wait for the disk.
    pub fn mark_as_long(&self) {
        self.is_long.store(true, Ordering::SeqCst);
        self.begun.notify_waiters();
    }

    /// Returns whether the stall was long.
    pub fn end(&self) -> bool {
        self.is_on.store(false, Ordering::SeqCst);
        self.is_long.swap(false, Ordering::SeqCst)
    }

    /// Resolves once the current call should no longer wait for this member's state.
    pub(crate) async fn wait(&self) {
        let gives_up = if FOR_STREAM.try_with(|()| ()).is_ok() { &self.is_long } else { &self.is_on };
        loop {
            let begun = self.begun.notified();
            if gives_up.load(Ordering::SeqCst) {
                return;
            }
            begun.await;
        }
    }
}

tokio::task_local! {
    static FOR_STREAM: ();
}

/// Runs a step of an open stream, which only a long stall interrupts. Unlike a single call, it can't be forwarded.
pub(crate) fn for_stream<F: Future>(step: F) -> impl Future<Output = F::Output> {
    FOR_STREAM.scope((), step)
}

impl ApiServer {
    /// Resolves once this node's state has stood still for a while.
    pub(crate) async fn stands_still(&self) {
        loop {
            let before = self.fanout().visible();
            tokio::time::sleep(WITHOUT_PROGRESS_MAX).await;
            if self.fanout().visible() == before {
                return;
            }
        }
    }

    /// Waits as a serializable read does, but only for writes that this node has already applied.
    pub(crate) async fn settle_without_disk(&self) -> Result<(), Fault> {
        let answered = self.answered();
        if self.is_visible(answered) || self.write_plane().status().applied < answered {
            return Ok(());
        }
        self.settle_for_report().await
    }

    /// Waits as a serializable read does, for a call that reports on this node. Such a call is answered during a stall.
    pub(crate) async fn settle_for_report(&self) -> Result<(), Fault> {
        self.settle(true).await.or_else(|fault| if fault == Fault::disk_stalls() { Ok(()) } else { Err(fault) })
    }
}
