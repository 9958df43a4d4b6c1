//! Reserves memory for bytes in transit, which count towards the memory limit for streams. This covers the kernel's
//! buffers for client connections, and the flow control windows of forwarded calls.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::hub::Hub;

/// Range of initial send buffer sizes. The maximum suits a fast, nearby client; the minimum applies when there are many
/// connections.
const SOCKET_BYTES_MAX: usize = 128 << 10;
const SOCKET_BYTES_MIN: usize = 16 << 10;
/// The kernel doubles the requested size to allow for its bookkeeping.
const KERNEL_FACTOR: usize = 2;

/// One connection's reservation of socket memory. Released on drop.
///
/// A share consists of a fixed part, plus extra bytes for as long as a high-latency peer needs them. Extra bytes are
/// granted only while all shares and streams together stay below half of the memory limit, so that streams can always
/// get their chunks.
pub struct SocketShare {
    budget: Budget,
    bytes: usize,
    extra: usize,
}

#[derive(Clone)]
enum Budget {
    Fanout(Arc<Hub>),
    Standalone { reserved: Arc<AtomicUsize>, bytes_max: usize },
}

impl SocketShare {
    /// Reserves a share of the socket budget, which is a quarter of the memory limit for streams.
    pub(crate) fn take(hub: &Arc<Hub>) -> Self {
        let left = (hub.config.watch_memory_bytes_max / 4).saturating_sub(hub.memory.sockets.load(Ordering::Relaxed));
        let bytes = (left / 64).clamp(SOCKET_BYTES_MIN, SOCKET_BYTES_MAX);
        hub.memory.sockets.fetch_add(KERNEL_FACTOR * bytes, Ordering::Relaxed);
        Self { budget: Budget::Fanout(hub.clone()), bytes, extra: 0 }
    }

    /// Creates a separate memory budget of `bytes_max` and returns an empty share of it. Intended for processes without
    /// a fanout.
    #[must_use]
    pub fn standalone(bytes_max: usize) -> Self {
        Self { budget: Budget::Standalone { reserved: Arc::default(), bytes_max }, bytes: 0, extra: 0 }
    }

    /// Returns a new, empty share of the same memory budget.
    #[must_use]
    pub fn sibling(&self) -> Self {
        Self { budget: self.budget.clone(), bytes: 0, extra: 0 }
    }

    /// The send buffer size to request from the kernel. Zero if the share has no fixed part.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// The number of bytes reserved beyond the fixed part.
    #[must_use]
    pub fn extra(&self) -> usize {
        self.extra
    }

    /// Sets the number of extra bytes to `extra`. If there isn't enough room, changes nothing and returns `false`.
    pub fn resize(&mut self, extra: usize) -> bool {
        self.resize_within(extra, 7)
    }

    /// Like [`SocketShare::resize`], but for bytes that have already arrived. They may use an additional sixteenth of
    /// the memory limit, which `resize` leaves free.
    pub fn resize_urgently(&mut self, extra: usize) -> bool {
        self.resize_within(extra, 8)
    }

    fn resize_within(&mut self, extra: usize, sixteenths: usize) -> bool {
        let (bytes_max, streams) = match &self.budget {
            Budget::Fanout(hub) => (hub.config.watch_memory_bytes_max, hub.memory.bytes()),
            Budget::Standalone { bytes_max, .. } => (*bytes_max, 0),
        };
        let resized = |reserved: usize| {
            let reserved = reserved - self.extra + extra;
            (extra <= self.extra || reserved + streams <= bytes_max / 16 * sixteenths).then_some(reserved)
        };
        let is_granted = self.reserved().try_update(Ordering::Relaxed, Ordering::Relaxed, resized).is_ok();
        if is_granted {
            self.extra = extra;
        }
        is_granted
    }

    /// The sum of all shares.
    fn reserved(&self) -> &AtomicUsize {
        match &self.budget {
            Budget::Fanout(hub) => &hub.memory.sockets,
            Budget::Standalone { reserved, .. } => reserved,
        }
    }
}

impl Drop for SocketShare {
    fn drop(&mut self) {
        self.reserved().fetch_sub(KERNEL_FACTOR * self.bytes + self.extra, Ordering::Relaxed);
    }
}
