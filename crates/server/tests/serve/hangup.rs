//! Tests what SIGHUP does to a member.

use std::sync::Arc;

use signal_hook::consts::SIGHUP;
use tailwater_testkit::{free_port, wait_until};

use crate::cluster::Cluster;
use crate::support::{Server, serve_flags};

fn leads(server: &Server) -> bool {
    server.find_metric("etcd_server_is_leader") == Some(1.0)
}

#[test]
fn leader_hands_over_and_exits_with_a_status_that_gets_it_restarted() {
    // The tests may run under `nohup`. A child inherits an ignored signal, but not a handler.
    signal_hook::flag::register(SIGHUP, Arc::default()).unwrap();
    let mut cluster = Cluster::new();
    let mut servers = [0, 1, 2].map(|at| cluster.start(at, &[]));
    for server in &mut servers {
        server.wait_ready();
    }
    wait_until("a member leads", || servers.iter().any(leads));
    let leader = servers.iter_mut().find(|server| leads(server)).unwrap();
    leader.signal("HUP");
    assert_eq!(leader.wait().code(), Some(129), "{}", leader.log());
    assert!(leader.log().contains("handed over leadership"), "{}", leader.log());
}

#[test]
fn member_under_nohup_ignores_the_signal() {
    let home = tempfile::tempdir().unwrap();
    let port = free_port();
    let arguments = serve_flags(port, &home.path().join("data"));
    let mut server = Server::spawn_limited("trap '' HUP", port, home.path().join("log"), &arguments);
    server.wait_ready();
    server.signal("HUP");
    server.command("put key value").unwrap();
    server.signal("TERM");
    assert_eq!(server.wait().code(), Some(0), "{}", server.log());
}
