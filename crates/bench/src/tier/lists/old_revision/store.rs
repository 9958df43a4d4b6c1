//! Fills a store with copies of a recording's keys, writes the recorded history over them, and keeps a model of both.
//!
//! Each copy begins as the recording stands halfway through. The whole recording is then played over one copy after
//! another, without its leases. So the history updates and deletes keys that the clients list, and creates others.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use prost::Message;
use tailwater_api::etcdserverpb as pb;
use tailwater_api::mvccpb::event::EventType;
use tailwater_api::mvccpb::{Event, KeyValue};
use tonic::Code;

use super::{PATIENCE, RETRY_PAUSE};
use crate::drive::{Measured, Pace};
use crate::load::{Kv, answered, connect, kv, micros, micros_between};
use crate::workload::replay::plan::{Plan, Turn, Turns};
use crate::workload::replay::writer::{copied_key, transaction};

/// The prefix of all keys.
pub(super) const ROOT: &str = "/old/";
/// What a window counts for an unpacked event, beyond its encoding.
const EVENT_OVERHEAD_BYTES: usize = 208;
/// The size of a transaction that fills the store. Both are within etcd's default limits.
const FILL_PUTS_MAX: usize = 128;
const FILL_BYTES_MAX: usize = 1 << 20;
/// Maximum number of transactions in flight, for the fill and for the history.
const FILLS_IN_FLIGHT: usize = 8;
const WRITES_IN_FLIGHT: usize = 256;

/// What the clients must get.
pub(super) struct Model {
    /// The revision at which the clients list.
    pub(super) revision: i64,
    /// The keys at that revision, in order.
    pub(super) listed: Vec<KeyValue>,
    /// The event of each later revision whose write has been acknowledged.
    pub(super) events: Mutex<BTreeMap<i64, Event>>,
}

/// The only writer of a store.
pub(super) struct Store<'a> {
    plan: &'a Plan,
    kv: Kv,
    model: Arc<Model>,
    live: BTreeMap<Bytes, KeyValue>,
    /// The remaining steps of each copy whose history has begun.
    copies: Vec<Turns<'a>>,
    /// The size of the model's events; see [`window_bytes`].
    age_bytes: u64,
}

impl Model {
    /// Returns the latest revision that has been acknowledged.
    pub(super) fn newest(&self) -> i64 {
        self.events.lock().last_key_value().map_or(self.revision, |(revision, _)| *revision)
    }

    /// Returns how many of the latest events fit into a window of this size without packing.
    pub(super) fn unpacked_reach(&self, bytes_max: u64) -> usize {
        let mut bytes = 0;
        let fits = |event: &&Event| {
            bytes += window_bytes(event);
            bytes <= bytes_max
        };
        self.events.lock().values().rev().take_while(fits).count()
    }
}

impl<'a> Store<'a> {
    /// Puts at least `bytes` of keys and values into an empty store.
    pub(super) async fn fill(plan: &'a Plan, endpoint: &str, bytes: u64) -> anyhow::Result<Self> {
        let kv = kv(&connect(endpoint, 1).await?[0]);
        let puts = first_puts(plan, bytes)?;
        let send = |batch: Vec<pb::PutRequest>| {
            let put = |put| pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) };
            let request = pb::TxnRequest { success: batch.iter().cloned().map(put).collect(), ..Default::default() };
            let kv = kv.clone();
            async move { (batch, commit(kv, request).await) }
        };
        let mut answers = futures_util::stream::iter(batches(puts)).map(send).buffer_unordered(FILLS_IN_FLIGHT);
        let mut live = BTreeMap::new();
        let mut newest = 0;
        while let Some((batch, revision)) = answers.next().await {
            let revision = revision.context("filling the store")?;
            newest = revision.max(newest);
            for put in batch {
                apply(&mut live, put.key, Some(put.value), revision);
            }
        }
        drop(answers);
        let model = Model { revision: newest, listed: live.values().cloned().collect(), events: Mutex::default() };
        Ok(Self { plan, kv, model: Arc::new(model), live, copies: Vec::new(), age_bytes: 0 })
    }

    pub(super) fn model(&self) -> Arc<Model> {
        Arc::clone(&self.model)
    }

    /// Writes the history at full speed, until it would fill a window of `bytes` without packing.
    pub(super) async fn age(&mut self, bytes: u64) -> anyhow::Result<()> {
        self.write(0, |age_bytes| age_bytes >= bytes).await.map(drop)
    }

    /// Makes `rate` further writes of the history a second, or as many as possible if that is 0. Stops once `is_done`
    /// says so, which is given the size of the history.
    pub(super) async fn write(&mut self, rate: u64, is_done: impl Fn(u64) -> bool) -> anyhow::Result<Measured> {
        let pace = Pace { rate, total: None, time: Duration::MAX };
        let mut measured = Measured::new();
        let mut in_flight = FuturesUnordered::new();
        let mut count = 0;
        let begin = Instant::now();
        loop {
            let may_send = in_flight.len() < WRITES_IN_FLIGHT && !is_done(self.age_bytes);
            let due = pace.due(begin, count);
            if may_send && due <= Instant::now() {
                let (copy, turn) = self.next_turn();
                let step = &self.plan.steps[turn.step];
                let key = copied_key(ROOT, &self.plan.keys[step.key], copy);
                let known = self.live.get(&key).map_or(0, |pair| pair.mod_revision);
                let answer = change(self.kv.clone(), key.clone(), known, step.value.clone(), self.model.newest());
                measured.lateness.saturating_record(micros_between(due, Instant::now()));
                in_flight.push(async move { (copy, turn, key, due, answer.await) });
                count += 1;
                continue;
            }
            let (copy, turn, key, due, revision) = tokio::select! {
                Some(answered) = in_flight.next() => answered,
                () = tokio::time::sleep_until(due.into()), if may_send => continue,
                else => return Ok(measured),
            };
            let revision = revision.context("writing the history")?;
            measured.latency.saturating_record(micros(due));
            self.copies[copy].on_written(turn, revision);
            let event = apply(&mut self.live, key, self.plan.steps[turn.step].value.clone(), revision);
            self.age_bytes += window_bytes(&event);
            self.model.events.lock().insert(revision, event);
        }
    }

    /// Returns a copy and its next step. Begins another copy if all remaining steps wait for writes in flight.
    fn next_turn(&mut self) -> (usize, Turn) {
        loop {
            if let Some(next) = self.copies.iter_mut().enumerate().find_map(|(copy, it)| Some((copy, it.take()?))) {
                return next;
            }
            self.copies.push(Turns::new(self.plan, 1));
        }
    }
}

/// Returns at least `bytes` of keys and values: copies of those that exist halfway through the recording.
fn first_puts(plan: &Plan, bytes: u64) -> anyhow::Result<Vec<pb::PutRequest>> {
    let mut values = vec![None; plan.keys.len()];
    for step in &plan.steps[..plan.steps.len().div_ceil(2)] {
        values[step.key].clone_from(&step.value);
    }
    let existing: Vec<_> = plan.keys.iter().zip(values).filter_map(|(key, value)| Some((key, value?))).collect();
    ensure!(!existing.is_empty(), "no key exists halfway through the recording; make a longer one");
    let mut puts = Vec::new();
    let mut filled = 0;
    for (copy, (key, value)) in (0..).flat_map(|copy| existing.iter().map(move |pair| (copy, pair))) {
        if filled >= bytes {
            break;
        }
        let key = copied_key(ROOT, key, copy);
        filled += (key.len() + value.len()) as u64;
        puts.push(pb::PutRequest { key, value: value.clone(), ..Default::default() });
    }
    Ok(puts)
}

/// Groups puts into transactions.
fn batches(puts: Vec<pb::PutRequest>) -> Vec<Vec<pb::PutRequest>> {
    let mut batches: Vec<Vec<_>> = Vec::new();
    let mut bytes = 0;
    for put in puts {
        bytes += put.encoded_len();
        match batches.last_mut() {
            Some(batch) if batch.len() < FILL_PUTS_MAX && bytes <= FILL_BYTES_MAX => batch.push(put),
            _ => {
                bytes = put.encoded_len();
                batches.push(vec![put]);
            }
        }
    }
    batches
}

async fn commit(mut kv: Kv, request: pb::TxnRequest) -> anyhow::Result<i64> {
    Ok(answered(kv.txn(request)).await?.into_inner().header.context("a response has no header")?.revision)
}

/// Puts or deletes a key whose `mod_revision` is `known` at revision `before`. Returns the revision of the write.
///
/// Late watches can hold up etcd until writes time out, so those are repeated. The comparison lets only one apply.
async fn change(kv: Kv, key: Bytes, known: i64, value: Option<Bytes>, mut before: i64) -> anyhow::Result<i64> {
    let request = transaction(key.clone(), known, value, 0);
    let (answer, was_repeated) = repeated(async || kv.clone().txn(request.clone()).await).await?;
    let mut after = answer.header.context("a response has no header")?.revision;
    if answer.succeeded {
        return Ok(after);
    }
    ensure!(was_repeated, "a key's revision isn't that of its last write");
    // An earlier attempt was applied. A deleted key doesn't show when, so search for the revision.
    while after - before > 1 {
        let revision = before.midpoint(after);
        let read = pb::RangeRequest { key: key.clone(), revision, keys_only: true, ..Default::default() };
        let (found, _) = repeated(async || kv.clone().range(read.clone()).await).await?;
        if found.kvs.first().map_or(0, |pair| pair.mod_revision) == known {
            before = revision;
        } else {
            after = revision;
        }
    }
    Ok(after)
}

/// Repeats a call while the server is overloaded. Returns the response, and whether there were earlier attempts.
async fn repeated<T>(call: impl AsyncFn() -> tonic::Result<tonic::Response<T>>) -> anyhow::Result<(T, bool)> {
    let begin = Instant::now();
    let mut was_repeated = false;
    loop {
        match answered(call()).await {
            Ok(response) => return Ok((response.into_inner(), was_repeated)),
            Err(error) => {
                let code = error.downcast_ref().map(tonic::Status::code);
                if !matches!(code, Some(Code::Unavailable | Code::ResourceExhausted)) || begin.elapsed() > PATIENCE {
                    return Err(error);
                }
            }
        }
        was_repeated = true;
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

/// Applies a put, or a delete if there is no value. Returns the event that a watch with `prev_kv` must get.
fn apply(live: &mut BTreeMap<Bytes, KeyValue>, key: Bytes, value: Option<Bytes>, revision: i64) -> Event {
    let prev_kv = live.remove(&key);
    let deleted = KeyValue { key, mod_revision: revision, ..Default::default() };
    let Some(value) = value else {
        return Event { r#type: EventType::Delete.into(), kv: Some(deleted), prev_kv };
    };
    let (create_revision, version) = prev_kv.as_ref().map_or((revision, 1), |it| (it.create_revision, it.version + 1));
    let pair = KeyValue { create_revision, version, value, ..deleted };
    live.insert(pair.key.clone(), pair.clone());
    Event { r#type: EventType::Put.into(), kv: Some(pair), prev_kv }
}

/// Returns what an event takes of `--window-bytes` if it isn't packed.
fn window_bytes(event: &Event) -> u64 {
    (event.kv.as_ref().map_or(0, Message::encoded_len) + EVENT_OVERHEAD_BYTES) as u64
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::Record;

    #[test]
    fn the_store_begins_with_copies_of_the_keys_that_exist_halfway() -> anyhow::Result<()> {
        let put = |key: &'static str, value: &'static str| Record {
            key: key.into(),
            value: value.into(),
            ..Record::default()
        };
        let mut records = vec![put("a", "1"), put("b", "1"), put("a", "2"), Record { is_delete: true, ..put("b", "") }];
        records.extend([put("a", "3"), put("b", "2"), put("c", "1"), put("d", "1")]);
        let puts = first_puts(&Plan::new(records), 12)?;
        let pairs: Vec<_> = puts.iter().map(|put| (&put.key[..], &put.value[..])).collect();
        assert_eq!(pairs, [(&b"/old/0/0:a"[..], &b"2"[..]), (b"/old/0/1:a", b"2")]);
        assert!(first_puts(&Plan::new(Vec::new()), 12).is_err());
        Ok(())
    }

    #[test]
    fn the_fill_stays_within_the_limits_of_a_transaction() {
        let put = |bytes| pb::PutRequest { value: vec![0; bytes].into(), ..Default::default() };
        let puts = [vec![put(1); 130], vec![put(FILL_BYTES_MAX / 2); 2]].concat();
        assert_eq!(batches(puts).iter().map(Vec::len).collect::<Vec<_>>(), [128, 3, 1]);
    }
}
