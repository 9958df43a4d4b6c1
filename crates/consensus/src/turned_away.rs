//! Reports which members are known to be excluded from the cell because their data is missing or has diverged. The
//! report is for operators, and affects no decisions.

use tailwater_model::{MemberId, Position};

use crate::{Consensus, Difference, Stranger};

/// Why a member's data excludes it from the cell.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Misfit {
    /// A comparison showed that the member's committed log has diverged.
    Differs(Difference),
    /// The member has committed entries that its leader lacks. The leader ignores its responses.
    Ahead,
    /// The member's log may lack entries that it had acknowledged. The member votes again once it has recovered them.
    Doubtful,
}

/// A member that is excluded from the cell because its data is missing or has diverged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TurnedAway {
    /// The excluded member, which may be the reporting member itself.
    pub member: MemberId,
    /// The reason.
    pub misfit: Misfit,
    /// The member's commit index; 0 if unknown.
    pub position: Position,
    /// A member on the other side of the data mismatch; 0 if unknown.
    pub other: MemberId,
    /// The other side's commit index; 0 if unknown.
    pub other_position: Position,
    /// Whether the other side of the mismatch continues to serve. If `false`, neither side has prevailed yet.
    pub other_goes_on: bool,
}

/// Data mismatches that the core detects by itself, without comparing the members' log summaries.
#[derive(Clone, Debug, Default)]
pub(crate) struct Misfits {
    /// On a leader, the peers whose logs have diverged, each with its commit index.
    pub(crate) strays: Vec<(MemberId, Position)>,
    /// The position that this member's log must reach, if it may have lost acknowledged entries.
    pub(crate) missing: Option<Position>,
}

impl Consensus {
    /// Returns the members that are excluded because of their data. When the members have split into two sides with
    /// diverged logs, reports the outranked side, or the remote side if neither has prevailed.
    #[must_use]
    pub fn turned_away(&self) -> Vec<TurnedAway> {
        let misfits = self.shared.misfits.lock().clone();
        let strangers = self.strangers();
        if strangers.is_empty() && misfits.strays.is_empty() && misfits.missing.is_none() {
            return Vec::new();
        }
        let (own, past) = (self.shared.config.member_id, self.past());
        let is_stranger = |member: MemberId| strangers.iter().any(|stranger| stranger.member == member);
        let strays = misfits.strays.iter().filter(|(member, _)| !is_stranger(*member));
        let strays = strays.map(|(member, position)| TurnedAway {
            member: *member,
            misfit: Misfit::Ahead,
            position: *position,
            other: own,
            other_position: past.committed,
            other_goes_on: true,
        });
        let leader = self.status().leader;
        let doubtful = misfits.missing.map(|missing| TurnedAway {
            member: own,
            misfit: Misfit::Doubtful,
            position: past.committed,
            other: leader,
            other_position: missing,
            other_goes_on: leader != MemberId(0),
        });
        let differing = strangers.iter().map(|stranger| {
            let Stranger { member, past: other, difference } = stranger;
            let (this, that) = ((own, past.committed), (*member, other.committed));
            let (away, against) = if other.rank > past.rank { (this, that) } else { (that, this) };
            TurnedAway {
                member: away.0,
                misfit: Misfit::Differs(*difference),
                position: away.1,
                other: against.0,
                other_position: against.1,
                other_goes_on: other.rank != past.rank,
            }
        });
        differing.chain(strays).chain(doubtful).collect()
    }
}
