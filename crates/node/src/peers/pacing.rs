//! Sends the state to new nodes as fast as the write path allows.
//!
//! During a transfer, the source repeatedly measures the latency of a barrier, which passes through the same threads
//! and links as a write. A member also adds the duration of its last disk sync. The transfer rate rises while this
//! delay stays near its lowest value, and is halved otherwise.

use std::sync::Arc;
use std::time::Duration;

use tailwater_consensus::plane::{Plane, Request};
use tailwater_transport::{TailService, TailServiceConfig};
use tokio::time::{Instant, sleep_until};

const PERIOD: Duration = Duration::from_millis(100);
const RATE_MAX: u64 = 2 << 30;
/// The rate is halved when the delay exceeds twice its lowest value plus this allowance for timer and scheduling
/// jitter.
const SLACK: Duration = Duration::from_millis(3);

struct Pace {
    bytes_per_second: u64,
    lowest_delay: Duration,
}

impl Pace {
    /// Starts at the lowest rate.
    fn new() -> Self {
        Self { bytes_per_second: TailServiceConfig::default().transfer_bytes_per_second, lowest_delay: PERIOD * 10 }
    }

    fn on_delay(&mut self, delay: Duration) {
        self.lowest_delay = self.lowest_delay.min(delay);
        let rate = self.bytes_per_second;
        let rate_min = Self::new().bytes_per_second;
        let next = if delay > 2 * self.lowest_delay + SLACK { rate / 2 } else { rate + rate_min };
        self.bytes_per_second = next.clamp(rate_min, RATE_MAX);
    }
}

/// Sets the transfer rate to `fixed` if that is nonzero. Otherwise adapts the rate until dropped.
pub(crate) async fn run(tail: TailService, fixed: u64, plane: Arc<dyn Plane>, last_sync: impl Fn() -> Duration) {
    if fixed > 0 {
        return tail.set_transfer_rate(fixed);
    }
    let mut pace = Pace::new();
    loop {
        tail.transfer_begun().await;
        let due = Instant::now() + PERIOD;
        sleep_until(due).await;
        match tokio::time::timeout(PERIOD * 10, plane.ask_leader(Request::Barrier)).await {
            Ok(Ok(_)) if tail.is_transferring() => pace.on_delay(due.elapsed() + last_sync()),
            _ => pace = Pace::new(),
        }
        tail.set_transfer_rate(pace.bytes_per_second);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_rises_until_the_write_path_slows_down() {
        let mut pace = Pace::new();
        let mib = [20, 25, 20, 60, 60, 60, 30].map(|millis| {
            pace.on_delay(Duration::from_millis(millis));
            pace.bytes_per_second >> 20
        });
        assert_eq!(mib, [256, 384, 512, 256, 128, 128, 256]);
    }
}
