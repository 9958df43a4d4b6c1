//! Injects and clears faults.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::{World, nodes};

#[derive(Clone, Copy, Debug)]
pub(super) enum Fault {
    Crash,
    Pause,
    Cut,
    Lag,
}

/// Injects faults, which may overlap, and then clears them all.
pub(super) async fn storm(world: &Arc<World>, time: Duration) {
    let end = Instant::now() + time;
    while Instant::now() < end {
        sleep(world.millis(100, 900)).await;
        inject(world, world.index(world.node_count()), any(world));
    }
    heal(world);
}

pub(super) fn any(world: &World) -> Fault {
    [Fault::Crash, Fault::Pause, Fault::Cut, Fault::Lag][world.index(4)]
}

/// Injects a fault into a node, for a random time.
pub(super) fn inject(world: &Arc<World>, node: usize, fault: Fault) {
    set(world, node, fault, true);
    world.oracle.lock().report.faults += 1;
    let (world, lasts) = (world.clone(), world.millis(10, 1200));
    world.clone().executor.spawn(None, async move {
        sleep(lasts).await;
        if world.is_stormy() {
            set(&world, node, fault, false);
        }
    });
}

/// Kills or pauses all members of a cell. They stay unavailable until [`heal`] is called.
pub(super) fn send_away(world: &Arc<World>, cell: usize) {
    *world.away.lock() = Some(cell);
    let fault = if world.chance(500) { Fault::Crash } else { Fault::Pause };
    for node in world.members(cell) {
        set(world, node, fault, true);
    }
}

pub(super) fn heal(world: &Arc<World>) {
    world.trace(|| "all faults end".to_owned());
    *world.away.lock() = None;
    for node in 0..world.node_count() {
        for fault in [Fault::Crash, Fault::Pause, Fault::Cut, Fault::Lag] {
            apply(world, node, fault, false);
        }
    }
}

fn set(world: &Arc<World>, node: usize, fault: Fault, is_on: bool) {
    let cell = world.nodes.lock()[node].cell;
    world.trace(|| format!("node {node} of cell {cell}: {fault:?} {}", if is_on { "begins" } else { "ends" }));
    apply(world, node, fault, is_on);
}

fn apply(world: &Arc<World>, node: usize, fault: Fault, is_on: bool) {
    match fault {
        Fault::Crash if is_on => nodes::crash(world, node),
        Fault::Crash => nodes::start(world, node),
        Fault::Pause => world.executor.set_paused(node, is_on),
        Fault::Cut => world.nodes.lock()[node].is_cut = is_on,
        Fault::Lag => world.nodes.lock()[node].lags = is_on,
    }
}
