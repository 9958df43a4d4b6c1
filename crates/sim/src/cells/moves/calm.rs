//! Checks what a move does to clients when nothing fails, and what it leaves behind.

use std::sync::Arc;
use std::time::Duration;

use tailwater_api::cells::{Inspect, LeaderRequest, LeaderResponse, RepairResponse, leader_request};
use tailwater_api::{errors, etcdserverpb as pb};
use tailwater_plane::{Plane as _, Request};
use tokio::time::{sleep, timeout};

use super::operator;
use crate::cells::clients::range_of;
use crate::cells::layout::{self, GROUPS};
use crate::cells::network::{RANGE, REPAIR, WatchStream};
use crate::cells::plane::SimPlane;
use crate::cells::{Done, World, insist};
use crate::violation::{Guarantee, broken};

/// Enough time for a few messages when there are no faults.
const MOMENT: Duration = Duration::from_millis(300);
const SWITCHED_WITHIN: Duration = Duration::from_secs(1);
/// Enough equal watchers at one gateway that some of them share a watch.
const EQUAL_WATCHERS: usize = 4;

/// A watcher of one group, on a stream of its own.
struct Watcher {
    group: usize,
    /// The oracle's index of the watcher.
    at: usize,
    stream: WatchStream,
}

/// Moves one group while all groups are watched. Only that group's clients may notice.
pub(super) async fn probe(world: &Arc<World>) -> Done {
    let probed = move_watched_group(world).await;
    if let Err(text) = &probed {
        world.judge(broken(Guarantee::Live, format!("a move without faults: {text}")));
    }
    probed.ok()
}

async fn move_watched_group(world: &Arc<World>) -> Result<(), String> {
    let moved = world.index(GROUPS);
    let mut watchers = watch_all_groups(world, moved).await?;
    let boundary = move_elsewhere(world, moved).await?;
    for group in 0..GROUPS {
        let groups = group..=group;
        for revision in [boundary - 1, boundary] {
            let request = pb::RangeRequest { revision, ..range_of(&groups) };
            match world.read(world.any_node(), &groups, &request).await {
                Ok(list) => world.listed(revision, &groups, list.kvs),
                // The oracle checks which groups may be compacted, and which must be.
                Err(text) if text == errors::COMPACTED => {}
                Err(text) => return Err(format!("group {group} can't be read at {revision}: {text}")),
            }
        }
        if group != moved {
            expect_write(world, &mut watchers, group).await?;
        }
    }
    for watcher in watchers.iter_mut().filter(|watcher| watcher.group == moved) {
        expect_compacted(world, watcher, boundary).await?;
    }
    Ok(())
}

/// Watches each group at any node. The group `moved` and another one also get shared watches at the same gateway.
async fn watch_all_groups(world: &Arc<World>, moved: usize) -> Result<Vec<Watcher>, String> {
    let gateway = world.any_gateway();
    let shared = [moved, (moved + 1 + world.index(GROUPS - 1)) % GROUPS];
    let mut watchers = Vec::new();
    for group in 0..GROUPS {
        let is_shared = shared.contains(&group);
        let node = if is_shared { gateway } else { world.any_node() };
        let from = world.list(node, &(group..=group)).await?;
        for _ in 0..if is_shared { EQUAL_WATCHERS } else { 1 } {
            let at = world.add_watcher(&(group..=group), from);
            world.oracle.lock().watched[at].is_current = false;
            let create = pb::WatchCreateRequest { progress_notify: false, ..world.resumption(at) };
            watchers.push(Watcher { group, at, stream: world.watch(node, create).await.ok_or("there is no stream")? });
        }
        // A watcher moves to a shared watch when it gets an event.
        for _ in 0..2 {
            expect_write(world, &mut watchers, group).await?;
        }
    }
    Ok(watchers)
}

/// Returns the revision of the switch.
async fn move_elsewhere(world: &Arc<World>, group: usize) -> Result<i64, String> {
    let owner = || world.oracle.lock().moves.owner(&layout::key(group, ""), i64::MAX);
    let target = any_target(world, owner());
    let request = operator::moving(operator::span_of(&(group..=group)), target);
    world.call::<RepairResponse>(world.any_member(0), REPAIR, &request).await?;
    let switching = async {
        while owner() != target {
            sleep(Duration::from_millis(2)).await;
        }
    };
    let switched = timeout(SWITCHED_WITHIN, switching).await;
    switched.map_err(|_| format!("it doesn't switch: {:?}", world.newest_table().message()))?;
    // A gateway may not know of the move yet. Its revision for a consistent list must cover this write all the same.
    world.put(world.any_member(target), group, 0, 0).await?;
    for gateway in [1, 2].map(|back| world.node_count() - back) {
        world.get_bare_prefix(gateway).await?;
    }
    operator::await_end(world).await.ok_or("it doesn't end")?;
    Ok(world.newest_table().last_moved_at().0)
}

/// Prefers a cell without groups, because a gateway with the old table doesn't ask that cell for its revision.
fn any_target(world: &World, source: usize) -> usize {
    let record = &world.oracle.lock().moves;
    let has_groups = |cell| (0..GROUPS).any(|group| record.owner(&layout::key(group, ""), i64::MAX) == cell);
    let cells = world.layout.cells;
    (0..cells).find(|cell| !has_groups(*cell)).unwrap_or_else(|| (source + 1 + world.index(cells - 1)) % cells)
}

/// Writes to a group, whose watchers must get the write on the streams that they have.
async fn expect_write(world: &Arc<World>, watchers: &mut [Watcher], group: usize) -> Result<(), String> {
    let written = world.put(world.any_node(), group, 0, 0).await?;
    for Watcher { at, stream, .. } in watchers.iter_mut().filter(|watcher| watcher.group == group) {
        loop {
            let response = next(stream).await?.filter(|response| !response.canceled);
            if world.received(*at, response.ok_or(format!("a watcher of group {group} has ended"))?) >= written {
                break;
            }
        }
    }
    Ok(())
}

/// Checks that a watcher of the moved group is told to list again, at the latest when it resumes.
async fn expect_compacted(world: &Arc<World>, watcher: &mut Watcher, boundary: i64) -> Result<(), String> {
    // A node may route the first attempts by its old table.
    for _ in 0..5 {
        while let Some(response) = next(&mut watcher.stream).await? {
            if response.canceled {
                let is_right = response.compact_revision == boundary;
                return if is_right { Ok(()) } else { Err(format!("the boundary is {boundary}: {response:?}")) };
            }
            world.received(watcher.at, response);
        }
        let resumed = world.watch(world.any_node(), world.resumption(watcher.at)).await;
        watcher.stream = resumed.ok_or("there is no stream")?;
    }
    Err("a watcher of the moved keys can't resume".into())
}

async fn next(stream: &mut WatchStream) -> Result<Option<pb::WatchResponse>, String> {
    timeout(MOMENT, stream.next()).await.map_err(|_| "a watcher gets no response".into())
}

/// Checks that `clusters` together have no more keys than `node` lists, so that only a range's owner has its keys.
pub(in crate::cells) async fn check_swept(world: &Arc<World>, node: usize, clusters: &[usize]) -> Done {
    let count_keys = async || {
        let all = pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), count_only: true, ..Default::default() };
        let listed = world.call::<pb::RangeResponse>(node, RANGE, &all).await?.count.cast_unsigned();
        let mut held = 0;
        for cluster in clusters {
            let inspect = LeaderRequest { request: Some(leader_request::Request::Inspect(Inspect::default())) };
            let plane = SimPlane::new(world, node, *cluster);
            let answer = plane.ask_leader(Request::Cells(inspect.into())).await;
            let answer = answer.and_then(Box::<LeaderResponse>::try_from).map_err(|error| error.to_string())?;
            held += answer.inspected.unwrap_or_default().keys;
        }
        if held == listed { Ok(()) } else { Err(format!("the cells hold {held} keys, but serve {listed}")) }
    };
    insist(world, "the sweep", count_keys).await
}
