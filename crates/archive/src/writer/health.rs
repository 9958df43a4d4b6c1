//! What a writer reports to the operator: the lag, and persistent failures.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::fmt::Display;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::{TICK, Writer};

/// The delay before retrying after a failure.
const RETRY: Duration = Duration::from_secs(1);
/// The minimum interval between two warnings.
const WARN_INTERVAL: Duration = Duration::from_secs(10);
/// A task that has been failing for this long is reported as a problem. This is longer than an election takes.
const FAILING_MIN: Duration = Duration::from_secs(3);

/// The parts of a writer that can fail, most important first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Task {
    Incarnation,
    Append,
    Collect,
    Base,
    Review,
    Retention,
    Policy,
    Record,
    Rollback,
}

pub(super) struct Health {
    /// The start time for measuring the lag until `covered` is set.
    begun: Cell<Instant>,
    /// The archive can restore every write that was acknowledged before this time.
    covered: Cell<Option<Instant>>,
    /// When each task started failing, and its most recent error.
    failures: RefCell<BTreeMap<Task, (Instant, String)>>,
    warned: Cell<Option<Instant>>,
    is_writing: Cell<bool>,
    /// When a base became due on this node.
    base_due: Cell<Option<Instant>>,
}

impl Health {
    pub(super) fn new() -> Self {
        Self {
            begun: Cell::new(Instant::now()),
            covered: Cell::new(None),
            failures: RefCell::default(),
            warned: Cell::new(None),
            is_writing: Cell::new(false),
            base_due: Cell::new(None),
        }
    }

    /// Records a task's result. After a failure, waits until the next attempt is due.
    pub(super) async fn note<T>(&self, task: Task, result: Result<T, impl Display>) -> Option<T> {
        match &result {
            Ok(_) => self.succeed(task),
            Err(error) => {
                self.fail(task, error.to_string());
                sleep(RETRY).await;
            }
        }
        result.ok()
    }

    /// Records a failure, and logs it unless another was logged recently.
    pub(super) fn fail(&self, task: Task, reason: String) {
        if self.warned.get().is_none_or(|warned| warned.elapsed() >= WARN_INTERVAL) {
            self.warned.set(Some(Instant::now()));
            tracing::warn!(reason, "an archive task can't proceed");
        }
        self.show(task, reason);
    }

    /// Records a failure without logging it.
    pub(super) fn show(&self, task: Task, reason: String) {
        self.failures.borrow_mut().entry(task).or_insert_with(|| (Instant::now(), String::new())).1 = reason;
    }

    pub(super) fn succeed(&self, task: Task) {
        self.failures.borrow_mut().remove(&task);
    }

    pub(super) fn is_writing(&self) -> bool {
        self.is_writing.get()
    }

    pub(super) fn begin_writing(&self) {
        self.is_writing.set(true);
        metrics::gauge!(crate::metrics::IS_WRITING).set(1.0);
    }

    /// Also clears the failures of tasks that run only while this node is the writer.
    pub(super) fn end_writing(&self) {
        self.is_writing.set(false);
        metrics::gauge!(crate::metrics::IS_WRITING).set(0.0);
        self.failures.borrow_mut().retain(|task, _| *task == Task::Incarnation);
    }

    /// Raises the lag of a newly started node to the age of the last archived point.
    pub(super) fn begin_behind(&self, age: Duration) {
        if let Some(then) = Instant::now().checked_sub(age).filter(|_| self.covered.get().is_none()) {
            self.begun.set(self.begun.get().min(then));
        }
    }

    /// Stops reporting any point as restorable.
    pub(super) fn uncover(&self) {
        self.covered.set(None);
        metrics::gauge!(crate::metrics::REVISION).set(0.0);
    }

    /// Returns how long a base has been overdue. If this node wrote the head and has to start over, the timer keeps
    /// running.
    fn base_overdue(&self, is_due: bool, has_written_head: bool) -> Duration {
        if !self.is_writing.get() {
            self.base_due.set(self.base_due.get().filter(|_| has_written_head));
            return Duration::ZERO;
        }
        self.base_due.set(is_due.then(|| self.base_due.get().unwrap_or_else(Instant::now)));
        self.base_due.get().map_or(Duration::ZERO, |since| since.elapsed())
    }

    fn lasting_failure(&self) -> Option<String> {
        let failures = self.failures.borrow();
        failures.values().find(|(since, _)| since.elapsed() >= FAILING_MIN).map(|(_, reason)| reason.clone())
    }
}

impl Writer {
    pub(super) async fn report(&self) -> Infallible {
        let started = Instant::now();
        let quiet = self.archive.intervals.quiet;
        let mut shown = None;
        loop {
            let lag = self.health.covered.get().unwrap_or(self.health.begun.get()).elapsed();
            // Add one tick, so that the reported lag stays an upper bound until the next update.
            metrics::gauge!(crate::metrics::LAG_SECONDS).set((lag + TICK).as_secs_f64());
            metrics::gauge!(crate::metrics::QUEUE_BYTES).set(self.queue_bytes() as f64);
            let overdue = self.health.base_overdue(self.is_base_due(), self.has_written_head());
            metrics::gauge!(crate::metrics::BASE_OVERDUE_SECONDS).set(overdue.as_secs_f64());
            let late = (lag.min(started.elapsed()) >= quiet).then(|| {
                if self.is_restorable() {
                    format!("it is more than {} s behind the cluster", quiet.as_secs())
                } else {
                    "the latest writes can't be restored until a base is stored and checked".to_owned()
                }
            });
            let problem = self.health.lasting_failure().or(late);
            if shown.replace(problem.clone()).as_ref() != Some(&problem) {
                self.feed.show_problem(problem);
            }
            sleep(TICK).await;
        }
    }

    /// Records that the segments up to the head have every write that was acknowledged before `as_of`.
    pub(super) fn cover(&self, as_of: Option<Instant>) {
        if self.is_restorable() {
            self.health.covered.set(self.health.covered.get().max(as_of));
            let revision = self.head.borrow().message.to.unwrap_or_default().revision;
            metrics::gauge!(crate::metrics::REVISION).set(revision as f64);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_base_is_overdue_only_at_the_writer_and_until_it_is_stored() {
        let health = Health::new();
        // Each step is a second: whether the node writes, a base is due, and the head is its own.
        for (step, (is_writing, is_due, is_own), seconds) in [
            ("a standby", (false, true, false), 0),
            ("it takes over", (true, true, true), 0),
            ("the base fails", (true, true, true), 1),
            ("it looks for its life", (false, true, true), 0),
            ("it writes again", (true, true, true), 3),
            ("the base is stored", (true, false, true), 0),
            ("the next is due", (true, true, true), 0),
            ("another takes over", (false, true, false), 0),
            ("it takes over again", (true, true, true), 0),
        ] {
            health.is_writing.set(is_writing);
            assert_eq!(health.base_overdue(is_due, is_own).as_secs(), seconds, "{step}");
            sleep(Duration::from_secs(1)).await;
        }
    }
}
