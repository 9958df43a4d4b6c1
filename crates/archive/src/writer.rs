//! The writer of an archive.
//!
//! A writer first finds its cell's life in the archive (`life`), and stands by while another writer keeps up. Then it
//! runs three loops at once: `collect` gathers changes in a bounded queue, `append` stores them as segments, and
//! `bases` adds bases and deletes what has expired. All of it is one future, so it needs no locks.

mod append;
mod bases;
mod collect;
mod life;
mod retention;

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use tailwater_api::archive::{Base, NotesRequest, NotesResponse, Segment};
use tailwater_model::Source;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep};

use self::collect::Batch;
pub use self::retention::Retention;
use crate::archive::Stored;
use crate::{Archive, ArchiveError};

/// Changes are collected this often. A disaster loses about this much, plus the time of one put.
const PERIOD: Duration = Duration::from_millis(400);
/// The size of a segment or a part before compression, unless one record is larger.
const OBJECT_BYTES: usize = 8 << 20;
/// The pause after a failure.
const RETRY: Duration = Duration::from_secs(1);
/// The lag is reported this often.
const TICK: Duration = Duration::from_millis(100);
/// The minimum interval between two warnings.
const WARN_INTERVAL: Duration = Duration::from_secs(10);

/// A writer's way to its cell, and to the time of day.
#[async_trait(?Send)]
pub trait Feed {
    /// Asks the leader. See [`tailwater_consensus::WritePlane::read_notes`].
    async fn notes(&self, request: NotesRequest) -> Result<NotesResponse, String>;

    /// Returns this node's source of all keys. It should be the same one each time, so that it keeps its place.
    fn source(&self) -> Option<Arc<dyn Source>>;

    /// Runs a call to the source, which may block.
    async fn run(&self, call: Box<dyn FnOnce() + Send>);

    /// Makes the cell refuse writes, because another cluster has taken its place.
    async fn stop_writes(&self) -> Result<(), String>;

    /// Returns the time in Unix milliseconds.
    fn now_ms(&self) -> u64;
}

/// A writer's settings.
#[derive(Clone, Copy, Debug)]
pub struct WriterConfig {
    /// A random number that no other writer has.
    pub id: u64,
    /// Whether the node is a member. A member writes only while no fanout does.
    pub is_member: bool,
    /// Bytes of changes that may wait in memory for the store. Beyond that they wait in the event log.
    pub queue_bytes_max: usize,
    /// A new base is made when the segments after the last one are as large as it, and have at least this many bytes.
    pub base_after_bytes: u64,
    /// What is kept.
    pub retention: Retention,
}

/// Keeps an archive up to date with one cell. Several writers may run for the same cell and archive.
pub struct Writer {
    archive: Archive,
    feed: Box<dyn Feed>,
    config: WriterConfig,
    /// The last segment, without its changes. It has no end if the chain must begin anew.
    head: RefCell<Stored<Segment>>,
    /// The newest base.
    base: RefCell<Option<Base>>,
    queue: RefCell<VecDeque<Batch>>,
    queued: Notify,
    /// The number of requests to the leader, and the last of them whose whole answer is in the archive.
    rounds: Cell<u64>,
    stored_round: Cell<u64>,
    /// The archive can restore every write that was acknowledged before this time.
    covered_ms: Cell<Option<u64>>,
    warned: Cell<Option<Instant>>,
    has_stopped_writes: Cell<bool>,
}

impl Writer {
    /// Creates a writer without sending a request.
    #[must_use]
    pub fn new(archive: Archive, feed: Box<dyn Feed>, config: WriterConfig) -> Self {
        Self {
            archive,
            feed,
            config,
            head: RefCell::default(),
            base: RefCell::default(),
            queue: RefCell::default(),
            queued: Notify::new(),
            rounds: Cell::new(0),
            stored_round: Cell::new(0),
            covered_ms: Cell::new(None),
            warned: Cell::new(None),
            has_stopped_writes: Cell::new(false),
        }
    }

    /// Runs until dropped, and outlasts every failure. Cancel safe.
    pub async fn run(self) -> Infallible {
        crate::metrics::register();
        let working = async {
            loop {
                let ended = self.write_life().await;
                metrics::gauge!(crate::metrics::IS_WRITING).set(0.0);
                self.queue.borrow_mut().clear();
                if let Err(error) = ended {
                    self.pause_after(&error).await;
                }
            }
        };
        tokio::select! {
            biased;
            never = self.report() => never,
            never = working => never,
        }
    }

    /// Writes until another writer or another life takes over, or the cell's past has changed.
    async fn write_life(&self) -> Result<(), ArchiveError> {
        let life = self.find_life().await?;
        let writing = async {
            self.stand_by().await?;
            tracing::info!(life, segment = self.head.borrow().message.number + 1, "writing the archive");
            metrics::gauge!(crate::metrics::IS_WRITING).set(1.0);
            tokio::select! {
                biased;
                error = self.collect() => Err(error),
                () = self.append() => Ok(()),
                never = self.keep_bases() => match never {},
            }
        };
        tokio::select! {
            biased;
            ended = writing => ended,
            () = self.await_next_life(life) => Ok(()),
        }
    }

    async fn report(&self) -> Infallible {
        let begun_ms = self.feed.now_ms();
        loop {
            let lag =
                Duration::from_millis(self.feed.now_ms().saturating_sub(self.covered_ms.get().unwrap_or(begun_ms)));
            // The value must stay an upper bound until the next tick.
            metrics::gauge!(crate::metrics::LAG_SECONDS).set((lag + TICK).as_secs_f64());
            metrics::gauge!(crate::metrics::QUEUE_BYTES).set(self.queue_bytes() as f64);
            sleep(TICK).await;
        }
    }

    /// Whether a base follows the last gap. Until then, new segments can't be restored.
    fn has_base(&self) -> bool {
        let head = &self.head.borrow().message;
        head.to.is_some() && self.base.borrow().as_ref().is_some_and(|base| base.segment > head.since)
    }

    /// Records that the chain has every write that was acknowledged before `as_of_ms`.
    fn cover(&self, as_of_ms: u64) {
        if self.has_base() {
            self.covered_ms.set(self.covered_ms.get().max(Some(as_of_ms)));
            let revision = self.head.borrow().message.to.unwrap_or_default().revision;
            metrics::gauge!(crate::metrics::REVISION).set(revision as f64);
        }
    }

    fn queue_bytes(&self) -> usize {
        self.queue.borrow().iter().map(|batch| batch.bytes).sum()
    }

    /// Asks the leader. The answer has an end.
    async fn ask(&self, request: NotesRequest) -> Result<NotesResponse, ArchiveError> {
        let refused = |reason| ArchiveError::Refused(format!("the leader gives no notes: {reason}"));
        let answer = self.feed.notes(request).await.map_err(refused)?;
        if answer.end.is_some() { Ok(answer) } else { Err(refused(answer.refusal)) }
    }

    /// Makes a call to the source.
    async fn read<T: Send + 'static>(
        &self,
        call: impl FnOnce(&dyn Source) -> T + Send + 'static,
    ) -> Result<T, ArchiveError> {
        let gone = || ArchiveError::Refused("this node has no state to read".into());
        let (source, (sender, mut result)) = (self.feed.source().ok_or_else(gone)?, oneshot::channel());
        self.feed.run(Box::new(move || drop(sender.send(call(&*source))))).await;
        result.try_recv().map_err(|_| gone())
    }

    /// Logs a failure, unless another was logged recently, and waits before the next attempt.
    async fn pause_after(&self, error: &dyn std::fmt::Display) {
        if self.warned.get().is_none_or(|warned| warned.elapsed() >= WARN_INTERVAL) {
            self.warned.set(Some(Instant::now()));
            tracing::warn!(reason = %error, "the archive waits");
        }
        sleep(RETRY).await;
    }

    /// Creates an object, however long the store fails. Returns `false` if another writer has taken the name.
    async fn create(&self, name: &str, object: &bytes::Bytes) -> bool {
        loop {
            match self.archive.create(name, object).await {
                Ok(is_own) => return is_own,
                Err(error) => self.pause_after(&error).await,
            }
        }
    }
}
