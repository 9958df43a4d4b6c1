//! Checks that a write is above every write that another cell had acknowledged before it began, through any node.
//!
//! A pair of writes is excused if the first one's leader had given up the second one's cell, or the other way round.
//! Once all faults have ended, no leader may have given up any cell.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use tailwater_api::cells::{RepairRequest, RepairResponse, repair_request::Action};
use tailwater_model::{CELLS_MAX, Slots};

use super::network::REPAIR;
use super::{CellsBug, Kind, World};
use crate::violation::{Guarantee, check};

/// How a world orders the writes to different cells.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Ordered {
    RealTime,
    /// The table chooses the weaker order.
    PerNode,
    /// Every third member exchanges no bounds, like those of release 0.6.0.
    ByMostMembers,
    /// No member exchanges bounds. They would hide the planted bugs in the nodes' floors.
    ByNoMember,
}

/// A writing cell, and another cell.
type Pair = (usize, usize);

#[derive(Default)]
pub(super) struct OrderRecord {
    /// The highest revision that the first cell has acknowledged while it waited for the second.
    noted: BTreeMap<Pair, i64>,
    /// How often a leader of the first cell was found to have given up the second, while it worked on a request.
    given_up: BTreeMap<Pair, u64>,
}

/// The [`OrderRecord`] when a call began.
pub(super) struct Acknowledged(OrderRecord);

impl Ordered {
    pub(super) fn of(seed: u64, kind: Kind) -> Self {
        match (kind, seed % 8) {
            (Kind::Fixed { bug: Some(bug), .. }, _) if CellsBug::OF_ORDER.contains(&bug) => Self::RealTime,
            (Kind::Fixed { bug: Some(_), .. } | Kind::Moves { bug: Some(_), .. }, _) => Self::ByNoMember,
            (_, 5 | 6) => Self::PerNode,
            (_, 7) => Self::ByMostMembers,
            _ => Self::RealTime,
        }
    }
}

impl OrderRecord {
    pub(super) fn acknowledged(&self) -> Acknowledged {
        Acknowledged(Self { noted: self.noted.clone(), given_up: self.given_up.clone() })
    }
}

impl World {
    pub(super) fn keeps_order(&self, node: usize) -> bool {
        match self.ordered {
            Ordered::RealTime | Ordered::PerNode => true,
            Ordered::ByMostMembers => node % 3 != 2,
            Ordered::ByNoMember => false,
        }
    }

    /// Does what `tailwater cells order` does, if this world has the weaker order.
    pub(super) async fn choose_order(self: &Arc<Self>) -> Result<(), String> {
        if self.ordered == Ordered::PerNode {
            let request = RepairRequest { action: Action::OrderPerNode.into(), ..RepairRequest::default() };
            self.call::<RepairResponse>(self.any_member(0), REPAIR, &request).await?;
        }
        Ok(())
    }

    fn checks_order(&self) -> bool {
        matches!(self.ordered, Ordered::RealTime | Ordered::ByMostMembers) && !self.has_accidents
    }

    /// Runs a member's work on a request. A write begins and is answered within a poll, so the cells that the member
    /// has given up are noted after each.
    pub(super) async fn noting_given_up<T>(&self, node: usize, mut work: BoxFuture<'_, T>) -> T {
        poll_fn(|context| {
            let polled = work.as_mut().poll(context);
            if self.checks_order() {
                let cell = self.nodes.lock()[node].cell;
                for other in self.given_up_by(node) {
                    *self.oracle.lock().order.given_up.entry((cell, other)).or_default() += 1;
                }
            }
            polled
        })
        .await
    }

    fn given_up_by(&self, node: usize) -> Vec<usize> {
        if !self.keeps_order(node) {
            return (0..self.layout.cells).collect();
        }
        let consensus = self.nodes.lock()[node].consensus.clone();
        consensus.map_or_else(Slots::default, |it| it.unordered_cells()).iter().map(|slot| slot.0).collect()
    }

    /// Checks a write that has just been acknowledged at `revision`, and records it.
    pub(super) fn check_order(&self, Acknowledged(before): &Acknowledged, revision: i64) {
        if !self.checks_order() {
            return;
        }
        let cell = usize::try_from(revision).expect("revisions are positive") % CELLS_MAX;
        for other in (0..self.layout.cells).filter(|other| *other != cell) {
            let mut oracle = self.oracle.lock();
            if oracle.order.given_up.get(&(cell, other)) != before.given_up.get(&(cell, other)) {
                oracle.report.excused += 1;
                continue;
            }
            let noted = oracle.order.noted.entry((cell, other)).or_default();
            *noted = revision.max(*noted);
            let Some(earlier) = before.noted.get(&(other, cell)) else { continue };
            oracle.report.ordered += 1;
            drop(oracle);
            self.judge(check(revision > *earlier, Guarantee::Linearizable, || {
                format!("a write to cell {cell} got {revision}, after cell {other} had acknowledged {earlier}")
            }));
        }
    }

    /// Checks that each leader waits for all other cells again.
    pub(super) fn check_order_resumed(&self) {
        for node in (0..self.node_count()).filter(|_| self.ordered == Ordered::RealTime) {
            let consensus = self.nodes.lock()[node].consensus.clone();
            if consensus.is_some_and(|it| it.status().leader == it.member_id()) {
                let cells = self.given_up_by(node);
                self.judge(check(cells.is_empty(), Guarantee::Live, || {
                    format!("node {node} still doesn't wait for the cells {cells:?}")
                }));
            }
        }
    }
}
