//! A member's own write plane. The steps and requests of cells go to the coordinator. Others pass through the mirroring
//! layer only if the cell is a mirror.

use std::sync::atomic::{AtomicBool, Ordering};

use tailwater_api::write::{RequestId, command::Command};
use tailwater_cells::Coordinator;
use tailwater_consensus::Consensus;
use tailwater_mirror::Mirror;
use tailwater_plane::settling::{KnownLog, Settled};
use tailwater_plane::{ConsensusStatus, Plane, Proposal, Reply, Request, Response};
use tailwater_state::Applied;

pub(crate) struct MemberPlane {
    consensus: Consensus,
    pub(crate) coordinator: Coordinator,
    pub(super) mirror: Mirror,
    /// Whether the cell is known not to be a mirror. A joining member serves its peer port before it can know this.
    is_ordinary: AtomicBool,
}

impl MemberPlane {
    pub(crate) fn new(consensus: Consensus, mirror: Mirror) -> Self {
        Self {
            coordinator: Coordinator::new(consensus.clone()),
            consensus,
            mirror,
            is_ordinary: AtomicBool::new(false),
        }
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
        match *proposal.command {
            Command::Cells(_) => self.coordinator.propose(proposal),
            _ => self.next().propose(proposal),
        }
    }

    fn ask_leader(&self, request: Request) -> Reply<'_, Response> {
        match request {
            // Always ask the mirror, because it still reports on the move after the move has finished.
            Request::Move(_) => self.mirror.ask_leader(request),
            Request::Cells(_) => self.coordinator.ask_leader(request),
            _ => self.next().ask_leader(request),
        }
    }

    fn handles_ids(&self) -> bool {
        self.next().handles_ids()
    }

    fn known_log(&self) -> Option<KnownLog> {
        self.next().known_log()
    }

    fn settle(&self, id: RequestId) -> Reply<'_, Settled> {
        self.next().settle(id)
    }

    fn alarm_instead_of(&self, command: &Command) -> Option<Command> {
        self.next().alarm_instead_of(command)
    }

    fn status(&self) -> ConsensusStatus {
        self.consensus.status()
    }
}
