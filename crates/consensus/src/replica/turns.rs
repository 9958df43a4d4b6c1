//! Decides which thread runs the driver, and when.
//!
//! The replica thread generates the ticks, and runs the driver whenever no other thread does. Waking it costs more than
//! a turn of the driver. So a thread that brings a single proposal, a read, a peer's messages or a finished sync
//! runs the driver itself, unless that could block.

use std::ops::Add;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use crossbeam::sync::Parker;
use parking_lot::{FairMutex, Mutex};

use super::driver::Driver;
use super::queue::JOBS_MAX;
use super::shared::Shared;
use super::wall_clock;

/// If a sync takes at least this long, the next batch is delayed so that the clients just served can add their next
/// requests to it.
const SLOW_SYNC: Duration = Duration::from_millis(4);
/// After a slow sync, the next batch waits for more commands. The wait is the sync's duration divided by this number.
/// Without it, clients would split into two alternating groups, and no batch would ever include more than half of them.
const GATHERING_PART: u32 = 4;
/// Raft copies a command several times. A thread leaves more bytes than this to the replica thread, so that the copying
/// doesn't hold up its other work.
pub(super) const OWN_TURN_BYTES_MAX: usize = 128 << 10;

/// Runs after each tick, on the replica thread.
type TickObserver = Box<dyn FnMut() + Send>;

/// Holds the driver while the replica thread runs. A simulation steps the driver itself, and leaves this empty.
#[derive(Default)]
pub(crate) struct Turns {
    /// Held for a whole turn. Only the replica thread waits for it. The lock is fair, so that the turns of other threads
    /// can't keep delaying a tick.
    running: FairMutex<Option<Running>>,
    observers: Mutex<Vec<TickObserver>>,
}

struct Running {
    driver: Driver,
    /// The newest durable append as of the last turn.
    persisted: u64,
    gather_until: Instant,
}

/// Drops the driver, and everything that refers back to [`Shared`], no matter how the replica thread exits.
struct Ending(Arc<Shared>);

/// Runs the replica thread until a stop is requested.
pub(crate) fn run(mut driver: Driver, wake: &Parker) -> Result<(), String> {
    let ending = Ending(Arc::clone(&driver.shared));
    let shared = &*ending.0;
    let interval = shared.config.heartbeat_interval;
    let mut next_tick = Instant::now() + interval;
    let mut deadline = next_tick;
    driver.perform()?;
    *shared.turns.running.lock() = Some(Running { driver, persisted: 0, gather_until: Instant::now() });
    loop {
        wake.park_deadline(deadline);
        let mut held = shared.turns.running.lock();
        let Some(running) = held.as_mut().filter(|_| !shared.stopping()) else { return Ok(()) };
        let now = Instant::now();
        let is_tick = now >= next_tick;
        if is_tick {
            if running.driver.standing.is_leader && now >= next_tick + interval {
                metrics::counter!(crate::metrics::LATE_HEARTBEATS).increment(1);
            }
            running.driver.core.set_now(wall_clock::seconds());
        }
        // A failure stops the replica before the lock is released, so no other thread runs the driver again.
        shared.or_fail("replica", || running.turn(now, is_tick));
        if is_tick {
            // Read the clock again, because the process may have been paused during the turn.
            next_tick = tick_after(next_tick, interval, Instant::now());
        }
        deadline = if now < running.gather_until { running.gather_until.min(next_tick) } else { next_tick };
        drop(held);
        if is_tick {
            shared.turns.observers.lock().iter_mut().for_each(|observe| observe());
        }
    }
}

/// Returns when the next tick is due, after the one that was `due` has `ended`.
///
/// A late tick doesn't shift the schedule, or leases would end ever later. But ticks that a pause has swallowed aren't
/// made up for, so that it can't trigger any timeouts. The lessor relies on the result: from any moment, the next n + 2
/// ticks take at least n intervals.
#[must_use]
pub fn tick_after<T: Ord + Add<D, Output = T>, D>(due: T, interval: D, ended: T) -> T {
    (due + interval).max(ended)
}

impl Running {
    fn turn(&mut self, now: Instant, is_tick: bool) -> Result<(), String> {
        let shared = &self.driver.shared;
        let newest = shared.persisted.get();
        let sync = Duration::from_micros(shared.sync_micros.load(Ordering::Relaxed));
        if std::mem::replace(&mut self.persisted, newest) != newest && sync >= SLOW_SYNC {
            self.gather_until = now + sync / GATHERING_PART;
        }
        self.driver.core.gather(now < self.gather_until);
        self.driver.set_clock(wall_clock::milliseconds);
        self.driver.step(is_tick)?;
        self.driver.await_progress();
        Ok(())
    }

    /// Whether a turn can run without reading old entries from the disk or waiting for room in the log thread's queue.
    fn is_quick(&self) -> bool {
        let Driver { core, log, shared, .. } = &self.driver;
        if log.len() >= JOBS_MAX / 4 || !core.is_steady(shared.applied.get()) {
            return false;
        }
        let inbox = shared.inbox.lock();
        inbox.message_bytes <= OWN_TURN_BYTES_MAX && inbox.messages.iter().all(|message| core.is_routine(message))
    }
}

impl Shared {
    /// Runs a turn of the driver on this thread if that is quick, and otherwise wakes the replica thread.
    pub(crate) fn take_turn(&self) {
        let mut held = self.turns.running.try_lock().filter(|_| !self.stopping());
        let Some(running) = held.as_mut().and_then(|held| held.as_mut()).filter(|running| running.is_quick()) else {
            drop(held);
            return self.wake();
        };
        let now = Instant::now();
        self.or_fail("replica", || running.turn(now, false));
        // Only the replica thread can wait while a batch collects more commands.
        let is_gathering = now < running.gather_until && running.driver.core.has_queued();
        drop(held);
        if is_gathering {
            self.wake();
        }
    }

    /// Adds a function that runs after each tick.
    pub(crate) fn observe_ticks(&self, observe: TickObserver) {
        let mut observers = self.turns.observers.lock();
        if !self.stopping() {
            observers.push(observe);
        }
    }
}

impl Drop for Ending {
    fn drop(&mut self) {
        let running = self.0.turns.running.lock().take();
        drop(running);
        self.0.turns.observers.lock().clear();
    }
}
