//! Lets a workload finish its work after Ctrl-C.

use tokio::signal::unix::{Signal, SignalKind, signal};

/// Receives SIGINT and SIGTERM. The default value receives nothing, and leaves signal handling unchanged.
#[derive(Default)]
pub(crate) struct Interrupt(Option<[Signal; 2]>);

impl Interrupt {
    /// After this call, SIGINT and SIGTERM no longer terminate the process.
    pub(crate) fn catch() -> anyhow::Result<Self> {
        Ok(Self(Some([signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?])))
    }

    /// Runs `work`, or returns `None` if a signal arrives first.
    pub(crate) async fn or<T>(&mut self, work: impl Future<Output = T>) -> Option<T> {
        let Some([interrupt, terminate]) = &mut self.0 else { return Some(work.await) };
        tokio::select! {
            done = work => Some(done),
            _ = interrupt.recv() => None,
            _ = terminate.recv() => None,
        }
    }
}
