//! Counts the allocations of delivery. Measured: 3 per response, two for its bytes and one to detect when the transport
//! is done with them. A group's events are encoded once, so the number of events doesn't matter. A response with a
//! batch of events thus needs far less than one allocation per event.
#![allow(clippy::unwrap_used, missing_docs, unreachable_pub, reason = "tests")]
#![expect(unsafe_code, reason = "an allocator that counts")]

mod support;

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use support::{World, config, start, watch};
use tailwater_fanout::{FanoutConfig, WatchStream};
use tailwater_model::KeyRange;

thread_local! {
    static COUNT: Cell<usize> = const { Cell::new(0) };
}

/// Counts allocations per thread, so that the tail thread doesn't affect the result.
struct Counting;

// SAFETY: every call goes to the system's allocator unchanged.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        COUNT.with(|count| count.set(count.get() + 1));
        // SAFETY: the caller upholds the contract of `GlobalAlloc::alloc`.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, ptr: *mut u8, layout: Layout) {
        // SAFETY: the caller upholds the contract of `GlobalAlloc::dealloc`.
        unsafe { System.dealloc(ptr, layout) }
    }
}

#[global_allocator]
static ALLOCATOR: Counting = Counting;

const STREAMS: usize = 1000;
const BATCH: usize = 20;

fn pull(stream: &mut WatchStream) -> usize {
    let mut pieces = 0;
    while let Poll::Ready(Some(_)) = Pin::new(&mut *stream).poll_next(&mut Context::from_waker(Waker::noop())) {
        pieces += 1;
    }
    pieces
}

#[test]
fn delivery_allocates_little_and_by_response_rather_than_by_event() {
    let world = World::new();
    let fanout = start(&world, FanoutConfig { stream_chunk_bytes: 64 << 10, ..config() });
    let mut streams: Vec<_> = (0..STREAMS)
        .map(|_| {
            let (control, mut stream) = fanout.open_stream(None);
            control.create(watch(KeyRange::all(), 0), None);
            pull(&mut stream);
            (control, stream)
        })
        .collect();
    let (mut pieces, mut allocations) = (0, 0);
    for round in 0..5 {
        // Each batch from the tail costs an extra allocation, so commit all puts as one batch.
        let puts: Vec<_> = (0..BATCH).map(|i| vec![(format!("k{i}").into(), Some(vec![b'v'; 100]))]).collect();
        world.commit_together(&puts);
        world.settle(&fanout);
        // Watchers are marked by the delivery worker after the revision is published.
        std::thread::sleep(std::time::Duration::from_millis(200));
        let before = COUNT.with(Cell::get);
        let pulled: usize = streams.iter_mut().map(|(_, stream)| pull(stream)).sum();
        if round > 0 {
            (pieces, allocations) = (pieces + pulled, allocations + COUNT.with(Cell::get) - before);
        }
    }
    assert!(pieces >= 4 * STREAMS, "every stream gets its events: {pieces} pieces");
    let events = 4 * BATCH * STREAMS;
    eprintln!("{allocations} allocations for {pieces} pieces and {events} events");
    assert!(allocations < events, "{allocations} allocations for {events} events");
    assert!(allocations <= 3 * pieces + STREAMS, "{allocations} allocations for {pieces} pieces");
    fanout.stop();
}

/// If each batch were a piece of its own, a busy fanout would need more CPU for an event the further it is behind.
#[test]
fn a_watcher_that_is_many_small_batches_behind_gets_one_piece() {
    let world = World::new();
    let fanout = start(&world, FanoutConfig { stream_chunk_bytes: 64 << 10, ..config() });
    let (control, mut stream) = fanout.open_stream(None);
    control.create(watch(KeyRange::all(), 0), None);
    pull(&mut stream);
    for _ in 0..BATCH {
        world.commit_together(&[vec![("k".into(), Some(vec![b'v'; 1000]))]]);
        world.settle(&fanout);
    }
    assert_eq!(pull(&mut stream), 1);
    fanout.stop();
}
