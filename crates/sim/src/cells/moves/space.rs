//! Worlds in which the cells have a small quota, the home is nearly full, and compactions may be frequent.
//!
//! The clients' own writes always fit, so any alarm is the fault of a move.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join;
use tailwater_api::cells::{RepairResponse, Span, range_move::Phase};
use tailwater_api::etcdserverpb::{self as pb, alarm_request::AlarmAction, request_op::Request};
use tailwater_api::write::command::Command;
use tokio::time::{Instant, sleep};

use super::{MovesBug, operator};
use crate::cells::clients::txn_of;
use crate::cells::layout::GROUPS;
use crate::cells::network::{RANGE, REPAIR, TXN};
use crate::cells::{Done, PATIENCE, World, insist};
use crate::violation::{Guarantee, check};

const QUOTA_BYTES: u64 = 2_000_000;
/// The filling keys are long and have no values, so a sweep doubles their size.
const KEY_BYTES: usize = 10_000;
/// Enough time for a compaction to reach all cells.
const COMPACTED_WITHIN: Duration = Duration::from_millis(500);

/// Returns the range with most of the filling keys. It needs two carries.
pub(super) fn moved_span() -> Span {
    Span { start: "/q/".into(), end: "/q0".into() }
}

/// Fills 85 % of the home's quota with keys before and after the groups.
pub(super) async fn fill(world: &Arc<World>) -> Done {
    for (folder, keys) in [("/q/a", 70), ("/q/b", 70), ("/s/", 30)] {
        let key = |number| format!("{folder}{number:-<KEY_BYTES$}").into();
        let put = |number: u32| Request::RequestPut(pb::PutRequest { key: key(number), ..Default::default() });
        world.call::<pb::TxnResponse>(world.any_member(0), TXN, &txn_of((0..keys).map(put))).await.ok();
    }
    write_all_groups(world).await
}

pub(super) fn start_compactor(world: &Arc<World>) {
    if !world.has_small_stores() {
        return;
    }
    let pause_max = [100, 1000, 10_000][world.index(3)];
    let world = world.clone();
    world.clone().executor.spawn(None, async move {
        while world.is_stormy() {
            world.compact(world.any_node()).await.ok();
            sleep(world.millis(0, pause_max)).await;
        }
    });
}

/// Moves the filling keys, which nobody writes, without faults. Compactions must not keep that move from its end.
pub(super) async fn move_while_compacting(world: &Arc<World>) -> Done {
    make_room(world).await?;
    let source = world.newest_table().owner(&moved_span().start).0;
    let request = operator::moving(moved_span(), (source + 1) % world.layout.cells);
    let moving = async {
        insist(world, "a move of quiet keys", async || world.call::<RepairResponse>(0, REPAIR, &request).await).await?;
        operator::await_end(world).await
    };
    join(moving, compact_while_copying(world, source)).await.0?;
    let last = world.newest_table().message().last_move.clone().unwrap_or_default();
    world.judge(check(last.phase() == Phase::Moved, Guarantee::Live, || format!("quiet keys didn't move: {last:?}")));
    make_room(world).await
}

async fn compact_while_copying(world: &Arc<World>, source: usize) {
    let until = Instant::now() + PATIENCE;
    while world.newest_table().owner(&moved_span().start).0 == source && Instant::now() < until {
        world.put(0, world.index(GROUPS), 0, 0).await.ok();
        world.compact(0).await.ok();
    }
}

/// Checks that all cells take writes, and then compacts what the moves have left.
async fn make_room(world: &Arc<World>) -> Done {
    write_all_groups(world).await?;
    let compact = async || {
        let all = pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), count_only: true, ..Default::default() };
        world.call::<pb::RangeResponse>(0, RANGE, &all).await?;
        let request = pb::CompactionRequest { revision: world.put(0, 0, 0, 0).await?, physical: false };
        world.call::<()>(0, "/etcdserverpb.KV/Compact", &request).await
    };
    insist(world, "a compaction", compact).await?;
    sleep(COMPACTED_WITHIN).await;
    Some(())
}

async fn write_all_groups(world: &Arc<World>) -> Done {
    for group in 0..GROUPS {
        insist(world, "a write to a small store", async || world.put(0, group, 0, 0).await).await?;
    }
    Some(())
}

impl World {
    pub(super) fn has_small_stores(&self) -> bool {
        self.moves.as_ref().is_some_and(|moves| moves.has_small_stores)
    }

    pub(in crate::cells) fn quota_bytes(&self) -> u64 {
        if self.has_small_stores() { QUOTA_BYTES } else { 0 }
    }

    /// Checks a command against the quota of the member that has received it.
    pub(in crate::cells) fn alarm_instead_of(&self, node: usize, command: &Command) -> Option<Command> {
        let member = self.nodes.lock()[node].consensus.clone().filter(|_| self.has_small_stores())?;
        if self.moves_bug() != Some(MovesBug::NoAllowance) || !matches!(command, Command::Put(_)) {
            return member.alarm_instead_of(command);
        }
        let alarm = pb::AlarmRequest {
            action: AlarmAction::Activate.into(),
            member_id: member.member_id().0,
            alarm: pb::AlarmType::Nospace.into(),
        };
        (member.status().disk_bytes >= QUOTA_BYTES).then_some(Command::Alarm(alarm))
    }
}
