use rand::SeedableRng as _;
use rand::rngs::StdRng;

use super::*;

mod fleet;
mod routes;

const SECOND: Duration = Duration::from_secs(1);

/// A source as a reader would find it. Its ID is its index plus one.
#[derive(Clone, Copy)]
struct Node {
    fitness: Fitness,
    is_member: bool,
    readers: usize,
    lacks_route: bool,
}

const MEMBER: Node = Node { fitness: Fitness::Fresh, is_member: true, readers: 0, lacks_route: false };
const RELAY: Node = Node { is_member: false, ..MEMBER };

#[derive(Clone)]
struct World {
    nodes: Vec<Node>,
    leader: usize,
    now: Instant,
}

impl World {
    fn new(nodes: &[Node], leader: usize) -> Self {
        Self { nodes: nodes.to_vec(), leader, now: Instant::now() }
    }

    fn rating(&self, at: usize) -> Rating {
        let Node { fitness, is_member, readers, lacks_route } = self.nodes[at];
        let facts = Facts { id: MemberId(at as u64 + 1), is_member, leads: at == self.leader, readers, lacks_route };
        Rating { fitness, facts: (fitness != Fitness::Unreachable).then_some(facts) }
    }
}

/// Drives a ranking as its task does.
struct Reader {
    ranking: Ranking,
    random: StdRng,
    asked: Vec<usize>,
}

impl Reader {
    /// Starts a reader whose upstreams are the first `configured` nodes. The others are its fallbacks.
    fn start(world: &World, configured: usize, policy: UpstreamPolicy, seed: u64) -> Self {
        let urls: Vec<String> = (0..world.nodes.len()).map(|at| at.to_string()).collect();
        let mut ranking = Ranking::new(urls[..configured].to_vec(), policy, world.now);
        ranking.set_fallbacks(&urls[configured..]);
        for at in 0..configured {
            ranking.on_rating(at, world.rating(at), world.now);
        }
        let mut reader = Self { ranking, random: StdRng::seed_from_u64(seed), asked: Vec::new() };
        reader.search(world);
        reader
    }

    fn of_all(world: &World, policy: UpstreamPolicy) -> Self {
        Self::start(world, world.nodes.len(), policy, 1)
    }

    fn source(&self) -> Option<usize> {
        self.ranking.current
    }

    fn ask(&mut self, world: &World, at: usize, answered: &mut Vec<usize>) {
        self.asked.push(at);
        self.ranking.on_rating(at, world.rating(at), world.now);
        answered.extend(world.rating(at).facts.map(|_| at));
    }

    fn ask_in_turn(&mut self, world: &World, order: &[usize], answered: &mut Vec<usize>) {
        for (turn, at) in order.iter().enumerate() {
            self.ask(world, *at, answered);
            if self.ranking.has_found(answered, order.get(turn + 1).copied(), world.now) {
                return;
            }
        }
    }

    fn search(&mut self, world: &World) -> Option<usize> {
        self.asked.clear();
        let mut answered = Vec::new();
        let configured = self.ranking.search(world.now, &mut self.random);
        self.ask_in_turn(world, &configured, &mut answered);
        let fallbacks = self.ranking.search_fallbacks(&answered, world.now, &mut self.random);
        self.ask_in_turn(world, &fallbacks, &mut answered);
        let chosen = self.ranking.choose(&answered, world.now)?;
        self.ranking.on_connected(chosen, false, world.now, &mut self.random);
        Some(chosen)
    }

    fn leave(&mut self, world: &World, departure: Departure) -> Option<usize> {
        self.ranking.on_left(departure, world.now);
        self.search(world)
    }

    fn hear_leader(&mut self, world: &World) {
        self.ranking.on_leader(MemberId(world.leader as u64 + 1), world.now, &mut self.random);
    }

    fn look(&mut self, world: &World) -> Option<usize> {
        let mut answered = Vec::new();
        for at in self.ranking.look(world.now, &mut self.random) {
            self.ask(world, at, &mut answered);
        }
        let better = self.ranking.end_look(&answered, world.now, &mut self.random)?;
        let is_move = !self.ranking.has_broken_route();
        if !is_move {
            self.ranking.on_left_for_route(world.now);
        }
        self.ranking.on_connected(better, is_move, world.now, &mut self.random);
        Some(better)
    }

    /// Lets up to `seconds` pass, and returns how many it took the reader to move.
    fn moves_within(&mut self, world: &mut World, seconds: u32) -> Option<u32> {
        self.asked.clear();
        (1..=seconds).find(|_| {
            world.now += SECOND;
            self.hear_leader(world);
            self.ranking.next_look(world.now).is_some_and(|due| due <= world.now) && self.look(world).is_some()
        })
    }
}

#[test]
fn a_reader_takes_the_first_follower_and_then_asks_nobody() {
    let mut world = World::new(&[MEMBER; 3], 0);
    let mut reader = Reader::of_all(&world, UpstreamPolicy::Ordered);
    assert_eq!((reader.source(), &reader.asked[..]), (Some(1), &[1][..]));
    assert_eq!((reader.moves_within(&mut world, 3600), reader.asked.len()), (None, 0));
}

#[test]
fn a_reader_leaves_a_new_leader_unless_its_order_is_strict() {
    for (policy, source) in [(UpstreamPolicy::Ordered, 1), (UpstreamPolicy::Strict, 0)] {
        let mut world = World::new(&[MEMBER; 3], 2);
        let mut reader = Reader::of_all(&world, policy);
        world.leader = 0;
        reader.moves_within(&mut world, 6);
        assert_eq!(reader.source(), Some(source), "{policy:?}");
    }
}

#[test]
fn the_leader_is_right_while_no_follower_is_fresh() {
    let stale = Node { fitness: Fitness::Stale, ..MEMBER };
    for policy in [UpstreamPolicy::Ordered, UpstreamPolicy::Equal] {
        let mut world = World::new(&[stale, MEMBER, stale], 1);
        let mut reader = Reader::of_all(&world, policy);
        assert_eq!((reader.moves_within(&mut world, 600), reader.source()), (None, Some(1)));
        world.nodes[2] = MEMBER;
        assert!(reader.moves_within(&mut world, 20).is_some() && reader.source() == Some(2));
    }
}

#[test]
fn a_search_passes_over_a_source_that_was_down_and_a_later_look_returns_to_it() {
    let mut world = World::new(&[RELAY, RELAY, MEMBER, MEMBER], 3);
    let mut reader = Reader::of_all(&world, UpstreamPolicy::Ordered);
    for at in [0, 1] {
        world.nodes[at].fitness = Fitness::Unreachable;
        assert_eq!((reader.leave(&world, Departure::Ended), &reader.asked[..]), (Some(at + 1), &[at + 1][..]));
    }
    world.nodes[..2].fill(RELAY);
    assert!(reader.moves_within(&mut world, 20).is_some() && reader.source() == Some(0));
}

#[test]
fn a_follower_that_only_ended_its_stream_still_comes_before_the_leader() {
    let world = World::new(&[MEMBER; 2], 0);
    assert_eq!(Reader::of_all(&world, UpstreamPolicy::Ordered).leave(&world, Departure::Ended), Some(1));
}

/// Each return to such a source pauses the reader's watches.
#[test]
fn a_source_that_answers_but_keeps_falling_silent_is_tried_ever_more_rarely() {
    let mut world = World::new(&[MEMBER; 3], 2);
    let mut reader = Reader::of_all(&world, UpstreamPolicy::Ordered);
    for avoided in [30, 60, 120, 240, 480, 960, 1920, 3600, 3600] {
        assert_eq!(reader.leave(&world, Departure::Silent), Some(1));
        let seconds = reader.moves_within(&mut world, 4000).expect("it returns");
        assert!((avoided..=avoided + 20).contains(&seconds), "{seconds} s in place of {avoided}");
    }
    world.now += PROBATION;
    reader.leave(&world, Departure::Silent);
    assert!(reader.moves_within(&mut world, 50).is_some());
}

#[test]
fn a_refused_transfer_takes_turns_among_the_followers_and_spares_the_leader() {
    for policy in [UpstreamPolicy::Ordered, UpstreamPolicy::Equal] {
        let mut world = World::new(&[MEMBER; 3], 0);
        let mut reader = Reader::of_all(&world, policy);
        for _ in 0..10 {
            world.now += SECOND;
            let other = reader.source().map(|at| 3 - at);
            assert_eq!(reader.leave(&world, Departure::Refused), other);
        }
        // Followers that send many transfers may answer late.
        world.nodes[1..].fill(Node { fitness: Fitness::Unreachable, ..MEMBER });
        assert_eq!(reader.leave(&world, Departure::Refused), None);
        world.now += BUSY_FOR;
        assert_eq!(reader.search(&world), Some(0));
    }
}

#[test]
fn a_stale_source_is_only_replaced_by_a_fresh_one() {
    let mut world = World::new(&[Node { fitness: Fitness::Stale, ..MEMBER }; 3], 2);
    let mut reader = Reader::of_all(&world, UpstreamPolicy::Ordered);
    assert_eq!((reader.source(), reader.search(&world)), (Some(0), None));
    assert_eq!(reader.leave(&world, Departure::Failed), Some(1), "last resorts are taken in turn");
    world.nodes[2] = MEMBER;
    assert_eq!(reader.search(&world), Some(2));
}

#[test]
fn fallbacks_are_used_only_while_no_upstream_answers() {
    let mut world = World::new(&[MEMBER; 3], 1);
    let mut reader = Reader::start(&world, 1, UpstreamPolicy::Ordered, 1);
    world.nodes[0].fitness = Fitness::Stale;
    assert_eq!(reader.leave(&world, Departure::Ended), Some(0));
    world.nodes[0].fitness = Fitness::Unreachable;
    assert_eq!(reader.leave(&world, Departure::Ended), Some(2));
    world.leader = 2;
    assert!(reader.moves_within(&mut world, 2).is_some() && reader.source() == Some(1));
    world.nodes[0] = MEMBER;
    assert!(reader.moves_within(&mut world, 2).is_some() && reader.source() == Some(0));
}

#[test]
fn among_equals_a_relay_comes_first_and_then_the_fewest_readers() {
    let with = |node, readers| Node { readers, ..node };
    for seed in 0..20 {
        let source = |nodes: &[Node]| Reader::start(&World::new(nodes, 0), 4, UpstreamPolicy::Equal, seed).source();
        assert_eq!(source(&[MEMBER, with(MEMBER, 9), with(MEMBER, 2), with(MEMBER, 3)]), Some(2));
        assert_eq!(source(&[MEMBER, MEMBER, with(RELAY, 90), with(RELAY, 50)]), Some(3));
    }
}

#[test]
fn readers_that_all_see_the_same_numbers_move_only_the_excess() {
    let mut world = World::new(&[MEMBER, MEMBER, Node { fitness: Fitness::Unreachable, ..MEMBER }], 0);
    let readers: Vec<_> = (0..200).map(|seed| Reader::start(&world, 3, UpstreamPolicy::Equal, seed)).collect();
    world.nodes[1].readers = 200;
    world.nodes[2] = MEMBER;
    world.now += COMPARE_PAUSE.end;
    let moved = readers.into_iter().filter_map(|mut reader| reader.look(&world)).count();
    assert!((80..=120).contains(&moved), "{moved}");
}
