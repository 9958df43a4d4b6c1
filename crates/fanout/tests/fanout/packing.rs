//! Tests a window that packs its older part. The fanout's threads are run by hand, so every case can be repeated.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use proptest::prelude::*;
use rand::rngs::StdRng;
use rand::{Rng, RngExt, SeedableRng};
use tailwater_fanout::{CreateWatch, Fanout, FanoutConfig, FanoutParts, RangeQuery, ReadError};
use tailwater_model::{History, HistoryEvent, HistoryPoint, KeyRange, Revision, Selection, SortBy};

use crate::ranges::{check, page_of};
use crate::support::{Change, Client, World, config, start_by_hand, watch};

const WINDOW_BYTES: usize = 1 << 20;

struct Node {
    world: Arc<World>,
    fanout: Fanout,
    parts: FanoutParts,
}

impl Node {
    fn start(world: &Arc<World>, config: FanoutConfig) -> Self {
        let (fanout, parts) = start_by_hand(world, config);
        Self { world: world.clone(), fanout, parts }
    }

    fn of_window(window_bytes_max: usize) -> Self {
        Self::start(&World::new(), FanoutConfig { window_bytes_max, ..config() })
    }

    /// Commits a record and applies it. Returns the number of segments that were packed after that.
    fn write(&mut self, changes: &[Change]) -> usize {
        self.world.commit(changes);
        self.parts.step_tail(Duration::ZERO);
        assert!(self.window_bytes() <= WINDOW_BYTES);
        std::iter::repeat_with(|| self.parts.step_packing()).take_while(|packed| *packed).count()
    }

    fn window_bytes(&self) -> usize {
        usize::try_from(self.fanout.load(0).window_bytes).unwrap()
    }

    /// Returns how many revisions back a list needs no source.
    fn reach(&self) -> usize {
        let revisions: Vec<i64> = (1..=self.world.revision()).rev().collect();
        revisions.partition_point(|at| {
            let asked = self.world.states[0].load(Ordering::SeqCst);
            self.fanout.range_here(page_of(KeyRange::all(), Some(Revision(*at)), 1)).unwrap();
            self.world.states[0].load(Ordering::SeqCst) == asked
        })
    }

    /// Compares lists, counts, a relay's history and watches at revision `at` with the model.
    fn check_at(&self, at: i64) {
        let events = self.world.state.lock().unwrap().events.clone();
        let list = page_of(KeyRange::all(), Some(Revision(at)), 0);
        for query in [
            RangeQuery { selection: Selection::first(2), ..list.clone() },
            RangeQuery {
                selection: Selection { sort: Some((SortBy::Key, true)), ..Selection::first(2) },
                ..list.clone()
            },
            RangeQuery { keys_only: true, ..list.clone() },
            RangeQuery { count_only: true, range: KeyRange::From(key(2).into()), ..list.clone() },
            list,
        ] {
            check(&events, &query, &self.fanout.range_here(query.clone()).unwrap());
        }
        let to = Revision(self.world.revision().min(at + 10));
        assert_eq!(history(&*self.fanout.source(), at, to), history(&*self.world, at, to), "from {at}");
        let mut client = Client::new(&self.world, &self.fanout);
        for range in [KeyRange::all(), KeyRange::Key(key(0).into())] {
            client.create(CreateWatch { prev_kv: true, ..watch(range, at) });
        }
        client.poll_until("the watchers have caught up", |client| {
            self.parts.step_history();
            client.is_complete()
        });
        assert!(client.watchers.values().all(|watcher| !watcher.compacted));
    }
}

fn history(source: &dyn History, from: i64, to: Revision) -> Vec<HistoryEvent> {
    let mut events = Vec::new();
    let mut next = Some(HistoryPoint { revision: Revision(from), sub: 0 });
    while let Some(from) = next {
        let chunk = source.read(&[KeyRange::all()], from, to, true, 3000).unwrap();
        events.extend(chunk.events);
        next = chunk.next;
    }
    events
}

fn key(number: usize) -> Vec<u8> {
    format!("k{number:03}").into_bytes()
}

fn noise(seed: usize, len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    StdRng::seed_from_u64(seed as u64).fill_bytes(&mut bytes);
    bytes
}

/// A value that compresses only against other versions of its key.
fn object(number: usize, len: usize, rng: &mut StdRng) -> Vec<u8> {
    let mut value = noise(number, len);
    value.insert(rng.random_range(0..=len), rng.random());
    value
}

fn update(number: usize, rng: &mut StdRng) -> [Change; 1] {
    [(key(number), Some(object(number, 4000, rng)))]
}

#[derive(Clone, Debug)]
enum Step {
    /// A record with these keys and lengths of values. `None` deletes.
    Write(BTreeMap<usize, Option<usize>>),
    Pack(usize),
    /// Compacts all but this many revisions.
    Compact(i64),
    Restart,
    CheckAll,
}

fn step() -> impl Strategy<Value = Step> {
    let length = prop::option::weighted(0.92, prop::sample::select(vec![0, 30, 600, 600, 600, 600, 2500]));
    prop_oneof![
        120 => prop::collection::btree_map(0..5usize, length, 1..3).prop_map(Step::Write),
        80 => (1..8usize).prop_map(Step::Pack),
        1 => (0..60i64).prop_map(Step::Compact),
        1 => Just(Step::Restart),
        1 => Just(Step::CheckAll),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]
    #[test]
    fn lists_and_watches_match_the_model_at_every_revision(
        window_bytes_max in prop::sample::select(vec![4000, 16_000, 40_000]),
        steps in prop::collection::vec(step(), 100..250),
    ) {
        let rng = &mut StdRng::seed_from_u64(0);
        let mut node = Node::of_window(window_bytes_max);
        let world = node.world.clone();
        for step in steps.into_iter().chain([Step::CheckAll]) {
            match step {
                Step::Write(lengths) => {
                    let change = |(number, len): (usize, Option<usize>)| (key(number), len.map(|len| object(number, len, rng)));
                    world.commit(&lengths.into_iter().map(change).collect::<Vec<_>>());
                }
                Step::Pack(segments) => (0..segments).for_each(|_| _ = node.parts.step_packing()),
                Step::Compact(kept) => world.compact(world.revision() - kept),
                Step::Restart => node = Node::start(&world, FanoutConfig { window_bytes_max, ..config() }),
                Step::CheckAll => {
                    let compacted = world.state.lock().unwrap().compacted;
                    (compacted.max(1)..=world.revision()).for_each(|at| node.check_at(at));
                }
            }
            node.parts.step_tail(Duration::ZERO);
            prop_assert!(node.window_bytes() <= window_bytes_max);
        }
    }
}

/// Returns the reach of a window that packs and of one that doesn't, after the same writes.
fn reaches(writes: impl Fn(usize, &mut StdRng) -> Vec<Change>, count: usize) -> [usize; 2] {
    [false, true].map(|is_beside_writes| {
        let rng = &mut StdRng::seed_from_u64(1);
        let config = FanoutConfig { window_bytes_max: WINDOW_BYTES, is_beside_writes, ..config() };
        let mut node = Node::start(&World::new(), config);
        let packed: usize = (0..count).map(|number| node.write(&writes(number, rng))).sum();
        assert_eq!(packed == 0, is_beside_writes, "only a member packs nothing");
        node.reach()
    })
}

#[test]
fn updates_reach_four_times_as_far() {
    let [packed, plain] = reaches(|number, rng| update(number % 200, rng).into(), 1300);
    assert!(packed >= 4 * plain, "{packed} against {plain}");
}

#[test]
fn values_that_do_not_compress_reach_as_far_as_without_packing() {
    let [packed, plain] = reaches(|number, _| vec![(key(number % 50), Some(noise(number, 4000)))], 600);
    assert_eq!(packed, plain);
}

#[test]
fn deleting_more_than_the_window_holds_does_not_shorten_it() {
    let writes = |number, _: &mut StdRng| match number {
        0..600 => vec![(key(number), Some(noise(number, 4000)))],
        600 => (0..600).map(|number| (key(number), None)).collect(),
        _ => vec![(key(0), Some(noise(number, 4000)))],
    };
    let [packed, plain] = reaches(writes, 810);
    assert_eq!(packed, plain);
}

#[test]
fn nothing_is_packed_while_compactions_keep_the_window_from_filling() {
    let rng = &mut StdRng::seed_from_u64(2);
    let mut node = Node::of_window(WINDOW_BYTES);
    for number in 0..1000 {
        assert_eq!(node.write(&update(number % 10, rng)), 0);
        if number % 200 == 199 {
            assert!(node.window_bytes() > WINDOW_BYTES * 3 / 4);
            node.world.compact(node.world.revision());
        }
    }
}

#[test]
fn a_compaction_frees_packed_history() {
    let rng = &mut StdRng::seed_from_u64(3);
    let mut node = Node::of_window(WINDOW_BYTES);
    assert!((0..600).map(|number| node.write(&update(number % 10, rng))).sum::<usize>() > 300);
    node.world.compact(node.world.revision());
    node.parts.step_tail(Duration::ZERO);
    assert!(node.window_bytes() < 5000, "{}", node.window_bytes());
}

#[test]
fn a_list_reserves_memory_for_what_it_unpacks() {
    let rng = &mut StdRng::seed_from_u64(4);
    let mut node = Node::of_window(WINDOW_BYTES);
    (0..600).for_each(|number| _ = node.write(&update(number % 200, rng)));
    let list = page_of(KeyRange::all(), Some(Revision(201)), 0);
    let first = node.fanout.range_here(list.clone()).unwrap();
    assert!(first.permit.bytes() > 200 * 4000);
    assert!(matches!(node.fanout.range_here(list.clone()), Err(ReadError::TooManyRequests)));
    let keys = node.fanout.range_here(RangeQuery { keys_only: true, ..list }).unwrap();
    assert!(keys.events.len() == 200 && keys.events[..150].iter().all(|event| event.value().is_empty()));
    assert_eq!(node.world.states[0].load(Ordering::SeqCst), 0);
}

#[test]
fn a_running_fanout_packs_by_itself() {
    let rng = &mut StdRng::seed_from_u64(5);
    let world = World::new();
    let fanout = crate::support::start(&world, FanoutConfig { window_bytes_max: WINDOW_BYTES, ..config() });
    let has_room = || fanout.load(0).window_bytes < (WINDOW_BYTES - 20_000) as u64;
    for number in 0..500 {
        world.commit(&update(number % 50, rng));
        world.settle(&fanout);
        tailwater_testkit::wait_until("packing has made room", has_room);
    }
    assert_eq!(history(&*fanout.source(), 2, Revision(501)).len(), 500);
    assert_eq!(world.reads.load(Ordering::SeqCst), 0);
    fanout.stop();
}
