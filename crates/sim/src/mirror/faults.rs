//! Injects faults. Half of them are timed to coincide with the start of a move or an undo, because an attempt takes
//! only milliseconds.

use std::sync::Arc;
use std::time::Duration;

use tailwater_api::mirror::Phase;
use tokio::time::{Instant, sleep};

use super::etcd::up_to;
use super::{MEMBERS, RIVAL, STRANGER, World, accidents, members};

/// Injects faults one at a time during the storm. Each is cleared before the next begins.
pub(super) async fn run(world: &Arc<World>, loses_history: bool) {
    while world.is_stormy() {
        let deadline = Instant::now() + world.millis(300, 4000);
        let is_aimed = world.chance(500);
        let is_holding = || matches!(world.oracle.lock().newest.state.phase(), Phase::Closing | Phase::Undoing);
        while Instant::now() < deadline && !(is_aimed && is_holding()) {
            sleep(Duration::from_millis(3)).await;
        }
        sleep(world.millis(0, 20)).await;
        match world.index(if loses_history { 12 } else { 11 }) {
            9.. if world.has_rival => strike_member(world, Some(RIVAL), world.index(4)).await,
            9.. if !loses_history => accidents::disarm(world).await,
            fault @ 0..5 => strike_member(world, None, fault).await,
            fault => strike_etcd(world, fault),
        }
    }
}

async fn strike_member(world: &Arc<World>, chosen: Option<usize>, fault: usize) {
    let leader = chosen.or(world.any_leader().map(|(index, _)| index).filter(|_| world.chance(800)));
    let index = leader.unwrap_or_else(|| world.index(MEMBERS));
    let time = world.millis(100, 3500);
    world.trace(|| {
        format!("member {index} is {} for {time:?}", ["killed", "killed", "paused", "paused", "cut off"][fault])
    });
    if fault < 2 {
        if world.chance(500) {
            let log = world.members.lock()[index].running.as_ref().map(|running| running.consensus.event_log());
            if let Some(log) = &log {
                drop(log.flush());
            }
        }
        members::crash(world, index);
        sleep(time).await;
        return members::start(world, index);
    }
    // Keep the member partitioned when it resumes, so that it considers itself the leader for as long as possible.
    world.members.lock()[index].is_isolated = true;
    world.executor.set_paused(index, fault < 4);
    sleep(time).await;
    world.executor.set_paused(index, false);
    sleep(world.millis(0, 500)).await;
    world.members.lock()[index].is_isolated = false;
}

fn strike_etcd(world: &World, fault: usize) {
    let source = *world.oracle.lock().sources().last().expect("there is a first source");
    let mut etcds = world.etcds.lock();
    // The newest etcd is the standby, if there is one.
    let index = if world.chance(600) || etcds.len() - 1 == STRANGER { source } else { etcds.len() - 1 };
    let store = &mut etcds[index];
    let what = match fault {
        5 | 6 => {
            store.break_connections();
            "drops its connections"
        }
        7 => {
            store.restart(world.millis(50, 1500));
            "restarts"
        }
        8 => {
            store.hung_at = Some(Instant::now());
            "lets its watches hang"
        }
        9 => {
            store.hung_at = Some(Instant::now());
            let mut record = Vec::new();
            for _ in 0..2 {
                store.put(&mut record, ("missed".into(), "".into(), 0));
                store.commit(std::mem::take(&mut record));
            }
            store.compacted = store.revision();
            "compacts what the cell lacks"
        }
        _ => {
            let kept = (store.revision() - i64::try_from(world.index(12)).expect("small")).max(1);
            world.oracle.lock().forget(&store.records[up_to(&store.records, kept).len()..]);
            store.restore(up_to(&store.records, kept).to_vec());
            store.restart(world.millis(50, 1500));
            "is restored from a backup"
        }
    };
    world.trace(|| format!("etcd {index} {what}"));
}
