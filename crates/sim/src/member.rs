//! A simulated member: its persistent state and its running process.

pub(crate) mod disks;

use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use tailwater_consensus::first_start::{Beginning, Founding, Identity, Own, Told};
use tailwater_consensus::{Chosen, Consensus, ConsensusConfig, InstallError, Parts, SourceReady, StartError, assemble};
use tailwater_eventlog::LocalSource;
use tailwater_fanout::{Fanout, FanoutParts};
use tailwater_model::{Cursor, Member as Listed, MemberId, Revision, TailError};
use tailwater_raft_log::{SimDisk, SyncMode};

use crate::network::{Outbox, Wire};
use crate::operation::Reply;
use crate::plan::Plan;
use crate::world::{Asking, Copy};
pub(crate) use disks::SavedDisk;

/// Duration of a tick without clock drift, in microseconds.
pub(crate) const TICK: u64 = 100_000;
/// Ticks without a leader before an election.
pub(crate) const ELECTION_TICKS: usize = 10;
/// Timeout for write plane requests.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// The threads of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Thread {
    Replica,
    Log,
    Apply,
    Upkeep,
    Tail,
    Deliver,
    History,
}

impl Thread {
    pub(crate) const COUNT: usize = 7;
}

/// Identifies one run of a member, from startup until it crashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct At {
    pub(crate) member: usize,
    pub(crate) run: u64,
}

/// A virtual clock for code that needs an [`Instant`].
#[derive(Clone)]
pub(crate) struct Clock {
    /// An arbitrary origin. Only differences matter.
    origin: Instant,
    /// The virtual time, in microseconds.
    now: Arc<AtomicU64>,
}

impl Clock {
    pub(crate) fn new() -> Self {
        Self { origin: Instant::now(), now: Arc::default() }
    }

    pub(crate) fn set(&self, now: u64) {
        self.now.store(now, Ordering::Relaxed);
    }

    pub(crate) fn instant(&self) -> Instant {
        self.origin + Duration::from_micros(self.now.load(Ordering::Relaxed))
    }
}

/// A pending result, polled manually.
pub(crate) type Waiting<T> = Pin<Box<dyn Future<Output = T>>>;

/// A request that this member is handling as the presumed leader.
pub(crate) struct Served {
    /// The ID of the operation that sent the request.
    pub(crate) operation: u64,
    pub(crate) gateway: At,
    pub(crate) reply: Waiting<Reply>,
}

/// A member.
pub(crate) struct Member {
    pub(crate) id: MemberId,
    pub(crate) disk: SimDisk,
    dir: PathBuf,
    /// Number of times the member has started.
    pub(crate) run: u64,
    pub(crate) running: Option<Running>,
    /// The member is paused until this time.
    pub(crate) paused_until: u64,
    /// The disk is slow until this time.
    pub(crate) slow_until: u64,
    /// Maximum duration of a sync while the disk is slow, in microseconds.
    pub(crate) slow_sync: u64,
    /// The disk hangs until this time.
    pub(crate) hung_until: u64,
    /// Duration of this member's ticks, in microseconds.
    pub(crate) tick: u64,
    /// When the next tick is due. It may run later.
    pub(crate) tick_due: u64,
    /// The world's time and this member's own time at its last start.
    pub(crate) started: (u64, u64),
    /// Whether the member was removed from the cell and has stopped.
    pub(crate) gone: bool,
    /// The name and URLs from the member's flags.
    pub(crate) listed: Listed,
    /// Whether the member's flags tell it to join an existing cell.
    pub(crate) joins: bool,
    /// Set while a process with an empty directory is querying its peers to decide how to start.
    pub(crate) asking: Option<Asking>,
    /// The first-start files in the data directory, which record the member's promises to its peers and how it started.
    pub(crate) told: Told,
    pub(crate) begun: Option<Beginning>,
    /// Whether the member's log history has diverged from that of the active members.
    pub(crate) strayed: bool,
    /// Whether an operator is replacing the member because its disk was lost.
    pub(crate) is_replaced: bool,
    /// A copy of the member's disks from an earlier crash.
    pub(crate) saved: Option<SavedDisk>,
    /// The index of the last entry that the member had before its disk was rolled back. Cleared once the member has
    /// caught up.
    pub(crate) lacks: Option<u64>,
    /// An earlier copy of the disk, for a planted bug.
    old_disk: Option<(u64, SimDisk)>,
}

/// A running process.
pub(crate) struct Running {
    pub(crate) served: Vec<Served>,
    /// The state copy in progress, and the pending result of installing a finished copy.
    pub(crate) copy: Option<Copy>,
    pub(crate) installing: Option<Waiting<Result<(), InstallError>>>,
    pub(crate) parts: Parts,
    pub(crate) waiting_source: Option<SourceReady>,
    pub(crate) source: Option<LocalSource>,
    pub(crate) fanout: Option<(Fanout, FanoutParts)>,
    pub(crate) consensus: Consensus,
    /// The first commit index that this process saw.
    pub(crate) first_commit: Option<u64>,
    /// How far the oracle has read this member's tail.
    pub(crate) observed: Cursor,
    /// For each thread, whether a turn is already scheduled.
    pub(crate) due: [bool; Thread::COUNT],
    /// The highest revision that a read on this process has returned.
    pub(crate) shown: Revision,
}

impl Member {
    /// Returns the microseconds that have passed on this member's clock, which runs fast or slow.
    pub(crate) fn own_time(&self, now: u64) -> u64 {
        let (started, own) = self.started;
        own + (now - started) * TICK / self.tick
    }

    /// Creates a member and gives it client URLs. These URLs are initially missing from the cell's member list, whether
    /// the member is a founder or is added later.
    pub(crate) fn new(index: usize, root: &Path, listed: Listed, joins: bool) -> Self {
        Self {
            id: listed.id,
            listed: Listed { client_urls: vec![format!("http://{}:2379", listed.name)], ..listed },
            joins,
            asking: None,
            told: Told::default(),
            begun: None,
            strayed: false,
            is_replaced: false,
            disk: SimDisk::new(SyncMode::Honest),
            dir: root.join(index.to_string()),
            run: 0,
            running: None,
            paused_until: 0,
            slow_until: 0,
            slow_sync: 0,
            hung_until: 0,
            tick: TICK,
            tick_due: 0,
            started: (0, 0),
            gone: false,
            saved: None,
            lacks: None,
            old_disk: None,
        }
    }

    /// Whether the member is running and has every entry it has ever acknowledged.
    pub(crate) fn is_sure(&self) -> bool {
        self.running.is_some() && !self.is_recovering() && self.lacks.is_none()
    }

    /// Returns the member's commit index, or 0 while it is down.
    pub(crate) fn committed(&self) -> u64 {
        self.running.as_ref().map_or(0, |running| running.consensus.status().committed)
    }

    /// Returns the flags that describe the initial cluster, given the current member list.
    pub(crate) fn founding(&self, cell: Vec<Listed>) -> Founding {
        Founding { members: cell, identity: Identity { member_id: self.id.0, cluster_id: 1 }, joins: self.joins }
    }

    /// Returns the flags that describe the member itself.
    pub(crate) fn flags(&self) -> Own {
        let Listed { name, peer_urls, client_urls, .. } = self.listed.clone();
        Own { name, peer_urls, client_urls, data_dir: "/data".into() }
    }

    /// Starts a process from the data on disk. `now` is in seconds since the Unix epoch.
    pub(crate) fn start(
        &mut self,
        index: usize,
        plan: &Plan,
        (chosen, now): (Chosen, u64),
        outbox: &Outbox,
    ) -> Result<(), StartError> {
        let wire = Wire {
            from: index,
            outbox: outbox.clone(),
            format_level: plan.format_level,
            has_distant_members: plan.has_distant_members,
        };
        let Beginning { founds, members, .. } = self.begun.clone().expect("a member starts once it has begun");
        let config = ConsensusConfig { founding: founds, initial_members: members, ..config(&self.dir, self.id, plan) };
        let (consensus, parts, waiting) =
            assemble(config, Arc::new(self.disk.clone()), Arc::new(wire), chosen, now.saturating_mul(1000))?;
        self.run += 1;
        self.running = Some(Running {
            served: Vec::new(),
            copy: None,
            installing: None,
            parts,
            waiting_source: Some(waiting),
            source: None,
            fanout: None,
            consensus,
            first_commit: None,
            observed: Cursor::default(),
            due: [false; Thread::COUNT],
            shown: Revision(0),
        });
        Ok(())
    }

    /// Ends the process immediately, without flushing its state. If `cut` is set, this simulates a power failure:
    /// synced data survives, and the given seed determines what happens to the rest. Otherwise the process is killed
    /// and no data on disk is lost.
    pub(crate) fn crash(&mut self, cut: Option<u64>) {
        self.asking = None;
        let Some(running) = self.running.take() else { return };
        self.disk.fail_after(None);
        let after = match (self.old_disk.take(), cut) {
            (Some((_, old)), _) => old,
            (None, Some(seed)) => self.disk.cut(seed),
            (None, None) => self.disk.kill(),
        };
        drop(running);
        self.disk = after;
    }
}

/// Builds the member list entry for an ID.
pub(crate) fn listed(id: u64) -> Listed {
    Listed {
        id: MemberId(id),
        name: format!("m{id}"),
        peer_urls: vec![format!("http://m{id}:2380")],
        ..Default::default()
    }
}

fn config(dir: &Path, member_id: MemberId, plan: &Plan) -> ConsensusConfig {
    ConsensusConfig {
        heartbeat_interval: Duration::from_micros(TICK),
        election_ticks: ELECTION_TICKS,
        request_bytes_max: 1 << 20,
        batch_bytes_max: 64 << 10,
        proposal_queue_bytes_max: 1 << 20,
        request_timeout: REQUEST_TIMEOUT,
        // Large enough never to fill up, because RocksDB's memory accounting depends on its background threads and so
        // isn't deterministic. The simulator triggers flushes instead.
        memtable_bytes: 64 << 20,
        block_cache_bytes: 1 << 20,
        raft_log_bytes: plan.raft_log_bytes,
        quota_bytes: plan.quota_bytes,
        // Busy worlds run other threads during log file reads, so disable the cache to make those reads frequent.
        raft_recent_bytes_max: if plan.busy { 0 } else { 64 << 20 },
        tail_hot_bytes_max: plan.tail_hot_bytes_max,
        ..ConsensusConfig::new(dir.to_owned(), member_id, 1, Vec::new())
    }
}

impl Running {
    /// Whether the fanout has yet to reach the end of the member's tail.
    pub(crate) fn fanout_is_behind(&self) -> bool {
        match (&self.source, &self.fanout) {
            (Some(source), Some((fanout, _))) => fanout.snapshot().cursor != source.tail.end(),
            _ => false,
        }
    }

    /// Builds the member's fanout once its source is ready. Returns whether this call built it.
    pub(crate) fn look_for_source(&mut self, plan: &Plan, member_id: MemberId, clock: &Clock) -> bool {
        let Some(source) = self.waiting_source.as_ref().and_then(SourceReady::poll) else { return false };
        let clock = clock.clone();
        let config = plan.fanout(member_id.0);
        let follows = Arc::new(source.clone());
        self.fanout = Some(tailwater_fanout::assemble(config, follows, Box::new(move || clock.instant())));
        self.observed = source.tail.end();
        self.source = Some(source);
        self.waiting_source = None;
        true
    }

    /// Returns the frames that the oracle has not seen. The oracle checks after every turn, and the newest frame is
    /// always in memory.
    pub(crate) fn new_frames(&self) -> Result<Vec<Arc<tailwater_model::Frame>>, TailError> {
        self.source.as_ref().map_or(Ok(Vec::new()), |source| source.tail.read(self.observed, usize::MAX))
    }
}
