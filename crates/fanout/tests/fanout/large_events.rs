//! Slow watchers get values that are larger than a chunk, from each place where a value can be.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use tailwater_fanout::{CreateWatch, Fanout, FanoutConfig, FanoutParts};
use tailwater_model::KeyRange;

use crate::support::{Client, World, config, start_by_hand, watch};

const VALUE_BYTES: usize = 100_000;
const VERSIONS: u8 = 40;
const LIMIT: usize = 4 << 20;
const CHUNK_BYTES: usize = 4096;
/// The first revision that has a previous value.
const FIRST_UPDATE: i64 = 3;
const CLIENTS: i64 = 30;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Place {
    Window,
    Packed,
    Source,
    MembersDisk,
}

const PLACES: [Place; 4] = [Place::Window, Place::Packed, Place::Source, Place::MembersDisk];

struct Node {
    world: Arc<World>,
    fanout: Fanout,
    parts: FanoutParts,
}

impl Node {
    /// Returns a fanout whose older versions of one key are in `place`. It has no cache of history.
    fn with_values_in(place: Place) -> Self {
        let config = FanoutConfig {
            window_bytes_max: if place == Place::Packed { 2 << 20 } else { 16 << 20 },
            watch_memory_bytes_max: LIMIT,
            stream_chunk_bytes: CHUNK_BYTES,
            history_bytes_max: 0,
            is_beside_writes: place == Place::MembersDisk,
            ..config()
        };
        let world = World::new();
        let (mut fanout, mut parts) = start_by_hand(&world, config.clone());
        let mut has_packed = false;
        for version in 0..VERSIONS {
            world.put("map", &vec![version; VALUE_BYTES]);
            parts.step_tail(Duration::ZERO);
            while parts.step_packing() {
                has_packed = true;
            }
        }
        assert_eq!(has_packed, place == Place::Packed);
        if matches!(place, Place::Source | Place::MembersDisk) {
            (fanout, parts) = start_by_hand(&world, config);
        }
        Self { world, fanout, parts }
    }

    fn client_at(&self, start: i64) -> Client {
        let mut client = Client::new(&self.world, &self.fanout);
        client.create(with_prev(start));
        client
    }

    /// Returns a client that has stopped reading within its first event.
    fn stalled_at(&self, start: i64) -> Client {
        let mut client = self.client_at(start);
        for _ in 0..8 {
            self.parts.step_history();
            client.poll();
        }
        assert_eq!(client.watchers[&0].received, 0);
        client
    }

    fn read_until(&self, client: &mut Client, done: impl Fn(&Client) -> bool) {
        client.poll_until("the client has its events", |client| {
            self.parts.step_history();
            self.assert_within_limit();
            done(client)
        });
    }

    fn assert_within_limit(&self) {
        let bytes = self.fanout.stream_bytes();
        assert!(bytes <= LIMIT / 2, "streams hold {bytes} bytes");
    }
}

fn with_prev(start: i64) -> CreateWatch {
    CreateWatch { prev_kv: true, ..watch(KeyRange::all(), start) }
}

#[test]
fn slow_watchers_at_one_revision_share_the_event() {
    for place in PLACES {
        let node = Node::with_values_in(place);
        let clients: Vec<_> = (0..CLIENTS).map(|_| node.stalled_at(FIRST_UPDATE)).collect();
        let shared = 2 * VALUE_BYTES;
        let bytes = node.fanout.stream_bytes();
        assert!((shared..shared + clients.len() * CHUNK_BYTES).contains(&bytes), "{bytes} bytes for {place:?}");
        drop(clients);
        assert_eq!(node.fanout.stream_bytes(), 0, "{place:?}");
    }
}

#[test]
fn slow_watchers_at_different_revisions_stay_within_the_limit_and_delay_nobody() {
    for place in PLACES {
        let node = Node::with_values_in(place);
        let mut stalled: Vec<_> = (0..CLIENTS).map(|number| node.stalled_at(FIRST_UPDATE + number)).collect();
        node.assert_within_limit();
        let mut quick = node.client_at(FIRST_UPDATE);
        node.read_until(&mut quick, Client::is_complete);
        // Most of these events have made room, and are fetched again.
        for client in &mut stalled {
            node.read_until(client, |client| client.watchers[&0].prevs == 2);
        }
        drop((stalled, quick));
        assert_eq!(node.fanout.stream_bytes(), 0, "{place:?}");
        let has_read_source = node.world.reads.load(Ordering::SeqCst) > 0;
        assert_eq!(has_read_source, matches!(place, Place::Source | Place::MembersDisk));
    }
}

/// Each piece that refers to an event keeps all of it in memory.
#[test]
fn pieces_in_stalled_connections_stay_within_the_limit() {
    let node = Node::with_values_in(Place::Packed);
    let mut pieces: Vec<Bytes> = Vec::new();
    let mut streams = Vec::new();
    for number in 0..CLIENTS {
        let (control, mut stream) = node.fanout.open_stream(None);
        control.create(with_prev(FIRST_UPDATE + number), None);
        while let Poll::Ready(Some(piece)) = Pin::new(&mut stream).poll_next(&mut Context::from_waker(Waker::noop())) {
            pieces.push(piece);
        }
        streams.push((control, stream));
    }
    node.assert_within_limit();
    drop(streams);
    assert!(node.fanout.stream_bytes() > VALUE_BYTES, "an event counts while a piece refers to it");
    drop(pieces);
    assert_eq!(node.fanout.stream_bytes(), 0);
}

#[test]
fn answers_that_wait_for_stalled_streams_are_counted_and_stay_within_the_limit() {
    let node = Node::with_values_in(Place::MembersDisk);
    let mut clients: Vec<_> = (0..CLIENTS).map(|number| node.client_at(FIRST_UPDATE + number)).collect();
    for client in &mut clients {
        while client.poll() {}
    }
    while node.parts.step_history() {}
    assert!(node.fanout.stream_bytes() > 2 * VALUE_BYTES);
    node.assert_within_limit();
    for client in &mut clients {
        node.read_until(client, |client| client.watchers[&0].prevs == 1);
    }
}

#[test]
fn a_large_event_is_read_once_even_without_a_cache() {
    for fragment in [false, true] {
        let node = Node::with_values_in(Place::Source);
        let mut client = Client::new(&node.world, &node.fanout);
        client.create(CreateWatch { fragment, ..watch(KeyRange::all(), 2) });
        node.read_until(&mut client, Client::is_complete);
        assert_eq!(node.world.bytes_read.load(Ordering::SeqCst) / VALUE_BYTES, usize::from(VERSIONS));
    }
}

#[test]
fn a_compaction_ends_a_stream_only_if_its_event_has_made_room() {
    let mut node = Node::with_values_in(Place::Packed);
    let mut clients: Vec<_> = (0..CLIENTS).map(|number| node.stalled_at(FIRST_UPDATE + number)).collect();
    node.world.compact(node.world.revision());
    node.parts.step_tail(Duration::ZERO);
    let [first, .., last] = &mut clients[..] else { panic!("there are several clients") };
    node.read_until(first, |client| client.ended);
    node.read_until(last, |client| client.watchers[&0].compacted);
    assert_eq!(last.watchers[&0].prevs, 1);
}
