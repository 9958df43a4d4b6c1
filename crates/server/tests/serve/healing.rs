//! Tests members that replace themselves, and what the leader refuses.

use tailwater_testkit::{free_port, wait_until};

use crate::cluster::{Cluster, kill};
use crate::support::{Server, get};

/// Short timeouts, because the removal of a member takes 120 of them.
const QUICK: [&str; 2] = ["--heartbeat-interval=20", "--election-timeout=200"];
/// With such timeouts, a short stall of the machine causes an election.
const ELECTIONS_MAX: usize = 20;

fn status(member: &Server) -> serde_json::Value {
    serde_json::from_str(&get(member.port, "/status").body).unwrap()
}

/// Returns the IDs of the voters.
fn voters(member: &Server) -> Vec<String> {
    let status = status(member);
    let voters = status["members"].as_array().unwrap().iter().filter(|one| one["is_learner"] == false);
    voters.map(|one| one["id"].as_str().unwrap().to_owned()).collect()
}

/// Waits until one of the voters `before` has a successor that votes. Returns the voters then.
fn healed(member: &Server, before: &[String]) -> Vec<String> {
    wait_until("a successor votes", || {
        let now = voters(member);
        now.len() == 3 && now != before
    });
    voters(member)
}

/// Waits until two voters are left. A new leader counts the silence from its election, so the wait begins again too.
fn wait_for_removal(member: &Server) {
    let term = || status(member)["term"].as_u64().unwrap();
    for _ in 0..ELECTIONS_MAX {
        let before = term();
        wait_until("the third member is removed", || voters(member).len() == 2 || term() != before);
        if voters(member).len() == 2 {
            return;
        }
    }
    panic!("the third member is still there after {ELECTIONS_MAX} elections");
}

fn start_all(cluster: &mut Cluster, flags: &[&str]) -> Vec<Server> {
    let mut members: Vec<Server> = (0..3).map(|at| cluster.start(at, flags)).collect();
    members.iter_mut().for_each(Server::wait_ready);
    members
}

#[test]
fn an_old_disk_that_comes_back_after_its_replacement_is_moved_away() {
    let mut cluster = Cluster::new();
    let mut members = start_all(&mut cluster, &[]);
    let (data, drawer) = (cluster.data(2), cluster.data(2).with_extension("old"));
    let first = voters(&members[0]);
    kill(&mut members[2]);
    std::fs::rename(&data, &drawer).unwrap();
    members[2] = cluster.start(2, &["--initial-cluster-state=existing"]);
    let second = healed(&members[0], &first);
    members[2].wait_ready();
    let says_so = |member: &Server| member.log().contains("admitted this member with a new ID");
    assert_eq!(members.iter().map(says_so).collect::<Vec<_>>(), [false, false, true]);

    kill(&mut members[2]);
    std::fs::remove_dir_all(&data).unwrap();
    std::fs::rename(&drawer, &data).unwrap();
    members[2] = cluster.start(2, &[]);
    members[2].wait_for("moving its old data aside");
    assert_ne!(healed(&members[0], &second), first);
    members[2].wait_for("deleted the data of the member that this one replaces");
}

#[test]
fn a_second_process_with_the_name_of_a_living_member_is_not_admitted() {
    let mut cluster = Cluster::new();
    let members = start_all(&mut cluster, &[]);
    let before = voters(&members[0]);
    let (client, peer) = (free_port(), free_port());
    let elsewhere = [
        format!("--data-dir={}", cluster.data(9).display()),
        format!("--listen-client-urls=http://127.0.0.1:{client}"),
        format!("--listen-peer-urls=http://127.0.0.1:{peer}"),
    ];
    let mut flags: Vec<&str> = elsewhere.iter().map(String::as_str).collect();
    let leader = || members.iter().position(|member| member.find_metric("etcd_server_is_leader") == Some(1.0));
    wait_until("a member leads", || leader().is_some());
    let leader = leader().unwrap();
    let follower = (leader + 1) % 3;
    for (at, reason) in
        [(leader, "the leader has this member's peer URLs"), (follower, "a different process responded")]
    {
        let mut twin = cluster.start(at, &flags);
        twin.wait_for(reason);
        assert!(twin.log().contains("etcdctl member remove"), "{}", twin.log());
        kill(&mut twin);
    }

    flags.push("--initial-cluster-token=another");
    let mut stranger = cluster.start(follower, &flags);
    assert_eq!(stranger.wait().code(), Some(1));
    assert!(stranger.log().contains("the leader has another --initial-cluster-token"), "{}", stranger.log());
    assert_eq!(voters(&members[0]), before);
}

#[test]
fn members_that_are_all_empty_wait_if_their_cluster_has_existed() {
    let mut cluster = Cluster::new();
    let mut members: Vec<Server> = (0..3).map(|at| cluster.start(at, &["--initial-cluster-state=existing"])).collect();
    for member in &mut members {
        member.wait_for("the data directories of all members are empty");
    }
    assert!((0..3).all(|at| !cluster.data(at).join("IDENTITY").exists()));
}

#[test]
fn the_membership_follows_the_file_of_members() {
    let mut cluster = Cluster::new();
    let named =
        |at: usize| cluster.peer_urls[at].iter().map(|url| format!("m{at}={url}")).collect::<Vec<_>>().join(",");
    let (two, file) = (format!("{},{}", named(0), named(1)), cluster.data(0).with_extension("members"));
    let three = format!("\u{feff}{two}\r\n{}\r\n", named(2));
    std::fs::write(&file, &two).unwrap();
    let (follows, founders) = (format!("--members-file={}", file.display()), format!("--initial-cluster={two}"));
    let flags = [QUICK[0], QUICK[1], &follows, &founders];
    let mut members: Vec<Server> = (0..2).map(|at| cluster.start(at, &flags)).collect();
    members.iter_mut().for_each(Server::wait_ready);

    let mut third = cluster.start(2, &flags[..3]);
    third.wait_for("--members-file doesn't list this member");
    std::fs::write(&file, &three).unwrap();
    wait_until("the third member votes", || voters(&members[0]).len() == 3);
    third.wait_ready();

    std::fs::write(&file, &two).unwrap();
    kill(&mut third);
    wait_for_removal(&members[0]);

    // Its volume was kept, and it is wanted again.
    std::fs::write(&file, &three).unwrap();
    let _third = cluster.start(2, &flags[..3]);
    wait_until("the third member votes again", || voters(&members[0]).len() == 3);
}
