//! After a move, keeps leases alive in the cell if clients that weren't switched over are still renewing them at the
//! old etcd.
//!
//! The fence doesn't stop renewals or reads, so such a client thinks it still holds its lock. If the lease expired in
//! the cell, a second client could acquire the same lock.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use tailwater_api::etcdserverpb as pb;
use tailwater_model::LeaseId;
use tokio::time::{Instant, sleep};

use crate::etcd::LEASE_CALLS_MAX;
use crate::mirror::Shared;
use crate::report::{Concern, some_of};
use crate::{CallError, Etcd, Trouble};

/// Minimum interval between checks of the same lease.
const INTERVAL_MIN: Duration = Duration::from_millis(200);
/// etcd rounds a lease's remaining time down to whole seconds.
const SECOND: Duration = Duration::from_secs(1);

/// A lease that hasn't expired at the old etcd.
struct Watched {
    /// The lease expires before this time, unless it is renewed.
    ends_before: Option<Instant>,
    next_look: Instant,
    is_renewed: bool,
}

/// The caller must restart this after the etcd holds an election or its fence is disarmed, because both events change
/// its leases without a renewal.
pub(super) async fn run(shared: &Shared, etcd: &Etcd, term: u64) -> Result<Infallible, Trouble> {
    let new = |id| (id, Watched { ends_before: None, next_look: Instant::now(), is_renewed: false });
    let mut leases: BTreeMap<i64, Watched> = etcd.lease_ids().await?.into_iter().map(new).collect();
    loop {
        let now = Instant::now();
        let due: Vec<i64> = leases.iter().filter(|(_, lease)| lease.next_look <= now).map(|(id, _)| *id).collect();
        let look = |id| async move { Ok::<_, CallError>((id, Instant::now(), etcd.time_to_live(id, false).await?)) };
        let mut looks = stream::iter(due).map(look).buffered(LEASE_CALLS_MAX);
        let mut renewed = Vec::new();
        while let Some((id, asked, found)) = looks.try_next().await? {
            match (leases.get_mut(&id), found.filter(|found| found.ttl >= 0)) {
                (_, Some(found)) if found.header.is_some_and(|header| header.raft_term != term) => {}
                (Some(lease), Some(found)) => renewed.extend(lease.on_answer(asked, &found).then_some(LeaseId(id))),
                _ => drop(leases.remove(&id)),
            }
        }
        let ids: Vec<_> =
            leases.iter().filter(|(_, lease)| lease.is_renewed).map(|(id, _)| format!("{id:016x}")).collect();
        shared.set_concern(
            Concern::Renewals,
            (!ids.is_empty()).then(|| {
                format!(
                    "Clients still renew leases at the old etcd: {}. This cluster keeps them alive until an undo or \
                     --finish; after that, other clients can acquire their locks. Identify the clients with `etcdctl \
                     lease timetolive --keys ID`, and point them at this cluster.",
                    some_of(&ids)
                )
            }),
        );
        if !renewed.is_empty() {
            shared.consensus.lease_keep_alive_all(renewed).await?;
        }
        sleep(INTERVAL_MIN).await;
    }
}

impl Watched {
    /// Returns whether the lease has been renewed since an earlier response.
    fn on_answer(&mut self, asked: Instant, found: &pb::LeaseTimeToLiveResponse) -> bool {
        let seconds = |count: i64| SECOND * u32::try_from(count).unwrap_or(u32::MAX);
        let now = Instant::now();
        let left = seconds(found.ttl);
        // A TTL of 0 doesn't prove a renewal, because etcd also reports it during the first second after expiry.
        let is_renewed = found.ttl > 0 && self.ends_before.is_some_and(|end| asked + left > end);
        let end = now + left + SECOND;
        self.ends_before = Some(self.ends_before.filter(|_| !is_renewed).map_or(end, |known| known.min(end)));
        // Check more often as the lease runs out, so that even a last-moment renewal reaches the cell in time.
        self.next_look = now + (seconds(found.granted_ttl) / 8).min(left / 2);
        self.is_renewed |= is_renewed;
        is_renewed
    }
}
