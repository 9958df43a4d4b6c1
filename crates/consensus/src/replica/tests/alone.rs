//! Tests a cell that shrinks to one voter under load.

use rand::SeedableRng;
use rand::rngs::StdRng;
use tailwater_api::write;

use super::cluster::{Call, Cluster, member};
use super::*;

/// The leader of a two-member cell removes itself while both members write and sync. Then the remaining member loses
/// power.
#[test]
fn the_last_voter_keeps_all_acknowledged_writes() {
    let all: Vec<_> = (1..=2).map(member).collect();
    for seed in 0..50 {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut cluster = Cluster::empty();
        cluster.strict = false;
        (1..=2).for_each(|id| cluster.start(id, &all, |_| {}));
        let leader = cluster.leader();
        let last = 3 - leader;
        cluster.put(leader, "first");
        let mut calls = vec![cluster.propose(leader, Command::MemberRemove(write::MemberRemove { id: leader }))];
        for n in 0..60 {
            let writer = if n < 45 { leader } else { last };
            if cluster.node(writer).reason.is_none() {
                calls.push(cluster.propose(writer, put(format!("k{n}"), 0)));
            }
            cluster.shuffle(&mut rng, 6);
        }
        let answered = calls.iter_mut().filter_map(Call::poll).filter_map(Result::ok);
        let answered = answered.filter(|applied| matches!(applied.answer, Answer::Put(_)));
        let newest = answered.map(|applied| revision(&applied)).max().unwrap_or(0);
        drop(calls);
        let disk = cluster.disks[&last].cut(seed);
        cluster.stop(last);
        cluster.disks.insert(last, disk);
        cluster.start(last, &all, |_| {});
        cluster.ticks(40);
        assert_eq!(cluster.leading(), Some(last), "seed {seed}");
        let revision = cluster.node(last).tail().end().revision;
        assert!(revision >= Revision(newest), "seed {seed}: {newest} was answered, {revision} is there");
        cluster.put(last, "alone");
    }
}
