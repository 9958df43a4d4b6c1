//! Rows for ranges, txns, puts and deletes.

use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::range_request::{SortOrder, SortTarget};
use pb::request_op::Request::{RequestPut, RequestRange, RequestTxn};
use pb::response_op::Response;
use pb::{Compare, PutRequest, RangeRequest, RequestOp, TxnRequest};
use tailwater_api::etcdserverpb as pb;

use super::{Row, repeated, row};
use crate::connection::Connection;
use crate::load::{kv, operation, prefix_end, value};
use crate::tier::features::store::{DATA, SCRATCH, Size, Store, key, put};

pub(super) fn ranges(size: Size) -> Vec<Row> {
    let revision = size.old_revision();
    vec![
        range("get", get(0)),
        range("get serializable", RangeRequest { serializable: true, ..get(0) }),
        range("list", list()),
        range("limit 10", RangeRequest { limit: 10, ..list() }),
        range("keys only", RangeRequest { keys_only: true, ..list() }),
        range("count only", RangeRequest { count_only: true, ..list() }),
        range("last 10 by key", sorted(SortTarget::Key, SortOrder::Descend, 10)),
        range("last 10 by version", sorted(SortTarget::Version, SortOrder::Descend, 10)),
        range("first 10 by creation", sorted(SortTarget::Create, SortOrder::Ascend, 10)),
        range("first 10 by value", sorted(SortTarget::Value, SortOrder::Ascend, 10)),
        range("all by change", sorted(SortTarget::Mod, SortOrder::Ascend, 0)),
        range("all by value", sorted(SortTarget::Value, SortOrder::Ascend, 0)),
        range("changed since", RangeRequest { min_mod_revision: revision + 1, ..list() }),
        range("old get", RangeRequest { revision, ..get(0) }),
        range("old list", RangeRequest { revision, ..list() }),
        range("old limit 10", RangeRequest { revision, limit: 10, ..list() }),
        range("old keys only", RangeRequest { revision, keys_only: true, ..list() }),
        range("old count only", RangeRequest { revision, count_only: true, ..list() }),
        streamed("streamed list", list()),
        streamed("streamed keys only", RangeRequest { keys_only: true, ..list() }),
        streamed("streamed old list", RangeRequest { revision, ..list() }),
    ]
}

pub(super) fn txns(size: Size) -> Vec<Row> {
    let numbers = || 0..size.operations();
    let reading = |request| succeeding(vec![operation(RequestRange(request))]);
    let comparing = |compare| TxnRequest { compare, ..Default::default() };
    let reads = [
        ("get n/100 keys", succeeding(numbers().map(|number| operation(RequestRange(get(number)))).collect())),
        ("compare n/100 keys", comparing(numbers().map(|number| exists(get(number))).collect())),
        ("compare n versions", comparing(vec![exists(list())])),
        ("compare n values", comparing(vec![has_value(list())])),
        ("list", reading(list())),
        ("keys only", reading(RangeRequest { keys_only: true, ..list() })),
        ("first created", reading(sorted(SortTarget::Create, SortOrder::Ascend, 1))),
        ("old limit 10", reading(RangeRequest { revision: size.old_revision(), limit: 10, ..list() })),
    ];
    let putting = |number| operation(RequestPut(put(SCRATCH, number)));
    let mut rows = Vec::new();
    for (name, mut request) in reads {
        rows.push(txn(name, request.clone()));
        request.success.push(putting(0));
        rows.push(txn(&format!("{name} and a put"), request));
    }
    rows.push(txn("put n/100 keys", succeeding(numbers().map(putting).collect())));
    let nested = (0..size.operations() / 2).map(|number| operation(RequestTxn(succeeding(vec![putting(number)]))));
    rows.push(txn("nest n/200 txns", succeeding(nested.chain([putting(size.0)]).collect())));
    rows
}

pub(super) fn writes(size: Size) -> Vec<Row> {
    let bytes = usize::try_from(size.0 * 50).unwrap_or(usize::MAX).min(1_000_000);
    let large = PutRequest { value: value(bytes, 0), ..put(DATA, 0) };
    vec![
        single_put("put", put(SCRATCH, 0)),
        single_put("put 50n bytes", large.clone()),
        single_put("put 50n bytes with prev_kv", PutRequest { prev_kv: true, ..large }),
        single_put("put with ignore_value", PutRequest { key: key(DATA, 0), ignore_value: true, ..Default::default() }),
        deletion("delete n keys", size, false),
        deletion("delete n keys with prev_kv", size, true),
    ]
}

pub(super) fn get(number: u64) -> RangeRequest {
    RangeRequest { key: key(DATA, number), ..Default::default() }
}

pub(super) fn list() -> RangeRequest {
    RangeRequest { key: DATA.into(), range_end: prefix_end(DATA.as_bytes()), ..Default::default() }
}

fn sorted(target: SortTarget, order: SortOrder, limit: i64) -> RangeRequest {
    RangeRequest { sort_target: target.into(), sort_order: order.into(), limit, ..list() }
}

fn succeeding(success: Vec<RequestOp>) -> TxnRequest {
    TxnRequest { success, ..Default::default() }
}

fn exists(range: RangeRequest) -> Compare {
    Compare {
        key: range.key,
        range_end: range.range_end,
        result: CompareResult::Greater.into(),
        target: CompareTarget::Version.into(),
        target_union: Some(TargetUnion::Version(0)),
    }
}

fn has_value(range: RangeRequest) -> Compare {
    Compare {
        target: CompareTarget::Value.into(),
        target_union: Some(TargetUnion::Value("\0".into())),
        ..exists(range)
    }
}

pub(super) fn range(name: &str, request: RangeRequest) -> Row {
    repeated(name, async move |store| read(&store.connection, request.clone()).await)
}

pub(super) async fn read(connection: &Connection, request: RangeRequest) -> anyhow::Result<usize> {
    let is_count = request.count_only;
    let answer = kv(connection).range(request).await?.into_inner();
    Ok(if is_count { answer.count.try_into()? } else { answer.kvs.len() })
}

fn streamed(name: &str, request: RangeRequest) -> Row {
    repeated(name, async move |store| {
        let mut parts = kv(&store.connection).range_stream(request.clone()).await?.into_inner();
        let mut keys = 0;
        while let Some(part) = parts.message().await? {
            keys += part.range_response.map_or(0, |part| part.kvs.len());
        }
        Ok(keys)
    })
}

fn txn(name: &str, request: TxnRequest) -> Row {
    repeated(name, async move |store| {
        let answer = kv(&store.connection).txn(request.clone()).await?.into_inner();
        anyhow::ensure!(answer.succeeded, "a comparison failed");
        let counts = answer.responses.into_iter().map(|part| match part.response {
            Some(Response::ResponseRange(range)) => range.kvs.len(),
            _ => 1,
        });
        Ok(counts.sum())
    })
}

pub(super) fn single_put(name: &str, request: PutRequest) -> Row {
    repeated(name, async move |store| store.put(request.clone()).await)
}

fn deletion(name: &str, size: Size, prev_kv: bool) -> Row {
    row(name, async move |store| {
        store.fill(SCRATCH, size.0, 0).await?;
        store.cpu.once(delete_scratch(store, prev_kv)).await
    })
}

pub(super) async fn delete_scratch(store: &Store, prev_kv: bool) -> anyhow::Result<usize> {
    let request = pb::DeleteRangeRequest { key: SCRATCH.into(), range_end: prefix_end(SCRATCH.as_bytes()), prev_kv };
    let answer = kv(&store.connection).delete_range(request).await?.into_inner();
    Ok(if prev_kv { answer.prev_kvs.len() } else { answer.deleted.try_into()? })
}
