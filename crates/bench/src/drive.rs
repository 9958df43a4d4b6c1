//! The request loop shared by all workloads.
//!
//! In a closed loop, a client sends its next request after it gets the previous response. In an open loop, requests are
//! scheduled at a fixed rate regardless of earlier responses, and latency is measured from the scheduled time. So a
//! one-second server stall counts against every request scheduled during that second, not just one.

use std::future::Future;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use anyhow::Context;
use hdrhistogram::Histogram;
use parking_lot::Mutex;
use tokio::task::JoinSet;

use crate::load::{histogram, micros_between};

/// Keeps a closed loop from spinning when its requests fail.
const PAUSE_AFTER_FAILURE: Duration = Duration::from_millis(10);

const MINUTE: Duration = Duration::from_secs(60);

/// The request rate and length of a run.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Pace {
    /// Requests per second across all clients; 0 selects a closed loop.
    pub(crate) rate: u64,
    /// Maximum number of requests.
    pub(crate) total: Option<u64>,
    /// Maximum duration of the run.
    pub(crate) time: Duration,
}

impl Pace {
    /// Returns when the request with this number must be sent, in a run that started at `begin`.
    pub(crate) fn due(self, begin: Instant, number: u64) -> Instant {
        match self.rate {
            0 => Instant::now(),
            rate => begin + Duration::from_nanos(1_000_000_000 / rate * number),
        }
    }
}

/// Sends requests, one at a time.
pub(crate) trait Client: Send + 'static {
    /// Sends the request with this unique number. Returns the number of key and value bytes transferred.
    fn request(&mut self, number: u64) -> impl Future<Output = anyhow::Result<u64>> + Send;

    /// Returns how long the client waits after a response in a closed loop. The pause doesn't count as latency.
    fn pause(&self) -> Duration {
        Duration::ZERO
    }
}

/// The measurements of a run. Times are in microseconds.
pub(crate) struct Measured {
    /// Time from when a request was scheduled (or sent, in a closed loop) to its response.
    pub(crate) latency: Histogram<u64>,
    /// Time from sending a request to its response: the server's time plus the network's.
    pub(crate) answer: Histogram<u64>,
    /// The load generator's own delay in sending a request, measured from when the request was due and a client was
    /// free.
    pub(crate) lateness: Histogram<u64>,
    /// `latency` for each minute of the schedule, to two significant digits. Empty for runs of a minute or less.
    pub(crate) by_minute: Vec<Histogram<u64>>,
    /// Key and value bytes transferred.
    pub(crate) bytes: u64,
    pub(crate) failed: u64,
    pub(crate) first_error: Option<String>,
    pub(crate) elapsed: Duration,
}

impl Measured {
    pub(crate) fn new() -> Self {
        Self {
            latency: histogram(),
            answer: histogram(),
            lateness: histogram(),
            by_minute: Vec::new(),
            bytes: 0,
            failed: 0,
            first_error: None,
            elapsed: Duration::ZERO,
        }
    }

    pub(crate) fn add(&mut self, other: Self) -> anyhow::Result<()> {
        self.latency.add(other.latency)?;
        self.answer.add(other.answer)?;
        self.lateness.add(other.lateness)?;
        for (minute, theirs) in other.by_minute.into_iter().enumerate() {
            self.minute(minute).add(theirs)?;
        }
        self.bytes += other.bytes;
        self.failed += other.failed;
        self.first_error = self.first_error.take().or(other.first_error);
        Ok(())
    }

    fn minute(&mut self, minute: usize) -> &mut Histogram<u64> {
        if self.by_minute.len() <= minute {
            self.by_minute.resize_with(minute + 1, || Histogram::new(2).expect("two digits are valid"));
        }
        &mut self.by_minute[minute]
    }
}

/// Sends requests at the given pace. `done` is incremented for each successful response.
pub(crate) async fn drive<C: Client>(clients: Vec<C>, pace: Pace, done: &Arc<AtomicU64>) -> anyhow::Result<Measured> {
    drive_until(clients, pace, Arc::clone(done), Arc::default()).await
}

/// Like [`drive`], but ends early once `end` is set. Requests that were due before that instant are still sent, so that
/// a stall at the end is counted in full.
pub(crate) async fn drive_until<C: Client>(
    clients: Vec<C>,
    pace: Pace,
    done: Arc<AtomicU64>,
    end: Arc<OnceLock<Instant>>,
) -> anyhow::Result<Measured> {
    let next = Arc::new(AtomicU64::new(0));
    // All clients share one set of three histograms, which takes half a MiB. When each of 256 clients had its own set,
    // the page faults delayed the generator by 130 ms.
    let all = Arc::new(Mutex::new(Measured::new()));
    let begin = Instant::now();
    let mut tasks = JoinSet::new();
    for client in clients {
        tasks.spawn(one(client, pace, begin, Arc::clone(&end), Arc::clone(&next), Arc::clone(&done), Arc::clone(&all)));
    }
    while let Some(ended) = tasks.join_next().await {
        ended??;
    }
    let elapsed = begin.elapsed();
    let measured =
        Arc::into_inner(all).context("can't collect the measurements: a client is still running")?.into_inner();
    Ok(Measured { elapsed, ..measured })
}

async fn one<C: Client>(
    mut client: C,
    pace: Pace,
    begin: Instant,
    end: Arc<OnceLock<Instant>>,
    next: Arc<AtomicU64>,
    done: Arc<AtomicU64>,
    measured: Arc<Mutex<Measured>>,
) -> anyhow::Result<()> {
    let mut free = begin;
    loop {
        let number = next.fetch_add(1, Ordering::Relaxed);
        let due = pace.due(begin, number);
        if pace.total.is_some_and(|total| number >= total) || due >= begin + pace.time {
            return Ok(());
        }
        if pace.rate > 0 {
            tokio::time::sleep_until(due.into()).await;
        }
        if end.get().is_some_and(|end| due >= *end) {
            return Ok(());
        }
        let left = Instant::now();
        let answer = client.request(number).await;
        let answered = Instant::now();
        let failed = answer.is_err();
        {
            let mut measured = measured.lock();
            if pace.rate > 0 {
                measured.lateness.record(micros_between(due.max(free), left))?;
            }
            match answer {
                Ok(bytes) => {
                    measured.latency.record(micros_between(due, answered))?;
                    measured.answer.record(micros_between(left, answered))?;
                    if pace.time > MINUTE {
                        let minute = due.saturating_duration_since(begin).as_secs() / MINUTE.as_secs();
                        measured.minute(usize::try_from(minute)?).record(micros_between(due, answered))?;
                    }
                    measured.bytes += bytes;
                    done.fetch_add(1, Ordering::Relaxed);
                }
                Err(error) => {
                    measured.failed += 1;
                    measured.first_error.get_or_insert_with(|| format!("{error:#}"));
                }
            }
        }
        let pause = if failed { PAUSE_AFTER_FAILURE } else { client.pause() };
        if pace.rate == 0 && !pause.is_zero() {
            tokio::time::sleep(pause).await;
        }
        free = Instant::now();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A client that responds immediately, except for one request that blocks all others.
    struct Stalls(Arc<tokio::sync::Mutex<()>>);

    impl Client for Stalls {
        async fn request(&mut self, number: u64) -> anyhow::Result<u64> {
            let held = self.0.lock().await;
            if number == 50 {
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
            drop(held);
            anyhow::ensure!(number != 7, "seven");
            Ok(1)
        }
    }

    #[tokio::test]
    async fn an_open_loop_counts_a_stall_against_every_delayed_request() {
        let stalls = |clients: usize| {
            let lock = Arc::default();
            (0..clients).map(|_| Stalls(Arc::clone(&lock))).collect::<Vec<_>>()
        };
        let pace = |rate| Pace { rate, total: Some(500), time: Duration::from_secs(60) };
        let done = Arc::default();
        let open = drive(stalls(4), pace(1000), &done).await.expect("it runs");
        // About 200 ms worth of requests were delayed.
        assert!(open.latency.value_at_quantile(0.8) > 20_000, "{}", open.latency.value_at_quantile(0.8));
        assert!(open.answer.value_at_quantile(0.8) < 20_000, "only those in flight took long themselves");
        assert_eq!((open.failed, open.bytes, done.load(Ordering::Relaxed)), (1, 499, 499));
        assert_eq!(open.first_error.as_deref(), Some("seven"));
        let closed = drive(stalls(1), pace(0), &done).await.expect("it runs");
        assert!(closed.latency.value_at_quantile(0.8) < 20_000);
        assert_eq!(closed.latency.len(), 499);
    }
}
