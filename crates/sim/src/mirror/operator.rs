//! An operator who alternates between moves and undos, restores standbys, and sometimes abandons a command.

use std::sync::Arc;
use std::time::Duration;

use tailwater_api::mirror::{Action, MoveRequest, Outcome, Phase};
use tailwater_plane::Plane as _;
use tokio::time::sleep;

use super::etcd::{Store, up_to};
use super::network::url;
use super::{World, accidents};

pub(super) async fn run(world: Arc<World>) {
    while world.is_stormy() {
        sleep(world.millis(50, 1500)).await;
        let state = world.oracle.lock().newest.state.clone();
        let action = if state.phase() == Phase::Moved { Action::Undo } else { Action::Move };
        let wants_standby =
            if state.standby_urls.is_empty() { action == Action::Undo || world.chance(300) } else { false };
        let standby = if wants_standby || is_spoilt(&world).await { restore_standby(&world).await } else { None };
        let job_id = world.random.lock().any();
        let request = MoveRequest { action: action as i32, standby_urls: standby.into_iter().collect(), job_id };
        // Only race against the second mirror if there is no standby, because a standby would make the first mirror
        // much slower.
        if world.has_rival && request.standby_urls.is_empty() {
            world.executor.spawn(None, accidents::move_rival(world.clone()));
        }
        steer(&world, request).await;
    }
}

async fn is_spoilt(world: &World) -> bool {
    world.any_leader().is_some_and(|(_, mirror)| mirror.describe().contains("Restore it"))
}

/// Repeats the request until the move or undo has finished.
async fn steer(world: &World, request: MoveRequest) {
    while world.is_stormy() && !world.chance(10) {
        sleep(Duration::from_millis(100)).await;
        let Some((index, mirror)) = world.any_leader() else { continue };
        let asked = request.clone();
        let report = world
            .executor
            .ask(index, async move { mirror.ask_leader(tailwater_plane::Request::Move(asked)).await })
            .await;
        let job = if let Some(Ok(tailwater_plane::Response::Move(report))) = report { report.job } else { None };
        if let Some(job) = job.filter(|job| job.id == request.job_id && job.outcome() != Outcome::Running) {
            return world.trace(|| {
                format!("{:?} is {:?}: {:?} {:?}", job.action(), job.outcome(), job.lines.last(), job.reasons)
            });
        }
    }
}

/// Creates a new etcd from the leader's current data, and returns its URL.
async fn restore_standby(world: &World) -> Option<String> {
    let (index, _) = world.any_leader()?;
    let consensus = world.members.lock()[index].running.as_ref()?.consensus.clone();
    let (revision, leases) = world.executor.ask(index, async move { consensus.lease_table().await }).await?.ok()?;
    let records = up_to(&world.truth(), revision.0).to_vec();
    let mut etcds = world.etcds.lock();
    let mut standby = Store::new(100 + etcds.len() as u64);
    for lease in leases.iter().filter(|lease| lease.ttl > 0) {
        standby.renew(lease.id, lease.ttl);
    }
    standby.restore(records);
    etcds.push(standby);
    Some(url(etcds.len() - 1))
}
