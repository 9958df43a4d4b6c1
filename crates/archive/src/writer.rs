//! The archive writer.
//!
//! A writer first finds its cell's incarnation in the archive (`incarnation`), or begins one (`succession`). It waits
//! for as long as another writer keeps up (`standby`). Then it runs several loops concurrently: `collect` gathers
//! changes in a bounded queue, `append` stores them as segments, `bases` creates bases, and `review` looks for lost
//! objects and deletes expired ones. `policy` decides whether this node may write, and what has expired. `health`
//! reports the lag and any failures. Everything runs as a single future on one thread.

mod append;
mod bases;
mod collect;
mod health;
mod incarnation;
mod policy;
mod replaced;
mod review;
mod standby;
mod succession;

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use tailwater_api::archive::{ArchivePoint, Base, Incarnation, JournalRequest, JournalResponse, Segment, WriterReport};
use tailwater_api::cells::Table;
use tailwater_model::Source;
use tokio::sync::{Mutex, Notify, oneshot};
use tokio::time::{Instant, sleep};

use self::collect::Batch;
use self::health::{Health, Task};
use crate::archive::Stored;
use crate::chain::has_reached;
use crate::{Archive, ArchiveError, Damage, MemberPolicies, Policy};

/// The uncompressed size of a segment or part, unless a single record is larger.
const OBJECT_BYTES: usize = 8 << 20;
/// How often the lag is reported, and how often a loop polls while it waits for another loop.
const TICK: Duration = Duration::from_millis(100);
/// A node contacts the leader at least once every `2 * PRESENCE`, so that the leader knows that the cell has an
/// archive.
const PRESENCE: Duration = Duration::from_secs(2);

/// A writer's access to its cell, and to the wall clock.
#[async_trait(?Send)]
pub trait Feed {
    /// Queries the leader. See [`tailwater_plane::Request::Journal`].
    async fn journal(&self, request: JournalRequest) -> Result<JournalResponse, String>;

    /// Returns the source from which this node reads all keys. Should return the same source every time, so that the
    /// read position is preserved.
    fn source(&self) -> Option<Arc<dyn Source>>;

    /// Runs a call to the source, which may block.
    async fn run(&self, call: Box<dyn FnOnce() + Send>);

    /// Makes the cell refuse writes, because another cluster has taken its place.
    async fn stop_writes(&self) -> Result<(), String>;

    /// Returns the time in Unix milliseconds.
    fn now_ms(&self) -> u64;

    /// Returns how the members keep this archive. May wait for their first answers, but is quick after that.
    async fn members(&self) -> MemberPolicies {
        MemberPolicies::default()
    }

    /// Returns why this node must not begin a new archive, although it may continue one.
    fn refusal_to_begin(&self) -> Option<String> {
        None
    }

    /// Whether the archive is a directory, which also looks empty while its disk isn't mounted.
    fn is_directory(&self) -> bool {
        false
    }

    /// Tells the operator why the archive isn't working, or that it has recovered.
    fn show_problem(&self, _problem: Option<String>) {}
}

/// A writer's settings.
#[derive(Clone, Copy, Debug)]
pub struct WriterConfig {
    /// A random number that uniquely identifies this writer.
    pub id: u64,
    /// Whether the node is a member. A member writes only while no fanout does.
    pub is_member: bool,
    /// Maximum bytes of changes queued in memory for upload. Further changes wait in the event log.
    pub queue_bytes_max: usize,
    /// A new base is created once the segments written since the last base add up to both the size of that base and at
    /// least this many bytes. A low limit on the archive's size lowers that number.
    pub base_after_bytes: u64,
    /// See [`Policy::retention_ms`].
    pub retention_ms: Option<u64>,
    /// See [`Policy::retention_bytes`].
    pub retention_bytes: Option<u64>,
}

/// Keeps an archive up to date with one cell. Several writers may run for the same cell and archive.
pub struct Writer {
    archive: Archive,
    feed: Box<dyn Feed>,
    config: WriterConfig,
    interval: Duration,
    /// The last segment, without its changes. Its end is unset if the chain must start over.
    head: RefCell<Stored<Segment>>,
    /// The incarnation record, kept so that it can be rewritten if it is lost.
    incarnation: RefCell<Incarnation>,
    /// The archive's record of its policy, kept so that it can be rewritten if it is lost.
    recorded: Cell<Option<Policy>>,
    /// The policy that this node applies, once it is loaded.
    policy: Cell<Option<Policy>>,
    /// Whether neither a flag nor the record says how long history is kept.
    has_default_age: Cell<bool>,
    /// The incarnation's uptime in milliseconds, and the instant at which it was measured.
    uptime: Cell<(u64, Instant)>,
    /// The newest base, if the last review found that its parts and all later segments exist.
    base: RefCell<Option<Base>>,
    /// Whether the last review found no base whose parts and later segments all exist.
    is_lost: Cell<bool>,
    /// Held during a review, so that an older result can't replace a newer one.
    reviewing: Mutex<()>,
    /// The number of the requested base.
    wanted: Cell<u64>,
    /// Whether the active writer reports that the latest point can be restored, if it has sent a report. Used while
    /// this node is a waiting writer.
    reported: Cell<Option<bool>>,
    queue: RefCell<VecDeque<Batch>>,
    queued: Notify,
    /// The number of requests sent to the leader, and the last request whose response has been fully archived.
    rounds: Cell<u64>,
    stored_round: Cell<u64>,
    has_asked: Cell<bool>,
    has_checked_store: Cell<bool>,
    /// The history ID of the restored cell whose start this node has recorded. A fanout outlasts several restores.
    marked_restore: Cell<Option<u64>>,
    /// The incarnation that made this node raise CORRUPT, and the cell's mark after the alarm.
    fenced: Cell<Option<(u64, ArchivePoint)>>,
    /// The table of cells from the leader's last response.
    table: RefCell<Option<Table>>,
    health: Health,
}

impl Writer {
    /// The default interval for storing changes. If the cluster is destroyed, about this much history is lost, plus the
    /// duration of one put.
    pub const INTERVAL: Duration = Duration::from_millis(400);

    /// Creates a writer without sending a request.
    #[must_use]
    pub fn new(archive: Archive, feed: Box<dyn Feed>, config: WriterConfig) -> Self {
        Self {
            archive,
            feed,
            config,
            interval: Self::INTERVAL,
            head: RefCell::default(),
            incarnation: RefCell::default(),
            recorded: Cell::new(None),
            policy: Cell::new(None),
            has_default_age: Cell::new(false),
            uptime: Cell::new((0, Instant::now())),
            base: RefCell::default(),
            is_lost: Cell::new(false),
            reviewing: Mutex::default(),
            wanted: Cell::new(0),
            reported: Cell::new(None),
            queue: RefCell::default(),
            queued: Notify::new(),
            rounds: Cell::new(0),
            stored_round: Cell::new(0),
            has_asked: Cell::new(false),
            has_checked_store: Cell::new(false),
            marked_restore: Cell::new(None),
            fenced: Cell::new(None),
            table: RefCell::default(),
            health: Health::new(),
        }
    }

    /// Overrides [`Writer::INTERVAL`]. The interval must not be longer than the archive's heartbeat.
    #[must_use]
    pub fn with_interval(self, interval: Duration) -> Self {
        Self { interval, ..self }
    }

    /// Runs until dropped, and retries after every failure. Cancel safe.
    pub async fn run(self) -> Infallible {
        crate::metrics::register();
        let working = async {
            loop {
                let ended = Box::pin(self.write_incarnation()).await.map_err(|error| match error {
                    ArchiveError::Object { name, damage: Damage::Locked } => {
                        policy::needs_key(&format!("it can't decrypt the object {name}"))
                    }
                    error => error,
                });
                self.queue.borrow_mut().clear();
                self.health.end_writing();
                self.health.note(Task::Incarnation, ended).await;
            }
        };
        tokio::select! {
            biased;
            never = self.report() => never,
            never = working => never,
            never = self.show_presence() => never,
        }
    }

    /// Writes until another writer or another incarnation takes over, the cell's log history has diverged from the
    /// archive, or the archive needs a key that this node lacks.
    async fn write_incarnation(&self) -> Result<(), ArchiveError> {
        Box::pin(self.load_policy()).await?;
        let incarnation = Box::pin(self.find_incarnation()).await?;
        self.health.succeed(Task::Incarnation);
        let writing = async {
            Box::pin(self.stand_by()).await?;
            // Another node may have changed the record while this one waited.
            Box::pin(self.load_policy()).await?;
            self.reported.set(None);
            self.base.take();
            self.is_lost.set(false);
            tracing::info!(incarnation, segment = self.head.borrow().message.number + 1, "writing the archive");
            if !self.archive.is_encrypted() {
                tracing::warn!(
                    "the archive isn't encrypted, so anyone who can read it can read all values; see --archive-key-file"
                );
            }
            self.health.begin_writing();
            tokio::select! {
                biased;
                error = self.collect() => return Err(error),
                () = self.append() => {}
                () = Box::pin(self.keep_reviewing()) => {}
                () = Box::pin(self.keep_bases()) => {}
                never = Box::pin(self.keep_expiring()) => match never {},
                never = Box::pin(self.report_rollback(incarnation)) => match never {},
            }
            tracing::info!("another node is writing the archive; this one is now a waiting writer");
            self.check_successor().await
        };
        tokio::select! {
            biased;
            ended = writing => ended,
            error = Box::pin(self.keep_policy()) => Err(error),
            () = self.await_next_incarnation(incarnation) => Ok(()),
        }
    }

    /// Keeps contacting the leader even while all other loops are waiting for the object store.
    async fn show_presence(&self) -> Infallible {
        loop {
            sleep(PRESENCE).await;
            if !self.has_asked.replace(false) {
                // The other loops report an unresponsive leader.
                self.ask(JournalRequest::default()).await.ok();
            }
        }
    }

    /// Whether the head can be restored: a base follows the last gap, and nothing after it is known to be lost.
    fn is_restorable(&self) -> bool {
        let head = &self.head.borrow().message;
        let fits = |base: &Base| {
            base.segment > head.since && head.to.zip(base.to).is_some_and(|(end, exact)| has_reached(end, exact))
        };
        self.reported.get().unwrap_or_else(|| self.base.borrow().as_ref().is_some_and(fits))
    }

    fn has_written_head(&self) -> bool {
        self.head.borrow().message.writer_id == self.config.id
    }

    /// Returns how long writers have run for this incarnation. The result is never 0, because 0 means "unknown".
    fn uptime_ms(&self) -> u64 {
        let (then_ms, then) = self.uptime.get();
        then_ms.saturating_add(then.elapsed().as_millis().try_into().unwrap_or(u64::MAX)).max(1)
    }

    fn queue_bytes(&self) -> usize {
        self.queue.borrow().iter().map(|batch| batch.bytes).sum()
    }

    /// Queries the leader. A successful response always has its `end` set.
    async fn ask(&self, request: JournalRequest) -> Result<JournalResponse, ArchiveError> {
        let refused = |reason| ArchiveError::Refused(format!("the metadata journal is unavailable: {reason}"));
        let has_verdict = self.has_written_head() && (self.is_restorable() || self.is_lost.get());
        let head = has_verdict.then(|| self.head.borrow().message.clone());
        let report = head.map(|head| WriterReport { head: Some(head), is_restorable: self.is_restorable() });
        self.has_asked.set(true);
        let answer = self.feed.journal(JournalRequest { report, ..request }).await.map_err(refused)?;
        if answer.end.is_none() {
            return Err(refused(answer.refusal));
        }
        self.table.replace(answer.table.clone());
        Ok(answer)
    }

    /// Makes a call to the source.
    async fn read<T: Send + 'static>(
        &self,
        call: impl FnOnce(&dyn Source) -> T + Send + 'static,
    ) -> Result<T, ArchiveError> {
        let gone = || ArchiveError::Refused("this node has no data to archive".into());
        let source = self.feed.source().ok_or_else(gone)?;
        let (sender, mut result) = oneshot::channel();
        self.feed.run(Box::new(move || drop(sender.send(call(&*source))))).await;
        result.try_recv().map_err(|_| gone())
    }
}
