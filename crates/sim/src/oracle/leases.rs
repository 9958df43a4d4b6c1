//! Checks that no lease expires early, and that all of a lease's keys are deleted when it ends.
//!
//! Time is measured in microseconds on the members' own clocks. A lease can't be granted or renewed before its client
//! sends the request. So between that request and the expiry, a full TTL must have passed on the fastest clock.

use std::collections::BTreeMap;
use std::sync::Arc;

use tailwater_model::{Event, EventKind, LeaseId};

use super::truth::{Truth, show};
use crate::violation::{Checked, Guarantee, check};

#[derive(Debug)]
struct Lease {
    ttl: u64,
    /// Each member's clock when the latest acknowledged grant or renewal was requested; `None` if there is none.
    since: Option<Vec<u64>>,
    /// Whether a client has asked to revoke the lease.
    revoked: bool,
}

/// All leases that clients have requested.
#[derive(Debug, Default)]
pub(crate) struct Leases {
    leases: BTreeMap<LeaseId, Lease>,
    /// The leases whose keys are deleted by the current record.
    ending: Vec<LeaseId>,
    expired: u64,
}

impl Leases {
    pub(crate) fn asked(&mut self, id: LeaseId, ttl: u64) {
        self.leases.insert(id, Lease { ttl, since: None, revoked: false });
    }

    /// Records an acknowledged grant or renewal. `asked_at` holds each member's clock at the time of the request.
    pub(crate) fn renewed(&mut self, id: LeaseId, asked_at: Vec<u64>) {
        let lease = self.leases.get_mut(&id).expect("only what was asked for is acknowledged");
        let newer = lease.since.as_ref().is_none_or(|since| since.iter().sum::<u64>() < asked_at.iter().sum());
        if newer {
            lease.since = Some(asked_at);
        }
    }

    pub(crate) fn revoking(&mut self, id: LeaseId) {
        self.leases.get_mut(&id).expect("only granted leases are revoked").revoked = true;
    }

    /// Returns the number of leases that expired with keys attached.
    pub(crate) fn expired(&self) -> u64 {
        self.expired
    }

    /// Checks that a record deletes either all of a lease's keys or none of them. Clients never delete leased keys
    /// directly.
    pub(crate) fn before(&mut self, truth: &Truth, events: &[Arc<Event>]) -> Checked {
        self.ending.clear();
        if events[0].revision() <= truth.revision() {
            return Ok(());
        }
        let before = truth.revision();
        for event in events.iter().filter(|event| event.kind() == EventKind::Delete) {
            let lease = truth.live(event.key(), before).map_or(LeaseId(0), |live| live.lease());
            if lease == LeaseId(0) || self.ending.contains(&lease) {
                continue;
            }
            self.ending.push(lease);
            let left: Vec<_> = truth
                .leased(lease)
                .filter(|live| !events.iter().any(|event| event.key() == live.key()))
                .cloned()
                .collect();
            check(left.is_empty(), Guarantee::Lease, || {
                format!("lease {:x} ended at revision {} without deleting {}", lease.0, event.revision(), show(&left))
            })?;
        }
        Ok(())
    }

    /// Checks that each lease ended by a new record was either revoked or had reached its TTL.
    pub(crate) fn ended(&mut self, events: &[Arc<Event>], clocks: &[u64]) -> Checked {
        for id in std::mem::take(&mut self.ending) {
            let Some(lease) = self.leases.get(&id) else { continue };
            if lease.revoked {
                continue;
            }
            self.expired += 1;
            let Some(since) = &lease.since else { continue };
            // A member that joined later started at 0.
            let since = since.iter().copied().chain(std::iter::repeat(0));
            let passed = clocks.iter().zip(since).map(|(now, then)| now - then).max().unwrap_or(0);
            check(passed >= lease.ttl, Guarantee::Lease, || {
                let revision = events[0].revision();
                let ttl = lease.ttl;
                format!("lease {:x} with a TTL of {ttl} µs expired at revision {revision} after {passed}", id.0)
            })?;
        }
        Ok(())
    }
}
