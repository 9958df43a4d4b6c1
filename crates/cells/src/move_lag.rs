//! Notices when clients write to a moving range faster than its changes are copied.

use std::time::Duration;

use tailwater_api::cells::Backlog;
use tailwater_text::size;
use tokio::time::Instant;

/// How often the backlog is measured while the copy is behind.
const INTERVAL: Duration = Duration::from_secs(1);
/// The move is cancelled once its backlog has grown for this long. A shorter burst of writes only delays it.
const GROWTH_MAX: Duration = Duration::from_secs(30);

/// A copy that hasn't reached the source's newest change.
pub(crate) struct Lag {
    measured_at: Instant,
    /// When the backlog began to grow, and its size then.
    lowest: Option<(Instant, u64)>,
    /// The bytes that have been copied since.
    copied: u64,
    /// The backlog at the last measurement.
    unread: u64,
    /// Both rates, if the backlog grows.
    pub(crate) problem: Option<String>,
}

impl Lag {
    pub(crate) fn new(now: Instant) -> Self {
        Self { measured_at: now, lowest: None, copied: 0, unread: 0, problem: None }
    }

    pub(crate) fn wants_measurement(&self, now: Instant) -> bool {
        now - self.measured_at >= INTERVAL
    }

    /// Records a read of changes. Returns whether the move should be given up.
    pub(crate) fn on_read(&mut self, backlog: Backlog, now: Instant) -> bool {
        self.copied += backlog.read_bytes;
        let Some(unread) = backlog.unread_bytes else { return false };
        let Some((since, lowest)) = self.lowest.filter(|(_, lowest)| *lowest < unread) else {
            *self = Self { lowest: Some((now, unread)), unread, ..Self::new(now) };
            return false;
        };
        let millis = u64::try_from((now - since).as_millis()).unwrap_or(u64::MAX).max(1);
        let [written, copied] = [self.copied + unread - lowest, self.copied].map(|it| size::binary(it * 1000 / millis));
        self.problem = Some(format!("clients write {written}/s to these keys, but only {copied}/s are copied"));
        self.measured_at = now;
        let still_grows = std::mem::replace(&mut self.unread, unread) < unread;
        let is_over = now - since >= GROWTH_MAX;
        if is_over && !still_grows {
            *self = Self::new(now);
        }
        is_over && still_grows
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Copies 2 MiB each second. Returns the second in which the move is given up, and the last problem.
    fn run(unread_mib: impl Fn(u64) -> u64) -> (Option<u64>, Option<String>) {
        let start = Instant::now();
        let mut lag = Lag::new(start);
        let given_up = (1..100).find(|second| {
            let backlog = Backlog { read_bytes: 2 << 20, unread_bytes: Some(unread_mib(*second) << 20) };
            lag.on_read(backlog, start + Duration::from_secs(*second))
        });
        (given_up, lag.problem)
    }

    #[test]
    fn a_growing_backlog_ends_the_move_with_both_rates() {
        let problem = "clients write 5.0 MiB/s to these keys, but only 2.0 MiB/s are copied";
        assert_eq!(run(|second| 3 * second), (Some(31), Some(problem.into())));
    }

    #[test]
    fn a_burst_is_copied_however_long_that_takes() {
        assert_eq!(run(|second| (50 * second).min(500 - second)), (None, None));
    }
}
