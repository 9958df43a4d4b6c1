//! Many watchers resume on a new fanout. The client checks their events, and the tests count the source's reads.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use tailwater_fanout::{CreateWatch, Fanout, FanoutConfig};
use tailwater_model::KeyRange;

use crate::support::{Client, World, config, start, start_by_hand, watch};

const AGENTS: usize = 1000;

/// Returns a source with a key for each agent, and the revision after those keys.
fn world() -> (Arc<World>, i64) {
    let world = World::new();
    world.has_summary.store(true, Ordering::SeqCst);
    put_all(&world, "old");
    let next = world.put("other", b"");
    (world, next)
}

fn put_all(world: &World, name: &str) {
    for agent in 0..AGENTS {
        world.put(&format!("pods/{agent}/{name}"), b"value");
    }
}

/// Resumes the watches of some agents, and one that spans many of them. Returns the number of reads so far.
fn resume(world: &Arc<World>, fanout: &Fanout, agents: usize, from: i64, prev_kv: bool) -> usize {
    world.settle(fanout);
    let mut client = Client::new(world, fanout);
    for prefix in (0..agents).map(|agent| format!("pods/{agent}/")).chain(["pods/1".into()]) {
        client.create(CreateWatch { prev_kv, ..watch(KeyRange::prefixed(prefix.into()), from) });
    }
    client.control.progress();
    client.poll_until("all are up to date", |client| !client.progress.is_empty());
    assert!(client.is_complete() && client.watchers.values().all(|watcher| !watcher.compacted));
    world.reads.load(Ordering::SeqCst)
}

#[test]
fn watchers_that_missed_nothing_before_the_window_need_no_read() {
    let (world, from) = world();
    let fanout = start(&world, config());
    assert_eq!(resume(&world, &fanout, AGENTS, from, false), 0);
    put_all(&world, "old");
    put_all(&world, "new");
    assert_eq!(resume(&world, &fanout, AGENTS, from, true), 0);
    fanout.stop();
}

#[test]
fn reads_do_not_grow_with_the_watchers() {
    for prev_kv in [false, true] {
        let (world, from) = world();
        put_all(&world, "brief");
        for agent in 0..AGENTS {
            world.delete(&format!("pods/{agent}/brief"));
        }
        let fanout = start(&world, config());
        let for_few = resume(&world, &fanout, 10, from, prev_kv);
        assert!(for_few < 30, "{for_few}");
        assert_eq!(resume(&world, &fanout, AGENTS, from, prev_kv), for_few);
        fanout.stop();
    }
}

#[test]
fn history_beyond_the_size_of_the_window_is_read_for_each_range() {
    let (world, from) = world();
    put_all(&world, "old");
    let fanout = start(&world, FanoutConfig { window_bytes_max: 64 << 10, ..config() });
    assert!(resume(&world, &fanout, 100, from, true) >= 100);
    // The window takes the room of what was read before it.
    put_all(&world, "new");
    resume(&world, &fanout, 100, from + 900, true);
    fanout.stop();
}

#[test]
fn a_quiet_range_of_any_width_resumes_after_a_compaction() {
    let (world, _) = world();
    let fanout = start(&world, config());
    let keys: Vec<_> = (0..60_000).map(|key| (format!("pods/1/{key}").into_bytes(), Some(vec![]))).collect();
    let from = world.commit(&keys) + 1;
    world.put("other", b"");
    world.compact(world.put("other", b""));
    assert_eq!(resume(&world, &fanout, 2, from, false), 0);
    fanout.stop();
}

/// On a busy node, each turn of a history thread comes milliseconds late. A turn for each chunk would keep a watcher
/// from gaining on the writes. A member wants just that, while its writes need the CPU.
#[test]
fn a_late_watcher_waits_for_a_history_thread_once_for_each_read() {
    for is_beside_writes in [false, true] {
        let world = World::new();
        for key in 0..3000 {
            world.put(&format!("pods/{key}"), &[1; 1000]);
        }
        let config = FanoutConfig { is_beside_writes, ..config() };
        let (fanout, parts) = start_by_hand(&world, config);
        let mut client = Client::new(&world, &fanout);
        client.create(watch(KeyRange::prefixed("pods/".into()), 2));
        let mut turns = 0;
        client.poll_until("the watcher has caught up", |client| {
            turns += usize::from(parts.step_history());
            client.is_complete()
        });
        let reads = world.reads.load(Ordering::SeqCst);
        assert!((3..=4).contains(&reads), "{reads}");
        assert!(if is_beside_writes { turns > 500 } else { turns == reads }, "{turns} turns for {reads} reads");
    }
}
