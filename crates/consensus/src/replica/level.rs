//! Decides when the leader raises the format level: once every member has been reachable and has supported the target
//! level for a while.
//!
//! Raising the level can't be undone. A member may be about to roll back to an older release, which takes it offline
//! briefly. So the wait restarts whenever a member is unreachable or doesn't support that level. A feature that
//! needs a higher level asks for it with `Consensus::want_level`, and doesn't wait.

use std::sync::atomic::Ordering;

use tailwater_api::write::{RaiseLevel, command::Command};

use super::driver::Driver;

/// How many election timeouts the leader waits before it raises the level.
const STEADY_TIMEOUTS: u64 = 5;

impl Driver {
    /// Proposes the next level if it is due. Called once per tick, and when this member starts serving as leader.
    pub(super) fn raise_level(&mut self) {
        let next = self.shared.level.load(Ordering::Relaxed) + 1;
        let (wanted, excused) = {
            let mut wishes = self.shared.level_wishes.lock();
            let now = self.shared.ticks.load(Ordering::Relaxed);
            wishes.levels.retain(|level, until| *level >= next && *until > now);
            wishes.excused.retain(|_, until| *until > now);
            (wishes.levels.first_key_value().map(|(level, _)| *level), wishes.excused.clone())
        };
        let goal = wanted.unwrap_or(self.shared.due_level.load(Ordering::Relaxed));
        if next > goal {
            self.steady_ticks = 0;
            return;
        }
        // Require support for the final target level. Stopping at an intermediate level would prevent a rollback and
        // gain nothing.
        let is_fit = |member| self.peers.format_level(member) >= goal;
        if !self.core.is_whole(is_fit, |member| excused.contains_key(&member)) {
            self.steady_ticks = 0;
            return;
        }
        self.steady_ticks += 1;
        let patience = STEADY_TIMEOUTS * self.shared.config.election_ticks as u64;
        // A single-member cell doesn't need to wait.
        let due = if self.core.serves_alone() { 1 } else { patience };
        // Repeat the proposal periodically in case it is lost.
        let is_due = self.steady_ticks >= due && (self.steady_ticks - due).is_multiple_of(patience);
        let raise = |level| Command::RaiseLevel(RaiseLevel { level });
        if wanted.is_some() {
            self.queue_own(raise(next));
        } else if is_due {
            for level in next..=goal {
                self.queue_own(raise(level));
            }
        }
    }
}
