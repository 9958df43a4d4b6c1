//! The flow control window of one forwarded call: how many bytes the replica may send before the client reads them.
//!
//! The window adapts to the client's pace: it is a few times what the client reads in one round trip to the replica.
//! Memory for anything above the minimum window is reserved first.
//!
//! HTTP/2 can't revoke a window once it is granted, and a watch that has caught up may leave its window unused for
//! days. So an idle call releases its reservation anyway, and reserves again if data accumulates. If no memory is
//! available then, the call fails.

use std::sync::Arc;
use std::time::Duration;

use h2::StreamId;
use tailwater_fanout::SocketShare;
use tokio::time::Instant;

use super::Shared;

/// HTTP/2's initial window size.
pub(super) const BYTES_MIN: usize = 65_535;
pub(super) const BYTES_MAX: usize = 4 << 20;
/// A window is sized to hold what the client reads in this many round trips. This is also the maximum factor by which
/// it grows in one step.
const ROUND_TRIPS: u32 = 4;
/// If the client doesn't read a full window of data within this time plus `ROUND_TRIPS` round trips, the window is
/// resized.
const QUIET: Duration = Duration::from_secs(2);

pub(super) struct Window {
    stream: StreamId,
    connection: Arc<Shared>,
    /// The target window size, in bytes.
    size: usize,
    /// Bytes that the replica has been allowed to send but the client hasn't read yet.
    open: usize,
    /// Bytes that the client has read since `reviewed_at`.
    read: usize,
    reviewed_at: Instant,
    share: Option<SocketShare>,
    is_fixed: bool,
}

impl Window {
    pub(super) fn new(stream: StreamId, connection: Arc<Shared>) -> Self {
        Self {
            stream,
            connection,
            size: BYTES_MIN,
            open: BYTES_MIN,
            read: 0,
            reviewed_at: Instant::now(),
            share: None,
            is_fixed: false,
        }
    }

    pub(super) fn fixed_at_most(self) -> Self {
        Self { size: BYTES_MAX, is_fixed: true, ..self }
    }

    /// Whether the open or reserved bytes exceed the minimum window.
    pub(super) fn is_grown(&self) -> bool {
        !self.is_fixed && self.open.max(self.reserved()) > BYTES_MIN
    }

    /// Records that the client has read `bytes`, and lets the replica send more.
    pub(super) fn on_read(&mut self, bytes: usize) {
        self.open = self.open.saturating_sub(bytes);
        self.read += bytes;
        if self.read >= self.size && !self.is_fixed {
            self.review(self.open);
        }
        let more = self.size.saturating_sub(self.open);
        if more >= self.size / 4 {
            self.open += more;
            self.connection.wire.grant(self.stream, more);
        }
    }

    /// Ensures that at least `waiting` bytes are reserved. Returns false if there isn't enough memory.
    pub(super) fn cover(&mut self, waiting: usize) -> bool {
        waiting <= self.reserved() || self.share().is_some_and(|share| share.resize_urgently(waiting - BYTES_MIN))
    }

    /// When to call [`Window::on_quiet`]. `None` if nothing can be released.
    pub(super) fn quiet_at(&self) -> Option<Instant> {
        (self.reserved() > BYTES_MIN).then(|| self.reviewed_at + QUIET + self.span())
    }

    /// Shrinks the window. If the client is behind, enough memory stays reserved for all the data that may still
    /// arrive.
    pub(super) fn on_quiet(&mut self, is_behind: bool) {
        self.review(if is_behind { self.open } else { 0 });
    }

    /// Adjusts the size to the client's pace. Doesn't lower the reservation below `kept` bytes.
    fn review(&mut self, kept: usize) {
        let now = Instant::now();
        let took = (now - std::mem::replace(&mut self.reviewed_at, now)).as_micros().max(1);
        let paced = std::mem::take(&mut self.read) as u128 * self.span().as_micros() / took;
        let most = BYTES_MAX.min(ROUND_TRIPS as usize * self.size);
        let size = usize::try_from(paced).unwrap_or(most).clamp(BYTES_MIN, most);
        let wanted = size.max(kept.min(self.reserved()));
        if wanted == self.reserved() || self.share().is_some_and(|share| share.resize(wanted - BYTES_MIN)) {
            self.size = size;
        }
    }

    /// How long the client should take to read a full window of data.
    fn span(&self) -> Duration {
        self.connection.round_trip.lock().unwrap_or_default() * ROUND_TRIPS
    }

    fn reserved(&self) -> usize {
        BYTES_MIN + self.share.as_ref().map_or(0, SocketShare::extra)
    }

    fn share(&mut self) -> Option<&mut SocketShare> {
        let memory = self.connection.memory.get()?;
        Some(self.share.get_or_insert_with(|| memory.sibling()))
    }
}
