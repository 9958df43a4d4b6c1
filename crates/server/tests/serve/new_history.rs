//! A restored or forced cluster begins above every revision of the old one, without any flag.

use tailwater_testkit::wait_until;

use crate::cluster::{Cluster, kill};
use crate::support::Server;

/// Revisions from the clock lie in this range. Lua rounds higher ones.
const FROM_CLOCK: std::ops::Range<i64> = 1 << 40..10_i64.pow(14);

/// Returns a snapshot that has `/key` at revision 3, and its earlier version.
fn backup(cluster: &Cluster) -> String {
    let (origin, file) = (Server::start(&[]), cluster.data(9).display().to_string());
    for line in ["put /key old", "put /key saved", &format!("snapshot save {file}")] {
        origin.command(line).unwrap();
    }
    file
}

fn start<const N: usize>(cluster: &mut Cluster, members: [usize; N]) -> [Server; N] {
    let mut members = members.map(|at| cluster.start(at, &[]));
    members.iter_mut().for_each(Server::wait_ready);
    members
}

/// Retries, because a busy machine may elect another leader.
fn revision_of(server: &Server, line: &str) -> i64 {
    wait_until("it takes the call", || server.command(line).is_ok());
    server.revision_of("get /key")
}

#[test]
fn a_majority_that_was_restored_separately_agrees_on_a_revision_above_the_last_restore() {
    let mut cluster = Cluster::new();
    let (file, mut seen) = (backup(&cluster), 3);
    for flags in ["", "", " --bump-revision=min:1000000000"] {
        for at in [0, 1] {
            let said = cluster.restore(at, &format!("{file}{flags}"));
            assert!(said.contains("it raises the revision from 3 to at least"), "{said}");
        }
        let members = start(&mut cluster, [0, 1]);
        let [first, other] = members.each_ref().map(|member| revision_of(member, "get /key"));
        assert!(first == other && first > seen && FROM_CLOCK.contains(&first), "{first} and {other} after {seen}");
        assert_eq!(members[1].command("get /key").unwrap(), "/key\nsaved\n");
        assert!(!members[1].resumes("/key", seen + 1));
        seen = revision_of(&members[0], "put /key lost");
    }

    // Neither a restart nor a late member raises it again.
    cluster.restore(2, &file);
    let members = start(&mut cluster, [0, 1, 2]);
    assert_eq!(members.each_ref().map(|member| revision_of(member, "get /key")), [seen; 3]);
}

#[test]
fn an_amount_of_zero_keeps_the_history_and_does_not_mix_with_the_default() {
    let mut cluster = Cluster::new();
    let file = backup(&cluster);
    cluster.restore(0, &file);
    for at in [1, 2] {
        assert!(!cluster.restore(at, &format!("{file} --bump-revision=0")).contains("raises"));
    }
    let [kept, _other] = start(&mut cluster, [1, 2]);
    assert_eq!(revision_of(&kept, "get /key"), 3);
    assert_eq!(kept.command("get /key --rev=2").unwrap(), "/key\nold\n");
    cluster.start(0, &[]).wait_for("begun with another backup than this one");
}

#[test]
fn each_forced_survivor_begins_above_the_writes_that_it_lacks() {
    let mut cluster = Cluster::new();
    let [first, second, mut third] = start(&mut cluster, [0, 1, 2]);
    revision_of(&third, "put /key kept");
    kill(&mut third);
    let mut seen = revision_of(&first, "put /key lost");
    drop((first, second));

    // The operator tries one survivor, and then another.
    for at in [2, 1] {
        let mut forced = cluster.start(at, &["--force-new-cluster"]);
        forced.wait_ready();
        let raised = revision_of(&forced, "get /key");
        assert!(raised > seen && FROM_CLOCK.contains(&raised), "{raised} after {seen}");
        assert!(!forced.resumes("/key", seen + 1));
        seen = revision_of(&forced, "put /key new");
        kill(&mut forced);
        let [again] = start(&mut cluster, [at]);
        assert_eq!(revision_of(&again, "get /key"), seen);
    }
}
