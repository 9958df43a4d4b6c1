//! The metrics that each round of the apply thread updates. Looking them up by name would cost more than updating them.

use metrics::{Counter, Gauge, Histogram, counter, gauge, histogram};
use tailwater_model::EventKind;
use tailwater_state::machine::{LeaseChange, Output};

use crate::metrics as names;

pub(super) struct ApplyMetrics {
    pub(super) apply_seconds: Histogram,
    pub(super) commit_seconds: Histogram,
    pub(super) applied: Gauge,
    puts: Counter,
    deletes: Counter,
    txns: Counter,
    leases_granted: Counter,
    leases_revoked: Counter,
}

impl ApplyMetrics {
    pub(super) fn register() -> Self {
        Self {
            apply_seconds: histogram!(names::APPLY_SECONDS),
            commit_seconds: histogram!(names::COMMIT_SECONDS),
            applied: gauge!(names::PROPOSALS_APPLIED),
            puts: counter!(names::PUTS),
            deletes: counter!(names::DELETES),
            txns: counter!(names::TXNS),
            leases_granted: counter!(names::LEASES_GRANTED),
            leases_revoked: counter!(names::LEASES_REVOKED),
        }
    }

    /// Counts the effects of a batch of commands.
    pub(super) fn count(&self, output: &Output) {
        let events = &output.write.events;
        let puts = events.iter().filter(|event| event.kind() == EventKind::Put).count();
        // Sub-revision 1 occurs exactly once in each revision with several events.
        let txns = events.iter().filter(|event| event.sub() == 1).count();
        let granted = output.leases.iter().filter(|change| matches!(change, LeaseChange::Granted(..))).count();
        let gone = output.leases.iter().filter(|change| matches!(change, LeaseChange::Gone(_))).count();
        for (counter, number) in [
            (&self.puts, puts),
            (&self.deletes, events.len() - puts),
            (&self.txns, txns),
            (&self.leases_granted, granted),
            (&self.leases_revoked, gone),
        ] {
            if number > 0 {
                counter.increment(number as u64);
            }
        }
    }
}
