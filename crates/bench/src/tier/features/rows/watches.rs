//! Rows for watches.

use bytes::Bytes;
use pb::watch_request::RequestUnion;
use pb::{WatchCreateRequest as Watch, WatchResponse};
use tailwater_api::etcdserverpb as pb;

use super::keys::delete_scratch;
use super::{Row, repeated, row};
use crate::load::{WATCH, creation, prefix_end, watch};
use crate::messages::Messages;
use crate::tier::features::store::{DATA, SCRATCH, Size, key, put};

pub(super) fn rows(size: Size) -> Vec<Row> {
    let many = |count: u64, watch: fn(u64) -> Watch| (0..count).map(watch).collect::<Vec<_>>();
    let keys = move |count| many(count, |number| on_key(SCRATCH, number));
    let overlapping = |number: u64| Watch { range_end: key(SCRATCH, number + 1), ..on_key(SCRATCH, 0) };
    // The keys with even numbers have two events each.
    let events_of = |keys: u64| keys + keys.div_ceil(2);
    let few = size.hundredth();
    vec![
        catch_up("catch up on a prefix", vec![on_prefix(DATA)], events_of(size.0)),
        catch_up("catch up with prev_kv", vec![Watch { prev_kv: true, ..on_prefix(DATA) }], events_of(size.0)),
        catch_up("catch up on n/100 keys", many(few, |number| on_key(DATA, number)), events_of(few)),
        repeated("open a stream of n/100 keys", async move |store| {
            watch(&store.connection, keys(few)).await?;
            Ok(0)
        }),
        row("create and cancel among n keys", async move |store| {
            let mut stream = watch(&store.connection, keys(size.0)).await?;
            store.cpu.repeat(async || create_and_cancel(&mut stream).await).await
        }),
        row("progress of n keys", async move |store| {
            let mut stream = watch(&store.connection, keys(size.0)).await?;
            // etcd reports no progress before the revision at which a watch starts.
            store.put(put("/unwatched/", 0)).await?;
            let request = RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
            store.cpu.repeat(async || Ok(ask(&mut stream, request.clone()).await?.events.len())).await
        }),
        delivery("put to one of n keys", keys(size.0), 1),
        delivery("put to one of n prefixes", many(size.0, |number| on_prefix(key(SCRATCH, number))), 1),
        delivery("put to n/10 equal prefixes", many(size.tenth(), |_| on_prefix(SCRATCH)), size.tenth()),
        delivery("put to n/10 overlapping ranges", many(size.tenth(), overlapping), size.tenth()),
        row("delete n keys in fragments", async move |store| {
            store.fill(SCRATCH, size.0, 0).await?;
            let request = Watch { prev_kv: true, fragment: true, ..on_prefix(SCRATCH) };
            let mut stream = watch(&store.connection, vec![request]).await?;
            let call = async {
                delete_scratch(store, false).await?;
                receive(&mut stream, size.0).await
            };
            store.cpu.once(call).await
        }),
    ]
}

fn on_key(prefix: &str, number: u64) -> Watch {
    Watch { key: key(prefix, number), ..Default::default() }
}

pub(super) fn on_prefix(prefix: impl Into<Bytes>) -> Watch {
    let key = prefix.into();
    Watch { range_end: prefix_end(&key), key, ..Default::default() }
}

/// A row whose call opens `watches` at the first revision, and reads their events.
fn catch_up(name: &str, watches: Vec<Watch>, events: u64) -> Row {
    let requests: Vec<_> = watches.into_iter().map(|watch| creation(Watch { start_revision: 1, ..watch })).collect();
    repeated(name, async move |store| receive(&mut store.connection.stream(WATCH, &requests).await?, events).await)
}

/// A row whose call writes the first key under [`SCRATCH`], and reads the events of `watches`.
pub(super) fn delivery(name: &str, watches: Vec<Watch>, events: u64) -> Row {
    row(name, async move |store| {
        let mut stream = watch(&store.connection, watches.clone()).await?;
        let call = async || {
            store.put(put(SCRATCH, 0)).await?;
            receive(&mut stream, events).await
        };
        store.cpu.repeat(call).await
    })
}

/// Reads at least `events` events, and returns their number.
pub(super) async fn receive(stream: &mut Messages, events: u64) -> anyhow::Result<usize> {
    let mut received = 0;
    while (received as u64) < events {
        let answer: WatchResponse = stream.message().await?;
        anyhow::ensure!(!answer.canceled, "a watch was canceled: {}", answer.cancel_reason);
        received += answer.events.len();
    }
    Ok(received)
}

async fn create_and_cancel(stream: &mut Messages) -> anyhow::Result<usize> {
    let watch_id = ask(stream, RequestUnion::CreateRequest(on_key(DATA, 0))).await?.watch_id;
    let answer = ask(stream, RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id })).await?;
    Ok(answer.canceled.into())
}

async fn ask(stream: &mut Messages, request: RequestUnion) -> anyhow::Result<WatchResponse> {
    stream.send(&pb::WatchRequest { request_union: Some(request) })?;
    stream.message().await
}
