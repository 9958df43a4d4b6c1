//! The leader's lease timers. Time is counted in processed ticks, so pausing the process doesn't expire any leases.
//!
//! Invariants: `by_expiry` contains exactly the leases in `leases`, keyed by expiry; `by_checkpoint` contains the
//! leases with a scheduled checkpoint, and is empty unless this member is the leader; a lease isn't proposed for expiry
//! while a pending keepalive can still renew it.

use std::collections::{BTreeMap, BTreeSet};

use tailwater_model::LeaseId;
use tokio::sync::oneshot;

use crate::machine::LeaseChange;

/// Maximum number of expired leases per proposal.
const EXPIRE_MAX: usize = 500;
/// Maximum number of checkpoints per proposal, as in etcd.
const CHECKPOINT_MAX: usize = 1000;
/// Maximum number of leases whose times are handed over. They take about 3 MB, which fits in a peer's queue of urgent
/// messages.
const HAND_OVER_MAX: usize = 250_000;
/// Seconds between checkpoints of a lease, as in etcd. A lease with less time left isn't checkpointed.
const CHECKPOINT_SECONDS: i64 = 300;
/// A lease ends this many ticks after its TTL, because the first two ticks after a renewal may take no time at all: one
/// was overdue, and the next keeps to the schedule.
const SPARE_TICKS: u64 = 2;

#[derive(Debug, Default)]
struct Lease {
    ttl: i64,
    /// Seconds left at the last checkpoint; 0 means the full TTL. A new leader starts from this value.
    checkpointed: i64,
    expiry: u64,
    /// Breaks ties between leases that expire in the same tick, by order of grant or renewal.
    turn: u64,
    /// Tick of the next checkpoint.
    checkpoint: Option<u64>,
    /// The tick at which the lease's expiry was proposed.
    expiring: Option<u64>,
    /// Notified when the lease is gone.
    waiting: Vec<oneshot::Sender<()>>,
}

/// The keepalives for one lease that are waiting for a leadership confirmation.
#[derive(Debug)]
struct Announced {
    count: u32,
    /// The tick by which the last of these keepalives will have succeeded or failed.
    until: u64,
}

/// The result of a keepalive.
#[derive(Debug)]
pub enum Renewal {
    /// Renewed for its granted TTL.
    Renewed {
        /// The granted TTL in seconds.
        ttl: i64,
        /// Whether the lease has a checkpoint with less than the full TTL. The checkpoint must be cleared before the
        /// keepalive is answered, or a new leader would expire the lease too early.
        checkpointed: bool,
    },
    /// The lease has expired and is being revoked. The receiver resolves once it is gone. If the sender is dropped, the
    /// outcome is unknown.
    Expiring(oneshot::Receiver<()>),
    /// The lease doesn't exist.
    Unknown,
    /// This member is no longer the leader, or has handed its timers over.
    NotLeader,
}

/// All leases and their timers. Guarded by a lock that is held for only one call at a time.
#[derive(Debug)]
pub struct Lessor {
    leases: BTreeMap<LeaseId, Lease>,
    /// Ordered by expiry tick, turn and ID.
    by_expiry: BTreeSet<(u64, u64, LeaseId)>,
    by_checkpoint: BTreeSet<(u64, LeaseId)>,
    /// Keepalives that are waiting for a leadership confirmation. They take priority over expiry. They are stored
    /// separately from the leases, so that the count stays correct if a lease is granted or revoked while a keepalive
    /// is pending.
    announced: BTreeMap<LeaseId, Announced>,
    /// The last `turn` value assigned.
    turns: u64,
    now: u64,
    tick_ms: u64,
    spare_ticks: u64,
    /// Whether this member is the leader, and so decides when leases expire.
    primary: bool,
    /// Whether the cell is a mirror, in which case the source etcd decides when leases expire.
    is_resting: bool,
    /// Whether another member may go on from these timers. They then stand still, and no lease is renewed.
    is_handed_over: bool,
}

impl Lessor {
    /// Creates a lessor with no leases. A tick lasts `tick_ms` milliseconds.
    pub fn new(tick_ms: u64) -> Self {
        Self {
            leases: BTreeMap::new(),
            by_expiry: BTreeSet::new(),
            by_checkpoint: BTreeSet::new(),
            announced: BTreeMap::new(),
            turns: 0,
            now: 0,
            tick_ms: tick_ms.max(1),
            spare_ticks: SPARE_TICKS,
            primary: false,
            is_resting: false,
            is_handed_over: false,
        }
    }

    /// Plants a bug for the simulator: leases get no allowance for a late tick.
    pub fn assume_punctual_ticks(&mut self) {
        self.spare_ticks = SPARE_TICKS - 1;
    }

    /// Updates the timers for a change that the state machine has applied.
    pub fn apply(&mut self, change: LeaseChange) {
        match change {
            LeaseChange::Granted(id, ttl) => {
                self.leases.insert(id, Lease { ttl, ..Default::default() });
                self.schedule(id, self.now.saturating_add(self.ticks(ttl)));
            }
            LeaseChange::Checkpointed(id, remaining) => {
                if let Some(lease) = self.leases.get_mut(&id) {
                    lease.checkpointed = remaining;
                }
            }
            LeaseChange::Gone(id) => {
                let Some(lease) = self.leases.remove(&id) else { return };
                self.by_expiry.remove(&(lease.expiry, lease.turn, id));
                unschedule(&mut self.by_checkpoint, lease.checkpoint, id);
                for waiting in lease.waiting {
                    // The caller may have stopped waiting.
                    let _ = waiting.send(());
                }
            }
        }
    }

    /// Replaces all leases after a state is loaded or installed. Each item is an ID, a TTL and the seconds left at the
    /// last checkpoint. Pending keepalives are kept.
    pub fn replace(&mut self, leases: impl IntoIterator<Item = (LeaseId, i64, i64)>) {
        // Don't demote a mirror's leader: it remains the leader when it switches to a new copy of its source.
        if !self.is_resting {
            self.demote();
        }
        self.leases.clear();
        self.by_expiry.clear();
        self.by_checkpoint.clear();
        for (id, ttl, checkpointed) in leases {
            self.apply(LeaseChange::Granted(id, ttl));
            self.apply(LeaseChange::Checkpointed(id, checkpointed));
        }
    }

    /// Called when this member becomes the leader. A lease in `handed_over` gets those milliseconds; see
    /// [`Lessor::hand_over`]. Any other gets its checkpointed time or its full TTL, plus an election timeout, because
    /// the old leader may have renewed it without a log entry. Leases with equal times keep their order.
    pub fn promote(&mut self, election_ticks: u64, handed_over: &BTreeMap<LeaseId, u64>) {
        self.demote();
        self.primary = true;
        for id in self.ids() {
            let Lease { ttl, checkpointed, .. } = self.leases[&id];
            let ticks = match handed_over.get(&id) {
                Some(left_ms) => left_ms.div_ceil(self.tick_ms).min(self.ticks(ttl)),
                None if checkpointed > 0 => self.ticks(checkpointed.min(ttl)).saturating_add(election_ticks),
                None => self.ticks(ttl).saturating_add(election_ticks),
            };
            self.schedule(id, self.now.saturating_add(ticks));
        }
    }

    /// Stops the timers and all renewals until [`Lessor::take_back`] or [`Lessor::demote`]. Returns the most
    /// milliseconds that each lease may have left, or `None` if this member's timers don't count. Leaves out the leases
    /// that have a pending keepalive, and the last to expire if there are too many.
    pub fn hand_over(&mut self) -> Option<Vec<(LeaseId, u64)>> {
        if !self.primary || self.is_resting {
            return None;
        }
        self.is_handed_over = true;
        let left_ms =
            |expiry: u64| expiry.saturating_add(self.spare_ticks).saturating_sub(self.now).saturating_mul(self.tick_ms);
        let idle = self.by_expiry.iter().filter(|(_, _, id)| !self.has_keepalive(*id));
        Some(idle.take(HAND_OVER_MAX).map(|(expiry, _, id)| (*id, left_ms(*expiry))).collect())
    }

    /// Undoes [`Lessor::hand_over`]. The caller must have made sure that no member will use those times.
    pub fn take_back(&mut self) {
        self.is_handed_over = false;
    }

    /// Called when this member stops being the leader. Callers waiting for a revocation must retry with the next
    /// leader.
    pub fn demote(&mut self) {
        self.primary = false;
        self.is_handed_over = false;
        self.by_checkpoint.clear();
        for lease in self.leases.values_mut() {
            lease.checkpoint = None;
            lease.expiring = None;
            lease.waiting.clear();
        }
    }

    /// Pauses or resumes lease expiry and checkpoints. Resuming restarts the timers as an election does, because the
    /// source etcd handled the renewals during the pause.
    pub fn set_resting(&mut self, is_resting: bool, election_ticks: u64) {
        if std::mem::replace(&mut self.is_resting, is_resting) && !is_resting && self.primary {
            self.promote(election_ticks, &BTreeMap::new());
        }
    }

    /// Advances the timers by one tick.
    pub fn tick(&mut self) {
        if !self.is_handed_over {
            self.now += 1;
        }
    }

    /// Returns a bounded number of expired leases that aren't being revoked yet, and marks them as expiring. A lease is
    /// returned again if it still exists after `retry_ticks`.
    pub fn take_expired(&mut self, retry_ticks: u64) -> Vec<i64> {
        let mut expired = Vec::new();
        if !self.primary || self.is_resting {
            return expired;
        }
        for (expiry, _, id) in &self.by_expiry {
            if expiry.saturating_add(self.spare_ticks) > self.now || expired.len() == EXPIRE_MAX {
                break;
            }
            let may_be_renewed = self.has_keepalive(*id);
            let lease = self.leases.get_mut(id).expect("each scheduled lease is known");
            let proposed = lease.expiring.is_some_and(|at| self.now - at < retry_ticks);
            if !proposed && !may_be_renewed {
                lease.expiring = Some(self.now);
                expired.push(id.0);
            }
        }
        expired
    }

    /// Returns a bounded number of due checkpoints as (lease ID, seconds left) pairs, and schedules each lease's next
    /// checkpoint.
    pub fn take_checkpoints(&mut self) -> Vec<(LeaseId, i64)> {
        let mut due = Vec::new();
        while due.len() < CHECKPOINT_MAX && !self.is_resting {
            let Some((_, id)) = self.by_checkpoint.first().copied().filter(|(at, _)| *at <= self.now) else { break };
            let left = self.left(self.leases[&id].expiry, u64::div_ceil);
            let lease = self.leases.get_mut(&id).expect("each scheduled lease is known");
            // Record the checkpoint now, not when it is applied. A renewal that arrives in between must know that there
            // is a checkpoint to clear.
            lease.checkpointed = left;
            due.push((id, left));
            self.schedule_checkpoint(id);
        }
        due
    }

    /// Keeps a lease from expiring for up to `ticks_max` while a keepalive waits for leadership confirmation. The
    /// caller must call [`Lessor::give_up`] when the keepalive ends. That may be much later, because a keepalive only
    /// makes progress while its client reads responses.
    pub fn announce(&mut self, id: LeaseId, ticks_max: u64) {
        let announced = self.announced.entry(id).or_insert(Announced { count: 0, until: 0 });
        announced.count += 1;
        announced.until = self.now.saturating_add(ticks_max);
    }

    /// Ends a keepalive that was registered with `announce`, whether or not it renewed the lease.
    pub fn give_up(&mut self, id: LeaseId) {
        let announced = self.announced.get_mut(&id).expect("given up as often as announced");
        announced.count -= 1;
        if announced.count == 0 {
            self.announced.remove(&id);
        }
    }

    /// Renews a lease. The caller must have confirmed leadership.
    pub fn renew(&mut self, id: LeaseId) -> Renewal {
        if !self.primary || self.is_handed_over {
            return Renewal::NotLeader;
        }
        let Some(lease) = self.leases.get_mut(&id) else { return Renewal::Unknown };
        if lease.expiring.is_some() {
            let (told, gone) = oneshot::channel();
            lease.waiting.retain(|waiting| !waiting.is_closed());
            lease.waiting.push(told);
            return Renewal::Expiring(gone);
        }
        let ttl = lease.ttl;
        let checkpointed = lease.checkpointed > 0;
        let scheduled = lease.expiry;
        let expiry = self.now.saturating_add(self.ticks(ttl));
        if expiry == scheduled {
            // The lease was already renewed in this tick, so its next checkpoint is still correct.
            self.place(id, expiry)
        } else {
            self.schedule(id, expiry)
        }
        Renewal::Renewed { ttl, checkpointed }
    }

    /// Returns the granted TTL and the remaining time in whole seconds, or `None` if the lease doesn't exist. Part of
    /// the current tick has already passed, so a new 100-second lease reports 99 seconds left, as in etcd.
    pub fn time_to_live(&self, id: LeaseId) -> Option<(i64, i64)> {
        let lease = self.leases.get(&id)?;
        Some((lease.ttl, self.left(lease.expiry, |ms, second| ms.saturating_sub(1) / second)))
    }

    /// Returns all lease IDs in order of expiry.
    pub fn ids(&self) -> Vec<LeaseId> {
        self.by_expiry.iter().map(|(_, _, id)| *id).collect()
    }

    /// Whether a pending keepalive can still renew the lease.
    fn has_keepalive(&self, id: LeaseId) -> bool {
        self.announced.get(&id).is_some_and(|announced| announced.until > self.now)
    }

    fn ticks(&self, seconds: i64) -> u64 {
        u64::try_from(seconds).unwrap_or(0).saturating_mul(1000).div_ceil(self.tick_ms)
    }

    /// Returns the seconds until tick `expiry`.
    fn left(&self, expiry: u64, seconds_of: impl Fn(u64, u64) -> u64) -> i64 {
        let ms = expiry.saturating_sub(self.now).saturating_mul(self.tick_ms);
        i64::try_from(seconds_of(ms, 1000)).unwrap_or(i64::MAX)
    }

    fn schedule(&mut self, id: LeaseId, expiry: u64) {
        self.place(id, expiry);
        self.schedule_checkpoint(id);
    }

    /// Schedules a lease after all others that expire in the same tick.
    fn place(&mut self, id: LeaseId, expiry: u64) {
        self.turns += 1;
        let lease = self.leases.get_mut(&id).expect("only known leases are scheduled");
        self.by_expiry.remove(&(lease.expiry, lease.turn, id));
        lease.expiry = expiry;
        lease.turn = self.turns;
        self.by_expiry.insert((expiry, self.turns, id));
    }

    fn schedule_checkpoint(&mut self, id: LeaseId) {
        let next = self.now.saturating_add(self.ticks(CHECKPOINT_SECONDS));
        let primary = self.primary;
        let lease = self.leases.get_mut(&id).expect("only known leases are scheduled");
        unschedule(&mut self.by_checkpoint, lease.checkpoint, id);
        lease.checkpoint = Some(next).filter(|next| primary && lease.expiry > *next);
        self.by_checkpoint.extend(lease.checkpoint.map(|at| (at, id)));
    }
}

fn unschedule(schedule: &mut BTreeSet<(u64, LeaseId)>, at: Option<u64>, id: LeaseId) {
    if let Some(at) = at {
        schedule.remove(&(at, id));
    }
}

#[cfg(test)]
mod tests;
