//! Connections and calls shared by the workloads.

use std::sync::LazyLock;
use std::time::{Duration, Instant};

use anyhow::Context;
use bytes::Bytes;
use hdrhistogram::Histogram;
use tailwater_api::etcdserverpb as pb;

use crate::connection::{Access, Connection};
use crate::messages::Messages;

/// A prime, so that multiplying by it scatters the numbers of keys without repeating one.
pub(crate) const SCATTER: u64 = 179_424_673;

/// A client of the KV service.
pub(crate) type Kv = pb::kv_client::KvClient<Connection>;

/// Creates a KV client on this connection.
pub(crate) fn kv(channel: &Connection) -> Kv {
    Kv::new(channel.clone()).max_decoding_message_size(1 << 30)
}

/// Wraps a request for a branch of a txn.
pub(crate) fn operation(request: pb::request_op::Request) -> pb::RequestOp {
    pb::RequestOp { request: Some(request) }
}

/// Generates a value of the given length. Its content varies with `number`.
pub(crate) fn value(length: usize, number: u64) -> Bytes {
    let mut value = Vec::with_capacity(length);
    fill(&mut value, length, number);
    value.into()
}

/// Pads a value to `length` with incompressible bytes, because compressible values would understate a server's costs.
pub(crate) fn fill(value: &mut Vec<u8>, length: usize, number: u64) {
    const NOISE_BYTES: usize = 1 << 20;
    static NOISE: LazyLock<Vec<u8>> = LazyLock::new(|| {
        // xorshift64 (Marsaglia 2003).
        let mut state = 0x9e37_79b9_7f4a_7c15u64;
        let mut next = || {
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            state.to_le_bytes()
        };
        (0..NOISE_BYTES / 8).flat_map(|_| next()).collect()
    });
    // Multiply by a prime, so that consecutive numbers give different values.
    let mut begin = usize::try_from(number.wrapping_mul(4099) % NOISE_BYTES as u64).unwrap_or_default();
    while value.len() < length {
        let end = NOISE_BYTES.min(begin + length - value.len());
        value.extend_from_slice(&NOISE[begin..end]);
        begin = 0;
    }
}

/// Opens `count` connections to a server, without TLS or authentication.
pub(crate) async fn connect(endpoint: &str, count: usize) -> anyhow::Result<Vec<Connection>> {
    Access::default().connect(&[endpoint.to_owned()], count).await
}

/// Waits for a call, with a timeout.
pub(crate) async fn answered<T, E: Into<anyhow::Error>>(call: impl Future<Output = Result<T, E>>) -> anyhow::Result<T> {
    tokio::time::timeout(Duration::from_secs(60), call)
        .await
        .context("the call timed out after one minute")?
        .map_err(Into::into)
}

/// Returns the `range_end` that selects all keys with this prefix.
pub(crate) fn prefix_end(prefix: &[u8]) -> Bytes {
    let Some(last) = prefix.iter().rposition(|byte| *byte < u8::MAX) else { return "\0".into() };
    [&prefix[..last], &[prefix[last] + 1]].concat().into()
}

/// Checks that no key exists under a run's random prefix, and returns the store's revision.
pub(crate) async fn check_unused(channel: &Connection, root: &str) -> anyhow::Result<i64> {
    let (key, range_end) = (root.to_owned().into(), prefix_end(root.as_bytes()));
    let request = pb::RangeRequest { key, range_end, count_only: true, ..Default::default() };
    let found = answered(kv(channel).range(request)).await.with_context(|| format!("reading {root}"))?.into_inner();
    anyhow::ensure!(
        found.count == 0,
        "keys already exist under {root}; run the command again to use a new random prefix"
    );
    Ok(found.header.context("a response has no header")?.revision)
}

pub(crate) const WATCH: &str = "/etcdserverpb.Watch/Watch";

/// Wraps a watch for its stream.
pub(crate) fn creation(create: pb::WatchCreateRequest) -> pb::WatchRequest {
    pb::WatchRequest { request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)) }
}

/// Opens a stream with the given watches, and waits until all are created.
///
/// # Errors
/// Fails if a watch is rejected, or the stream ends.
pub(crate) async fn watch(channel: &Connection, creates: Vec<pb::WatchCreateRequest>) -> anyhow::Result<Messages> {
    let requests: Vec<_> = creates.into_iter().map(creation).collect();
    let mut stream = channel.stream(WATCH, &requests).await?;
    // No event can arrive between the `created` responses: watches from the current revision are created before any
    // write, and a watch from an older revision has its stream to itself.
    for _ in requests {
        let created: pb::WatchResponse = stream.message().await?;
        anyhow::ensure!(created.created && !created.canceled, "a watch was refused: {}", created.cancel_reason);
    }
    Ok(stream)
}

/// Watches the prefix that the writers use, starting at `start_revision` (0 means now). Consumes the `created`
/// response.
pub(crate) async fn open_watch(channel: &Connection, start_revision: i64) -> anyhow::Result<Messages> {
    let key = "/watch/".into();
    let range_end = "/watch0".into();
    watch(channel, vec![pb::WatchCreateRequest { key, range_end, start_revision, ..Default::default() }]).await
}

/// Creates a histogram that records microseconds to three significant digits.
pub(crate) fn histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1, 600_000_000, 3).expect("constant bounds are valid")
}

/// Returns the elapsed microseconds, at least 1.
pub(crate) fn micros(since: Instant) -> u64 {
    micros_between(since, Instant::now())
}

/// Returns the microseconds between two instants, at least 1.
pub(crate) fn micros_between(from: Instant, to: Instant) -> u64 {
    u64::try_from(to.saturating_duration_since(from).as_micros()).unwrap_or(u64::MAX).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_end_of_a_prefix_follows_all_of_its_keys() {
        assert_eq!([&b"/a/"[..], b"a\xff", b"\xff", b""].map(prefix_end), ["/a0", "b", "\0", "\0"]);
    }
}
