//! Reads the values for lists from the source on a few threads.
//!
//! Each step of a list allocates about 2 MiB, and glibc keeps that in the arena of the allocating thread. Any of hundreds of
//! blocking threads may run a list, so their arenas would add up to more than the limit for lists.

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
pub(crate) struct PageThreads(OnceLock<SyncSender<Arc<Job>>>);

impl PageThreads {
    /// Starts the threads with `spawn`.
    pub(crate) fn start(&self, spawn: impl Fn(Box<dyn FnOnce() + Send>)) {
        self.0.get_or_init(|| {
            let (jobs, queue) = sync_channel::<Arc<Job>>(QUEUED_MAX);
            let queue = Arc::new(Mutex::new(queue));
            for queue in std::iter::repeat_n(queue, THREADS) {
                spawn(Box::new(move || {
                    let next = || queue.lock().recv();
                    while let Ok(job) = next() {
                        job.run_unless_taken();
                    }
                }));
            }
            jobs
        });
    }

    /// Runs `work`, and waits for its result.
    pub(crate) fn run<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        let Some(jobs) = self.0.get() else { return work() };
        let (answer, answered) = sync_channel(1);
        let job = Arc::new(Job(Mutex::new(Some(Box::new(move || drop(answer.send(work())))))));
        if jobs.try_send(job.clone()).is_err() {
            job.run_unless_taken();
        }
        answered.recv_timeout(WAIT_MAX).unwrap_or_else(|_| {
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
            all.wait();
            assert!(is_on_the_caller, "all threads hang");
        });
        drop(threads);
        assert!(started.into_inner().into_iter().all(|thread| thread.join().is_ok()));
    }
}
