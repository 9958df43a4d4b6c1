//! Moves the work of links to further threads while there is much of it.
//!
//! One thread is the cheapest way to serve light traffic, because nothing is handed over. But it would limit a busy
//! cell, and delay its heartbeats. So a link's tasks start on their own runtime, move to the workers while traffic is
//! heavy, and then return. Their sockets and timers always stay with their own runtime.

use std::future::poll_fn;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::Poll;
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use tokio::runtime::Handle;
use tokio_util::task::AbortOnDropHandle;

/// Traffic is light up to this rate, summed over all links that may move.
const LIGHT_BYTES_PER_MICROSECOND: u64 = 12;
/// Each read or write counts as this many more bytes, so that many small messages are heavy too.
const CALL_BYTES: u64 = 2 << 10;
/// Tasks move once the traffic is this far ahead of the light rate.
const EXCESS_HEAVY: Duration = Duration::from_millis(100);
/// The excess is capped, so tasks return soon after a long burst.
const EXCESS_MICROSECONDS_MAX: u64 = 1_000_000;

type Task = BoxFuture<'static, ()>;

/// The threads that take over a node's links under heavy traffic. Clones share state.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct LinkWorkers {
    runtime: Handle,
    began: Instant,
    /// When the traffic so far would have passed at the light rate, in microseconds since `began`.
    passed_at: Arc<AtomicU64>,
}

impl LinkWorkers {
    /// `runtime` needs neither IO nor timers. It must shut down before the links' own runtime.
    #[must_use]
    pub fn new(runtime: Handle) -> Self {
        Self { runtime, began: Instant::now(), passed_at: Arc::default() }
    }

    fn now(&self) -> u64 {
        u64::try_from(self.began.elapsed().as_micros()).expect("a process runs for less than 500,000 years")
    }

    fn count(&self, bytes: usize) {
        let now = self.now();
        let time = (bytes as u64 + CALL_BYTES) / LIGHT_BYTES_PER_MICROSECOND;
        let add = |passed_at: u64| (passed_at.max(now) + time).min(now + EXCESS_MICROSECONDS_MAX);
        self.passed_at.update(Ordering::Relaxed, Ordering::Relaxed, add);
    }

    fn excess(&self) -> Duration {
        Duration::from_micros(self.passed_at.load(Ordering::Relaxed).saturating_sub(self.now()))
    }

    /// Runs `task` on a worker, and returns it once traffic is light. Returns `None` if it has ended.
    async fn run_while_heavy(&self, mut task: Task) -> Option<Task> {
        let own_runtime = Handle::current();
        let workers = self.clone();
        let running = self.runtime.spawn(async move {
            let has_ended = poll_fn(|context| {
                let _inside = own_runtime.enter();
                if workers.excess().is_zero() { Poll::Ready(false) } else { task.poll_unpin(context).map(|()| true) }
            });
            if has_ended.await { None } else { Some(task) }
        });
        AbortOnDropHandle::new(running).await.ok()?
    }
}

/// Runs the tasks of a connection. They don't move until that is allowed. Clones share state.
#[derive(Clone, Debug, Default)]
pub(crate) struct LinkTasks(Arc<OnceLock<LinkWorkers>>);

impl LinkTasks {
    /// Allows these tasks to move to `workers`.
    pub(crate) fn allow(&self, workers: &LinkWorkers) {
        self.0.get_or_init(|| workers.clone());
    }

    /// Counts one read or write of the connection.
    pub(crate) fn count(&self, bytes: usize) {
        if let Some(workers) = self.0.get() {
            workers.count(bytes);
        }
    }

    pub(crate) fn spawn(&self, task: impl Future + Send + 'static) {
        tokio::spawn(self.clone().run(Box::pin(task.map(drop))));
    }

    /// Runs `task` to its end. Dropping the future cancels the task, wherever it runs.
    pub(crate) async fn run(self, mut task: Task) {
        while let Some(workers) = self.run_while_light(&mut task).await {
            let Some(returned) = workers.run_while_heavy(task).await else { return };
            task = returned;
        }
    }

    /// Returns the workers once traffic is heavy, or `None` if `task` has ended.
    async fn run_while_light(&self, task: &mut Task) -> Option<&LinkWorkers> {
        poll_fn(|context| match self.0.get() {
            Some(workers) if workers.excess() >= EXCESS_HEAVY => Poll::Ready(Some(workers)),
            _ => task.poll_unpin(context).map(|()| None),
        })
        .await
    }
}

impl<F: Future + Send + 'static> hyper::rt::Executor<F> for LinkTasks {
    fn execute(&self, task: F) {
        self.spawn(task);
    }
}

#[cfg(test)]
mod tests {
    use tailwater_testkit::until;
    use tokio::runtime::Builder;
    use tokio::sync::watch;

    use super::*;

    /// Starts a task that keeps reporting whether it runs on a worker.
    fn start(tasks: &LinkTasks) -> (watch::Receiver<bool>, AbortOnDropHandle<()>) {
        let (report, is_on_worker) = watch::channel(false);
        let task = async move {
            loop {
                tokio::time::sleep(Duration::from_millis(1)).await;
                report.send_replace(std::thread::current().name() == Some("worker"));
            }
        };
        (is_on_worker, AbortOnDropHandle::new(tokio::spawn(tasks.clone().run(Box::pin(task)))))
    }

    #[tokio::test]
    async fn only_allowed_tasks_move_and_only_while_traffic_is_heavy() {
        let runtime = Builder::new_multi_thread().worker_threads(1).thread_name("worker").build().expect("a thread");
        let tasks = LinkTasks::default();
        tasks.allow(&LinkWorkers::new(runtime.handle().clone()));
        let (appends, _appending) = start(&tasks);
        let (transfer, transferring) = start(&tasks);
        let (heartbeats, _beating) = start(&LinkTasks::default());
        until("the tasks have moved", async || {
            tasks.count(4 << 20);
            *appends.borrow() && *transfer.borrow()
        })
        .await;
        assert!(!*heartbeats.borrow());
        drop(transferring);
        until("the cancelled task has ended", async || transfer.has_changed().is_err()).await;
        until("the other task has returned", async || !*appends.borrow()).await;
        runtime.shutdown_background();
    }
}
