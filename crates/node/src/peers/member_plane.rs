//! A member's own write plane. Requests pass through the mirroring layer only if the cell is a mirror.

use std::sync::atomic::{AtomicBool, Ordering};

use tailwater_api::write::command::Command;
use tailwater_consensus::plane::settling::Settler;
use tailwater_consensus::plane::{Plane, Proposal, Request, Response};
use tailwater_consensus::{Applied, Consensus, ConsensusStatus, Reply};
use tailwater_mirror::Mirror;

pub(crate) struct MemberPlane {
    consensus: Consensus,
    pub(super) mirror: Mirror,
    /// Whether the cell is known not to be a mirror. A joining member serves its peer port before it can know this.
    is_ordinary: AtomicBool,
}

impl MemberPlane {
    pub(crate) fn new(consensus: Consensus, mirror: Mirror) -> Self {
        Self { consensus, mirror, is_ordinary: AtomicBool::new(false) }
    }

    /// Records that the cell has never mirrored an etcd. It can't become a mirror later.
    pub(crate) fn bypass_mirror(&self) {
        self.is_ordinary.store(true, Ordering::Relaxed);
    }

    fn next(&self) -> &dyn Plane {
        if self.is_ordinary.load(Ordering::Relaxed) { &self.consensus } else { &self.mirror }
    }
}

impl Plane for MemberPlane {
    fn propose<'a>(&'a self, proposal: Proposal<'a>) -> Reply<'a, Applied> {
        self.next().propose(proposal)
    }

    fn ask_leader(&self, request: Request) -> Reply<'_, Response> {
        match request {
            // Always ask the mirror, because it still reports on the move after the move has finished.
            Request::Move(_) => self.mirror.ask_leader(request),
            _ => self.next().ask_leader(request),
        }
    }

    fn settler(&self) -> Option<&dyn Settler> {
        self.next().settler()
    }

    fn alarm_instead_of(&self, command: &Command) -> Option<Command> {
        self.next().alarm_instead_of(command)
    }

    fn status(&self) -> ConsensusStatus {
        self.consensus.status()
    }
}
