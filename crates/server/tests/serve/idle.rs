//! What a node does while nobody calls it.

use std::time::{Duration, Instant};

use crate::support::Server;

/// Raft's tick takes ten, and the measurement of the disk two. One timer of 20 ms would break this bound.
const WAKE_UPS_PER_SECOND_MAX: f64 = 50.0;

/// A busy machine can only delay timers, so it lowers this count.
#[test]
fn an_idle_member_sleeps() {
    let server = Server::start(&[]);
    server.command("put a b").unwrap();
    tailwater_testkit::wait_until("the member is at rest", || {
        let (before, began) = (server.wake_ups(), Instant::now());
        std::thread::sleep(Duration::from_secs(2));
        let wake_ups = server.wake_ups().saturating_sub(before);
        f64::from(wake_ups) / began.elapsed().as_secs_f64() < WAKE_UPS_PER_SECOND_MAX
    });
}
