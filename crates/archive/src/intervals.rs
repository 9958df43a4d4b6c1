//! The intervals by which the users of an archive tell a living cluster from a lost one.

use std::time::Duration;

/// All intervals are multiples of the heartbeat, so that they keep their order when a test shortens them.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Intervals {
    /// Without changes, an empty segment shows this often that the cluster is alive.
    pub(crate) heartbeat: Duration,
    /// An archive that doesn't grow for this long has no living cluster.
    pub(crate) quiet: Duration,
    /// How often a writer deletes old objects, and makes sure that the latest point has all of its objects.
    pub(crate) expiry: Duration,
    /// How often a writer looks for a later life, for its newest base and for a request.
    pub(crate) life_check: Duration,
}

impl Intervals {
    pub(crate) fn new(heartbeat: Duration) -> Self {
        let times = |factor| heartbeat.saturating_mul(factor);
        Self { heartbeat, quiet: times(3), expiry: times(6), life_check: heartbeat / 2 }
    }
}
