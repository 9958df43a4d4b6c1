//! Polls the source for changes that don't produce events: alarms, leases and compactions.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use tailwater_api::etcdserverpb::alarm_request::AlarmAction;
use tailwater_api::mirror::{Alarms, Lease, LeaseChanges, State, step::Change};
use tailwater_model::Position;
use tokio::time::Instant;

use super::session::Session;
use crate::mirror::Shared;
use crate::{Trouble, fence};

const INTERVAL: Duration = Duration::from_secs(1);
/// Minimum interval between polls, no matter how often clients request one.
const INTERVAL_MIN: Duration = Duration::from_millis(20);

pub(super) async fn run(shared: &Shared, session: &Session) -> Result<Infallible, Trouble> {
    loop {
        once(shared, session).await?;
        tokio::time::sleep(INTERVAL_MIN).await;
        tokio::time::timeout(INTERVAL, session.poll_now.notified()).await.ok();
    }
}

/// Brings the cell's alarms, leases and compacted revision up to date.
pub(crate) async fn once(shared: &Shared, session: &Session) -> Result<(), Trouble> {
    let etcd = &session.etcd;
    let state = session_state(session);
    // Alarms come first, because writes may be waiting for an old fence to be lifted.
    alarms(shared, session).await?;
    // Read our leases before the etcd's, so that a lease granted in between doesn't appear to have been revoked.
    let (_, known) = shared.consensus.lease_table().await?;
    current_revision(shared, session).await?;
    let leases = etcd.leases(&known).await?;
    session.traffic.lock().on_leases(&leases);
    let changes = lease_changes(&known, leases);
    if changes != LeaseChanges::default() {
        shared.step(&state, Change::Leases(changes)).await?;
    }
    let own = shared.view().log;
    let compacted = etcd.compacted(own.compacted.0, own.revision.0).await?;
    if compacted > own.compacted.0 {
        shared.step(&state, Change::Compact(compacted)).await?;
    }
    Ok(())
}

/// Returns a state with only the session's epoch, for proposing a step that doesn't depend on the current attempt.
pub(crate) fn session_state(session: &Session) -> State {
    State { epoch: session.epoch, ..State::default() }
}

/// Reads the source's revision, and checks that it hasn't gone backwards.
pub(crate) async fn current_revision(shared: &Shared, session: &Session) -> Result<i64, Trouble> {
    let own = shared.view();
    let asked = Instant::now();
    let ours = own.log.revision.0;
    let theirs = session.revision().await?;
    if theirs < ours && own.state.follows() {
        return Err(Trouble::OtherHistory(format!("its revision has gone backwards from {ours} to {theirs}")));
    }
    shared.lag.lock().on_revision(theirs, asked);
    Ok(theirs)
}

/// Lifts the fences of abandoned attempts, and stores the source's other alarms. Returns a position that includes them.
/// Fails if another move has fenced the source.
pub(crate) async fn alarms(shared: &Shared, session: &Session) -> Result<Position, Trouble> {
    let _one_at_a_time = session.alarms.lock().await;
    let (mut alarms, header) = session.etcd.poll_alarms().await?;
    session.traffic.lock().on_term(header.raft_term);
    let view = shared.view();
    // Lift fences only in the session's own epoch. After an undo, the attempts in this view are unrelated to the fence
    // in the session's etcd.
    let lifts = |alarm: &&_| view.state.epoch == session.epoch && fence::is_abandoned(&view.state, alarm);
    for alarm in alarms.iter().filter(lifts) {
        session.etcd.alarm(AlarmAction::Deactivate, *alarm).await?;
        tracing::info!("lifted the fence of an abandoned move");
    }
    // Check this only after lifting our own fences. Otherwise, two mirrors that have both given up would wait for each
    // other.
    fence::refuse_foreign(shared, &session.etcd, &alarms).await?;
    alarms.retain(|alarm| fence::attempt_of(&view.state, alarm).is_none());
    alarms.sort_by_key(|alarm| (alarm.member_id, alarm.alarm));
    if alarms == view.state.alarms {
        return Ok(view.log.applied);
    }
    Ok(shared.step(&session_state(session), Change::Alarms(Alarms { alarms })).await?)
}

fn lease_changes(known: &[Lease], mut current: Vec<Lease>) -> LeaseChanges {
    let mut gone: BTreeMap<i64, i64> = known.iter().map(|lease| (lease.id, lease.ttl)).collect();
    current.retain(|lease| gone.remove(&lease.id) != Some(lease.ttl));
    LeaseChanges { granted: current, gone: gone.into_keys().collect() }
}
