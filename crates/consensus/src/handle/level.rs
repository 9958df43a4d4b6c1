//! Lets a feature request the format level that it needs.

use std::sync::atomic::Ordering;

use tailwater_model::{Member, MemberId};
use tailwater_plane::ProposeError;
use tailwater_state::ApplyError;

use super::Consensus;

/// A request for a level expires after this many election timeouts, unless it is repeated.
const WISH_TIMEOUTS: u64 = 2;

impl Consensus {
    /// Requests the format level that a feature needs, and waits briefly for it.
    ///
    /// # Errors
    /// Fails if this member doesn't lead, or a member doesn't support `level`. The error names `feature`.
    pub async fn reach_level(&self, level: u32, feature: &str) -> Result<(), ProposeError> {
        let config = &self.shared.config;
        for _ in 0..3 * config.election_ticks {
            if self.want_level(level, None).is_ok() {
                return Ok(());
            }
            // Fails unless this member is the leader.
            self.barrier().await?;
            tokio::time::sleep(config.heartbeat_interval).await;
        }
        self.want_level(level, None).map_err(|members| unsupported(feature, &members))
    }

    /// Checks that the cell could reach `level`. Doesn't raise the level.
    ///
    /// # Errors
    /// Fails if a member doesn't support it. The error names `feature`.
    pub fn check_level(&self, level: u32, feature: &str) -> Result<(), ProposeError> {
        let behind = self.members_behind(level, &[self.member_id()]);
        let is_reached = self.shared.level.load(Ordering::Relaxed) >= level;
        if is_reached || behind.is_empty() { Ok(()) } else { Err(unsupported(feature, &behind)) }
    }

    /// If all members support the pending format level, requests it and waits briefly for it. Otherwise returns
    /// immediately, and the level is raised once they all support it.
    pub(super) async fn hasten_level(&self) {
        let level = self.shared.due_level.load(Ordering::Relaxed);
        if self.want_level(level, None).is_err_and(|behind| behind.is_empty()) {
            // A failure is harmless, because the leader keeps retrying.
            self.reach_level(level, "this format level").await.ok();
        }
    }

    /// Asks the leader's driver to raise the format level to `level`, even if the `excused` member doesn't support it.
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
        Err(self.members_behind(level, &excused))
    }

    /// Returns the names of the members that aren't known to support `level`.
    fn members_behind(&self, level: u32, excused: &[MemberId]) -> Vec<String> {
        let members = self.shared.cell.lock().members.clone();
        let peers = self.peers.upgrade();
        let is_behind = |member: &Member| peers.as_ref().is_some_and(|peers| peers.format_level(member.id) < level);
        let behind = members.into_iter().filter(|member| !excused.contains(&member.id) && is_behind(member));
        behind.map(|one| if one.name.is_empty() { format!("{:x}", one.id.0) } else { one.name }).collect()
    }
}

fn unsupported(feature: &str, members: &[String]) -> ProposeError {
    let behind = if members.is_empty() { "try again".into() } else { format!("check {}", members.join(", ")) };
    let reason = format!("every member of a cell must be up and running a release that has {feature}; {behind}");
    ApplyError::TableRefused(reason).into()
}
