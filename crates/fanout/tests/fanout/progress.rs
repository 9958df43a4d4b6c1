//! Progress at revision R comes after everything up to R and before anything above it. [`Client`] checks this with every
//! response.

use tailwater_fanout::FanoutConfig;
use tailwater_model::{Fact, KeyRange, Term};

use crate::support::{Client, World, config, start, watch};

fn key(key: &'static str) -> KeyRange {
    KeyRange::Key(key.into())
}

#[test]
fn progress_of_a_slow_watcher_is_not_below_its_events() {
    // The three configurations serve events from shared chunks, from the window, and from history.
    for (watch_memory_bytes_max, window_bytes_max) in [(1 << 20, 1 << 20), (1, 1 << 20), (1, 4000)] {
        let world = World::new();
        let fanout = start(&world, FanoutConfig { watch_memory_bytes_max, window_bytes_max, ..config() });
        let mut client = Client::new(&world, &fanout);
        client.create(watch(KeyRange::all(), 0));
        client.poll();
        for i in 0..300 {
            if i == 100 {
                world.settle(&fanout);
                client.control.progress();
            }
            world.put(&format!("k{}", i % 10), &[b'v'; 500]);
        }
        world.settle(&fanout);
        client.poll_until("all came", |client| client.is_complete() && !client.progress.is_empty());
        fanout.stop();
    }
}

/// A client that needs a consistent read waits for this progress response.
#[test]
fn progress_comes_although_the_watchers_never_pause() {
    let world = World::new();
    let fanout = start(&world, config());
    let mut client = Client::new(&world, &fanout);
    for name in ["a", "b", "c"] {
        client.create(watch(key(name), 0));
    }
    client.poll();
    for round in 0..300 {
        // Write more than fits in one piece.
        for name in ["a", "b", "c"] {
            world.put(name, &[b'v'; 1500]);
        }
        world.settle(&fanout);
        if round % 10 == 0 {
            client.control.progress();
        }
        client.poll();
        assert!(round == 0 || !client.is_complete(), "a watcher paused");
    }
    assert!(client.progress.len() >= 5, "told of progress {} times", client.progress.len());
    fanout.stop();
}

#[test]
fn a_watcher_far_behind_does_not_hold_up_the_others_when_progress_is_asked_for() {
    let world = World::new();
    for _ in 0..3000 {
        world.put("a", &[b'v'; 500]);
    }
    let fanout = start(&world, config());
    let mut client = Client::new(&world, &fanout);
    client.create(watch(key("a"), 2));
    client.create(watch(key("b"), 0));
    client.poll();
    client.control.progress();
    while client.watchers[&0].received < 1500 {
        world.put("b", b"v");
        world.settle(&fanout);
        client.poll();
    }
    assert!(client.progress.is_empty() && client.watchers[&1].received > 100, "{}", client.watchers[&1].received);
    client.poll_until("all came", |client| client.is_complete() && !client.progress.is_empty());
    fanout.stop();
}

#[test]
fn the_last_progress_reaches_the_watchers_beside_one_in_the_future() {
    let world = World::new();
    let fanout = start(&world, config());
    let mut client = Client::new(&world, &fanout);
    for start in [0, 1000, 0] {
        client.create(watch(key("quiet"), start));
    }
    client.poll_until("all are created", |client| client.watchers.len() == 3);
    let revision = world.put("busy", b"v");
    world.settle(&fanout);
    for watcher in client.watchers.values_mut() {
        watcher.is_ending = true;
    }
    client.control.last_progress(1);
    client.poll_until("the first has progress", |client| client.watchers[&0].progress == Some(revision));
    assert_eq!((client.watchers[&1].progress, client.watchers[&2].progress), (None, None));
    assert!(client.progress.is_empty());
    fanout.stop();
}

#[test]
fn a_stream_that_follows_compactions_gets_progress_with_each() {
    let world = World::new();
    let fanout = start(&world, config());
    let mut client = Client::new(&world, &fanout);
    client.control.follow_compactions();
    client.create(watch(key("quiet"), 0));
    for _ in 0..2 {
        let revision = world.put("busy", b"v");
        world.compact(revision);
        client.poll_until("progress has come", |client| client.progress.last() == Some(&revision));
    }
    fanout.stop();
}

/// A new source may not have heard of the last election yet.
#[test]
fn the_term_in_headers_never_falls() {
    let world = World::new();
    let fanout = start(&world, config());
    let mut client = Client::new(&world, &fanout);
    world.tell(vec![Fact::Leader(None, Term(9))]);
    world.tell(vec![Fact::Leader(None, Term(8))]);
    world.settle(&fanout);
    client.create(watch(key("k"), 0));
    client.poll_until("it is created", |client| !client.answers.is_empty());
    assert_eq!(client.answers[0].header.unwrap().raft_term, 9);
    fanout.stop();
}
