//! The parts of a replica, one per thread. They either run on real threads or are stepped by a simulation.

use std::sync::Arc;
use std::thread::JoinHandle;

use crossbeam::sync::Parker;
use parking_lot::Mutex;
use tailwater_raft_log::SimDisk;

use crate::StartError;
use crate::replica::apply::{Applier, ApplyJob};
use crate::replica::driver::Driver;
use crate::replica::log::LogWriter;
use crate::replica::queue::{JOBS_MAX, Receiver};
use crate::replica::shared::{Shared, spawn};
use crate::replica::turns;
use crate::replica::upkeep::{PERIOD, Upkeep};
#[cfg(test)]
use tailwater_raft_log::RaftLogView;

/// A replica whose threads haven't been started. A simulation steps each part instead, on any thread it likes.
pub struct Parts {
    driver: Driver,
    storing: Arc<Mutex<Storing>>,
    applier: Applier,
    apply_jobs: Receiver<ApplyJob>,
    wakes: Wakes,
}

/// The parkers for the threads that have no queue to block on.
#[derive(Default)]
pub(crate) struct Wakes {
    pub(crate) replica: Parker,
    pub(crate) upkeep: Parker,
}

/// The parts that write and trim the raft log, while the replica thread reads it.
struct Storing {
    log: LogWriter,
    upkeep: Upkeep,
}

impl Parts {
    pub(crate) fn new(
        driver: Driver,
        log: LogWriter,
        (applier, apply_jobs): (Applier, Receiver<ApplyJob>),
        upkeep: Upkeep,
        wakes: Wakes,
    ) -> Self {
        Self { driver, storing: Arc::new(Mutex::new(Storing { log, upkeep })), applier, apply_jobs, wakes }
    }

    /// Sets this member's clock, in seconds since the Unix epoch. Term numbers are derived from it. The clock may stall
    /// or jump.
    pub fn set_now(&mut self, seconds: u64) {
        self.driver.core.set_now(seconds);
        self.driver.set_clock(|| seconds.saturating_mul(1000));
    }

    /// Runs one step of the replica thread. `is_tick` means that a tick has elapsed.
    ///
    /// # Errors
    /// Fails if the member must stop. The error gives the reason.
    pub fn step_replica(&mut self, is_tick: bool) -> Result<(), String> {
        self.driver.step(is_tick)
    }

    /// Like [`step_replica`](Self::step_replica), but interrupts the step to run one step of the upkeep and log
    /// threads. The replica thread may read the raft log's files on `disk` `reads` times, and is interrupted just
    /// before its next read. Real threads can interleave anywhere, but an interruption between two reads is the most
    /// important case. Returns `false` if there was no next read.
    ///
    /// # Errors
    /// Fails if the member must stop. The error gives the reason.
    pub fn step_replica_amid(&mut self, is_tick: bool, disk: &SimDisk, mut reads: usize) -> Result<bool, String> {
        let turn = Arc::new(Mutex::new(None));
        let storing = Arc::clone(&self.storing);
        let had = Arc::clone(&turn);
        let on_read = move || {
            if reads == 0 && had.lock().is_none() {
                let Storing { log, upkeep } = &mut *storing.lock();
                *had.lock() = Some(upkeep.step(PERIOD).and_then(|_| log.step()));
            }
            reads = reads.saturating_sub(1);
        };
        let reading = Reading::new(disk, on_read);
        let end = self.driver.step(is_tick);
        drop(reading);
        end?;
        let turn = turn.lock().take();
        turn.map_or(Ok(false), |turn| turn.map(|_| true))
    }

    /// Runs one step of the log thread: appends the queued entries and syncs. Returns `false` if the queue was empty.
    ///
    /// # Errors
    /// Fails if the member must stop. The error gives the reason.
    pub fn step_log(&mut self) -> Result<bool, String> {
        self.storing.lock().log.step()
    }

    /// Whether the log thread's queue is nearly full. A full queue blocks the replica thread until the disk catches up.
    pub fn log_is_behind(&self) -> bool {
        self.storing.lock().log.jobs.len() > JOBS_MAX * 3 / 4
    }

    /// Runs one step of the apply thread. Returns `false` if there was nothing to do.
    ///
    /// # Errors
    /// Fails if the member must stop. The error gives the reason.
    pub fn step_apply(&mut self) -> Result<bool, String> {
        self.applier.step(&self.apply_jobs)
    }

    /// Runs one step of the upkeep thread.
    ///
    /// # Errors
    /// Fails if the member must stop. The error gives the reason.
    pub fn step_upkeep(&mut self) -> Result<(), String> {
        self.storing.lock().upkeep.step(PERIOD).map(drop)
    }

    /// Limits the memory for the answers of the latest writes, so that a small world fills it.
    pub fn limit_outcomes(&mut self, bytes_max: usize) {
        self.applier.outcomes.bytes_max = bytes_max;
    }

    /// Lets a simulation make the member forget its refusals of request IDs sooner.
    pub fn limit_refusals(&mut self, count_max: usize) {
        self.driver.refusals.count_max = count_max;
    }

    /// Plants a bug for the simulator: leases get no allowance for a late tick.
    pub fn assume_punctual_ticks(&mut self) {
        self.driver.shared.lessor.lock().assume_punctual_ticks();
    }

    /// The quotas and their usage in the applied state.
    pub fn quotas(&self) -> Vec<tailwater_api::tenants::QuotaStatus> {
        self.applier.machine.quotas()
    }

    /// A view of the raft log.
    #[cfg(test)]
    pub(crate) fn raft_log(&self) -> RaftLogView {
        self.storing.lock().upkeep.view.clone()
    }

    pub(crate) fn spawn(self, shared: &Arc<Shared>) -> Result<Threads, StartError> {
        let Self { driver, storing, applier, apply_jobs, wakes } = self;
        let Storing { log, upkeep } = Arc::into_inner(storing).expect("shared only during a step").into_inner();
        let mut handles = Vec::new();
        let mut run = |name, run: Box<dyn FnOnce() -> Result<(), String> + Send>| -> Result<(), StartError> {
            let thread = spawn(name, Arc::clone(shared), run);
            handles.push(thread.map_err(|error| StartError::Config(format!("failed to start a thread: {error}")))?);
            Ok(())
        };
        run("log", Box::new(move || log.run()))?;
        run("apply", Box::new(move || applier.run(&apply_jobs)))?;
        run(
            "upkeep",
            Box::new(move || {
                upkeep.run(&wakes.upkeep);
                Ok(())
            }),
        )?;
        run("replica", Box::new(move || turns::run(driver, &wakes.replica)))?;
        Ok(Threads { handles })
    }
}

/// Guard that installs a read callback on a disk and removes it on drop, even if the reader panics.
struct Reading<'a>(&'a SimDisk);

impl<'a> Reading<'a> {
    fn new(disk: &'a SimDisk, on_read: impl FnMut() + Send + 'static) -> Self {
        disk.on_read(Some(Box::new(on_read)));
        Self(disk)
    }
}

impl Drop for Reading<'_> {
    fn drop(&mut self) {
        self.0.on_read(None);
    }
}

/// The running threads.
pub(crate) struct Threads {
    handles: Vec<JoinHandle<()>>,
}

impl Threads {
    /// Waits for the threads to exit. They must already have been asked to stop.
    pub(crate) fn join(self) {
        for handle in self.handles {
            // `spawn` has already reported any panic.
            let _ = handle.join();
        }
    }
}
