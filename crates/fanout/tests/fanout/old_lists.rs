//! Tests what a list below the window takes from the source.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use tailwater_fanout::{Fanout, FanoutConfig, ListQuery, RangeAnswer, RangeQuery, ReadError};
use tailwater_model::{KeyRange, Revision, Selection, SortBy};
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

/// Reads all keys at `at` in 20 descending pages.
fn read_descending(world: &World, fanout: &Fanout, at: Revision) {
    let selection = Selection { sort: Some((SortBy::Key, true)), ..Selection::first(KEYS / 20) };
    let mut end = Bytes::from("l");
    for _ in 0..20 {
        let page =
            read(world, fanout, &RangeQuery { selection, ..page_of(KeyRange::Span("k".into(), end), Some(at), 0) });
        end = Bytes::copy_from_slice(page.events.last().unwrap().key());
    }
    assert_eq!(end, key(0));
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
    read_descending(&world, &fanout, at);
    assert!(world.keys_sent.load(Ordering::SeqCst) <= 3 * KEYS);
    fanout.stop();
}

#[test]
fn descending_pages_after_a_mass_delete_read_and_count_each_key_once() {
    let (world, at) = filled();
    world.commit(&(0..KEYS).map(|number| (key(number).into(), None)).collect::<Vec<_>>());
    let fanout = start(&world, without_window());
    read_descending(&world, &fanout, at);
    assert_eq!(world.values_sent.load(Ordering::SeqCst), KEYS);
    assert!(world.keys_sent.load(Ordering::SeqCst) <= 2 * KEYS + 100);
    assert!(world.keys_counted.load(Ordering::SeqCst) <= KEYS);
    fanout.stop();
}

/// Gives every key a new value of `bytes` bytes, and returns that revision.
fn change_all(world: &World, bytes: usize) -> Revision {
    let value = |number: usize| Some(vec![u8::try_from(number % 251).unwrap(); bytes]);
    Revision(world.commit(&(0..KEYS).map(|number| (key(number).into(), value(number))).collect::<Vec<_>>()))
}

#[test]
fn only_the_values_of_the_answer_are_loaded() {
    let (world, old) = filled();
    change_all(&world, 300);
    world.put(&key(77), b"later");
    let bounds = (world.revision(), 0, 0, 0);
    // This fanout stands for a member's, which has left its values on the disk.
    let fanout = start(&world, FanoutConfig { unread_value_bytes_min: Some(1), ..without_window() });
    fanout.set_memory_short(true);
    fanout.drop_values(&mut None, usize::MAX);
    let sorts = [SortBy::Key, SortBy::Version, SortBy::Create, SortBy::Mod].map(|by| Some((by, true)));
    let filtered = Selection { revision_bounds: bounds, ..Selection::default() };
    for revision in [None, Some(old)] {
        for selection in sorts.map(|sort| Selection { sort, ..Selection::first(3) }).into_iter().chain([filtered]) {
            for keys_only in [false, true] {
                let query = RangeQuery { selection, keys_only, ..page_of(all(), revision, 0) };
                let keys = read(&world, &fanout, &query).events.len();
                assert_eq!(world.values_sent.swap(0, Ordering::SeqCst), if keys_only { 0 } else { keys }, "{query:?}");
            }
        }
    }
    fanout.stop();
}

#[test]
fn a_sort_by_value_reserves_memory_for_the_values_that_it_keeps() {
    let (world, at) = filled();
    change_all(&world, 10);
    let fanout = start(&world, FanoutConfig { list_memory_bytes_max: 2 << 20, ..without_window() });
    let other = fanout.reserve_list(1 << 20).unwrap();
    let sorted = |limit| RangeQuery {
        selection: Selection { sort: Some((SortBy::Value, false)), ..Selection::first(limit) },
        keys_only: true,
        ..page_of(all(), Some(at), 0)
    };
    assert_eq!(read(&world, &fanout, &sorted(10)).permit.bytes(), 0);
    assert!(matches!(fanout.range_here(sorted(0)), Err(ReadError::TooManyRequests)));
    drop(other);
    assert!(read(&world, &fanout, &sorted(0)).permit.bytes() < KEYS * 100, "the values' share is given back");
    fanout.stop();
}

#[test]
fn a_list_that_cannot_fit_is_refused_before_it_has_loaded_much() {
    let world = World::new();
    let at = change_all(&world, 5000);
    change_all(&world, 10);
    let fanout = start(&world, FanoutConfig { list_memory_bytes_max: 45 << 20, ..without_window() });
    let other = fanout.reserve_list(1 << 20).unwrap();
    let list = page_of(all(), Some(at), 0);
    assert!(matches!(fanout.range_here(list.clone()), Err(ReadError::TooManyRequests)));
    assert!(world.values_sent.swap(0, Ordering::SeqCst) < KEYS / 5);
    drop(other);
    assert!(read(&world, &fanout, &list).permit.bytes() > KEYS * 5000);
    assert_eq!(world.values_sent.load(Ordering::SeqCst), KEYS);
    fanout.stop();
}
