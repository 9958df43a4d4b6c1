//! Sources through which calls don't reach the leader, and relays that crash.

use super::*;

impl Reader {
    fn finds(&mut self, world: &World, is_broken: bool, misses_leader: bool) {
        let broken = self.source().filter(|_| is_broken).map(|at| at.to_string());
        self.ranking.on_routes(Routes { broken, misses_leader }, world.now);
    }
}

#[test]
fn a_reader_that_misses_the_leader_follows_a_relay_until_it_reaches_the_leader_again() {
    let mut world = World::new(&[MEMBER, MEMBER, MEMBER, RELAY], 2);
    let mut reader = Reader::of_all(&world, UpstreamPolicy::Ordered);
    reader.finds(&world, true, true);
    assert_eq!((reader.moves_within(&mut world, 1), reader.source(), &reader.asked[..]), (Some(1), Some(3), &[3][..]));
    reader.finds(&world, false, true);
    assert_eq!((reader.moves_within(&mut world, 3600), reader.asked.len()), (None, 0));
    reader.finds(&world, false, false);
    assert_eq!((reader.moves_within(&mut world, 20).is_some(), reader.source()), (true, Some(0)));
}

#[test]
fn a_reader_stays_if_no_route_works() {
    let mut world = World::new(&[MEMBER, MEMBER, MEMBER, Node { lacks_route: true, ..RELAY }], 2);
    let mut reader = Reader::of_all(&world, UpstreamPolicy::Ordered);
    reader.finds(&world, true, true);
    assert_eq!(reader.moves_within(&mut world, 100), None);
    assert!(reader.asked.len() <= 10 && reader.asked.iter().all(|at| *at == 3), "{:?}", reader.asked);
    world.nodes[3].lacks_route = false;
    assert!(reader.moves_within(&mut world, 12).is_some());
}

#[test]
fn a_reader_leaves_a_relay_without_a_route_even_for_a_fallback() {
    for configured in [1, 4] {
        let mut world = World::new(&[RELAY, MEMBER, MEMBER, MEMBER], 1);
        let mut reader = Reader::start(&world, configured, UpstreamPolicy::Ordered, 1);
        world.nodes[0].lacks_route = true;
        reader.finds(&world, true, false);
        assert!(reader.moves_within(&mut world, 1).is_some() && reader.source() >= Some(2));
        reader.finds(&world, false, false);
        assert_eq!(reader.moves_within(&mut world, 600), None);
        world.nodes[0].lacks_route = false;
        assert_eq!((reader.moves_within(&mut world, 30).is_some(), reader.source()), (true, Some(0)));
    }
}

#[test]
fn a_relay_without_a_route_is_better_than_no_tail() {
    let mut world = World::new(&[Node { lacks_route: true, ..RELAY }, MEMBER], 1);
    let mut reader = Reader::of_all(&world, UpstreamPolicy::Ordered);
    assert_eq!(reader.source(), Some(1));
    world.nodes[1].fitness = Fitness::Unreachable;
    assert_eq!(reader.leave(&world, Departure::Silent), Some(0));
}

#[test]
fn only_a_relay_that_crashes_again_soon_after_a_return_is_avoided() {
    let cases = [
        (RELAY, Departure::Crashed, [0, 60, 120]),
        (RELAY, Departure::Ended, [0; 3]),
        (MEMBER, Departure::Crashed, [0; 3]),
    ];
    for (first, departure, avoided) in cases {
        let mut world = World::new(&[first, MEMBER, MEMBER], 2);
        let mut reader = Reader::of_all(&world, UpstreamPolicy::Ordered);
        for avoided in avoided {
            assert_eq!(reader.leave(&world, departure), Some(1));
            let seconds = reader.moves_within(&mut world, 4000).expect("it returns");
            assert!((avoided..=avoided + 20).contains(&seconds), "{seconds} s in place of {avoided}");
        }
    }
}
