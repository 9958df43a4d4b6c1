//! Exposes matching and encoding in isolation, for benchmarks.

use std::sync::Arc;

use bytes::BytesMut;
use tailwater_model::{KeyRange, Revision, Term};

use crate::WatchFilter;
use crate::watch::encode::{Head, NodeIds};
use crate::watch::group::GroupKey;
use crate::watch::inbox::Inbox;
use crate::watch::registry::Registry;

/// A set of watchers to match keys against.
#[derive(Default)]
pub struct Matching {
    registry: Registry,
    hits: Vec<usize>,
}

impl Matching {
    /// Adds a watcher.
    pub fn watch(&mut self, range: &KeyRange) {
        let key = GroupKey::new(range, WatchFilter::default(), false);
        self.registry.acquire(key, 0, &Arc::new(Inbox::new(1)));
    }

    /// Returns the number of watched ranges that contain `key`.
    pub fn find(&mut self, key: &[u8]) -> usize {
        self.hits.clear();
        self.registry.find(key, &mut self.hits);
        self.hits.len()
    }
}

/// Appends the part of a watch response that precedes the events.
pub fn put_head(out: &mut BytesMut, revision: Revision) {
    let head = Head { revision, term: Term(2), watch_id: 3, ..Head::default() };
    head.put(out, NodeIds { cluster_id: 1 << 60, member_id: 1 << 61 }, 512);
}
