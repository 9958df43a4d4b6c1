//! The operator who runs `tailwater cells move`.

use std::sync::Arc;

use bytes::Bytes;
use tailwater_api::cells::{Cell, RepairRequest, RepairResponse, Span, repair_request::Action};
use tokio::time::sleep;

use super::space;
use crate::cells::layout::{self, GROUPS, Groups};
use crate::cells::network::REPAIR;
use crate::cells::{Done, World, insist};

/// Begins, repeats and cancels moves until the storm ends. Several commands may run at once.
pub(super) async fn run(world: &Arc<World>) {
    let pause_max = [100, 400][world.index(2)];
    let mut request = any_request(world);
    while world.is_stormy() {
        let last = world.oracle.lock().moves.switches.last().cloned();
        request = match (world.index(10), last) {
            (0..2, _) => request,
            (2..5, Some(last)) => moving(Span::from(&last.range), last.source),
            _ => any_request(world),
        };
        world.executor.spawn(None, command(world.clone(), request.clone()));
        sleep(world.millis(20, pause_max)).await;
    }
}

async fn command(world: Arc<World>, request: RepairRequest) {
    let answer = world.call::<RepairResponse>(world.any_node(), REPAIR, &request).await;
    world.trace(|| format!("a move to {:?}: {:?}", request.cells, answer.as_ref().map(|it| it.move_id)));
    if answer.is_ok() && world.chance(200) {
        sleep(world.millis(0, 80)).await;
        cancel(&world, world.any_node()).await.ok();
    }
}

fn any_request(world: &World) -> RepairRequest {
    if world.has_small_stores() && world.chance(500) {
        return moving(space::moved_span(), world.index(world.layout.cells));
    }
    let groups = world.any_groups();
    let mut span = span_of(&groups);
    // Include the bare prefix, and the keys before and after all groups.
    if *groups.start() == 0 && world.chance(500) {
        span.start = "/".into();
    }
    if *groups.end() == GROUPS - 1 && world.chance(500) {
        span.end = Bytes::new();
    }
    moving(span, world.index(world.layout.cells))
}

pub(in crate::cells) fn span_of(groups: &Groups) -> Span {
    let (start, end) = layout::range(groups);
    Span { start, end }
}

/// Returns the request that moves `span` to the cell in the slot `target`.
pub(in crate::cells) fn moving(span: Span, target: usize) -> RepairRequest {
    let cells = vec![Cell { name: layout::name_of(target), spans: vec![span], ..Cell::default() }];
    RepairRequest { action: Action::Move.into(), cells, ..RepairRequest::default() }
}

pub(in crate::cells) async fn cancel(world: &Arc<World>, node: usize) -> Result<(), String> {
    let request = RepairRequest { action: Action::CancelMove.into(), ..RepairRequest::default() };
    let answer: RepairResponse = world.call(node, REPAIR, &request).await?;
    let checked = world.oracle.lock().moves.check_cancelled(answer.move_id);
    world.judge(checked);
    Ok(())
}

/// Moves all groups to the cell in the slot `target`. That takes one move for each range of another cell.
pub(super) async fn move_all(world: &Arc<World>, target: usize) -> Done {
    let request = moving(span_of(&(0..=GROUPS - 1)), target);
    let is_done = async || {
        let answer: RepairResponse = world.call(world.any_node(), REPAIR, &request).await?;
        answer.plan.into_iter().next().map_or(Ok(()), Err)
    };
    insist(world, "moving all groups", is_done).await
}

/// Waits until no move is open, which must happen without a further command.
pub(in crate::cells) async fn await_end(world: &World) -> Done {
    let has_ended = async || world.newest_table().open_move().map_or(Ok(()), |open| Err(format!("{open:?}")));
    insist(world, "the end of the move", has_ended).await
}
