//! The rows of the services KV and Watch.

use tailwater_api::etcdserverpb::{self as pb, request_op::Request, watch_request::RequestUnion};

use super::Row;
use crate::auth::client::{op, range};
use crate::gateway::support::client::{create, key, put, starting_at};
use crate::shapes::nodes::{REQUEST_BYTES_MAX, TXN_OPS_MAX};
use crate::shapes::run::{Failed, Outcome, Run, Stage, Stream, decode};

/// A gateway's batches take no call of this size.
const LARGE_BYTES: usize = 100 << 10;
/// Only the members' limit allows this size.
const HUGE_BYTES: usize = REQUEST_BYTES_MAX - (64 << 10);
/// A stream that is opened just after a loss may still go to the lost node.
const STREAMS_MAX: usize = 3;

pub(super) fn rows() -> Vec<Row> {
    [reads(), writes(), txns(), watches(), limits()].into_iter().flatten().collect()
}

fn reads() -> Vec<Row> {
    vec![
        Row::new("KV/Range, one key", async |run| after_two_puts(run, range(&run.key("1"), "")).await),
        Row::new("KV/Range, list", async |run| after_two_puts(run, run.all_keys()).await),
        Row::new("KV/Range, serializable", async |run| {
            run.call(pb::RangeRequest { serializable: true, ..run.all_keys() }).await.map(drop)
        }),
        Row::new("KV/Range, old revision", async |run| {
            let old: pb::PutResponse = decode(run.help("KV/Put", put(&run.key("1"), 9)).await?);
            after_two_puts(run, pb::RangeRequest { revision: old.header.unwrap().revision, ..run.all_keys() }).await
        }),
        Row::new("KV/RangeStream", async |run| {
            put_two(run).await?;
            let mut list = run.open(run.all_keys()).await?;
            list.next().await?;
            run.note(format!("then {:?}", list.rest::<pb::RangeStreamResponse>().await?));
            Ok(())
        }),
    ]
}

fn writes() -> Vec<Row> {
    vec![
        Row::new("KV/Put, small", async |run| after_two_puts(run, put(&run.key("1"), 3)).await),
        Row::new("KV/Put, large", async |run| after_two_puts(run, put(&run.key("1"), LARGE_BYTES)).await),
        Row::new("KV/Put, with a lease", async |run| {
            after_two_puts(run, pb::PutRequest { lease: run.grant(1).await?, ..put(&run.key("1"), 3) }).await
        }),
        Row::new("KV/Put, previous value", async |run| {
            after_two_puts(run, pb::PutRequest { prev_kv: true, ..put(&run.key("1"), 3) }).await
        }),
        Row::new("KV/DeleteRange, one key", async |run| after_two_puts(run, delete(run)).await),
        Row::new("KV/DeleteRange, list", async |run| {
            after_two_puts(run, pb::DeleteRangeRequest { range_end: run.key("~").into(), ..delete(run) }).await
        }),
        Row::new("KV/DeleteRange, previous values", async |run| {
            let all = pb::DeleteRangeRequest { range_end: run.key("~").into(), prev_kv: true, ..delete(run) };
            after_two_puts(run, all).await
        }),
    ]
}

fn txns() -> Vec<Row> {
    let write = |run: &Run, bytes| op(Request::RequestPut(put(&run.key("1"), bytes)));
    let read = |run: &Run| op(Request::RequestRange(range(&run.key("1"), "")));
    vec![
        Row::new("KV/Txn, reads", async move |run| after_two_puts(run, txn(vec![read(run)])).await),
        Row::new("KV/Txn, large", async move |run| after_two_puts(run, txn(vec![write(run, LARGE_BYTES)])).await),
        Row::new("KV/Txn, writes or else reads", async move |run| {
            after_two_puts(run, if_version(run, 1, write(run, 3), read(run))).await
        }),
        Row::new("KV/Txn, comparison fails", async move |run| {
            after_two_puts(run, if_version(run, 7, write(run, 3), read(run))).await
        }),
        Row::new("KV/Txn, writes and reads", async move |run| {
            after_two_puts(run, txn(vec![write(run, 3), read(run)])).await
        }),
        Row::new("KV/Txn, most operations", async |run| run.call(puts(run, TXN_OPS_MAX)).await.map(drop)),
        Row::new("KV/Txn, too many operations", async |run| run.call(puts(run, TXN_OPS_MAX + 1)).await.map(drop))
            .refused("too many operations"),
    ]
}

fn watches() -> Vec<Row> {
    vec![
        Row::new("Watch/Watch, events", async |run| {
            let Some(mut watch) = watch(run, key(&run.key("1"))).await? else { return Ok(()) };
            run.until(Stage::Lost).await;
            run.help("KV/Put", put(&run.key("1"), 3)).await?;
            watch.next().await?;
            let cancel = RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id: 0 });
            watch.send(pb::WatchRequest { request_union: Some(cancel) });
            watch.next().await.map(drop)
        })
        .lasting(),
        Row::new("Watch/Watch, resumed", resume).lasting(),
        Row::new("Watch/Watch, history", async |run| {
            let old: pb::PutResponse = decode(run.help("KV/Put", put(&run.key("1"), 3)).await?);
            let request = starting_at(old.header.unwrap().revision, key(&run.key("1")));
            // A node that holds the put names it in every header.
            run.call_other("KV/Range", range(&run.key("1"), "")).await?;
            let Some(mut watch) = watch(run, request).await? else { return Ok(()) };
            watch.next().await.map(drop)
        }),
        Row::new("Watch/Watch, progress", async |run| {
            let request = pb::WatchCreateRequest { progress_notify: true, ..key(&run.key("1")) };
            let Some(mut watch) = watch(run, request).await? else { return Ok(()) };
            watch.next().await.map(drop)
        }),
    ]
}

fn limits() -> Vec<Row> {
    vec![
        Row::new("KV/Put, largest", async |run| run.call(put(&run.key("1"), HUGE_BYTES)).await.map(drop)).alone(),
        Row::new("KV/Put, too large", async |run| run.call(put(&run.key("1"), REQUEST_BYTES_MAX)).await.map(drop))
            .refused("request is too large")
            .alone(),
        Row::new("KV/Put, too large to read", async |run| {
            run.call(put(&run.key("1"), REQUEST_BYTES_MAX + (1 << 20))).await.map(drop)
        })
        .refused("larger than max")
        .alone(),
    ]
}

async fn put_two(run: &Run) -> Outcome {
    run.help("KV/Txn", puts(run, 2)).await.map(drop)
}

/// Makes the tested call on the keys 1 and 2, and records what has become of them.
async fn after_two_puts(run: &Run, request: impl prost::Message) -> Outcome {
    put_two(run).await?;
    run.call(request).await?;
    run.check_keys().await
}

/// Watches as etcd's clients do, which open another stream if one ends.
async fn resume(run: &Run) -> Outcome {
    let before: pb::PutResponse = decode(run.help("KV/Put", put(&run.key("1"), 1)).await?);
    let request = starting_at(before.header.unwrap().revision + 1, key(&run.key("1")));
    let mut opened = watch(run, request.clone()).await;
    run.until(Stage::Lost).await;
    run.help("KV/Put", put(&run.key("1"), 2)).await?;
    for _ in 0..STREAMS_MAX {
        run.forget();
        if let Ok(stream) = opened {
            let Some(mut stream) = stream else { return Ok(()) };
            if stream.next().await.is_ok() {
                return Ok(());
            }
        }
        opened = watch(run, request.clone()).await;
    }
    Err(Failed)
}

/// Returns the stream, unless the watcher is refused.
async fn watch(run: &Run, request: pb::WatchCreateRequest) -> Outcome<Option<Stream<'_>>> {
    let mut watch = run.open(create(request)).await?;
    let created: pb::WatchResponse = decode(watch.next().await?);
    Ok((!created.canceled).then_some(watch))
}

fn delete(run: &Run) -> pb::DeleteRangeRequest {
    pb::DeleteRangeRequest { key: run.key("1").into(), ..Default::default() }
}

fn txn(success: Vec<pb::RequestOp>) -> pb::TxnRequest {
    pb::TxnRequest { success, ..Default::default() }
}

fn puts(run: &Run, count: usize) -> pb::TxnRequest {
    txn((1..=count).map(|number| op(Request::RequestPut(put(&run.key(&number.to_string()), 1)))).collect())
}

/// Builds a txn as Kubernetes does.
fn if_version(run: &Run, version: i64, then: pb::RequestOp, otherwise: pb::RequestOp) -> pb::TxnRequest {
    let target_union = Some(pb::compare::TargetUnion::Version(version));
    let compare = pb::Compare { key: run.key("1").into(), target_union, ..Default::default() };
    pb::TxnRequest { compare: vec![compare], success: vec![then], failure: vec![otherwise] }
}
