//! Leaves a replica that has gone silent, long before its connections time out.
//!
//! While calls are open and nothing arrives from a replica, it gets a health check. [`ReplicaHealth`] decides when, and whether
//! the replica is silent.

use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tailwater_model::KeyRange;
use tokio::time::{sleep, timeout};

use super::health::{CHECK_STEP, QUIET_MAX, Rank, ReplicaHealth, Traffic};
use super::{Forwarder, Replica, Shared};

impl Forwarder {
    /// Watches a new replica for as long as anything refers to it.
    pub(super) fn watch_for_silence(&self, replica: &Arc<Replica>) {
        let (shared, watched) = (Arc::downgrade(&self.shared), Arc::downgrade(replica));
        replica.spawn(async move {
            let mut pause = QUIET_MAX;
            loop {
                sleep(pause).await;
                let Some(next) = look(&shared, &watched).await else { return };
                pause = next;
            }
        });
    }

    /// Whether another replica could take all calls of this one.
    fn has_substitute_for(&self, replica: &Replica) -> bool {
        let all = [KeyRange::all()];
        let ranges = if replica.ranges().is_empty() { &all } else { replica.ranges() };
        let is_fit =
            |other: &Arc<Replica>| other.id() != replica.id() && other.rank() < Rank::Silent && other.covers(ranges);
        self.shared.replicas.read().iter().any(is_fit)
    }
}

/// Checks a replica if that is due. Returns the time until the next look, or `None` if the replica is gone.
async fn look(shared: &Weak<Shared>, replica: &Weak<Replica>) -> Option<Duration> {
    let (forwarder, replica) = (Forwarder { shared: shared.upgrade()? }, replica.upgrade()?);
    let probe = replica.probe()?;
    let can_leave = replica.has_calls() && forwarder.has_substitute_for(&replica);
    let traffic = can_leave.then(|| Traffic { heard_at: replica.heard_at() });
    if let Some(pause) = probe.with(|health| health.time_until_check(traffic)) {
        return Some(pause);
    }
    let mut check = pin!(replica.check_health());
    let mut is_logged = false;
    while timeout(CHECK_STEP, &mut check).await.is_err() {
        let (heard_at, has_substitute) = (replica.heard_at(), forwarder.has_substitute_for(&replica));
        let Some(must_move) = probe.with(|health| health.on_check_step(heard_at, has_substitute)) else { break };
        if must_move {
            if !std::mem::replace(&mut is_logged, true) {
                tracing::warn!(url = probe.url(), "a replica has gone silent; moving its calls to other replicas");
            }
            replica.move_calls();
        }
    }
    probe.with(ReplicaHealth::on_check_end);
    Some(QUIET_MAX)
}
