//! Watchers of many ranges start below the window. The tests compare what the source sends with what they get.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tailwater_fanout::{CreateWatch, FanoutConfig, FanoutParts};
use tailwater_model::KeyRange;

use crate::support::{Client, World, config, start_by_hand, watch};

/// A cache that holds few reads, and a window without room for a backfill.
fn small_cache() -> FanoutConfig {
    FanoutConfig {
        history_bytes_max: 256 << 10,
        window_bytes_max: 8 << 10,
        watch_memory_bytes_max: 64 << 20,
        ..config()
    }
}

/// Writes `events` values under each of `count` prefixes. Returns a watch for each prefix, from its first event.
fn write(world: &World, count: usize, events: usize, value_bytes: usize) -> Vec<CreateWatch> {
    let write_prefix = |number| {
        let prefix = format!("kind-{number}/");
        let start = world.revision() + 1;
        for key in 0..events {
            world.put(&format!("{prefix}{key}"), &vec![b'v'; value_bytes]);
        }
        watch(KeyRange::prefixed(prefix.into()), start)
    };
    (0..count).map(write_prefix).collect()
}

/// Lets the clients take one piece each, in turn, until all have their events.
fn catch_up(clients: &mut [Client], parts: &FanoutParts, events_each: usize) {
    let has_all = |client: &Client| {
        !client.watchers.is_empty() && client.watchers.values().all(|watcher| watcher.received == events_each)
    };
    for _ in 0..1_000_000 {
        if clients.iter().all(has_all) {
            return assert!(clients.iter().all(Client::is_complete));
        }
        for client in &mut *clients {
            client.poll();
        }
        while parts.step_history() {}
    }
    panic!("the watchers don't catch up");
}

/// Returns the bytes that the source has sent, in percent of all that was written.
fn percent_read(world: &World) -> usize {
    let written: usize = world.state.lock().unwrap().events.iter().map(|event| event.bytes().len()).sum();
    100 * world.bytes_read.load(Ordering::SeqCst) / written
}

/// Spreads the watches over `streams` streams of a new fanout, and returns [`percent_read`] once they have caught up.
fn percent_read_for(world: &Arc<World>, config: FanoutConfig, watches: Vec<CreateWatch>, streams: usize) -> usize {
    let events_each = world.state.lock().unwrap().events.len() / watches.len();
    let (fanout, parts) = start_by_hand(world, config);
    let mut clients: Vec<_> = (0..streams).map(|_| Client::new(world, &fanout)).collect();
    for (number, create) in watches.into_iter().enumerate() {
        clients[number % streams].create(create);
    }
    catch_up(&mut clients, &parts, events_each);
    percent_read(world)
}

#[test]
fn history_is_read_once_for_the_watchers_of_one_stream() {
    for is_beside_writes in [false, true] {
        for (watchers, events) in [(24, 200), (1000, 12)] {
            let world = World::new();
            let watches = write(&world, watchers, events, 1000);
            let percent = percent_read_for(&world, FanoutConfig { is_beside_writes, ..small_cache() }, watches, 1);
            assert!(percent <= 105, "{percent} % for {watchers} watchers");
        }
    }
}

#[test]
fn history_is_read_about_once_for_many_streams() {
    for (streams, events, value_bytes) in [(10, 100, 500), (100, 100, 500), (5, 1000, 0)] {
        let world = World::new();
        let watches = write(&world, 2 * streams, events, value_bytes);
        let percent = percent_read_for(&world, small_cache(), watches, streams);
        assert!(percent <= 150, "{percent} % for {streams} streams with values of {value_bytes} bytes");
    }
}

#[test]
fn a_late_watcher_gets_its_turn_before_another_has_caught_up() {
    let world = World::new();
    let watches = write(&world, 3, 500, 1000);
    let (fanout, parts) = start_by_hand(&world, small_cache());
    let mut client = Client::new(&world, &fanout);
    for create in watches {
        client.create(create);
    }
    client.poll_until("the last watcher has an event", |client| {
        parts.step_history();
        client.watchers.get(&2).is_some_and(|watcher| watcher.received > 0)
    });
    assert!(client.watchers.values().all(|watcher| watcher.received < 100));
}

/// The live watcher's events leave the window at once, so it needs the source too.
#[test]
fn a_live_watcher_does_not_wait_in_line_with_late_ones() {
    let world = World::new();
    let watches = write(&world, 50, 50, 1000);
    let (fanout, mut parts) = start_by_hand(&world, small_cache());
    let mut client = Client::new(&world, &fanout);
    client.create(watch(KeyRange::Key("live".into()), 0));
    for create in watches {
        client.create(create);
    }
    while client.poll() {}
    for (sent, value_bytes) in [(1, 10), (2, 20_000)] {
        world.put("live", &vec![b'v'; value_bytes]);
        parts.step_tail(Duration::ZERO);
        parts.step_deliver();
        client.poll_until("the live watcher has its event", |client| {
            parts.step_history();
            client.watchers[&0].received == sent
        });
    }
    let late_events: usize = client.watchers.values().skip(1).map(|watcher| watcher.received).sum();
    assert!(late_events < 50, "{late_events}");
}

#[test]
fn progress_comes_although_watchers_in_line_are_cancelled() {
    let world = World::new();
    let watches = write(&world, 10, 100, 1000);
    let (fanout, parts) = start_by_hand(&world, small_cache());
    let mut client = Client::new(&world, &fanout);
    for create in watches {
        client.create(create);
    }
    while client.poll() {}
    client.control.progress();
    // The first has the turn, and the others wait.
    for watch_id in [0, 1, 5] {
        client.control.cancel(watch_id);
    }
    client.poll_until("progress has come", |client| {
        parts.step_history();
        !client.progress.is_empty()
    });
    assert_eq!(client.watchers.values().map(|watcher| watcher.received).collect::<Vec<_>>(), [100; 7]);
}
