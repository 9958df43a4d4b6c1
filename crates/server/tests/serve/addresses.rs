//! Tests members whose peer address has changed.

use tailwater_testkit::free_port;

use crate::cluster::{Cluster, kill, run_commands};
use crate::support::Server;

/// Returns the log line that suggests a `member update` command.
fn advice(member: &mut Server) -> String {
    member.wait_for("member update");
    member.log().lines().find(|line| line.contains("member update")).unwrap().to_owned()
}

#[test]
fn moved_member_suggests_the_update_command() {
    let mut cluster = Cluster::new();
    let mut members: Vec<Server> = (0..3).map(|at| cluster.start(at, &[])).collect();
    members.iter_mut().for_each(Server::wait_ready);
    // The advice names the other members' client URLs. A read and a clean stop ensure that the member has stored them.
    run_commands(&format!("`etcdctl get key --endpoints=http://127.0.0.1:{}`", members[2].port));
    members[2].signal("TERM");
    members[2].wait();

    // The member's address changes, but it still advertises the old one. It can reach its peers, but they can't reach
    // it.
    let moved = format!("http://127.0.0.1:{}", free_port());
    let listen = format!("--listen-peer-urls={moved}");
    members[2] = cluster.start(2, &[&listen]);
    run_commands(&advice(&mut members[2]).replace("=URL", &format!("={moved}")));
    members[2].wait_ready();

    // This time the member advertises its new address. The peers reach it there, although the member list is outdated.
    kill(&mut members[2]);
    cluster.peer_urls[2] = vec![format!("http://127.0.0.1:{}", free_port())];
    let listen = format!("--listen-peer-urls={}", cluster.peer_urls[2][0]);
    members[2] = cluster.start(2, &[&listen]);
    members[2].wait_ready();
    run_commands(&advice(&mut members[2]));
    kill(&mut members[2]);
    members[2] = cluster.start(2, &[&listen]);
    members[2].wait_ready();
    assert!(!members[2].log().contains("member update"), "{}", members[2].log());
}
