//! Clients that attach keys in any cell to leases. They reuse lease IDs, and put keys while a revoke is in flight.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join;
use tailwater_api::etcdserverpb as pb;
use tokio::time::sleep;

use super::World;
use super::layout::{self, GROUPS};
use super::network::RANGE;
use crate::violation::{Guarantee, broken, check};

/// A TTL in seconds that outlasts the simulation.
const LONG_TTL: i64 = 3600;
/// Time allowed for the cells to learn that the last leases have ended.
const SETTLE_FOR: Duration = Duration::from_millis(600);

/// Starts a client for each of the lease IDs in `first_ids`.
pub(super) fn start(world: &Arc<World>, first_ids: &[i64]) {
    for mut id in first_ids.iter().copied() {
        let world = world.clone();
        world.clone().executor.spawn(None, async move {
            let mut round = 0;
            while world.is_stormy() {
                round += 1;
                // An unanswered call may still take effect, so its lease ID can't be reused.
                id += i64::from(!use_lease(&world, id, round).await.unwrap_or(false));
                sleep(world.millis(0, 50)).await;
            }
        });
    }
}

/// Grants a lease and attaches a key. Returns `true` if it revoked the lease, and `false` if it left the lease to
/// expire.
async fn use_lease(world: &Arc<World>, id: i64, round: u64) -> Result<bool, String> {
    let node = || world.any_node();
    let group = world.any_open_group();
    let expires = world.chance(200);
    let grant = pb::LeaseGrantRequest { id, ttl: if expires { 1 } else { LONG_TTL } };
    world.call::<pb::LeaseGrantResponse>(node(), "/etcdserverpb.Lease/LeaseGrant", &grant).await?;
    let name = format!("l{id}-{round}");
    let written = world.put(node(), group, &name, id).await;
    if !expires && written.as_ref().is_err_and(|text| text == tailwater_api::errors::LEASE_NOT_FOUND) {
        world.judge(broken(Guarantee::Lease, format!("group {group} doesn't know lease {id:x}")));
    }
    written?;
    world.oracle.lock().report.leased += u64::from(world.layout.owner(group) != 0);
    if expires {
        return Ok(false);
    }
    sleep(world.millis(0, 400)).await;
    let get = pb::RangeRequest { key: layout::key(group, &name), ..Default::default() };
    let found: pb::RangeResponse = world.call(node(), RANGE, &get).await?;
    world.judge(check(found.count == 1, Guarantee::Lease, || {
        format!("{name} was deleted, but its lease is still alive")
    }));
    let revoke = pb::LeaseRevokeRequest { id };
    let racing = async {
        sleep(world.millis(0, 15)).await;
        world.put(node(), world.any_open_group(), format!("r{id}-{round}"), id).await
    };
    let revoking = world.call::<pb::LeaseRevokeResponse>(node(), "/etcdserverpb.Lease/LeaseRevoke", &revoke);
    join(revoking, racing).await.0?;
    world.oracle.lock().revoked.push(get.key);
    Ok(true)
}

/// Checks that no key has outlived its lease.
pub(super) async fn settle(world: &Arc<World>) {
    let request = pb::LeaseLeasesRequest {};
    let alive = world.call::<pb::LeaseLeasesResponse>(0, "/etcdserverpb.Lease/LeaseLeases", &request).await;
    let Ok(alive) = alive else { return world.judge(broken(Guarantee::Live, "the home doesn't list its leases")) };
    sleep(SETTLE_FOR).await;
    let oracle = world.oracle.lock();
    let is_alive = |id: i64| id == 0 || alive.leases.iter().any(|lease| lease.id == id);
    let state = oracle.state(&(0..=GROUPS - 1), i64::MAX);
    let left = state.into_iter().find(|kv| !is_alive(kv.lease) || oracle.revoked.contains(&kv.key));
    drop(oracle);
    world.judge(check(left.is_none(), Guarantee::Lease, || format!("a key has outlived its lease: {left:?}")));
}
