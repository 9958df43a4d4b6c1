//! Makes this member the leader of a mirror if it can reach the source etcd and the current leader can't.
//!
//! Only the leader replicates from etcd, and it can't tell whether another member has a working connection, so the
//! followers probe etcd themselves.

use std::time::Duration;

use tailwater_consensus::Consensus;
use tailwater_mirror::Mirror;
use tailwater_plane::{Plane, Request};
use tailwater_report::rounds::next_round;
use tokio::time::timeout;

use crate::host::freshness::MemberAge;

const LOOK_INTERVAL: Duration = Duration::from_secs(1);
const ETCD_TIMEOUT: Duration = Duration::from_secs(3);
/// Number of consecutive probes that etcd must answer before this member takes over. If etcd has only just recovered,
/// this gives the leader time to reconnect first.
const LOOKS: u32 = 5;

/// Never returns.
pub(in crate::roles) async fn take_over(
    consensus: &Consensus,
    mirror: &Mirror,
    age: &MemberAge,
    write_plane: &dyn Plane,
) {
    let own = consensus.member_id();
    let mut looks = 0;
    let mut last_leader = own;
    // If taking over doesn't help, the cause lies elsewhere, so each member tries only once per outage.
    let mut has_tried = false;
    loop {
        next_round(LOOK_INTERVAL).await;
        let leader = consensus.status().leader;
        let report = age.for_readers();
        has_tried &= report.is_leaderless || report.age.is_none_or(|age| age > LOOK_INTERVAL * 2);
        // A mirror counts as leaderless while its leader has no contact with etcd.
        let is_cut_off = report.is_leaderless && leader.0 != 0 && leader != own && leader == last_leader;
        let may_lead = !has_tried && consensus.is_voter() && consensus.mirror().borrow().state.follows();
        let is_better = is_cut_off && may_lead && timeout(ETCD_TIMEOUT, mirror.reaches_source()).await == Ok(true);
        looks = if is_better { looks + 1 } else { 0 };
        last_leader = leader;
        if looks >= LOOKS && consensus.status().leader == leader {
            tracing::warn!("the leader can't reach etcd, but this member can; taking over leadership");
            has_tried = write_plane.ask_leader(Request::MoveLeader(own)).await.is_ok();
            looks = 0;
        }
    }
}
