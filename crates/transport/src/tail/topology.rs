//! Tracks a node's current readers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;
use tailwater_model::{Cursor, MemberId};

use super::description::NodeReport;

/// The readers of one node. Clones share state. There is one entry per stream, so the stream limit bounds its size.
#[derive(Clone, Debug, Default)]
pub struct Topology {
    inner: Arc<Mutex<Inner>>,
}

#[derive(Debug, Default)]
struct Inner {
    last_number: u64,
    readers: BTreeMap<u64, NodeReport>,
}

impl Topology {
    /// Registers a reader until the returned guard is dropped.
    #[must_use]
    pub(super) fn register(&self, reader: NodeReport) -> Reader {
        let mut inner = self.inner.lock();
        inner.last_number += 1;
        let number = inner.last_number;
        let id = reader.id;
        inner.readers.insert(number, reader);
        Reader { topology: self.clone(), number, id }
    }

    /// Returns the current readers, sorted by ID. A reader that reconnects before its old stream is closed is listed
    /// once, with its latest description.
    #[must_use]
    pub fn reports(&self) -> Vec<NodeReport> {
        let inner = self.inner.lock();
        let newest: BTreeMap<_, _> = inner.readers.values().map(|reader| (reader.id, reader.clone())).collect();
        newest.into_values().collect()
    }

    /// Returns the length of [`Topology::reports`].
    #[must_use]
    pub fn count(&self) -> usize {
        self.inner.lock().readers.values().map(|reader| reader.id).collect::<BTreeSet<_>>().len()
    }
}

/// A guard that keeps a reader registered.
#[derive(Debug)]
pub struct Reader {
    topology: Topology,
    number: u64,
    id: MemberId,
}

impl Reader {
    /// Returns the reader's node ID.
    #[must_use]
    pub fn id(&self) -> MemberId {
        self.id
    }

    /// Records that everything up to `cursor` has been sent to the reader.
    pub fn reached(&self, cursor: Cursor) {
        if let Some(reader) = self.topology.inner.lock().readers.get_mut(&self.number) {
            reader.reached = cursor;
        }
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        self.topology.inner.lock().readers.remove(&self.number);
    }
}

#[cfg(test)]
mod tests {
    use tailwater_model::Revision;

    use super::*;

    fn node(id: u64, name: &str) -> NodeReport {
        NodeReport { id: MemberId(id), name: name.into(), ..Default::default() }
    }

    #[test]
    fn a_reader_is_listed_until_dropped() {
        let topology = Topology::default();
        let one = topology.register(node(2, "one"));
        let other = topology.register(node(1, "other"));
        one.reached(Cursor { revision: Revision(9), ..Default::default() });
        let readers = topology.reports();
        assert_eq!(readers.iter().map(|reader| reader.id.0).collect::<Vec<_>>(), [1, 2]);
        assert_eq!(readers[1].reached.revision, Revision(9));
        drop(one);
        assert_eq!(topology.reports(), [node(1, "other")]);
        drop(other);
        assert!(topology.reports().is_empty());
    }

    #[test]
    fn a_reconnected_reader_is_listed_once() {
        let topology = Topology::default();
        let old = topology.register(node(1, "old"));
        let new = topology.register(node(1, "new"));
        assert_eq!(topology.reports(), [node(1, "new")]);
        drop(old);
        assert_eq!(topology.reports(), [node(1, "new")]);
        drop(new);
    }
}
