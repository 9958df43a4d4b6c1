//! Tests what a list below the window takes from the source.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use tailwater_fanout::{Fanout, FanoutConfig, ListQuery, RangeAnswer, RangeQuery, SortBy};
use tailwater_model::{KeyRange, Revision};
use tailwater_testkit::wait_until;

use crate::ranges::{check, page_of};
use crate::support::{World, config, start};

const KEYS: usize = 10_000;

fn key(number: usize) -> String {
    format!("k{number:05}")
}

fn filled() -> (Arc<World>, Revision) {
    let world = World::new();
    let revision = world.commit(&(0..KEYS).map(|number| (key(number).into(), Some(vec![1; 300]))).collect::<Vec<_>>());
    (world, Revision(revision))
}

/// A fanout that has only the newest revision in memory.
fn without_window() -> FanoutConfig {
    FanoutConfig { window_bytes_max: 1, list_memory_bytes_max: 1 << 30, ..config() }
}

/// Updates, deletes and recreates 10 keys each, including the first and the last. Also creates 10.
fn change_some(world: &World) {
    for number in (0..KEYS).step_by(KEYS / 10) {
        world.delete(&key(number));
        world.put(&key(number + 1), b"updated");
        world.put(&(key(number + 2) + "+"), b"created");
        world.delete(&key(number + 999));
        world.put(&key(number + 999), b"recreated");
    }
}

/// Waits until the fanout has evicted all earlier writes.
fn forget(world: &World, fanout: &Fanout) {
    for _ in 0..2 {
        world.put("other", b"");
        world.settle(fanout);
    }
}

fn read(world: &World, fanout: &Fanout, query: &RangeQuery) -> RangeAnswer {
    let answer = fanout.range_here(query.clone()).unwrap();
    check(&world.state.lock().unwrap().events, query, &answer);
    answer
}

fn all() -> KeyRange {
    KeyRange::prefixed("k".into())
}

#[test]
fn only_changed_deleted_and_recreated_keys_come_from_the_source() {
    let (world, at) = filled();
    let early = start(&world, without_window());
    change_some(&world);
    let late = start(&world, config());
    forget(&world, &early);
    for fanout in [early, late] {
        for (sends_whole_pages, sent) in [(false, 30), (true, KEYS)] {
            world.sends_whole_pages.store(sends_whole_pages, Ordering::SeqCst);
            assert_eq!(read(&world, &fanout, &page_of(all(), Some(at), 0)).events.len(), KEYS);
            assert_eq!(world.keys_sent.swap(0, Ordering::SeqCst), sent);
        }
        fanout.stop();
    }
}

#[test]
fn a_single_unchanged_key_needs_no_source() {
    let (world, at) = filled();
    change_some(&world);
    let fanout = start(&world, config());
    for (number, asked) in [(5, 0), (0, 1), (1, 2)] {
        assert_eq!(read(&world, &fanout, &page_of(KeyRange::Key(key(number).into()), Some(at), 0)).events.len(), 1);
        assert_eq!(world.states[0].load(Ordering::SeqCst), asked);
    }
    fanout.stop();
}

#[test]
fn a_streamed_list_takes_only_changed_keys_and_counts_once() {
    let (world, at) = filled();
    change_some(&world);
    let fanout = start(&world, config());
    let query = ListQuery { range: all(), revision: Some(at), limit: KEYS / 2, keys_only: false, count_only: false };
    let (events, end) = crate::lists::read(&mut fanout.list(query).unwrap(), false, || {}).unwrap();
    assert_eq!(events, world.state.lock().unwrap().events[..KEYS / 2]);
    assert_eq!((end.count, end.more), (i64::try_from(KEYS).unwrap(), true));
    assert!(world.keys_sent.load(Ordering::SeqCst) <= 30);
    assert_eq!(world.states[1].load(Ordering::SeqCst), 1);
    fanout.stop();
}

#[test]
fn a_relay_passes_on_only_changed_keys() {
    let (world, at) = filled();
    let relay = start(&world, without_window());
    change_some(&world);
    forget(&world, &relay);
    let reader = Fanout::start(without_window(), relay.source());
    wait_until("the reader has the state", || reader.is_ready());
    assert_eq!(read(&world, &reader, &page_of(all(), Some(at), KEYS - 1)).events.len(), KEYS - 1);
    assert_eq!(world.keys_sent.load(Ordering::SeqCst), 30);
    reader.stop();
    relay.stop();
}

#[test]
fn pages_at_two_fanouts_in_turn_do_not_each_count_the_rest() {
    let (world, at) = filled();
    change_some(&world);
    let fanouts = [start(&world, config()), start(&world, config())];
    let mut range = all();
    for fanout in fanouts.iter().cycle().take(20) {
        let counts = world.states[1].load(Ordering::SeqCst);
        let page = read(&world, fanout, &page_of(range, Some(at), KEYS / 20));
        assert!(world.states[1].load(Ordering::SeqCst) <= counts + 1, "a page costs one count at most");
        let next = [page.events.last().unwrap().key(), b"\0"].concat();
        range = KeyRange::Span(next.into(), "l".into());
    }
    // Each fanout counts the rest once, and then only the pages that the other one has served.
    assert!(world.keys_counted.load(Ordering::SeqCst) <= 3 * KEYS);
    fanouts.iter().for_each(Fanout::stop);
}

#[test]
fn descending_pages_do_not_each_read_the_rest() {
    let (world, at) = filled();
    change_some(&world);
    for number in 0..300 {
        world.put(&format!("kz{number}"), b"newer than the list");
    }
    world.sends_whole_pages.store(true, Ordering::SeqCst);
    let fanout = start(&world, without_window());
    let mut end = Bytes::from("l");
    for _ in 0..20 {
        let page = page_of(KeyRange::Span("k".into(), end), Some(at), KEYS / 20);
        let page = read(&world, &fanout, &RangeQuery { sort: Some((SortBy::Key, true)), ..page });
        end = Bytes::copy_from_slice(page.events.last().unwrap().key());
    }
    assert_eq!(end, key(0));
    assert!(world.keys_sent.load(Ordering::SeqCst) <= 3 * KEYS);
    fanout.stop();
}
