//! Planted bugs in moves. Each disables one rule by altering the messages between nodes. The mover calls its own cell
//! directly, so most of them only affect the other cells.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use http::HeaderMap;
use prost::Message as _;
use tailwater_api::cells::{Attach, ConsultResponse, Install, LeaderResponse, MoveRequest};
use tailwater_api::cells::{move_request::Task, move_step::Change, step};
use tailwater_api::write::command::Command;

use crate::cells::World;
use crate::cells::bugs::CONSULT;

/// The response header that tells a gateway how many changes the replica's table has had.
const CHANGES: &str = "tailwater-cells";

/// A rule of moves that is deliberately omitted. The oracle must detect each omission.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MovesBug {
    /// A carry doesn't raise the target to its keys' mod revisions.
    NoFloor,
    /// The home compares the number of keys instead of digests.
    CountOnly,
    /// The seal doesn't raise the target to the source's revision.
    LowSeal,
    /// The boundary ignores the target's revision.
    LowBoundary,
    /// The source is measured before it has heard of the freeze.
    EarlyDigest,
    /// A moved range keeps its history below the boundary.
    NoSince,
    /// A move ends without the sweep.
    EarlyEnd,
    /// A replica that catches up from the log gets the table only with the last frame.
    LateTable,
    /// A Get of the bare prefix doesn't notice that its gateway has missed the steps of a move.
    CountOfCells,
    /// Replacing the home ignores that it may have switched a frozen range to itself, and served it.
    LostSwitch,
    /// The deletes of a sweep count against the quota.
    NoAllowance,
}

impl MovesBug {
    /// All planted bugs.
    pub const ALL: [Self; 11] = [
        Self::NoFloor,
        Self::CountOnly,
        Self::LowSeal,
        Self::LowBoundary,
        Self::EarlyDigest,
        Self::NoSince,
        Self::EarlyEnd,
        Self::LateTable,
        Self::CountOfCells,
        Self::LostSwitch,
        Self::NoAllowance,
    ];
}

impl World {
    pub(in crate::cells) fn moves_bug(&self) -> Option<MovesBug> {
        self.moves.as_ref()?.bug
    }

    pub(in crate::cells) fn spoil_move_request(&self, cell: usize, request: &mut MoveRequest) {
        let Some(moves) = &self.moves else { return };
        if moves.bug == Some(MovesBug::EarlyDigest) && self.is_frozen_source(cell) {
            request.step -= 1;
        }
        let Some(Task::Propose(step)) = &mut request.task else { return };
        match (moves.bug, &mut step.change) {
            (Some(MovesBug::NoFloor), Some(Change::Carry(carry))) => {
                for kv in &mut carry.kvs {
                    kv.mod_revision = 0;
                }
            }
            (Some(MovesBug::LowBoundary), Some(Change::Seal(floor))) => moves.sealed.store(*floor, Ordering::Relaxed),
            (Some(MovesBug::EarlyEnd), Some(Change::Sweep(_))) => request.task = None,
            _ => {}
        }
    }

    pub(in crate::cells) fn spoil_move_answer(&self, cell: usize, answer: &mut LeaderResponse) {
        let Some((moves, bug)) = self.moves.as_ref().zip(self.moves_bug()) else { return };
        if let Some(table) = answer.home_state.as_mut().and_then(|home_state| home_state.table.as_mut()) {
            table.moved.retain(|_| bug != MovesBug::NoSince);
        }
        let Some(report) = answer.moving.as_mut().and_then(|moving| moving.report.as_mut()) else { return };
        let table = self.newest_table();
        let Some(open) = table.open_move() else { return };
        let is_between_others = open.source.0 != 0 && open.target.0 != 0;
        match bug {
            MovesBug::CountOnly if is_between_others && table.frozen().is_some() => {
                report.digest = report.keys.to_string().into();
            }
            MovesBug::LowSeal if self.is_frozen_source(cell) => report.revision = 1,
            MovesBug::LowBoundary if report.is_sealed => report.revision = moves.sealed.load(Ordering::Relaxed),
            MovesBug::EarlyDigest if self.is_frozen_source(cell) => report.step += 1,
            MovesBug::EarlyEnd if open.is_decided() => report.keys = 0,
            _ => {}
        }
    }

    pub(in crate::cells) fn spoil_repair(&self, command: &mut Command) {
        let Command::Cells(step) = command else { return };
        if let Some(step::Change::Install(Install { table, .. }) | step::Change::Attach(Attach { table, .. })) =
            &mut step.change
            && let Some(table) = table.as_mut().filter(|_| self.moves_bug() == Some(MovesBug::LostSwitch))
        {
            table.moved.retain(|moved| moved.since != table.version);
        }
    }

    pub(in crate::cells) fn hide_steps_in_head(&self, headers: &mut HeaderMap) {
        if self.moves_bug() == Some(MovesBug::CountOfCells) {
            headers.remove(CHANGES);
        }
    }

    /// Removes the table from a cell's answer to a consultation, unless it is the home's. A gateway asks the home when
    /// a cell has refused a call, so it still learns of moves. It wouldn't learn of a new home.
    pub(in crate::cells) fn hide_steps(&self, node: usize, path: &str, message: Bytes) -> Bytes {
        let is_hidden = self.moves_bug() == Some(MovesBug::CountOfCells) && !self.has_accidents;
        if !is_hidden || path != CONSULT || self.nodes.lock()[node].cell == 0 {
            return message;
        }
        let told = ConsultResponse::decode(message).expect("a node sends whole messages");
        ConsultResponse { table: None, ..told }.encode_to_vec().into()
    }

    fn is_frozen_source(&self, cell: usize) -> bool {
        self.newest_table().frozen().is_some_and(|open| open.source.0 == cell)
    }
}
