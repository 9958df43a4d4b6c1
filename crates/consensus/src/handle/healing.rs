//! How a leader admits a member whose data directory is empty. See docs/internals/design/0019-healing.md.

use std::time::Duration;

use tailwater_api::write::{MemberReplace, command::Command};
use tailwater_model::{Member, MemberId};
use tailwater_plane::{Proposal, ProposeError};
use tailwater_state::machine::{HEALING_LEVEL, member_message};

use super::Consensus;
use crate::first_start::{Standing, State};
use crate::replica::core::SILENT_TIMEOUTS;

/// A request to join the cell, from a member with an empty data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Claim {
    /// The member's name and URLs. The member ID is the data directory's random ID, so it is unique to this disk.
    pub member: Member,
    /// The highest format level that the member's binary supports.
    pub format_level: u32,
}

/// Why a leader rejects a [`Claim`]. The member may retry.
#[derive(Debug, thiserror::Error)]
pub enum ClaimError {
    /// The member that received the claim isn't the leader.
    #[error("the cluster is electing a leader")]
    NoLeader,
    /// The claimed ID was removed from the cell. The member must generate a new one.
    #[error("this member ID was removed from the cluster")]
    Removed,
    /// No existing or expected member has the claimed peer URLs.
    #[error("no member has these peer URLs")]
    Unknown,
    /// The member with the claimed peer URLs has a different name, which is given here.
    #[error("the member with these peer URLs is named {0:?}")]
    OtherName(String),
    /// The claiming process isn't responding at the registered address. Contains a description of what happened
    /// instead.
    #[error("the leader contacted this member's peer URLs, and {0}")]
    OtherAddress(String),
    /// The leader has recently heard from the member that would be replaced.
    #[error("a member with this name was active very recently and still had its data, so it can't be replaced yet")]
    Alive,
    /// The cell can't yet reach the format level that successors require. Lists the members that are blocking the
    /// upgrade.
    #[error("{}", level_reason(.0))]
    Level(Vec<String>),
    /// Too few of the other voters are responding, or the last membership change hasn't reached them.
    #[error("too few of the other members are responding")]
    NoQuorum,
    /// The membership change wasn't committed in time, or another change was committed first.
    #[error(transparent)]
    Failed(ProposeError),
}

/// Who gives a learner its vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Promotion {
    /// The learner replaces a lost voter, so the leader promotes it once it has caught up.
    ByLeader,
    /// An operator has added the learner.
    ByOperator,
}

pub(super) fn level_reason(members: &[String]) -> String {
    match members {
        [] => "the cluster is still upgrading its format level".to_owned(),
        _ => format!(
            "these members must first be running a release that supports format level 5: {}. Remove any that are \
             gone for good",
            members.join(", ")
        ),
    }
}

impl Consensus {
    /// Returns `None` unless the member is a learner.
    #[must_use]
    pub fn pending_promotion(&self, id: MemberId) -> Option<Promotion> {
        let cell = self.shared.cell.lock();
        let is_learner = cell.members.iter().any(|member| member.id == id && member.is_learner);
        is_learner.then(|| if cell.successors.contains(&id) { Promotion::ByLeader } else { Promotion::ByOperator })
    }

    /// Adds the claiming member as a learner and, in the same raft entry, removes the existing member with the same
    /// name and peer URLs. The leader later promotes the learner, unless it replaces a learner that an operator added.
    /// Returns once the entry is applied locally. Idempotent.
    ///
    /// `wanted` lists members that may join without a predecessor. `ask` queries the process at the given peer URLs. It
    /// is only called with URLs from the cell or from `wanted`.
    ///
    /// # Errors
    /// See [`ClaimError`].
    pub async fn admit<Asked: Future<Output = Result<Standing, String>>>(
        &self,
        claim: &Claim,
        wanted: &[Member],
        ask: impl FnOnce(Vec<String>) -> Asked,
    ) -> Result<(), ClaimError> {
        let (cell, new) = (self.shared.cell.lock().clone(), &claim.member);
        if self.shared.health.lock().is_none() {
            return Err(ClaimError::NoLeader);
        }
        if cell.members.iter().any(|member| member.id == new.id) {
            return Ok(());
        }
        if new.id == MemberId(0) || cell.removed.contains(&new.id) {
            return Err(ClaimError::Removed);
        }
        let is_there = |member: &&Member| sorted(&member.peer_urls) == sorted(&new.peer_urls);
        let old = cell.members.iter().find(is_there);
        let place = old.or_else(|| wanted.iter().find(is_there)).ok_or(ClaimError::Unknown)?;
        if place.name != new.name {
            return Err(ClaimError::OtherName(place.name.clone()));
        }
        check_address(ask(place.peer_urls.clone()).await, new.id)?;
        let old = old.map(|old| old.id);
        let silence = self.shared.config.election_timeout() * u32::try_from(SILENT_TIMEOUTS).expect("a small number");
        if old.is_some_and(|old| !self.silent_members(silence).contains(&old)) {
            return Err(ClaimError::Alive);
        }
        if claim.format_level < HEALING_LEVEL {
            return Err(ClaimError::Level(vec![new.name.clone()]));
        }
        self.want_level(HEALING_LEVEL, old).map_err(ClaimError::Level)?;
        let replace = MemberReplace { old_id: old.map_or(0, |old| old.0), member: Some(member_message(new)) };
        self.execute(Proposal::internal(Command::MemberReplace(Box::new(replace)))).await.map_err(
            |error| match error {
                ProposeError::UnhealthyCluster => ClaimError::NoQuorum,
                error => ClaimError::Failed(error),
            },
        )?;
        metrics::counter!(crate::metrics::MEMBERS_ADMITTED).increment(1);
        let id = format!("{:x}", new.id.0);
        let replaced = old.map(|old| format!("{:x}", old.0));
        tracing::warn!(name = new.name, id, replaced, "admitted a member with an empty data directory");
        Ok(())
    }

    /// Returns the members that haven't responded for `time`. Empty unless this member has been the leader for that
    /// long.
    #[must_use]
    pub fn silent_members(&self, time: Duration) -> Vec<MemberId> {
        let ticks_min = time.as_nanos() / self.shared.config.heartbeat_interval.as_nanos();
        let health = self.shared.health.lock();
        let all = health.iter().flat_map(|health| &health.silent_ticks);
        all.filter(|(_, ticks)| u128::from(*ticks) >= ticks_min).map(|(id, _)| *id).collect()
    }
}

/// Checks that the process at a member's address has the empty data directory `disk`.
fn check_address(answer: Result<Standing, String>, disk: MemberId) -> Result<(), ClaimError> {
    Err(ClaimError::OtherAddress(match answer {
        Ok(standing) if standing.state == State::Empty && standing.disk == disk.0 => return Ok(()),
        Ok(standing) => format!("a different process responded, with the name {:?}", standing.name),
        Err(reason) => format!("got no answer: {reason}"),
    }))
}

fn sorted(urls: &[String]) -> Vec<&String> {
    let mut urls: Vec<_> = urls.iter().collect();
    urls.sort();
    urls
}
