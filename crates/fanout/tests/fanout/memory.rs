//! Checks that watch streams stay within their memory limit, whatever their clients do.

use tailwater_fanout::FanoutConfig;
use tailwater_model::KeyRange;

use crate::support::{Client, World, config, start, watch};

const STREAMS: usize = 500;
const BOUND: usize = 4 << 20;
const VALUE_BYTES: usize = 2 << 10;
const EVENTS: usize = (16 << 20) / VALUE_BYTES;

/// Each stream takes a piece and stalls while 16 MiB are written. Then each must receive all of its events, in order.
#[test]
fn stalled_streams_hold_no_more_than_the_bound() {
    let world = World::new();
    let bounds = FanoutConfig { watch_memory_bytes_max: BOUND, stream_chunk_bytes: 4 << 10, ..config() };
    let fanout = start(&world, FanoutConfig { window_bytes_max: 2 << 20, ..bounds });
    let mut clients: Vec<Client> = (0..STREAMS).map(|_| Client::new(&world, &fanout)).collect();
    for (i, client) in clients.iter_mut().enumerate() {
        client.create(watch(KeyRange::Key(format!("k{i}").into()), 0));
        client.poll();
    }
    let mut most = 0;
    for i in 0..EVENTS {
        world.put(&format!("k{}", i % STREAMS), &[b'v'; VALUE_BYTES]);
        if i % 64 == 0 {
            // Poll some streams occasionally, so that they stall on different pieces.
            clients[i / 64 % STREAMS].poll();
        }
        most = most.max(fanout.stream_bytes());
    }
    world.settle(&fanout);
    assert!(most > 0 && most <= BOUND, "streams held {most} bytes");
    let load = fanout.load(3);
    assert_eq!((load.streams, load.watchers, load.slowest.len()), (STREAMS as u64, STREAMS as u64, 3));
    assert!(load.lag_revisions > 0 && fanout.load(STREAMS).slowest.len() > STREAMS / 2, "{load:?}");
    let slowest = load.slowest[0].clone();
    assert_eq!(slowest.backlog_revisions.unsigned_abs(), load.lag_revisions);
    let range = KeyRange::from_etcd(slowest.range_start, slowest.range_end);
    assert!(matches!(&range, KeyRange::Key(key) if key.starts_with(b"k")));
    // Prefixes are counted shortly after the first call to `load`.
    let begun = std::time::Instant::now();
    let prefixes = loop {
        let prefixes = fanout.load(3).prefixes;
        if !prefixes.is_empty() {
            break prefixes;
        }
        assert!(begun.elapsed().as_secs() < 20, "watchers are not counted");
        std::thread::sleep(std::time::Duration::from_millis(50));
    };
    assert!(prefixes.len() == STREAMS.min(16) && prefixes.iter().all(|load| load.watchers == 1), "{prefixes:?}");
    for (i, client) in clients.iter_mut().enumerate() {
        let expected = (EVENTS - i).div_ceil(STREAMS);
        client.poll_until("everything came", |client| client.watchers.get(&0).is_some_and(|w| w.received == expected));
        assert!(fanout.stream_bytes() <= BOUND);
    }
    let load = fanout.load(3);
    assert_eq!((load.lag_revisions, load.watchers_behind, load.slowest), (0, 0, Vec::new()));
    drop(clients);
    fanout.stop();
}

#[test]
fn sockets_grow_to_half_of_the_bound_and_give_it_back() {
    let world = World::new();
    let fanout = start(&world, FanoutConfig { watch_memory_bytes_max: BOUND, ..config() });
    let mut first = fanout.share_for_socket();
    let mut second = first.sibling();
    let left = BOUND / 4 - 2 * first.bytes();
    assert!(first.resize(BOUND / 4));
    assert!(!second.resize(left) && !second.resize_urgently(left + 1));
    assert_eq!(second.extra(), 0);
    assert!(second.resize_urgently(left));
    assert!(second.resize(left - 1), "a share can always shrink");
    drop(first);
    assert!(second.resize_urgently(BOUND / 2));
    fanout.stop();
}
