//! Reads the values for lists from the source on a few threads.
//!
//! Each step of a list allocates about 2 MiB, and glibc keeps that in the arena of the allocating thread. Any of hundreds of
//! blocking threads may run a list, so their arenas would add up to more than the limit for lists.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;

/// The number of threads.
const THREADS: usize = 4;
/// A caller does its work itself if no thread has begun it by then, so that hanging reads don't hold up the others.
const WAIT_MAX: Duration = Duration::from_secs(1);
/// It does so at once if this many jobs are waiting, which is more than a runtime has blocking threads.
const QUEUED_MAX: usize = 1024;

/// Work that is done by whoever takes it first.
struct Job(Mutex<Option<Box<dyn FnOnce() + Send>>>);

impl Job {
    fn run_unless_taken(&self) {
        let work = self.0.lock().take();
        if let Some(work) = work {
            work();
        }
    }
}

/// The threads, which end when this is dropped. A simulation never starts them.
#[derive(Default)]
pub(crate) struct PageThreads {
    jobs: OnceLock<SyncSender<Arc<Job>>>,
    /// Whether a caller has waited in vain since a thread last took a job. A list then doesn't wait again at each step.
    are_stuck: Arc<AtomicBool>,
}

impl PageThreads {
    /// Starts the threads with `spawn`.
    pub(crate) fn start(&self, spawn: impl Fn(Box<dyn FnOnce() + Send>)) {
        self.jobs.get_or_init(|| {
            let (jobs, queue) = sync_channel::<Arc<Job>>(QUEUED_MAX);
            let queue = Arc::new(Mutex::new(queue));
            for queue in std::iter::repeat_n(queue, THREADS) {
                let are_stuck = self.are_stuck.clone();
                spawn(Box::new(move || {
                    let next = || queue.lock().recv();
                    while let Ok(job) = next() {
                        are_stuck.store(false, Relaxed);
                        job.run_unless_taken();
                    }
                }));
            }
            jobs
        });
    }

    fn wait(&self) -> Duration {
        if self.are_stuck.load(Relaxed) { Duration::ZERO } else { WAIT_MAX }
    }

    /// Runs `work`, and waits for its result.
    pub(crate) fn run<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        let Some(jobs) = self.jobs.get() else { return work() };
        let (answer, answered) = sync_channel(1);
        let job = Arc::new(Job(Mutex::new(Some(Box::new(move || drop(answer.send(work())))))));
        let wait = self.wait();
        if jobs.try_send(job.clone()).is_err() {
            job.run_unless_taken();
        }
        answered.recv_timeout(wait).unwrap_or_else(|_| {
            // Only a real wait sets this. Otherwise it could be set again each time that a thread has cleared it.
            self.are_stuck.fetch_or(!wait.is_zero(), Relaxed);
            job.run_unless_taken();
            answered.recv().expect("the work has not panicked")
        })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;
    use std::thread;

    use super::*;

    fn runs_on_the_caller(threads: &PageThreads) -> bool {
        threads.run(|| thread::current().id()) == thread::current().id()
    }

    #[test]
    fn work_runs_on_the_caller_only_if_no_thread_takes_it() {
        let threads = PageThreads::default();
        assert!(runs_on_the_caller(&threads));
        let started = Mutex::new(Vec::new());
        threads.start(|body| started.lock().push(thread::spawn(body)));
        assert!(!runs_on_the_caller(&threads));
        let all = Arc::new(Barrier::new(THREADS + 1));
        thread::scope(|scope| {
            for all in std::iter::repeat_n(all.clone(), THREADS) {
                scope.spawn(|| threads.run(move || (all.wait(), all.wait())));
            }
            all.wait();
            let is_on_the_caller = runs_on_the_caller(&threads);
            let next_wait = threads.wait();
            all.wait();
            assert!(is_on_the_caller, "all threads hang");
            assert_eq!(next_wait, Duration::ZERO);
        });
        drop(threads);
        assert!(started.into_inner().into_iter().all(|thread| thread.join().is_ok()));
    }
}
