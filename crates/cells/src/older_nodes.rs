//! Refuses a move while nodes of earlier releases are running, because the move would shut them out.
//!
//! No list of gateways exists. But once a second, every node that routes calls asks all members of the other cells for
//! their descriptions, and a gateway also asks those of its own cell. So some leader hears from each such node.

use std::net::IpAddr;
use std::time::Duration;

use tailwater_plane::ProposeError;
use tokio::time::Instant;

use crate::{Coordinator, refused};

/// How long a node counts as running after its last call.
const REMEMBERED: Duration = Duration::from_secs(10);

impl Coordinator {
    /// Records a call from a node whose release doesn't support moves.
    pub fn note_older_node(&self, address: IpAddr) {
        let mut seen = self.work.older_nodes.lock();
        seen.retain(|_, at| at.elapsed() < REMEMBERED);
        seen.insert(address, Instant::now());
    }

    /// Fails if such a node has called recently. It doesn't send its name, so the error has its address.
    pub(crate) fn check_no_older_nodes(&self) -> Result<(), ProposeError> {
        let seen = self.work.older_nodes.lock();
        let recent = seen.iter().filter(|(_, at)| at.elapsed() < REMEMBERED);
        let addresses: Vec<_> = recent.map(|(address, _)| address.to_string()).collect();
        if addresses.is_empty() {
            return Ok(());
        }
        Err(refused(format!(
            "a gateway or other node at {} runs an earlier release; upgrade or stop it, and try again {} s later",
            addresses.join(" and at "),
            REMEMBERED.as_secs()
        )))
    }
}
