//! Tests the reports that show operators which members are excluded because of their data.

use tailwater_model::Position;

use super::cluster::Cluster;
use super::*;
use crate::{Difference, LogHistory, Rank, RejectReason};

#[test]
fn the_smaller_side_is_rejected() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.leader();
    cluster.ticks(2);
    let consensus = &cluster.node(leader).consensus;
    assert!(consensus.rejected_members().is_empty(), "a healthy cell turns nobody away");
    let (own, own_rank) = (consensus.log_history(), consensus.log_history().rank);
    let restored = |rank| LogHistory { restored: "backup".into(), committed: Position(99), rank, ..own.clone() };
    let (larger, smaller) = (Rank { voters: 5, ..own_rank }, Rank { voters: 1, ..own_rank });
    for (rank, away, goes_on) in [(larger, leader, true), (smaller, 9, true), (own_rank, 9, false)] {
        assert!(!consensus.compare(MemberId(9), &restored(rank), false));
        let told = consensus.rejected_members();
        assert_eq!(told.len(), 1, "{told:?}");
        assert_eq!((told[0].member, told[0].other_goes_on), (MemberId(away), goes_on), "{rank:?}");
        assert_eq!(told[0].reason, RejectReason::Differs(Difference::Backup));
        let positions = [told[0].position, told[0].other_position];
        assert_eq!(positions, if away == 9 { [Position(99), own.committed] } else { [own.committed, Position(99)] });
    }
    assert!(consensus.compare(MemberId(9), &own, false));
    assert!(consensus.rejected_members().is_empty(), "it has the same data again");
}
