//! Estimates the kernel's buffer memory for client connections, which counts towards the memory limit for streams.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::hub::Hub;

/// Range of send buffer sizes. The maximum suits a fast, distant client; the minimum applies with many connections.
const SOCKET_BYTES_MAX: usize = 128 << 10;
const SOCKET_BYTES_MIN: usize = 16 << 10;
/// The kernel doubles the requested size to allow for its bookkeeping.
const KERNEL_FACTOR: usize = 2;

/// One connection's reservation of socket memory. Released on drop.
pub struct SocketShare {
    hub: Arc<Hub>,
    bytes: usize,
}

impl SocketShare {
    /// Reserves a share of the socket budget, which is a quarter of the memory limit for streams.
    pub(crate) fn take(hub: &Arc<Hub>) -> Self {
        let left = (hub.config.watch_memory_bytes_max / 4).saturating_sub(hub.memory.sockets.load(Ordering::Relaxed));
        let bytes = (left / 64).clamp(SOCKET_BYTES_MIN, SOCKET_BYTES_MAX);
        hub.memory.sockets.fetch_add(KERNEL_FACTOR * bytes, Ordering::Relaxed);
        Self { hub: hub.clone(), bytes }
    }

    /// The send buffer size to request from the kernel.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }
}

impl Drop for SocketShare {
    fn drop(&mut self) {
        self.hub.memory.sockets.fetch_sub(KERNEL_FACTOR * self.bytes, Ordering::Relaxed);
    }
}
