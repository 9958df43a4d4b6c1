//! Remembers the peers whose log history has diverged.

use std::sync::atomic::Ordering;
use std::time::Duration;

use tailwater_model::{MemberId, Position};

use super::Shared;
use crate::history::{Difference, DivergedPeer, LogHistory, Rank};

/// How long a report from a diverged member stays valid. Such members are polled every second.
const HEARD_FOR: Duration = Duration::from_secs(5);
/// A forced member yields to those that it left behind once they have had a leader for this many election timeouts. A
/// member that was only paused names its former leader for less than that.
const LED_TIMEOUTS_MIN: u64 = 4;

/// The latest report from a member whose log has diverged.
#[derive(Debug)]
pub(crate) struct Heard {
    /// The tick of the latest report. `led_at` is the last tick at which the member had a leader.
    tick: u64,
    led_at: u64,
    /// The tick since which all of its reports have named a leader, if the latest one did.
    led_since: Option<u64>,
    peer: DivergedPeer,
    /// Whether the other member detected the divergence. This member may not see it, because a diverged log can look as
    /// if it were merely ahead.
    is_told: bool,
}

/// Data mismatches that the core detects by itself, without comparing the members' log summaries.
#[derive(Clone, Debug, Default)]
pub(crate) struct Mismatches {
    /// On a leader, the peers whose logs have diverged, each with its commit index.
    pub(crate) diverged: Vec<(MemberId, Position)>,
    /// The position that this member's log must reach, if it may have lost acknowledged entries.
    pub(crate) missing: Option<Position>,
}

impl Shared {
    /// Records a report from a member with a diverged log. Returns `true` for that member's first report.
    pub(crate) fn note_diverged(&self, mut peer: DivergedPeer, is_told: bool) -> bool {
        let tick = self.ticks.load(Ordering::Relaxed);
        let mut diverged_peers = self.diverged_peers.lock();
        let before = diverged_peers.get(&peer.member);
        let is_told = is_told || before.is_some_and(|heard| heard.is_told);
        let led_before = before.filter(|heard| self.is_recent(heard.tick)).and_then(|heard| heard.led_since);
        let led_since = (peer.log_history.rank != Rank::default()).then(|| led_before.unwrap_or(tick));
        let mut led_at = tick;
        if let Some(before) = before.filter(|_| peer.log_history.rank == Rank::default()) {
            // The other cell has no leader, and so no rank. Keep its previous rank for a while, because this member
            // must not resume serving just because that cell is holding an election.
            led_at = before.led_at;
            if self.is_recent(led_at) {
                peer.log_history.rank = before.peer.log_history.rank;
            }
        }
        diverged_peers.insert(peer.member, Heard { tick, led_at, led_since, peer, is_told }).is_none()
    }

    /// Whether `member` recently reported that its log has diverged from the local log.
    pub(crate) fn is_told_apart(&self, member: MemberId) -> bool {
        self.diverged_peers.lock().get(&member).is_some_and(|heard| heard.is_told && self.is_recent(heard.tick))
    }

    fn is_recent(&self, tick: u64) -> bool {
        let passed = self.ticks.load(Ordering::Relaxed).saturating_sub(tick);
        let patience = HEARD_FOR.as_nanos().div_ceil(self.config.heartbeat_interval.as_nanos().max(1));
        u128::from(passed) <= patience
    }

    pub(crate) fn diverged_peers(&self) -> Vec<DivergedPeer> {
        let diverged_peers = self.diverged_peers.lock();
        let lately = diverged_peers.values().filter(|heard| self.is_recent(heard.tick));
        lately.map(|heard| heard.peer.clone()).collect()
    }

    /// See [`crate::Consensus::rival`].
    pub(crate) fn rival(&self) -> Option<DivergedPeer> {
        let diverged_peers = self.diverged_peers();
        if diverged_peers.is_empty() {
            return self.yielded_to();
        }
        let own = self.rank();
        let outranking = diverged_peers.into_iter().filter(|other| other.log_history.rank > own);
        outranking.max_by_key(|other| other.log_history.rank).or_else(|| self.yielded_to())
    }

    /// Returns the member to whose side this one has yielded, without its log history.
    pub(crate) fn yielded_to(&self) -> Option<DivergedPeer> {
        let member = (*self.yielded_to.lock())?;
        let difference = if self.left_behind.contains(&member.0) { Difference::LeftBehind } else { Difference::Forced };
        Some(DivergedPeer { member, log_history: LogHistory::default(), difference })
    }

    /// Returns the member that this one must yield to from now on, if `--force-new-cluster` has split the two.
    ///
    /// A member never yields while its own cell has a leader, so a force by mistake doesn't stop a running majority.
    /// Nor does one that has no history yet: it is empty, or was restored to replace both sides.
    pub(crate) fn winner(&self) -> Option<MemberId> {
        if self.rank() != Rank::default() {
            return None;
        }
        let led_ticks_min = LED_TIMEOUTS_MIN * self.config.election_ticks as u64;
        let has_won = |heard: &&Heard| match heard.peer.difference {
            Difference::Forced => self.bootstrapped.load(Ordering::Relaxed),
            Difference::LeftBehind => heard.led_since.is_some_and(|since| heard.tick >= since + led_ticks_min),
            Difference::Backup | Difference::Entries => false,
        };
        let yielded_to = *self.yielded_to.lock();
        yielded_to.or_else(|| {
            let diverged_peers = self.diverged_peers.lock();
            diverged_peers.values().filter(|heard| self.is_recent(heard.tick)).find(has_won).map(|it| it.peer.member)
        })
    }

    pub(crate) fn rank(&self) -> Rank {
        let (leader, term) = {
            let status = self.status.lock();
            (status.leader, status.term)
        };
        if leader == MemberId(0) || self.has_silent_leader.load(Ordering::Relaxed) {
            return Rank::default();
        }
        Rank { voters: self.voters(), term }
    }

    /// The number of voters in this member's applied membership.
    pub(crate) fn voters(&self) -> u32 {
        u32::try_from(self.cell.lock().conf_state.voters.len()).unwrap_or(u32::MAX)
    }
}
