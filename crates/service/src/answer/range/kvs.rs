//! The encoded `kvs` fields of a range response.

use std::sync::Arc;
use std::vec::IntoIter;

use bytes::Bytes;
use tailwater_api::wire;
use tailwater_model::Event;

use super::{CHUNK_BYTES, FIELD_KVS};

/// The fields that are still to be sent, split into parts at field boundaries. Only one of the two lists is in use.
pub(super) struct Kvs {
    events: IntoIter<Arc<Event>>,
    without_values: IntoIter<Bytes>,
}

impl Kvs {
    pub(super) fn new(events: Vec<Arc<Event>>, keys_only: bool) -> Self {
        let (events, without_values) =
            if keys_only { (Vec::new(), encode_keys(&events)) } else { (events, Vec::new()) };
        Self { events: events.into_iter(), without_values: without_values.into_iter() }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Bytes> {
        self.events.as_slice().iter().map(|event| event.bytes()).chain(self.without_values.as_slice())
    }

    pub(super) fn first(&self) -> Option<&Bytes> {
        self.iter().next()
    }

    /// Drops the first part.
    pub(super) fn advance(&mut self) {
        if self.events.next().is_none() {
            self.without_values.next();
        }
    }
}

/// Encodes the fields without their values, all at once. Encoding them on demand would double the cost, because they
/// would have to be measured first, and would keep the values in memory while a slow client reads. The lease is
/// included, as in etcd 3.6.
fn encode_keys(events: &[Arc<Event>]) -> Vec<Bytes> {
    let mut parts = Vec::new();
    let mut part = Vec::new();
    for (number, event) in (1..).zip(events) {
        let [before, after] = event.key_value_without_value();
        wire::put_bytes_header(&mut part, FIELD_KVS, before.len() + after.len());
        part.extend_from_slice(before);
        if !after.is_empty() {
            part.extend_from_slice(after);
        }
        if part.len() >= CHUNK_BYTES || number == events.len() {
            parts.push(Bytes::copy_from_slice(&part));
            part.clear();
        }
    }
    parts
}
