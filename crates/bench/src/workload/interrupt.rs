//! Lets a workload finish its work after Ctrl-C.

use anyhow::anyhow;
use tokio::signal::unix::{Signal, SignalKind, signal};

use super::Common;
use crate::report::Report;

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

/// Runs `work`, and then `clean_up` whatever the outcome. The first signal calls `stop`, which must make `work` end
/// soon. A further signal ends the wait for `work`, or the cleanup.
///
/// # Errors
/// Fails if `work` fails or is interrupted. If the cleanup fails, the error begins with `advice`.
pub(super) async fn with_clean_up(
    common: &Common,
    mut work: impl Future<Output = anyhow::Result<Report>> + Unpin,
    stop: impl FnOnce(),
    clean_up: impl Future<Output = anyhow::Result<()>>,
    advice: String,
) -> anyhow::Result<Report> {
    // Don't catch signals in an experiment: its servers need no cleanup, and Ctrl-C must still end it.
    let mut interrupt = if common.meter.is_some() { Interrupt::default() } else { Interrupt::catch()? };
    let outcome = interrupt.or(&mut work).await;
    if outcome.is_none() {
        stop();
        // Wait for the writes in flight, which could otherwise arrive after the cleanup.
        interrupt.or(&mut work).await;
    }
    drop(work);
    let outcome = outcome.unwrap_or_else(|| Err(anyhow!("interrupted")));
    let Err(error) = interrupt.or(clean_up).await.unwrap_or_else(|| Err(anyhow!("interrupted"))) else {
        return outcome;
    };
    eprintln!("{}", outcome.map_or_else(|error| format!("{error:#}"), |report| report.text()));
    Err(error.context(advice))
}
