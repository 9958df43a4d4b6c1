//! Simulates the rankings of a large fleet through one accident after another.

use std::collections::BTreeSet;

use rand::seq::IteratorRandom as _;
use tailwater_testkit::{scaled, seed};

use super::*;

const FANOUTS: usize = 1000;
const RELAYS: usize = 20;
const SOURCES: usize = RELAYS + 3;

struct Fleet {
    world: World,
    readers: Vec<Reader>,
    /// When each reader looks next. May also hold times that no longer apply.
    due: BTreeSet<(Instant, usize)>,
    random: StdRng,
    moves: usize,
}

impl Fleet {
    fn start(seed: u64) -> Self {
        let world = World::new(&[vec![RELAY; RELAYS], vec![MEMBER; 3]].concat(), RELAYS);
        let mut random = StdRng::seed_from_u64(seed);
        let readers = (0..FANOUTS).map(|_| Reader::start(&world, SOURCES, UpstreamPolicy::Equal, random.random()));
        let mut fleet = Self { readers: readers.collect(), world, due: BTreeSet::new(), random, moves: 0 };
        for at in 0..FANOUTS {
            fleet.world.nodes[fleet.readers[at].source().expect("a source")].readers += 1;
            fleet.change(at, |_| {});
        }
        fleet
    }

    /// Lets a reader act, and follows where it goes.
    fn change(&mut self, at: usize, change: impl FnOnce(&mut Reader)) {
        let reader = &mut self.readers[at];
        self.world.nodes[reader.source().expect("a source")].readers -= 1;
        change(reader);
        self.world.nodes[reader.source().expect("a source")].readers += 1;
        self.due.extend(reader.ranking.next_look(self.world.now).map(|due| (due, at)));
    }

    /// All readers that act within one second see the same numbers.
    fn pass(&mut self, seconds: u32) {
        for _ in 0..seconds {
            self.world.now += SECOND;
            let seen = self.world.clone();
            while let Some(&(due, at)) = self.due.first().filter(|(due, _)| *due <= seen.now) {
                self.due.pop_first();
                let mut has_moved = false;
                if self.readers[at].ranking.next_look(seen.now) == Some(due) {
                    self.change(at, |reader| {
                        reader.asked.clear();
                        has_moved = reader.look(&seen).is_some();
                        assert!(reader.asked.len() <= 8, "a look asks {:?}", reader.asked);
                    });
                }
                self.moves += usize::from(has_moved);
            }
        }
    }

    /// Takes sources down at the same moment, and brings them back after `seconds`.
    fn outage(&mut self, sources: &[usize], departure: Departure, seconds: u32) {
        for at in sources {
            self.world.nodes[*at].fitness = Fitness::Unreachable;
        }
        let seen = self.world.clone();
        for at in 0..FANOUTS {
            if self.readers[at].source().is_some_and(|source| sources.contains(&source)) {
                self.change(at, |reader| assert!(reader.leave(&seen, departure).is_some()));
            }
        }
        self.pass(seconds);
        for at in sources {
            self.world.nodes[*at].fitness = Fitness::Fresh;
        }
    }

    fn elect(&mut self) {
        self.world.leader = self.random.random_range(RELAYS..SOURCES);
        let seen = self.world.clone();
        for at in 0..FANOUTS {
            self.change(at, |reader| reader.hear_leader(&seen));
        }
    }

    fn accident(&mut self, number: u32) {
        let seconds = self.random.random_range(2..120);
        let count = self.random.random_range(1..RELAYS);
        let some = (0..RELAYS).sample(&mut self.random, count);
        let all: Vec<usize> = (0..RELAYS).collect();
        match number % 6 {
            0 => self.outage(&some, Departure::Ended, seconds),
            1 => {
                self.outage(&all, Departure::Ended, seconds);
                self.elect();
            }
            2 => {
                for relay in all {
                    self.outage(&[relay], Departure::Ended, 1 + seconds / 10);
                    self.pass(2);
                }
            }
            3 => self.outage(&some[..1], Departure::Silent, seconds),
            4 => self.outage(&[all, vec![RELAYS + seconds as usize % 3]].concat(), Departure::Silent, seconds),
            _ => {
                let seen = self.world.clone();
                for at in (0..FANOUTS).sample(&mut self.random, count * FANOUTS / RELAYS) {
                    let seed = self.random.random();
                    self.change(at, |reader| *reader = Reader::start(&seen, SOURCES, UpstreamPolicy::Equal, seed));
                }
            }
        }
    }

    fn counts(&self) -> Vec<usize> {
        self.world.nodes.iter().map(|node| node.readers).collect()
    }

    /// Returns the fewest and the most readers of a relay.
    fn spread(&self) -> (usize, usize) {
        self.counts()[..RELAYS].iter().fold((FANOUTS, 0), |(low, high), count| (low.min(*count), high.max(*count)))
    }
}

#[test]
fn a_thousand_fanouts_come_to_rest_after_each_accident() {
    let seed = seed();
    let mut fleet = Fleet::start(seed);
    let mut longest = (0, 0);
    for number in 0..scaled(6, 100) {
        let context = |fleet: &Fleet| format!("seed {seed}, accident {number}: {:?}", fleet.counts());
        fleet.accident(number);
        fleet.moves = 0;
        fleet.pass(60);
        assert_eq!(fleet.counts()[RELAYS..], [0; 3], "a member feeds fanouts; {}", context(&fleet));
        fleet.pass(240);
        assert!(2 * fleet.spread().1 <= 3 * FANOUTS / RELAYS, "a relay has too many; {}", context(&fleet));
        let mut seconds = 300;
        while is_crowded(fleet.spread().1, fleet.spread().0) {
            assert!(seconds < 900, "no rest; {}", context(&fleet));
            fleet.pass(10);
            seconds += 10;
        }
        let moves = fleet.moves;
        assert!(moves < 2 * FANOUTS, "{moves} moves; {}", context(&fleet));
        fleet.pass(scaled(120, 600));
        assert_eq!(fleet.moves, moves, "fanouts still move; {}", context(&fleet));
        longest = (longest.0.max(seconds), longest.1.max(moves));
    }
    eprintln!("at rest after at most {} s and {} moves", longest.0, longest.1);
}
