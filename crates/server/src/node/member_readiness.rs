//! Decides whether a running member serves. It doesn't while its data has diverged ([`aside`]), or while it is stuck.

use std::time::{Duration, Instant};

use tailwater_consensus::Consensus;
use tailwater_fanout::Fanout;
use tailwater_gateway::Gateway;
use tailwater_transport::TailService;
use tokio::sync::watch;

use crate::node::aside;
use crate::node::freshness::{self, MemberAge, STUCK};
use crate::peers::upstream::TELL_INTERVAL;

const LOOK_INTERVAL: Duration = Duration::from_millis(100);

/// Keeps the member's readiness current. `stands_aside` changes after that has taken effect for clients. Never returns.
pub(super) async fn watch(
    consensus: Consensus,
    age: MemberAge,
    tail: TailService,
    read: Option<(Fanout, Gateway)>,
    stands_aside: watch::Sender<bool>,
) {
    let started = Instant::now();
    let (mut unready, mut logged) = (None, started);
    let mut looks = tokio::time::interval(LOOK_INTERVAL);
    looks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        looks.tick().await;
        let (rival, (report, is_stuck)) = (consensus.rival(), age.for_clients());
        freshness::export_age(&report, started);
        let reason = if rival.is_some() { Some(aside::REASON) } else { is_stuck.then_some(STUCK) };
        let before = std::mem::replace(&mut unready, reason);
        if let Some(rival) = &rival
            && (reason != before || logged.elapsed() >= TELL_INTERVAL)
        {
            logged = Instant::now();
            aside::tell(&consensus, rival);
        }
        if reason == before {
            continue;
        }
        if let Some((fanout, gateway)) = &read {
            gateway.set_unready(reason);
            if reason.is_some() {
                fanout.end_streams();
            }
        }
        // The readers of a stuck member stay, and learn of it from its reports.
        if rival.is_some() != *stands_aside.borrow() {
            tail.pause(rival.is_some());
            stands_aside.send_replace(rival.is_some());
        }
        match (before, reason) {
            (_, Some(STUCK)) => freshness::log_stuck(&report),
            (Some(STUCK), None) => tracing::info!("no longer stuck: this member is serving again"),
            (_, None) => {
                tracing::info!("no member with different data is leading any more: this member is serving again")
            }
            (_, Some(_)) => {}
        }
    }
}
