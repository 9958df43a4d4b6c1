//! A serializable read names a revision that its client has seen at another endpoint.

use std::time::Duration;

use tailwater_api::errors::FUTURE_REVISION;
use tailwater_api::etcdserverpb as pb;
use tailwater_tests::cluster::{Fanout, Link};
use tonic::transport::Channel;

use crate::tier::client::{kv, put};
use crate::tier::run::{Plan, Tier};

fn set_links(tier: &Tier, slot: usize, link: Link) {
    for member in tier.members.iter().filter(|member| **member != slot) {
        tier.cluster.links().set(slot, *member, link);
        tier.cluster.links().set(*member, slot, link);
    }
}

/// Returns the value at `revision`, or the error's text. Odd revisions are read in a txn.
async fn read_at(channel: &Channel, revision: i64) -> String {
    let range = pb::RangeRequest { key: "/n".into(), revision, serializable: true, ..Default::default() };
    let answer = if revision % 2 == 0 {
        kv(channel).range(range).await.map(tonic::Response::into_inner)
    } else {
        let success = vec![pb::RequestOp { request: Some(pb::request_op::Request::RequestRange(range)) }];
        let answer = kv(channel).txn(pb::TxnRequest { success, ..Default::default() }).await;
        answer.map(|answer| match answer.into_inner().responses.remove(0).response {
            Some(pb::response_op::Response::ResponseRange(range)) => range,
            other => panic!("{other:?}"),
        })
    };
    answer.map_or_else(|status| status.message().into(), |it| String::from_utf8_lossy(&it.kvs[0].value).into())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_is_behind_catches_up_before_it_calls_a_revision_future() -> anyhow::Result<()> {
    let plan = Plan::new("a_node_that_is_behind_catches_up_before_it_calls_a_revision_future").only_fanouts();
    let Some(tier) = plan.fanout(Fanout::following([1, 2, 0])).start().await? else { return Ok(()) };
    let leader = tier.lead_by_a_member().await?;
    let (follower, writer) = ((leader + 1) % 3, tier.cluster.channel(leader)?);
    for slot in [tier.fanouts[0], follower] {
        let reader = tier.cluster.channel(slot)?;
        set_links(&tier, slot, Link::Delayed(Duration::from_millis(100)));
        let mut revision = 0;
        for value in ["a", "b", "c", "d"] {
            revision = put(&writer, "/n", value).await?;
            assert_eq!(read_at(&reader, revision).await, value, "at node {slot}");
        }
        assert_eq!(read_at(&reader, revision + 1).await, FUTURE_REVISION);
        set_links(&tier, slot, Link::Open);
    }

    // A read that waited for a leader would end with another error. First the follower still knows one, and then not.
    let reader = tier.cluster.channel(follower)?;
    set_links(&tier, follower, Link::Held);
    while tier.cluster.status(follower).await.is_some_and(|status| status.leader != 0) {
        assert_eq!(read_at(&reader, 1 << 60).await, FUTURE_REVISION);
    }
    assert_eq!(read_at(&reader, 1 << 60).await, FUTURE_REVISION);
    tier.cluster.finish();
    Ok(())
}
