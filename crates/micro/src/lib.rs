//! Measures the core logic of a write and its delivery (applying, indexing, matching and encoding), without IO, threads
//! or clients.
//!
//! `cargo bench -p tailwater-micro` measures elapsed time. `tailwater-micro NAME ROUNDS` runs the same workload for
//! instruction counting, which is unaffected by machine load (see `scripts/instructions.sh`).

use std::hint::black_box;

use bytes::{Bytes, BytesMut};
use tailwater_eventlog::KeyIndex;
use tailwater_fanout::measuring::{Matching, put_head};
use tailwater_model::{Envelope, Event, EventKind, KeyRange, LeaseId, Revision};
use tailwater_state::machine::measuring::Applying;

/// Number of keys in the store.
const KEYS: u64 = 10_000;
const VALUE_BYTES: usize = 256;
const LARGE_VALUE_BYTES: usize = 20_000;

/// One round of a benchmark. The argument is the number of previous rounds.
pub type Work = Box<dyn FnMut(u64)>;

/// A benchmark's name and setup function.
pub type Core = (&'static str, fn() -> Work);

/// Benchmarks for individual steps.
pub const CORES: [Core; 8] = [
    ("apply", apply),
    ("index-insert", index_insert),
    ("index-get", index_get),
    ("match-10", || matching(10)),
    ("match-100000", || matching(100_000)),
    ("encode-event", encode_event),
    ("encode-key-only", encode_key_only),
    ("encode-head", encode_head),
];

/// Benchmarks for entire requests.
pub const REQUESTS: &[Core] = &[("txn-20k", large_txn)];

fn key(number: u64) -> Bytes {
    // Stepping by a prime that does not divide the key count visits every key before repeating any.
    let mut number = number.wrapping_mul(7_919) % KEYS;
    // Avoid `format!`, whose instruction count varies with changes to unrelated code.
    let mut key = *b"/registry/pods/default/pod-00000000";
    for digit in key.iter_mut().rev().take(8) {
        *digit = b'0' + (number % 10) as u8;
        number /= 10;
    }
    Bytes::copy_from_slice(&key)
}

fn event(number: u64) -> Event {
    let revision = Revision(i64::try_from(number).expect("few rounds") + 2);
    let envelope = Envelope {
        kind: EventKind::Put,
        revision,
        sub: 0,
        create_revision: Revision(2),
        version: 7,
        lease: LeaseId(0),
        prev: (number >= KEYS).then(|| (Revision(revision.0 - 1), 0)),
    };
    Event::put(envelope, &key(number), &[b'v'; VALUE_BYTES])
}

/// Applies a put to an existing key in the state machine.
fn apply() -> Work {
    let mut applying = Applying::default();
    let value = Bytes::from(vec![b'v'; VALUE_BYTES]);
    for number in 0..KEYS {
        applying.put(key(number), value.clone());
    }
    Box::new(move |number| applying.put(key(number), value.clone()))
}

/// Processes an update of a large value, from the request to the stored row.
fn large_txn() -> Work {
    let mut applying = Applying::default();
    for number in 0..KEYS {
        applying.put(key(number), Bytes::new());
    }
    let value = Bytes::from(vec![b'v'; LARGE_VALUE_BYTES]);
    let requests: Vec<_> = (0..100).map(|number| Applying::update_request(&key(number), value.clone())).collect();
    let mut requests = requests.into_iter().cycle();
    Box::new(move |_| applying.update(requests.next().expect("they repeat")))
}

fn filled() -> KeyIndex {
    let mut index = KeyIndex::default();
    for number in 0..KEYS {
        index.insert(&event(number));
    }
    index
}

fn index_insert() -> Work {
    let mut index = filled();
    Box::new(move |number| index.insert(&event(KEYS + number)))
}

fn index_get() -> Work {
    let index = filled();
    Box::new(move |number| drop(black_box(index.latest(&key(number)))))
}

/// Matches one event against the given number of watchers, all with disjoint ranges.
fn matching(watchers: u64) -> Work {
    let mut matching = Matching::default();
    for watcher in 0..watchers {
        let range = match watcher % 2 {
            0 => KeyRange::Span(format!("/k/{watcher:06}/").into(), format!("/k/{watcher:06}0").into()),
            _ => KeyRange::Key(format!("/k/{watcher:06}").into()),
        };
        matching.watch(&range);
    }
    Box::new(move |number| {
        let watcher = number * 7 % watchers;
        let key = if watcher.is_multiple_of(2) { format!("/k/{watcher:06}/x") } else { format!("/k/{watcher:06}") };
        assert_eq!(matching.find(key.as_bytes()), 1, "ranges are disjoint");
    })
}

fn encode_event() -> Work {
    Box::new(|number| drop(black_box(event(number))))
}

fn encode_key_only() -> Work {
    let event = event(0);
    Box::new(move |_| {
        black_box(event.key_value_without_value());
    })
}

fn encode_head() -> Work {
    let mut out = BytesMut::with_capacity(256);
    Box::new(move |number| {
        out.clear();
        put_head(&mut out, Revision(i64::try_from(number).expect("few rounds")));
        black_box(&out);
    })
}
