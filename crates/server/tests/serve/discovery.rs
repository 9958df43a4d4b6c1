//! Tests members that start without `--initial-cluster` and find each other through a registry in another cluster.

use tailwater_testkit::free_port;

use crate::support::{Server, outcome, tailwater};

/// Runs a command that must succeed.
fn run(arguments: &[&str]) {
    let (code, errors) = outcome(tailwater(arguments));
    assert_eq!(code, Some(0), "{arguments:?}: {errors}");
}

#[test]
fn members_found_a_cluster_through_a_discovery_registry() {
    let registry = Server::start(&[]);
    let home = tempfile::tempdir().unwrap();
    let endpoints = format!("--endpoints=127.0.0.1:{}", registry.port);
    run(&["put", &endpoints, "/_etcd/registry/new/_config/size", "2"]);
    let start = |name: &str| {
        let (port, peer) = (free_port(), free_port());
        let arguments = [
            "serve".to_owned(),
            format!("--name={name}"),
            format!("--data-dir={}", home.path().join(name).display()),
            format!("--listen-client-urls=http://127.0.0.1:{port}"),
            format!("--advertise-client-urls=http://127.0.0.1:{port}"),
            format!("--listen-peer-urls=http://127.0.0.1:{peer}"),
            format!("--initial-advertise-peer-urls=http://127.0.0.1:{peer}"),
            format!("--discovery-endpoints=http://127.0.0.1:{}", registry.port),
            "--discovery-token=new".to_owned(),
        ];
        Server::spawn(port, home.path().join(format!("{name}.log")), &arguments)
    };
    let mut first = start("a");
    first.wait_for("waiting for the other founding members");
    let mut second = start("b");
    [&mut first, &mut second].into_iter().for_each(Server::wait_ready);
    let mut late = start("c");
    assert_eq!(late.wait().code(), Some(1));
    assert!(late.log().contains("cluster is full"), "{}", late.log());
    // After its first start, a member no longer needs the registry.
    drop(registry);
    first.signal("KILL");
    first.wait();
    first = first.again(home.path().join("again.log"));
    first.wait_ready();
    let endpoints = format!("--endpoints=127.0.0.1:{},127.0.0.1:{}", first.port, second.port);
    run(&["put", &endpoints, "greeting", "hello"]);
}
