//! Operator mistakes: moving a second mirror, disarming the fence, and starting an empty etcd at a listed address.

use std::sync::Arc;
use std::time::Duration;

use tailwater_api::mirror::{Action, MoveRequest, Phase};
use tailwater_api::mvccpb::event::EventType;
use tailwater_mirror::Mirror;
use tailwater_plane::Plane as _;
use tokio::time::{Instant, sleep};

use super::etcd::up_to;
use super::{RIVAL, STRANGER, World};
use crate::violation::{Checked, Guarantee, broken, check};

/// A disarmed fence must be restored within this time, most of which allows for an election and delayed messages.
const FENCED_WITHIN: Duration = Duration::from_secs(12);

fn rival(world: &World) -> Option<Mirror> {
    world.members.lock()[RIVAL].running.as_ref().map(|running| running.mirror.clone())
}

pub(super) fn has_rival_moved(world: &World) -> bool {
    world.members.lock()[RIVAL].running.as_ref().is_some_and(|it| it.consensus.mirror().borrow().state.moved_at > 0)
}

/// Starts a move on the second mirror, at about the same time as on the first.
pub(super) async fn move_rival(world: Arc<World>) {
    sleep(world.millis(90, 200)).await;
    let Some(mirror) = rival(&world).filter(|_| world.oracle.lock().newest.state.source_cluster_id != 0) else {
        return;
    };
    let request = MoveRequest { action: Action::Move as i32, job_id: world.random.lock().any(), standby_urls: vec![] };
    world.executor.ask(RIVAL, async move { mirror.ask_leader(tailwater_plane::Request::Move(request)).await }).await;
}

/// At most one mirror may take over. The other must then reject linearizable reads, and report the reason.
pub(super) async fn check_rival(world: &World) -> Checked {
    let has_moved = world.oracle.lock().report().moves > 0;
    world.trace(|| format!("the first mirror has moved: {has_moved}; a second one: {}", has_rival_moved(world)));
    let other = match (has_moved, has_rival_moved(world)) {
        (true, true) => return broken(Guarantee::Linearizable, "two mirrors have taken over".to_owned()),
        (true, false) => rival(world).map(|mirror| (RIVAL, mirror)),
        (false, true) => world.any_leader(),
        (false, false) => None,
    };
    let Some((index, mirror)) = other else { return Ok(()) };
    let text = mirror.describe();
    let read =
        world.executor.ask(index, async move { mirror.ask_leader(tailwater_plane::Request::Barrier).await }).await;
    check(matches!(read, Some(Err(_))) && text.contains("another move has fenced"), Guarantee::Fresh, || {
        format!("after the other mirror's move, member {index} read {read:?} and reported {text:?}")
    })
}

/// Checks that the unrelated etcd is untouched, and that it is reported for as long as the mirror uses its address.
pub(super) fn check_stranger(world: &World) -> Checked {
    let (state, text) = (world.oracle.lock().newest.state.clone(), world.any_leader().map(|(_, it)| it.describe()));
    let stranger = &world.etcds.lock()[STRANGER];
    let is_untouched = stranger.revision() == 1 && stranger.alarms.is_empty() && stranger.leases.is_empty();
    check(is_untouched && state.source_cluster_id != stranger.cluster_id, Guarantee::Durable, || {
        "the mirror used the unrelated etcd".into()
    })?;
    let is_reported = state.is_undone || text.as_ref().is_some_and(|text| text.contains("Another etcd answers"));
    check(is_reported, Guarantee::Live, || format!("{text:?} doesn't mention the unrelated etcd"))
}

/// Disarms the source's alarms. After a move, the fence must be restored, and any writes in the meantime must be
/// reported.
pub(super) async fn disarm(world: &World) {
    let (epoch, deadline) = (world.oracle.lock().newest.state.epoch, Instant::now() + FENCED_WITHIN);
    let source = *world.oracle.lock().sources().last().expect("there is a first source");
    if std::mem::take(&mut world.etcds.lock()[source].alarms).is_empty() {
        return;
    }
    world.etcds.lock()[source].was_disarmed = true;
    world.trace(|| format!("etcd {source} is disarmed"));
    while Instant::now() < deadline {
        sleep(Duration::from_millis(100)).await;
        let state = world.oracle.lock().newest.state.clone();
        let is_reported = world.any_leader().is_some_and(|(_, mirror)| mirror.describe().contains("has taken writes"));
        let store = &world.etcds.lock()[source];
        let mut later = store.records[up_to(&store.records, state.moved_at).len()..].iter().flatten();
        let is_right =
            !store.alarms.is_empty() && (is_reported || later.all(|event| event.r#type() == EventType::Delete));
        if is_right || state.epoch != epoch || state.phase() == Phase::Following {
            return;
        }
    }
    world.judge(broken(Guarantee::Durable, format!("etcd {source} has no fence, or has writes that aren't reported")));
}
