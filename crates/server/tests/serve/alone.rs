//! Tests the warning of a member that is alone although `--initial-cluster` names several.

use tailwater_testkit::{free_port, wait_until};

use crate::cluster::Cluster;
use crate::kept::stop;
use crate::support::Server;

const WARNING: &str = "is a cluster of one, although --initial-cluster names several members";

fn status_warns(server: &Server) -> bool {
    server.command("status").unwrap().contains(WARNING)
}

fn assert_no_warning(server: &Server) {
    // The write gives the member time to check.
    server.command("put key value").unwrap();
    assert!(!status_warns(server) && !server.log().contains(WARNING), "{}", server.log());
}

#[test]
fn member_that_began_without_its_settings_warns_until_it_has_company() {
    let mut cluster = Cluster::new();
    let home = tempfile::tempdir().unwrap();
    let early = Server::start_in(home.path(), &[]);
    assert_no_warning(&early);
    stop(early);
    std::fs::rename(home.path().join("data"), cluster.data(1)).unwrap();

    let mut server = cluster.start(1, &[]);
    server.wait_for(WARNING);
    wait_until("the status warns", || status_warns(&server));
    assert!(server.command("status").unwrap().contains("the rest of m0, m1, m2"));
    stop(server);

    // The last step of the manual sets this flag.
    let mut server = cluster.start(1, &["--initial-cluster-state=existing"]);
    server.wait_for(WARNING);
    wait_until("the status warns", || status_warns(&server));
    server.command(&format!("member add m2 --learner --peer-urls=http://127.0.0.1:{}", free_port())).unwrap();
    wait_until("the warning ends", || !status_warns(&server));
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
