//! The rows of the services Lock and Election.

use prost::Message;
use tailwater_api::etcdserverpb as pb;
use tailwater_api::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, ProclaimRequest, ResignRequest,
};
use tailwater_api::v3lockpb::{LockRequest, LockResponse, UnlockRequest};
use tailwater_testkit::eventually;

use super::Row;
use crate::shapes::run::{Outcome, Run, Stage, decode};

pub(super) fn rows() -> Vec<Row> {
    vec![
        Row::new("Lock/Lock, free", async |run| call_and_check(run, lock(run, run.grant(1).await?)).await),
        Row::new("Lock/Lock, held", async |run| {
            run.help("Lock/Lock", lock(run, run.grant(1).await?)).await?;
            wait_in_queue(run, lock(run, run.grant(2).await?)).await
        })
        .lasting(),
        Row::new("Lock/Lock, without a lease", async |run| {
            run.help("Lock/Lock", lock(run, run.grant(1).await?)).await?;
            wait_in_queue(run, lock(run, 0)).await?;
            // The key would expire after a minute, and add a revision to another row.
            let (key, range_end) = (run.key("queue/").into(), run.key("queue0").into());
            run.help("KV/DeleteRange", pb::DeleteRangeRequest { key, range_end, prev_kv: false }).await.map(drop)
        })
        .lasting(),
        Row::new("Lock/Unlock", async |run| {
            let held: LockResponse = decode(run.help("Lock/Lock", lock(run, run.grant(1).await?)).await?);
            call_and_check(run, UnlockRequest { key: held.key }).await
        }),
        Row::new("Election/Campaign, free", async |run| call_and_check(run, campaign(run, run.grant(1).await?)).await),
        Row::new("Election/Campaign, held", async |run| {
            elect(run).await?;
            wait_in_queue(run, campaign(run, run.grant(2).await?)).await
        })
        .lasting(),
        Row::new("Election/Proclaim", async |run| call_and_check(run, proclaim(elect(run).await?)).await),
        Row::new("Election/Resign", async |run| call_and_check(run, ResignRequest { leader: elect(run).await? }).await),
        Row::new("Election/Leader", async |run| {
            elect(run).await?;
            run.call(LeaderRequest { name: name(run) }).await.map(drop)
        }),
        Row::new("Election/Observe", async |run| {
            let leader = elect(run).await?;
            let mut values = run.open(LeaderRequest { name: name(run) }).await?;
            values.next().await?;
            run.until(Stage::Lost).await;
            run.help("Election/Proclaim", proclaim(leader)).await?;
            values.next().await.map(drop)
        })
        .lasting(),
    ]
}

fn name(run: &Run) -> Vec<u8> {
    run.key("queue").into()
}

fn lock(run: &Run, lease: i64) -> LockRequest {
    LockRequest { name: name(run), lease }
}

fn campaign(run: &Run, lease: i64) -> CampaignRequest {
    CampaignRequest { name: name(run), lease, value: "first".into() }
}

fn proclaim(leader: Option<LeaderKey>) -> ProclaimRequest {
    ProclaimRequest { leader, value: "second".into() }
}

/// Makes lease 1 the leader.
async fn elect(run: &Run) -> Outcome<Option<LeaderKey>> {
    let won: CampaignResponse = decode(run.help("Election/Campaign", campaign(run, run.grant(1).await?)).await?);
    Ok(won.leader)
}

async fn call_and_check(run: &Run, request: impl Message) -> Outcome {
    run.call(request).await?;
    run.check_keys().await
}

/// Makes a call that waits behind lease 1 until the node is lost. It must then hold the key that it has waited with.
async fn wait_in_queue(run: &Run, request: impl Message) -> Outcome {
    let release = async {
        run.until(run.begins).await;
        let waiter = async || {
            let queue: pb::RangeResponse = decode(run.help("KV/Range", run.all_keys()).await.ok()?);
            queue.kvs.into_iter().find(|key| key.lease != run.lease(1))
        };
        run.hide(eventually("the call waits", waiter).await.lease.unsigned_abs());
        run.until(Stage::Lost).await;
        run.help("Lease/LeaseRevoke", pb::LeaseRevokeRequest { id: run.lease(1) }).await
    };
    tokio::try_join!(run.call(request), release)?;
    run.check_keys().await
}
