//! Rows for leases, and for the locks and elections that use them.

use futures_util::future::try_join_all;
use tailwater_api::etcdserverpb::watch_create_request::FilterType;
use tailwater_api::etcdserverpb::{self as pb, lease_client::LeaseClient};
use tailwater_api::v3electionpb::{self as election, election_client::ElectionClient};
use tailwater_api::v3lockpb::{LockRequest, UnlockRequest, lock_client::LockClient};

use super::watches::{on_prefix, receive};
use super::{Row, row};
use crate::connection::Connection;
use crate::load::watch;
use crate::tier::features::stopwatch::Cost;
use crate::tier::features::store::{SCRATCH, Size, Store, put, together};

const KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";
/// No lease with this time to live expires during a row.
const LONG_SECONDS: i64 = 3600;
/// The name of the lock, and of the election.
const NAME: &str = "/contended";

pub(super) fn leases(size: Size) -> Vec<Row> {
    let count = size.tenth();
    vec![
        with_leases("grant and revoke among n/10", count, async |store, _| {
            store.cpu.repeat(async || revoke(store, grant(store, LONG_SECONDS).await?).await).await
        }),
        with_leases("list n/10", count, async |store, _| {
            let call = async || Ok(client(store).lease_leases(pb::LeaseLeasesRequest {}).await?.get_ref().leases.len());
            store.cpu.repeat(call).await
        }),
        with_leases("keep one of n/10 alive", count, async |store, ids| keep_alive(store, &ids[..1]).await),
        with_leases("keep n/10 alive", count, keep_alive),
        with_leases("time to live with n keys", 1, async move |store, ids| {
            store.fill(SCRATCH, size.0, ids[0]).await?;
            let request = pb::LeaseTimeToLiveRequest { id: ids[0], keys: true };
            store.cpu.repeat(async || Ok(client(store).lease_time_to_live(request).await?.get_ref().keys.len())).await
        }),
        row("revoke with n keys", async move |store| {
            let id = grant(store, LONG_SECONDS).await?;
            store.fill(SCRATCH, size.0, id).await?;
            store.cpu.once(revoke(store, id)).await
        }),
        row("expiry of n/10", async move |store| {
            let deletes = pb::WatchCreateRequest { filters: vec![FilterType::Noput.into()], ..on_prefix(SCRATCH) };
            let mut stream = watch(&store.connection, vec![deletes]).await?;
            // The first lease must last until the last one has its key.
            let seconds = 2 + count.cast_signed() / 500;
            let add = async |number| {
                let lease = grant(store, seconds).await?;
                store.put(pb::PutRequest { lease, ..put(SCRATCH, number) }).await
            };
            together(count, add).await?;
            store.cpu.once(receive(&mut stream, count)).await
        }),
    ]
}

pub(super) fn locks(size: Size) -> Vec<Row> {
    let count = size.hundredth();
    vec![
        contended("lock and unlock by n/100", count, async |store, lease| {
            let mut locks = LockClient::new(store.connection.clone());
            let key = locks.lock(LockRequest { name: NAME.into(), lease }).await?.into_inner().key;
            locks.unlock(UnlockRequest { key }).await?;
            Ok(())
        }),
        contended("campaign and resign by n/100", count, async |store, lease| {
            let leader = campaign(store, lease).await?;
            elections(store).resign(election::ResignRequest { leader }).await?;
            Ok(())
        }),
        with_leases("proclaim to n/100 observers", 1, async move |store, ids| proclaim(store, ids[0], count).await),
    ]
}

/// A row that gets the IDs of `count` leases, which are revoked afterwards.
fn with_leases(name: &str, count: u64, run: impl AsyncFn(&Store, &[i64]) -> anyhow::Result<Cost> + 'static) -> Row {
    row(name, async move |store| {
        let ids = together(count, |_| grant(store, LONG_SECONDS)).await?;
        let cost = run(store, &ids).await;
        for id in ids {
            revoke(store, id).await?;
        }
        cost
    })
}

/// A row whose call lets `count` contenders, each with its own lease, wait for their turn at the same time.
fn contended(name: &str, count: u64, turn: impl AsyncFn(&Store, i64) -> anyhow::Result<()> + 'static) -> Row {
    with_leases(name, count, async move |store, ids| {
        store.cpu.repeat(async || Ok(try_join_all(ids.iter().map(|id| turn(store, *id))).await?.len())).await
    })
}

fn client(store: &Store) -> LeaseClient<Connection> {
    LeaseClient::new(store.connection.clone()).max_decoding_message_size(usize::MAX)
}

async fn grant(store: &Store, ttl: i64) -> anyhow::Result<i64> {
    Ok(client(store).lease_grant(pb::LeaseGrantRequest { ttl, id: 0 }).await?.into_inner().id)
}

async fn revoke(store: &Store, id: i64) -> anyhow::Result<usize> {
    client(store).lease_revoke(pb::LeaseRevokeRequest { id }).await?;
    Ok(0)
}

/// Measures one renewal of each lease, on a stream that is already open.
async fn keep_alive(store: &Store, ids: &[i64]) -> anyhow::Result<Cost> {
    let mut stream = store.connection.stream(KEEP_ALIVE, &[pb::LeaseKeepAliveRequest { id: ids[0] }]).await?;
    stream.message::<pb::LeaseKeepAliveResponse>().await?;
    let call = async || {
        for &id in ids {
            stream.send(&pb::LeaseKeepAliveRequest { id })?;
        }
        let mut alive = 0;
        for _ in ids {
            alive += usize::from(stream.message::<pb::LeaseKeepAliveResponse>().await?.ttl > 0);
        }
        Ok(alive)
    };
    store.cpu.repeat(call).await
}

fn elections(store: &Store) -> ElectionClient<Connection> {
    ElectionClient::new(store.connection.clone())
}

async fn campaign(store: &Store, lease: i64) -> anyhow::Result<Option<election::LeaderKey>> {
    let request = election::CampaignRequest { name: NAME.into(), lease, value: "first".into() };
    Ok(elections(store).campaign(request).await?.into_inner().leader)
}

async fn proclaim(store: &Store, lease: i64, observers: u64) -> anyhow::Result<Cost> {
    let request = election::ProclaimRequest { leader: campaign(store, lease).await?, value: "next".into() };
    let observe = async |_| {
        let mut stream = elections(store).observe(election::LeaderRequest { name: NAME.into() }).await?.into_inner();
        stream.message().await?;
        anyhow::Ok(stream)
    };
    let mut streams = together(observers, observe).await?;
    let call = async || {
        elections(store).proclaim(request.clone()).await?;
        let mut told = 0;
        for stream in &mut streams {
            told += usize::from(stream.message().await?.is_some());
        }
        Ok(told)
    };
    store.cpu.repeat(call).await
}
