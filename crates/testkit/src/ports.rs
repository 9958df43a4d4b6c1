//! Hands out loopback ports to tests that run at the same time, in any number of processes.
//!
//! A process reserves a block of ports by binding a UDP socket to the block's first port. The kernel lets only one
//! process do that, and releases the port when the process exits.

use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::ops::Range;
use std::sync::{LazyLock, Mutex};

use crate::wait::poll;

/// The blocks lie below the ephemeral range, so that no outgoing connection takes a port, and below 20,000, where the
/// ports of the shell scripts begin.
const FIRST: u16 = 10_400;
const BLOCKS: u16 = 300;
const BLOCK_PORTS: u16 = 32;
/// The usual ports of `tailwater dev` in this range. Their blocks are never handed out.
const DEV_PORTS: [u16; 3] = [12_379, 12_380, 13_379];

struct Reserved {
    blocks: Vec<UdpSocket>,
    unused: Range<u16>,
}

impl Reserved {
    const fn new() -> Self {
        Self { blocks: Vec::new(), unused: 0..0 }
    }

    fn take(&mut self) -> u16 {
        loop {
            if let Some(port) = self.unused.find(|port| TcpListener::bind((Ipv4Addr::LOCALHOST, *port)).is_ok()) {
                return port;
            }
            // Start at a random block, to make it unlikely that a test reuses the ports of one that has just ended.
            let start = rand::random_range(0..BLOCKS);
            let (first, socket) = (start..start + BLOCKS)
                .map(|block| FIRST + block % BLOCKS * BLOCK_PORTS)
                .filter(|first| !has_dev_port(*first))
                .find_map(|first| Some((first, UdpSocket::bind((Ipv4Addr::LOCALHOST, first)).ok()?)))
                .expect("a block of ports is free");
            self.blocks.push(socket);
            self.unused = first + 1..first + BLOCK_PORTS;
        }
    }
}

/// Returns a loopback port for TCP or UDP. No other test gets it while this process lives, so a server can restart on
/// it.
///
/// # Panics
/// When all ports are reserved.
#[must_use]
pub fn free_port() -> u16 {
    static RESERVED: Mutex<Reserved> = Mutex::new(Reserved::new());
    RESERVED.lock().expect("a block of ports is free").take()
}

/// Returns the flags that give a restored member a peer URL of this test. With the default URL, the member would find the
/// server of `make run` there, and take itself for a copy of it.
#[must_use]
pub fn own_peer_flags() -> String {
    static URL: LazyLock<String> = LazyLock::new(free_url);
    format!("--initial-cluster=default={0} --initial-advertise-peer-urls={0}", *URL)
}

/// Returns an HTTP URL with a [`free_port`].
#[must_use]
pub fn free_url() -> String {
    format!("http://127.0.0.1:{}", free_port())
}

/// Blocks until no other test uses the usual ports of `tailwater dev`. They are this test's until it drops the socket.
///
/// # Panics
/// After [`PATIENCE`](crate::PATIENCE).
#[must_use]
pub fn reserve_dev_ports() -> UdpSocket {
    poll(|| UdpSocket::bind((Ipv4Addr::LOCALHOST, DEV_PORTS[0])).ok()).expect("another test releases the ports")
}

fn has_dev_port(first: u16) -> bool {
    DEV_PORTS.iter().any(|port| (first..first + BLOCK_PORTS).contains(port))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::{DEV_PORTS, Reserved};

    #[test]
    fn independent_reservations_share_no_port() {
        let mut processes: Vec<Reserved> = (0..40).map(|_| Reserved::new()).collect();
        let ports: BTreeSet<u16> = (0..1600).map(|turn| processes[turn % 40].take()).collect();
        assert_eq!(ports.len(), 1600);
        assert!(DEV_PORTS.iter().all(|port| !ports.contains(port)));
    }
}
