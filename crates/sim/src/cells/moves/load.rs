//! Further clients of the worlds with moves.

use std::sync::Arc;
use std::time::Duration;

use tailwater_api::etcdserverpb::{self as pb, request_op::Request};
use tokio::time::{Instant, sleep};

use crate::cells::clients::{range_of, txn_of};
use crate::cells::network::{RANGE, TXN};
use crate::cells::{Done, World, insist, layout};
use crate::violation::{Guarantee, check};

const SHORT_TTL: Duration = Duration::from_secs(1);

pub(super) fn start(world: &Arc<World>) {
    world.executor.spawn(None, read_near_boundaries(world.clone()));
    world.executor.spawn(None, let_leases_expire(world.clone()));
}

/// Puts keys before and after the groups, which need several carries and several sweeps.
pub(super) async fn put_bulk(world: &Arc<World>) -> Done {
    let put = |key: String, value: Vec<u8>| {
        Request::RequestPut(pb::PutRequest { key: key.into(), value: value.into(), ..Default::default() })
    };
    let folder = ["/q", "/s"][world.index(2)];
    let large = (0..3).map(|number| txn_of([put(format!("{folder}/{number}"), vec![number; 600_000])]));
    let small = (0..9).map(|batch| txn_of((0..120).map(|number| put(format!("{folder}/{batch}/{number}"), vec![]))));
    for txn in large.chain(small) {
        world.call::<pb::TxnResponse>(world.any_member(0), TXN, &txn).await.ok();
    }
    insist(world, "a write after the bulk", async || world.put(0, 0, 0, 0).await).await.map(drop)
}

/// Lists any groups at revisions just before and after the last switch.
async fn read_near_boundaries(world: Arc<World>) {
    while world.is_stormy() {
        sleep(world.millis(0, 200)).await;
        let Some(boundary) = world.oracle.lock().moves.switches.last().map(|last| last.boundary) else { continue };
        let revision = (boundary + [-200, -1, 0, 1][world.index(4)]).max(1);
        let groups = world.any_groups();
        let request = pb::RangeRequest { revision, serializable: world.chance(500), ..range_of(&groups) };
        if let Ok(list) = world.read(world.any_node(), &groups, &request).await {
            world.listed(revision, &groups, list.kvs);
        }
    }
}

/// Grants the same lease ID again whenever it has expired, and attaches keys to it.
async fn let_leases_expire(world: Arc<World>) {
    let grant = pb::LeaseGrantRequest { id: 1000, ttl: SHORT_TTL.as_secs().cast_signed() };
    let mut attached = Vec::new();
    let mut count = 0;
    while world.is_stormy() {
        sleep(world.millis(0, 100)).await;
        let alive_until = Instant::now() + SHORT_TTL;
        let path = "/etcdserverpb.Lease/LeaseGrant";
        if world.call::<pb::LeaseGrantResponse>(world.any_node(), path, &grant).await.is_err() {
            continue;
        }
        world.oracle.lock().revoked.append(&mut attached);
        for _ in 0..3 {
            count += 1;
            let group = world.any_open_group();
            let name = format!("e{count}");
            if world.put(world.any_node(), group, &name, grant.id).await.is_ok() {
                attached.push(layout::key(group, name));
            }
        }
        sleep(world.millis(0, 800)).await;
        for key in &attached {
            let get = pb::RangeRequest { key: key.clone(), ..Default::default() };
            let found = world.call::<pb::RangeResponse>(world.any_node(), RANGE, &get).await;
            let is_early = found.is_ok_and(|found| found.count == 0) && Instant::now() < alive_until;
            world.judge(check(!is_early, Guarantee::Lease, || format!("{key:?} was deleted before its lease expired")));
        }
    }
}
