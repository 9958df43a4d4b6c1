//! Rate limits for client pings, keepalive pings to silent clients, and the pings that grpc-go uses to estimate
//! bandwidth.
//!
//! The rate limit follows grpc-go. A ping counts as a strike if it comes too soon after the previous one. Sending any
//! part of a response clears all strikes. The third strike closes the connection. Unlike in grpc-go, the limit is the
//! same whether or not a call is open.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep};

/// Number of consecutive strikes that are tolerated.
const STRIKES_MAX: u32 = 2;
/// More pings than this within [`FLOOD_PERIOD`] are a flood. Keepalives that a stalled link delivers together are fewer.
const FLOOD_PINGS: u32 = 50;
const FLOOD_PERIOD: Duration = Duration::from_secs(1);

/// The ping payload that grpc-go uses to measure the bandwidth-delay product (BDP).
pub(crate) const BDP_PING: [u8; 8] = [2, 4, 16, 16, 9, 14, 7, 7];
/// How much data must be sent before a BDP ping is acknowledged: half of the smallest window. grpc-go grows a window
/// only if it receives two thirds of the window's size during one measurement.
const BDP_BYTES_MIN: usize = 32 << 10;

/// The payload of the pings with which the server measures the round trip.
pub(crate) const ROUND_TRIP_PING: [u8; 8] = *b"how far?";
/// Acks are delayed only for a client that has answered a ping within this time.
const NEAR_ROUND_TRIP_MAX: Duration = Duration::from_millis(1);

/// Decides when to acknowledge a [`BDP_PING`].
///
/// grpc-go sends one of these pings whenever data arrives and its previous ping has been acknowledged, so each small
/// response would cost both sides an extra wakeup. The ping has no timeout, so we delay the ack until enough data has
/// been sent.
///
/// grpc-go mistakes that delay for a slow link, and needs some more round trips to grow its window. So only nearby
/// clients wait. The socket's round trip can't identify them, because the socket may end at a proxy.
#[derive(Debug, Default)]
pub(crate) struct BdpPings {
    is_unanswered: bool,
    /// Number of data bytes sent since the last ack.
    sent_bytes: usize,
    is_near: bool,
    /// The number of pings received so far.
    count: u64,
    /// When the unanswered [`ROUND_TRIP_PING`] was sent.
    measuring_since: Option<Instant>,
}

impl BdpPings {
    /// Records a ping. Returns whether an ack must be sent now.
    pub(crate) fn on_ping(&mut self) -> bool {
        self.count += 1;
        // grpc-go never has two of these pings in flight. If some other client sends a second one, acknowledge the
        // first now.
        !self.is_near || std::mem::replace(&mut self.is_unanswered, true) || self.on_data(0)
    }

    /// Returns whether a [`ROUND_TRIP_PING`] must be sent now. A busy client can seem distant, so the measurement is
    /// repeated at growing intervals.
    pub(crate) fn start_measuring(&mut self, now: Instant) -> bool {
        let is_due = !self.is_near && self.measuring_since.is_none() && self.count.is_power_of_two();
        if is_due {
            self.measuring_since = Some(now);
        }
        is_due
    }

    /// Records the ack of a [`ROUND_TRIP_PING`].
    pub(crate) fn on_measured(&mut self, now: Instant) {
        self.is_near |= self.measuring_since.take().is_some_and(|since| now - since <= NEAR_ROUND_TRIP_MAX);
    }

    /// Records that data was sent. Returns whether an ack must follow it.
    pub(crate) fn on_data(&mut self, bytes: usize) -> bool {
        self.sent_bytes = self.sent_bytes.saturating_add(bytes);
        let is_due = self.is_unanswered && self.sent_bytes >= BDP_BYTES_MIN;
        if is_due {
            self.is_unanswered = false;
            self.sent_bytes = 0;
        }
        is_due
    }
}

/// Tracks a client's pings.
#[derive(Debug)]
pub(crate) struct Strikes {
    /// Minimum interval between pings. Zero means no limit.
    pings_apart: Duration,
    /// Whether pings may come sooner than `pings_apart`, unless they are a flood.
    stops_only_floods: bool,
    /// The time of the last ping. If only floods are stopped, the time of the first ping of the current period.
    last: Option<Instant>,
    count: u32,
    /// Whether any part of a response has been sent since the last ping.
    is_forgiven: bool,
}

impl Strikes {
    pub(crate) fn new(pings_apart: Duration) -> Self {
        Self { pings_apart, stops_only_floods: false, last: None, count: 0, is_forgiven: false }
    }

    pub(crate) fn stop_only_floods(&mut self) {
        self.stops_only_floods = true;
    }

    /// Records that part of a response was sent.
    pub(crate) fn forgive(&mut self) {
        self.is_forgiven = true;
    }

    /// Records a ping. Returns true if the client has sent too many.
    pub(crate) fn add(&mut self, now: Instant) -> bool {
        if self.pings_apart.is_zero() {
            return false;
        }
        let is_within = |time| self.last.is_some_and(|last| now.saturating_duration_since(last) < time);
        if self.is_forgiven || self.stops_only_floods && !is_within(FLOOD_PERIOD) {
            self.is_forgiven = false;
            self.last = Some(now);
            self.count = 0;
            return false;
        }
        if self.stops_only_floods {
            self.count += 1;
            return self.count >= FLOOD_PINGS;
        }
        self.count += u32::from(is_within(self.pings_apart));
        self.last = Some(now);
        self.count > STRIKES_MAX
    }
}

/// The action requested by [`Keepalive::poll`].
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Due {
    Ping,
    /// The client didn't respond in time.
    End,
}

/// Pings a silent client to check that it is still alive.
pub(crate) struct Keepalive {
    interval: Duration,
    timeout: Duration,
    heard: Instant,
    is_asked: bool,
    timer: Pin<Box<Sleep>>,
}

impl Keepalive {
    /// Returns `None` if the interval is zero, which disables keepalives.
    pub(crate) fn new(interval: Duration, timeout: Duration) -> Option<Self> {
        let timer = || Box::pin(sleep(interval));
        (!interval.is_zero()).then(|| Self {
            interval,
            timeout,
            heard: Instant::now(),
            is_asked: false,
            timer: timer(),
        })
    }

    /// Records that data was received from the client.
    pub(crate) fn heard(&mut self) {
        self.heard = Instant::now();
    }

    pub(crate) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Due> {
        while self.timer.as_mut().poll(cx).is_ready() {
            let silent_since = self.heard;
            let asked_at = self.timer.deadline() - self.timeout;
            if self.is_asked && silent_since < asked_at {
                return Poll::Ready(Due::End);
            }
            self.is_asked = silent_since.elapsed() >= self.interval;
            let next = if self.is_asked { Instant::now() + self.timeout } else { silent_since + self.interval };
            self.timer.as_mut().reset(next);
            if self.is_asked {
                return Poll::Ready(Due::Ping);
            }
        }
        Poll::Pending
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const APART: Duration = Duration::from_secs(5);

    #[test]
    fn the_third_early_ping_exceeds_the_limit() {
        let (mut strikes, begin) = (Strikes::new(APART), Instant::now());
        for nth in 0..20 {
            assert!(!strikes.add(begin + nth * APART));
        }
        let last = begin + 19 * APART;
        let too_soon: Vec<_> = (1..=3).map(|nth| strikes.add(last + Duration::from_secs(nth))).collect();
        assert_eq!(too_soon, [false, false, true]);
    }

    #[test]
    fn sending_a_response_clears_strikes() {
        let (mut strikes, now) = (Strikes::new(APART), Instant::now());
        for _ in 0..50 {
            strikes.forgive();
            assert!(!strikes.add(now));
        }
    }

    #[test]
    fn keepalives_are_no_flood_even_if_they_arrive_together() {
        let (mut strikes, begin) = (Strikes::new(APART), Instant::now());
        strikes.stop_only_floods();
        assert!((0..1000).all(|nth| !strikes.add(begin + nth * Duration::from_millis(100))));
        for minute in 2..10 {
            assert!((0..FLOOD_PINGS).all(|_| !strikes.add(begin + Duration::from_secs(60 * minute))));
        }
        assert!(strikes.add(begin + Duration::from_secs(60 * 9)));
    }

    #[test]
    fn an_interval_of_zero_allows_even_a_flood() {
        let (mut strikes, now) = (Strikes::new(Duration::ZERO), Instant::now());
        strikes.stop_only_floods();
        assert!((0..1000).all(|_| !strikes.add(now)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_client_is_pinged_and_then_times_out() {
        let mut keepalive = Keepalive::new(Duration::from_secs(60), Duration::from_secs(20)).expect("an interval");
        let begin = Instant::now();
        let next = async |keepalive: &mut Keepalive| {
            let due = std::future::poll_fn(|cx| keepalive.poll(cx)).await;
            (due, begin.elapsed().as_secs())
        };
        tokio::time::advance(Duration::from_secs(30)).await;
        keepalive.heard();
        assert_eq!(next(&mut keepalive).await, (Due::Ping, 90));
        tokio::time::advance(Duration::from_secs(1)).await;
        keepalive.heard();
        assert_eq!(next(&mut keepalive).await, (Due::Ping, 151));
        assert_eq!(next(&mut keepalive).await, (Due::End, 171));
        assert!(Keepalive::new(Duration::ZERO, Duration::ZERO).is_none());
    }
}
