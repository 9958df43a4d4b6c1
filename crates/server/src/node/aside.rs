//! A member "stands aside" (stops serving) when its log has diverged from the log of a cell that keeps running without
//! it. Clients and fanouts must not see data that only this member has, so their requests are rejected for as long as a
//! member with different data is the leader.

use std::time::Duration;

use tailwater_consensus::{Consensus, Stranger};
use tailwater_fanout::Fanout;
use tailwater_gateway::Gateway;
use tailwater_transport::TailService;
use tokio::sync::watch;

use crate::peers::upstream::TELL_INTERVAL;

const LOOK_INTERVAL: Duration = Duration::from_millis(500);
/// The error message that clients get.
pub(crate) const REASON: &str = "the data of this member differs from that of its cluster, which goes on without it";

/// Periodically checks whether this member must stand aside. Each change is published on the `told` channel after it
/// has taken effect for clients. Never returns.
pub(crate) async fn watch(
    consensus: Consensus,
    tail: TailService,
    read: Option<(Fanout, Gateway)>,
    told: watch::Sender<bool>,
) {
    let (mut stands_aside, mut logged) = (false, tokio::time::Instant::now());
    loop {
        tokio::time::sleep(LOOK_INTERVAL).await;
        let rival = consensus.rival();
        if let Some(rival) = &rival
            && (!stands_aside || logged.elapsed() >= TELL_INTERVAL)
        {
            logged = tokio::time::Instant::now();
            tell(&consensus, rival);
        }
        if rival.is_some() == std::mem::replace(&mut stands_aside, rival.is_some()) {
            continue;
        }
        tail.pause(stands_aside);
        if let Some((fanout, gateway)) = &read {
            gateway.set_unready(stands_aside.then_some(REASON));
            if stands_aside {
                fanout.end_streams();
            }
        }
        told.send_replace(stands_aside);
        if !stands_aside {
            tracing::info!("no member with different data is leading any more: this member is serving again");
        }
    }
}

fn tell(consensus: &Consensus, rival: &Stranger) {
    let own = consensus.past();
    tracing::error!(
        member = format!("{:x}", rival.member.0),
        voters = rival.past.rank.voters,
        position = rival.past.committed.0,
        own_position = own.committed.0,
        "{REASON}. It serves nobody, and keeps its data. If the others are right, replace this member; if it is, stop them and \
         start it with --force-new-cluster. See \"A disk came back or was lost\" in docs/operating/runbook.md"
    );
}
