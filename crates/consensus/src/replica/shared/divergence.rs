//! Remembers the peers whose log history has diverged.

use std::sync::atomic::Ordering;
use std::time::Duration;

use tailwater_model::{MemberId, Position};

use super::Shared;
use crate::history::{DivergedPeer, Rank};

/// How long a report from a diverged member stays valid. Such members are polled every second.
const HEARD_FOR: Duration = Duration::from_secs(5);

/// The latest report from a member whose log has diverged.
#[derive(Debug)]
pub(crate) struct Heard {
    /// The tick of the latest report. `led_at` is the last tick at which the member had a leader.
    tick: u64,
    led_at: u64,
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
        let mut led_at = tick;
        if let Some(before) = before.filter(|_| peer.past.rank == Rank::default()) {
            // The other cell has no leader, and so no rank. Keep its previous rank for a while, because this member
            // must not resume serving just because that cell is holding an election.
            led_at = before.led_at;
            if self.is_recent(led_at) {
                peer.past.rank = before.peer.past.rank;
            }
        }
        diverged_peers.insert(peer.member, Heard { tick, led_at, peer, is_told }).is_none()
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
            return None;
        }
        let own = self.rank();
        diverged_peers.into_iter().filter(|other| other.past.rank > own).max_by_key(|other| other.past.rank)
    }

    pub(crate) fn rank(&self) -> Rank {
        let (leader, term) = {
            let status = self.status.lock();
            (status.leader, status.term)
        };
        if leader == MemberId(0) {
            return Rank::default();
        }
        Rank { voters: self.voters(), term }
    }

    /// The number of voters in this member's applied membership.
    pub(crate) fn voters(&self) -> u32 {
        u32::try_from(self.cell.lock().conf_state.voters.len()).unwrap_or(u32::MAX)
    }
}
