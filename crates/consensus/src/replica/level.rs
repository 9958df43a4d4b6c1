//! Decides when the leader raises the format level: once every member has supported the next level, and been reachable,
//! for a while.
//!
//! Raising the level can't be undone. A member may be about to roll back to an older release, which takes it offline
//! briefly. So the wait restarts whenever a member is unreachable or doesn't support the next level.

use std::sync::atomic::Ordering;

use tailwater_api::write::{RaiseLevel, command::Command};

use super::driver::Driver;
use crate::machine::{CELLS_LEVEL, USUAL_LEVEL};

/// How many election timeouts the leader waits before it raises the level.
const STEADY_TIMEOUTS: u64 = 5;

impl Driver {
    /// Proposes the next level if it is due. Called once per tick, and when this member starts serving as leader.
    pub(super) fn raise_level(&mut self) {
        let next = self.shared.level.load(Ordering::Relaxed) + 1;
        // An operator who sets up cells has asked for their level, so nobody is about to roll back.
        let is_asked = self.shared.cells.wants_level();
        if next > if is_asked { CELLS_LEVEL } else { USUAL_LEVEL } {
            return;
        }
        if !self.core.is_whole(|member| self.peers.format_level(member) >= next) {
            self.steady_ticks = 0;
            return;
        }
        self.steady_ticks += 1;
        let patience = STEADY_TIMEOUTS * self.shared.config.election_ticks as u64;
        // A lone member doesn't need to wait.
        let due = if self.core.serves_alone() { 1 } else { patience };
        // Repeat the proposal periodically in case it is lost.
        if is_asked || self.steady_ticks >= due && (self.steady_ticks - due).is_multiple_of(patience) {
            self.propose_own(Command::RaiseLevel(RaiseLevel { level: next }));
        }
    }
}
