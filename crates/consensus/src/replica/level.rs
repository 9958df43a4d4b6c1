//! Decides when the leader raises the format level: once every member has supported the next level, and been reachable,
//! for a while.
//!
//! Raising the level can't be undone. A member may be about to roll back to an older release, which takes it offline
//! briefly. So the wait restarts whenever a member is unreachable or doesn't support the next level. A feature that
//! needs a higher level asks for it with [`Consensus::want_level`], and doesn't wait.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use tailwater_api::write::{RaiseLevel, command::Command};
use tailwater_model::{Member, MemberId};

use super::driver::Driver;
use crate::Consensus;
use crate::machine::USUAL_LEVEL;

/// How many election timeouts the leader waits before it raises the level.
const STEADY_TIMEOUTS: u64 = 5;
/// How many election timeouts a wish lasts unless it is repeated.
const WISH_TIMEOUTS: u64 = 2;

/// The levels that features have asked for. Each entry ends at a tick.
#[derive(Debug, Default)]
pub(crate) struct LevelWishes {
    levels: BTreeMap<u32, u64>,
    /// Members whose disks are lost. They will never read another entry.
    excused: BTreeMap<MemberId, u64>,
}

impl Consensus {
    /// Asks the leader's driver to raise the format level to `level`, without regard to the member `excused`.
    ///
    /// # Errors
    /// Fails until the level is reached. The error names the members that aren't known to support it.
    pub(crate) fn want_level(&self, level: u32, excused: Option<MemberId>) -> Result<(), Vec<String>> {
        let shared = &self.shared;
        if shared.level.load(Ordering::Relaxed) >= level {
            return Ok(());
        }
        let until = shared.ticks.load(Ordering::Relaxed) + WISH_TIMEOUTS * shared.config.election_ticks as u64;
        let excused: Vec<MemberId> = {
            let mut wishes = shared.level_wishes.lock();
            wishes.levels.insert(level, until);
            wishes.excused.extend(excused.map(|id| (id, until)));
            wishes.excused.keys().copied().chain([shared.config.member_id]).collect()
        };
        let (members, peers) = (shared.cell.lock().members.clone(), self.peers.upgrade());
        let is_behind = |member: &Member| peers.as_ref().is_some_and(|peers| peers.format_level(member.id) < level);
        let behind = members.into_iter().filter(|member| !excused.contains(&member.id) && is_behind(member));
        Err(behind.map(|one| if one.name.is_empty() { format!("{:x}", one.id.0) } else { one.name }).collect())
    }
}

impl Driver {
    /// Proposes the next level if it is due. Called once per tick, and when this member starts serving as leader.
    pub(super) fn raise_level(&mut self) {
        let next = self.shared.level.load(Ordering::Relaxed) + 1;
        let (wanted, excused) = {
            let (mut wishes, now) = (self.shared.level_wishes.lock(), self.shared.ticks.load(Ordering::Relaxed));
            wishes.levels.retain(|level, until| *level >= next && *until > now);
            wishes.excused.retain(|_, until| *until > now);
            (wishes.levels.first_key_value().map(|(level, _)| *level), wishes.excused.clone())
        };
        if next > wanted.unwrap_or(USUAL_LEVEL) {
            return;
        }
        // Half of the way to a wanted level would end rollbacks, and gain nothing.
        let is_fit = |member| self.peers.format_level(member) >= wanted.unwrap_or(next);
        if !self.core.is_whole(is_fit, |member| excused.contains_key(&member)) {
            self.steady_ticks = 0;
            return;
        }
        self.steady_ticks += 1;
        let patience = STEADY_TIMEOUTS * self.shared.config.election_ticks as u64;
        // A lone member doesn't need to wait.
        let due = if self.core.serves_alone() { 1 } else { patience };
        // Repeat the proposal periodically in case it is lost.
        if wanted.is_some() || self.steady_ticks >= due && (self.steady_ticks - due).is_multiple_of(patience) {
            self.propose_own(Command::RaiseLevel(RaiseLevel { level: next }));
        }
    }
}
