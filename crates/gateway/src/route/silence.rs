//! Leaves a replica that has gone silent, long before its connections time out.
//!
//! While calls are open and nothing arrives from a replica, it gets a health check. It is silent if that brings no byte
//! either. Any byte counts, so a slow link or a replica that waits for an election isn't left.

use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tailwater_model::KeyRange;
use tokio::time::{Instant, sleep, timeout};

use super::{Forwarder, Replica, Shared};

/// How long a replica may send nothing before it is checked.
const QUIET_MAX: Duration = Duration::from_millis(750);
/// A check gets this many steps. They are timed one by one, so that a pause of this process uses up only one.
const CHECK_STEPS: usize = 3;
const CHECK_STEP: Duration = Duration::from_millis(250);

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
        let is_fit = |other: &Arc<Replica>| {
            other.id() != replica.id() && other.is_ready() && !other.is_silent() && other.covers(ranges)
        };
        self.shared.replicas.read().iter().any(is_fit)
    }
}

/// Checks a replica if that is due. Returns the time until the next look, or `None` if the replica is gone.
async fn look(shared: &Weak<Shared>, replica: &Weak<Replica>) -> Option<Duration> {
    let (forwarder, replica) = (Forwarder { shared: shared.upgrade()? }, replica.upgrade()?);
    if !replica.has_calls() || !forwarder.has_substitute_for(&replica) {
        return Some(QUIET_MAX);
    }
    if let Some(left) = replica.heard_at().and_then(|heard| QUIET_MAX.checked_sub(heard.elapsed())) {
        return Some(left);
    }
    let asked = Instant::now();
    let mut check = pin!(replica.check_health());
    let mut steps = 0;
    while timeout(CHECK_STEP, &mut check).await.is_err() && replica.heard_at() < Some(asked) {
        steps += 1;
        if steps >= CHECK_STEPS && forwarder.has_substitute_for(&replica) {
            replica.set_silent(true);
        }
    }
    replica.set_silent(false);
    Some(QUIET_MAX)
}
