//! The one task that keeps a node's health up to date while nobody asks.

use std::time::{Duration, Instant};

use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use super::Health;
use crate::rounds::{SLOW_ROUND, next_round};

/// The longest pause while a condition waits to be logged.
const UNLOGGED_ROUND: Duration = Duration::from_secs(1);

/// Runs the observers and checks until it is dropped.
pub struct Monitor {
    health: Health,
    /// The task holds the sender.
    running: watch::Receiver<()>,
    _task: AbortOnDropHandle<()>,
}

impl Monitor {
    /// Starts the task that runs the checks of `health`. It ends when the monitor is dropped.
    pub fn start(health: &Health, runtime: &Handle) -> Self {
        let (sender, running) = watch::channel(());
        let task = AbortOnDropHandle::new(runtime.spawn(run(health.clone(), sender)));
        Self { health: health.clone(), running, _task: task }
    }

    /// Returns an error if a check has panicked. The node must stop then, because nothing would make it unready.
    pub async fn failed(&self) -> anyhow::Error {
        self.running.clone().changed().await.ok();
        anyhow::anyhow!("internal error: the task that checks this node's health stopped unexpectedly")
    }
}

impl Drop for Monitor {
    /// The observers and checks hold the node's parts, which must be able to close.
    fn drop(&mut self) {
        self.health.0.observers.lock().clear();
        self.health.0.checks.lock().clear();
    }
}

async fn run(health: Health, _running: watch::Sender<()>) {
    loop {
        let period = health.run_round(Instant::now());
        health.0.status_line.lock().show(&health.last_seen());
        tokio::select! {
            () = next_round(period) => {}
            () = health.0.wake.notified() => {}
        }
    }
}

impl Health {
    /// Runs the observers and the checks, and logs what is due. Returns how soon the next round is needed.
    pub fn run_round(&self, now: Instant) -> Duration {
        self.current();
        let mut period = self.0.checks.lock().iter_mut().map(|check| check(self)).fold(SLOW_ROUND, Duration::min);
        for (condition, raised) in self.0.raised.lock().iter_mut() {
            raised.log_if_due(*condition, now);
            if raised.logged.is_none() {
                period = period.min(UNLOGGED_ROUND);
            }
        }
        period
    }
}
