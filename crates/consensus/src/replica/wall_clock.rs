//! Wall-clock time. It may be wrong, so no guarantee within one history depends on it.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

fn since_1970() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

/// Seconds since the Unix epoch. Term numbers are derived from this.
pub(crate) fn seconds() -> u64 {
    since_1970().as_secs()
}

/// Milliseconds since the Unix epoch. A hint for measuring delays, and the source of a new history's revision.
pub(crate) fn milliseconds() -> u64 {
    u64::try_from(since_1970().as_millis()).unwrap_or(u64::MAX)
}
