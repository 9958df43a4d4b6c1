//! Reports which members are known to be excluded from the cell because their data is missing or has diverged. The
//! report is only for operators, and doesn't affect any decisions.

use tailwater_model::{MemberId, Position};

use crate::{Consensus, Difference, DivergedPeer};

/// Why a member's data excludes it from the cell.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RejectReason {
    /// A comparison showed that the member's committed log has diverged.
    Differs(Difference),
    /// The member has committed entries that its leader lacks. The leader ignores its responses.
    Ahead,
    /// The member's log may lack entries that it had acknowledged. The member votes again once it has recovered them.
    Recovering,
}

/// A member that is excluded from the cell because its data is missing or has diverged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RejectedMember {
    /// The excluded member, which may be the reporting member itself.
    pub member: MemberId,
    /// The reason.
    pub reason: RejectReason,
    /// The member's commit index; 0 if unknown.
    pub position: Position,
    /// A member on the other side of the data mismatch; 0 if unknown.
    pub other: MemberId,
    /// The other side's commit index; 0 if unknown.
    pub other_position: Position,
    /// Whether the other side of the mismatch is the one that continues, although it may be down. If `false`, that
    /// hasn't been decided yet.
    pub other_goes_on: bool,
}

impl Consensus {
    /// Returns the members that are excluded because of their data. When the members have split into two sides with
    /// diverged logs, reports the lower-ranked side, or the remote side if neither outranks the other.
    #[must_use]
    pub fn rejected_members(&self) -> Vec<RejectedMember> {
        let mismatches = self.shared.mismatches.lock().clone();
        let mut diverged_peers = self.diverged_peers();
        let winner = self.shared.yielded_to();
        let has_yielded = winner.is_some();
        let silent_winner = winner.filter(|winner| diverged_peers.iter().all(|peer| peer.member != winner.member));
        diverged_peers.extend(silent_winner);
        if diverged_peers.is_empty() && mismatches.diverged.is_empty() && mismatches.missing.is_none() {
            return Vec::new();
        }
        let own = self.shared.config.member_id;
        let log_history = self.log_history();
        let has_diverged = |member: MemberId| diverged_peers.iter().any(|peer| peer.member == member);
        let diverged = mismatches.diverged.iter().filter(|(member, _)| !has_diverged(*member));
        let diverged = diverged.map(|(member, position)| RejectedMember {
            member: *member,
            reason: RejectReason::Ahead,
            position: *position,
            other: own,
            other_position: log_history.committed,
            other_goes_on: true,
        });
        let leader = self.status().leader;
        let is_recovering = mismatches.missing.map(|missing| RejectedMember {
            member: own,
            reason: RejectReason::Recovering,
            position: log_history.committed,
            other: leader,
            other_position: missing,
            other_goes_on: leader != MemberId(0),
        });
        let differing = diverged_peers.iter().map(|peer| {
            let DivergedPeer { member, log_history: other, difference } = peer;
            let this = (own, log_history.committed);
            let that = (*member, other.committed);
            let is_quarantined = has_yielded || other.rank > log_history.rank;
            let (rejection, against) = if is_quarantined { (this, that) } else { (that, this) };
            RejectedMember {
                member: rejection.0,
                reason: RejectReason::Differs(*difference),
                position: rejection.1,
                other: against.0,
                other_position: against.1,
                other_goes_on: is_quarantined || other.rank < log_history.rank,
            }
        });
        differing.chain(diverged).chain(is_recovering).collect()
    }
}
