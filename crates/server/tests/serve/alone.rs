//! Tests members that are alone, or would be, although `--initial-cluster` names several.

use tailwater_testkit::{free_port, wait_until};

use crate::cluster::{Cluster, kill};
use crate::kept::stop;
use crate::support::Server;

const WARNING: &str = "is a cluster of one, although --initial-cluster names several members";
const ALLOW: &str = "--allow-unsafe=old-data";
const FORCE: &str = "--force-new-cluster";

fn status_warns(server: &Server) -> bool {
    server.command("status").unwrap().contains(WARNING)
}

fn assert_no_warning(server: &Server) {
    // The write gives the member time to check.
    server.command("put key value").unwrap();
    assert!(!status_warns(server) && !server.log().contains(WARNING), "{}", server.log());
}

/// Returns the log of a member that has refused to start.
fn refusal(mut server: Server) -> String {
    assert_eq!(server.wait().code(), Some(1), "{}", server.log());
    server.log()
}

fn add_learner(server: &Server) {
    server.command(&format!("member add m2 --learner --peer-urls=http://127.0.0.1:{}", free_port())).unwrap();
}

#[test]
fn member_that_began_without_its_settings_is_refused_or_warns_until_it_has_company() {
    let mut cluster = Cluster::new();
    let home = tempfile::tempdir().unwrap();
    let early = Server::start_in(home.path(), &[]);
    assert_no_warning(&early);
    stop(early);
    std::fs::rename(home.path().join("data"), cluster.data(1)).unwrap();

    for _ in 0..2 {
        let log = refusal(cluster.start(1, &[]));
        assert!(log.contains("was created for a cluster of one") && log.contains(ALLOW), "{log}");
        assert!(log.contains("restore again with this member's --name"), "{log}");
    }
    let mut server = cluster.start(1, &[ALLOW]);
    server.wait_for(WARNING);
    wait_until("the status warns", || status_warns(&server));
    assert!(server.command("status").unwrap().contains("the rest of m0, m1, m2"));
    stop(server);

    // A member that keeps its name may grow. The last step of the manual sets the other flag.
    let mut server = cluster.start(1, &["--name=default", "--initial-cluster-state=existing"]);
    server.wait_for(WARNING);
    wait_until("the status warns", || status_warns(&server));
    add_learner(&server);
    wait_until("the warning ends", || !status_warns(&server));

    // After a kill, only the raft log may have the new member.
    kill(&mut server);
    cluster.start(1, &[]).wait_ready();
}

#[test]
fn force_flag_that_is_left_in_the_settings_drops_no_member() {
    let mut cluster = Cluster::new();
    let alone = format!("--initial-cluster=m1={}", cluster.peer_urls[1][0]);
    let forced_file = cluster.data(1).join("FORCED");
    let mut start = |flags: &[&str]| cluster.start(1, &[&[alone.as_str()], flags].concat());
    let run = |mut server: Server| {
        server.wait_ready();
        let count = server.command("member list").unwrap().lines().count();
        (count, server.log().contains("forcing a new cluster"))
    };
    assert_eq!(run(start(&[])), (1, false));
    assert_eq!(run(start(&[FORCE])), (1, true));
    let mut server = start(&[FORCE]);
    server.wait_ready();
    assert!(server.log().contains("ignoring --force-new-cluster"), "{}", server.log());
    add_learner(&server);
    kill(&mut server);

    let log = refusal(start(&[FORCE]));
    assert!(log.contains(&format!("delete {}", forced_file.display())), "{log}");
    assert_eq!(run(start(&[])), (2, false));
    assert_eq!(run(start(&[FORCE])), (1, true), "a start without the flag lets it act again");
    std::fs::remove_file(forced_file).unwrap();
    assert_eq!(run(start(&[FORCE])), (1, true));
}

#[test]
fn last_member_of_a_cluster_of_several_does_not_warn() {
    let mut cluster = Cluster::new();
    let mut servers = [0, 1, 2].map(|at| cluster.start(at, &[]));
    for server in &mut servers {
        server.wait_ready();
    }
    assert_no_warning(&servers[0]);
    drop(servers);

    for flags in [&["--force-new-cluster"][..], &[]] {
        let mut survivor = cluster.start(1, flags);
        survivor.wait_ready();
        assert_no_warning(&survivor);
        stop(survivor);
    }
}
