//! Threads that read history from the source. They serve watchers that are behind the window, and watchers that need
//! previous values that are not in memory.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use tailwater_model::{HistoryError, HistoryPoint, KeyRange, Revision};

use crate::WatchFilter;
use crate::hub::Hub;
use crate::store::window::WindowQuery;
use crate::watch::inbox::Inbox;

pub(crate) mod answer;
pub(crate) mod shared;

use answer::Answer;
use shared::{ReadKey, ReadSpan, Slice};

/// Minimum queue length at which cancelled reads are purged.
const PURGE_MIN: usize = 64;
/// Cached results are dropped after going unused for this long.
const IDLE_MAX: Duration = Duration::from_secs(10);

/// A request to read history.
#[derive(Clone, Debug)]
pub(crate) struct HistoryRequest {
    pub(crate) range: KeyRange,
    pub(crate) from: HistoryPoint,
    pub(crate) to: Revision,
    pub(crate) with_prev: bool,
    pub(crate) bytes_max: usize,
    /// Whether all requested events are in the window, and only previous values are missing.
    pub(crate) is_recent: bool,
}

impl HistoryRequest {
    /// Returns the answer if an earlier read has fetched it. A read fetches many of a stream's chunks, and on a busy node
    /// a history thread would take milliseconds to get to each.
    ///
    /// A member leaves even these to its history threads, so that late watchers get only the CPU that writes leave.
    pub(crate) fn answer_at_once(&self, hub: &Hub) -> Option<Result<Slice, HistoryError>> {
        if hub.config.is_beside_writes {
            return None;
        }
        let (key, span) = self.clone().into_parts();
        hub.reads.try_kept(&key, span, hub.published.load().snapshot.compacted)
    }

    fn into_parts(self) -> (ReadKey, ReadSpan) {
        let Self { range, from, to, with_prev, bytes_max, is_recent } = self;
        (ReadKey { ranges: vec![range], with_prev, is_recent }, ReadSpan { from, to, bytes_max })
    }
}

/// Receives the result of a history read.
#[derive(Debug, Default)]
pub(crate) struct HistorySlot {
    answer: Mutex<Option<Result<Answer, HistoryError>>>,
}

impl HistorySlot {
    pub(crate) fn take(&self) -> Option<Result<Answer, HistoryError>> {
        self.answer.lock().take()
    }
}

struct Job {
    span: ReadSpan,
    slot: Arc<HistorySlot>,
    inbox: Arc<Inbox>,
}

impl Job {
    fn is_wanted(&self) -> bool {
        Arc::strong_count(&self.slot) > 1
    }

    /// Returns what to read. Chunks may have shrunk since the job was queued, and the answer takes a chunk's memory.
    fn span(&self, hub: &Hub) -> ReadSpan {
        ReadSpan { bytes_max: self.span.bytes_max.min(hub.chunk_bytes()), ..self.span }
    }

    /// Passes the result of reading `span` to the stream.
    fn answer(self, hub: &Hub, span: ReadSpan, result: Result<Slice, HistoryError>) {
        let answer = result.map(|slice| Answer::new(hub, slice, span.bytes_max));
        *self.slot.answer.lock() = Some(answer);
        self.inbox.wake();
    }
}

#[derive(Default)]
struct Queue {
    /// Jobs, keyed by the read that they can share. A stream has only a few uncancelled jobs. A key stays in the map
    /// while its read is running, even with no jobs.
    jobs: BTreeMap<Arc<ReadKey>, VecDeque<Job>>,
    /// Keys that have jobs and are waiting for a thread. No duplicates.
    turns: VecDeque<Arc<ReadKey>>,
    count: usize,
    /// Cancelled jobs are purged when `count` reaches this value.
    purge_at: usize,
    stopped: bool,
}

impl Queue {
    fn purge(&mut self) {
        for jobs in self.jobs.values_mut() {
            jobs.retain(Job::is_wanted);
        }
        self.count = self.jobs.values().map(VecDeque::len).sum();
        self.purge_at = PURGE_MIN.max(2 * self.count);
    }

    /// Takes the next key in line, with its jobs.
    fn take(&mut self) -> Option<(Arc<ReadKey>, VecDeque<Job>)> {
        let key = self.turns.pop_front()?;
        let jobs = std::mem::take(self.jobs.get_mut(&key).expect("a key that has a turn is there"));
        self.count -= jobs.len();
        Some((key, jobs))
    }

    /// Requeues the jobs that a read did not satisfy, ahead of newer jobs.
    fn give_back(&mut self, key: Arc<ReadKey>, mut left: VecDeque<Job>) {
        let jobs = self.jobs.get_mut(&key).expect("a key that is served stays");
        self.count += left.len();
        left.append(jobs);
        if left.is_empty() {
            self.jobs.remove(&key);
        } else {
            *jobs = left;
            self.turns.push_back(key);
        }
    }
}

/// The history threads' work queue. Each turn does one bounded read and completes every job that the result covers.
/// Jobs with the same key are served in order; different keys are served round-robin.
#[derive(Default)]
pub(crate) struct HistoryQueue {
    queue: Mutex<Queue>,
    changed: Condvar,
}

impl HistoryQueue {
    /// Queues a read. The inbox is woken when the result is in the slot. Dropping the slot cancels a read that has not
    /// started.
    pub(crate) fn submit(&self, request: HistoryRequest, inbox: &Arc<Inbox>) -> Arc<HistorySlot> {
        let slot = Arc::new(HistorySlot::default());
        let (key, span) = request.into_parts();
        let key = Arc::new(key);
        let job = Job { span, slot: slot.clone(), inbox: inbox.clone() };
        let mut queue = self.queue.lock();
        if queue.count >= queue.purge_at {
            queue.purge();
        }
        queue.count += 1;
        if let Some(jobs) = queue.jobs.get_mut(&key) {
            jobs.push_back(job);
        } else {
            queue.jobs.insert(key.clone(), VecDeque::from([job]));
            queue.turns.push_back(key);
        }
        drop(queue);
        self.changed.notify_one();
        slot
    }

    /// Processes jobs until [`HistoryQueue::stop`] is called.
    pub(crate) fn run(&self, hub: &Hub) {
        loop {
            let (key, jobs) = {
                let mut queue = self.queue.lock();
                loop {
                    if queue.stopped {
                        return;
                    }
                    if let Some(taken) = queue.take() {
                        break taken;
                    }
                    if self.changed.wait_for(&mut queue, IDLE_MAX).timed_out() {
                        hub.reads.forget_idle();
                    }
                }
            };
            self.serve(hub, key, jobs);
        }
    }

    /// Runs one turn. Returns `false` if the queue is empty.
    pub(crate) fn step(&self, hub: &Hub) -> bool {
        let taken = self.queue.lock().take();
        let found = taken.is_some();
        if let Some((key, jobs)) = taken {
            self.serve(hub, key, jobs);
        }
        found
    }

    /// Runs the read for the first uncancelled job, and completes all jobs that the result covers.
    fn serve(&self, hub: &Hub, key: Arc<ReadKey>, mut jobs: VecDeque<Job>) {
        jobs.retain(Job::is_wanted);
        let left = match jobs.front().map(|first| fill_towards(hub, &key, first.span.from)) {
            Some(Ok(true)) => answer_from_memory(hub, &key, jobs),
            Some(Err(HistoryError::Unavailable(reason))) => fail(hub, jobs, &reason),
            _ => answer_from_source(hub, &key, jobs),
        };
        let mut queue = self.queue.lock();
        if queue.stopped {
            return;
        }
        queue.give_back(key, left);
        drop(queue);
        self.changed.notify_one();
    }

    pub(crate) fn stop(&self) {
        let mut queue = self.queue.lock();
        queue.stopped = true;
        queue.jobs.clear();
        queue.turns.clear();
        self.changed.notify_all();
    }
}

/// Extends the backfill, if there is one. Returns whether it has `from`, or has come closer to it.
fn fill_towards(hub: &Hub, key: &Arc<ReadKey>, from: HistoryPoint) -> Result<bool, HistoryError> {
    let backfill = hub.backfill.load_full().filter(|_| !key.is_recent);
    backfill.map_or(Ok(false), |backfill| backfill.extend(hub, key, from))
}

/// Answers the jobs that the backfill covers, and returns the others.
fn answer_from_memory(hub: &Hub, key: &ReadKey, jobs: VecDeque<Job>) -> VecDeque<Job> {
    answer_each(hub, jobs, |ReadSpan { from, to, bytes_max }| {
        let filter = WatchFilter::default();
        let query = WindowQuery { ranges: &key.ranges, filter, from, to, with_prev: key.with_prev, bytes_max };
        let piece = hub.read_memory(&query)?;
        Some(Ok(Slice { piece, compacted: hub.published.load().snapshot.compacted, kept_until: from }))
    })
}

/// Reads for the first job. Returns the jobs that the result doesn't cover.
fn answer_from_source(hub: &Hub, key: &Arc<ReadKey>, mut jobs: VecDeque<Job>) -> VecDeque<Job> {
    let compacted = || hub.published.load().snapshot.compacted;
    let Some(first) = jobs.pop_front() else { return jobs };
    let first_span = first.span(hub);
    let answer = hub.reads.read_slice(&*hub.source, key, first_span, compacted);
    let left = match &answer {
        Err(HistoryError::Unavailable(reason)) => fail(hub, jobs, reason),
        _ => answer_each(hub, jobs, |span| hub.reads.kept(key, span, compacted())),
    };
    first.answer(hub, first_span, answer);
    left
}

fn fail(hub: &Hub, jobs: VecDeque<Job>, reason: &str) -> VecDeque<Job> {
    answer_each(hub, jobs, |_| Some(Err(HistoryError::Unavailable(reason.to_owned()))))
}

/// Returns the jobs for which `answer` has nothing.
fn answer_each(
    hub: &Hub,
    jobs: VecDeque<Job>,
    answer: impl Fn(ReadSpan) -> Option<Result<Slice, HistoryError>>,
) -> VecDeque<Job> {
    let mut left = VecDeque::new();
    for job in jobs {
        let span = job.span(hub);
        match answer(span) {
            Some(answer) => job.answer(hub, span, answer),
            None => left.push_back(job),
        }
    }
    left
}
