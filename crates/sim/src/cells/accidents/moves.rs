//! Accidents during a move. The source, the target, the home or another cell is lost in any phase.

use std::sync::Arc;
use std::time::Duration;

use tailwater_api::cells::{RepairRequest, RepairResponse, Span, range_move::Phase};
use tailwater_model::{CellTable, Slot};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::{Accident, Operator};
use crate::cells::layout::{self, GROUPS};
use crate::cells::moves::{check_swept, operator};
use crate::cells::network::REPAIR;
use crate::cells::nodes::REQUEST_TIMEOUT;
use crate::cells::{Done, insist};

/// A move has reached the chosen phase by then, unless it has skipped that phase.
const PHASE_WITHIN: Duration = Duration::from_secs(2);
/// By then, the other cells have applied the last messages of a stopped cell. A cell that was paused holds a home
/// state back until it has tried to contact the others, for at most the timeout of a request.
const LAST_MESSAGES_WITHIN: Duration = REQUEST_TIMEOUT;

impl Operator {
    pub(super) async fn run_with_move(mut self) -> Done {
        use Accident::{Emptied, Lost, Removed, Restored, RolledBack};
        let world = &self.world.clone();
        self.witness.start().await?;
        // The home decides the moves, so its loss has the most cases.
        let slot = if world.chance(300) { 0 } else { world.index(world.layout.cells) };
        let accident = match [Emptied, Restored, RolledBack, Lost, Removed][world.index(5)] {
            Removed if slot == 0 || world.layout.cells < 3 => Emptied,
            accident => accident,
        };
        world.trace(|| format!("{accident:?} begins in cell {}", layout::name_of(slot)));
        self.lose(accident, slot).await?;
        self.release_copy().await?;
        operator::await_end(world).await?;
        self.witness.settle().await?;

        // The repaired cluster must be able to move keys again.
        let slots = self.slots();
        self.begin_move(world.index(GROUPS), slots[world.index(slots.len())]).await?;
        operator::await_end(world).await?;
        self.witness.finish().await?;
        check_swept(world, self.witness.gateway(), &Vec::from_iter(self.clusters.iter().flatten().copied())).await
    }

    /// Begins a move, which usually involves the cell in `slot`, and returns in a random phase of it.
    pub(super) async fn reach_any_phase(&self, slot: usize) -> Done {
        let world = &self.world;
        let group = if world.chance(300) { slot } else { world.index(GROUPS) };
        let source = world.layout.owner(group);
        let other = (source + 1 + world.index(world.layout.cells - 1)) % world.layout.cells;
        let target = if source != slot && world.chance(700) { slot } else { other };
        let wanted = [Phase::Copying, Phase::Frozen, Phase::Moved, Phase::Moved, Phase::Cancelled][world.index(5)];
        self.begin_move(group, target).await?;
        if wanted == Phase::Cancelled {
            let world = world.clone();
            let node = self.witness.gateway();
            world.clone().executor.spawn(None, async move { drop(operator::cancel(&world, node).await) });
        }
        let deadline = Instant::now() + PHASE_WITHIN;
        while world.newest_table().open_move().is_some_and(|open| open.phase != wanted) && Instant::now() < deadline {
            sleep(Duration::from_millis(1)).await;
        }
        if world.chance(if slot == 0 { 500 } else { 100 }) {
            self.hide_from_others(slot, group).await;
        } else {
            sleep(world.millis(0, [0, 15][world.index(2)])).await;
        }
        Some(())
    }

    /// Pauses all other cells for a while, so that only clients learn what the cell in `slot` does last.
    async fn hide_from_others(&self, slot: usize, moved: usize) {
        let world = &self.world;
        let others = self.slots().into_iter().filter(|other| *other != slot);
        let members: Vec<_> = others.flat_map(|other| world.members(other)).collect();
        world.trace(|| format!("the nodes {members:?} pause"));
        for member in &members {
            world.executor.set_paused(*member, true);
        }
        let end = Instant::now() + world.millis(200, 1500);
        timeout_at(end, self.witness.put(self.witness.gateway(), moved, 0)).await.ok();
        sleep_until(end).await;
        for member in members {
            world.executor.set_paused(member, false);
        }
    }

    async fn begin_move(&self, group: usize, target: usize) -> Done {
        self.witness.allow_relist(group);
        self.command(&operator::moving(operator::span_of(&(group..=group)), target)).await
    }

    /// Waits until it is certain which keys were lost with the stopped cell in `slot`, and tells the witness. Returns
    /// the table that the other cells have.
    pub(super) async fn assess_loss(&self, slot: usize) -> Done<Arc<CellTable>> {
        let world = &self.world;
        let may_switch = |table: &CellTable| {
            slot != 0 && table.frozen().is_some_and(|open| [open.source, open.target].contains(&Slot(slot)))
        };
        if slot == 0 {
            sleep(LAST_MESSAGES_WITHIN).await;
        }
        let is_certain = async || if may_switch(&world.newest_table()) { Err("it is frozen".into()) } else { Ok(()) };
        insist(world, "the switch", is_certain).await?;
        let last = world.newest_table();
        let running: Vec<_> = world.nodes.lock().iter().filter_map(|node| node.consensus.clone()).collect();
        let tables = running.iter().filter_map(|member| member.table().borrow().clone());
        let left = tables.max_by_key(|table| table.generation())?;
        for group in 0..GROUPS {
            // A lost home may have switched a range to itself and taken writes, without any other cell knowing.
            let key = layout::key(group, "");
            self.witness.set_slot(group, if last.owner(&key) == Slot(slot) { slot } else { left.owner(&key).0 });
        }
        Some(left)
    }

    /// Returns how the operator must treat the stopped cell in `slot`, given what the move has done since `before`.
    pub(super) async fn remedy(&self, wanted: Accident, slot: usize, before: &CellTable, now: &CellTable) -> Accident {
        match wanted {
            // The old disks have other ranges than the table, so they are refused.
            Accident::RolledBack if before.cells() != now.cells() => Accident::Restored,
            // A move can't end without the cell that owns its range.
            Accident::Removed if now.open_move().is_some_and(|open| open.owner() == Slot(slot)) => Accident::Lost,
            Accident::Removed => {
                let cancel = async || match self.world.newest_table().open_move() {
                    Some(open) if !open.is_decided() => operator::cancel(&self.world, self.witness.gateway()).await,
                    _ => Ok(()),
                };
                insist(&self.world, "cancel", cancel).await;
                wanted
            }
            _ => wanted,
        }
    }

    /// Allows the deletion of a copy that was kept because the range's owner was replaced.
    async fn release_copy(&self) -> Done {
        let table = self.world.newest_table();
        let Some(open) = table.open_move().filter(|open| open.is_held) else { return Some(()) };
        let request = operator::moving(Span::from(&open.range), open.target.0);
        self.command(&RepairRequest { accept_loss: true, ..request }).await
    }

    async fn command(&self, request: &RepairRequest) -> Done {
        let call = async || self.world.call::<RepairResponse>(self.witness.gateway(), REPAIR, request).await;
        insist(&self.world, "move", call).await.map(drop)
    }
}
