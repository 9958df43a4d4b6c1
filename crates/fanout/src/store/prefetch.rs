//! Loads what a walk over many keys will read into the CPU cache.
//!
//! From the tree to a key's bytes, a walk follows up to five pointers. Each lock on that way makes the CPU finish the reads
//! before it, so the cache misses of different keys never overlap. Prefetches do overlap, since no lock waits for them.

use std::sync::Arc;

use tailwater_model::{Event, Revision};

use crate::store::version::KeyNode;

/// Number of keys that are prefetched together. Passing over them takes about as long as one cache miss.
const BATCH_KEYS: usize = 32;
/// Number of pointers from a key's node to the bytes of the version before its newest.
const DEPTH_MAX: usize = 4;

/// Passes `nodes` on, and prefetches their versions at `at` first.
pub(crate) fn prefetched<'a>(
    nodes: impl Iterator<Item = &'a Arc<KeyNode>>,
    at: Revision,
) -> impl Iterator<Item = &'a Arc<KeyNode>> {
    let mut nodes = nodes.fuse();
    let batches = std::iter::from_fn(move || {
        let batch: [_; BATCH_KEYS] = std::array::from_fn(|_| nodes.next().inspect(|node| prefetch_shared(node)));
        if batch[BATCH_KEYS - 1].is_some() {
            // Each pass goes one pointer further, through memory that the pass before has asked for.
            for depth in 0..DEPTH_MAX {
                if batch.iter().flatten().filter(|node| node.prefetch(at, depth)).count() == 0 {
                    break;
                }
            }
        }
        batch[0].map(|_| batch)
    });
    batches.flatten().flatten()
}

/// Prefetches `event` at depth 0, and the start of its bytes at depth 1. Returns whether a greater depth has more.
pub(super) fn prefetch_event(event: &Arc<Event>, depth: usize) -> bool {
    match depth {
        0 => prefetch_shared(event),
        1 => prefetch(event.bytes().as_ptr()),
        _ => {}
    }
    depth == 0
}

/// Prefetches a small value, and the two reference counts in front of it.
pub(super) fn prefetch_shared<T>(shared: &Arc<T>) {
    let value = Arc::as_ptr(shared);
    prefetch(value.wrapping_byte_sub(2 * size_of::<usize>()));
    prefetch(value.wrapping_add(1).wrapping_byte_sub(1));
}

fn prefetch<T>(address: *const T) {
    const FIRST_LEVEL: i32 = 0;
    branches::prefetch_read_data::<T, FIRST_LEVEL>(address);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_nodes_are_passed_on_in_order() {
        let event = |revision| Arc::new(Event::delete(Revision(revision), 0, b"k", None));
        for len in [0, 1, BATCH_KEYS - 1, BATCH_KEYS, BATCH_KEYS + 1, 3 * BATCH_KEYS] {
            let nodes: Vec<_> = (0..len).map(|_| Arc::new(KeyNode::new(event(2)).0)).collect();
            for node in nodes.iter().step_by(2) {
                node.push(event(3));
            }
            for at in 1..=3 {
                assert!(prefetched(nodes.iter(), Revision(at)).map(Arc::as_ptr).eq(nodes.iter().map(Arc::as_ptr)));
            }
        }
    }
}
