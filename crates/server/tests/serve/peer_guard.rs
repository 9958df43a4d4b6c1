//! Tests who may use the peer port from another machine. Each test runs in a network of its own, where the nodes call
//! each other at an address that isn't loopback.

use std::path::{Path, PathBuf};

use tailwater_testkit::{Node, PATIENCE, READY, left_out, tool, wait_until};
use tailwater_transport::{LinkConfig, fetch_members, fetch_outline, fetch_report};
use tempfile::TempDir;

use crate::support::{command, get};
use crate::tls::pki::{Authority, NODE, Wanted};

const HOST: &str = "192.0.2.1";
/// Set in the process that runs inside the namespace.
const INSIDE: &str = "SERVE_TEST_HAS_OWN_NETWORK";
const ROOT: &str = "--user=root:word";
const OPEN: &str = "--allow-unsafe=open-peers";

/// Node N has the client port 3N79 on loopback, and the peer port 3N80 at [`HOST`].
struct Network {
    home: TempDir,
    program: PathBuf,
    scheme: &'static str,
}

impl Network {
    /// Outside of the namespace, this runs `test` in a new one, and returns `None`.
    fn enter(test: &str) -> Option<Self> {
        if std::env::var_os(INSIDE).is_some() {
            let program = env!("CARGO_BIN_EXE_tailwater").into();
            return Some(Self { home: tempfile::tempdir().unwrap(), program, scheme: "http" });
        }
        let set_up = format!("ip link set lo up && ip address add {HOST}/32 dev lo && exec \"$@\"");
        let inside = || {
            let mut unshare = tailwater_testkit::command("unshare");
            unshare.args(["-rn", "sh", "-c", &set_up, "sh"]).env(INSIDE, "1");
            unshare
        };
        if inside().arg("true").output().is_ok_and(|output| output.status.success()) {
            let name = format!("peer_guard::{test}");
            let output = inside().arg(std::env::current_exe().unwrap()).args(["--exact", &name]).output().unwrap();
            let printed = String::from_utf8_lossy(&output.stdout);
            assert!(printed.contains("ok. 1 passed"), "{printed}");
        } else {
            left_out(test, "it needs network namespaces and iproute2");
        }
        None
    }

    fn peer_url(&self, node: u16) -> String {
        format!("{}://{HOST}:3{node}80", self.scheme)
    }

    fn data(&self, node: u16) -> PathBuf {
        self.home.path().join(format!("m{node}"))
    }

    fn start(&self, node: u16, flags: &str) -> Node {
        let url = format!("http://127.0.0.1:{}", port(node));
        let line = format!("serve --name=m{node} --listen-client-urls={url} --advertise-client-urls={url} {flags}");
        let mut command = tailwater_testkit::command(&self.program);
        command.args(line.split_whitespace());
        let log = tempfile::NamedTempFile::new_in(&self.home).unwrap().keep().unwrap().1;
        Node::started(command, log).unwrap()
    }

    fn peer_flags(&self, node: u16) -> String {
        format!("--listen-peer-urls={0} --initial-advertise-peer-urls={0}", self.peer_url(node))
    }

    fn member(&self, node: u16, members: &[u16], flags: &str) -> Node {
        let members: Vec<_> = members.iter().map(|node| format!("m{node}={}", self.peer_url(*node))).collect();
        let own = format!("--data-dir={} {}", self.data(node).display(), self.peer_flags(node));
        self.start(node, &format!("{own} --initial-cluster={} --bcrypt-cost=4 {flags}", members.join(",")))
    }

    fn three_members(&self, flags: &str) -> Vec<Node> {
        [1, 2, 3].map(|node| self.member(node, &[1, 2, 3], flags)).map(ready).into()
    }

    fn follower(&self, node: u16, roles: &str, upstream: u16, flags: &str) -> Node {
        self.start(node, &format!("--roles={roles} --upstream={} {flags}", self.peer_url(upstream)))
    }
}

fn port(node: u16) -> u16 {
    3079 + 100 * node
}

fn ready(mut node: Node) -> Node {
    node.wait_for_log(READY).unwrap();
    node
}

fn stop(node: &mut Node) {
    node.signal("TERM").unwrap();
    node.wait_for_exit().unwrap();
}

fn run(node: u16, line: &str) -> Result<String, String> {
    command(&format!("{line} --endpoints=http://127.0.0.1:{}", port(node)))
}

fn add_root(node: u16) {
    run(node, "user add root:word").unwrap();
    run(node, "user grant-role root root").unwrap();
}

fn enable_auth(node: u16) {
    add_root(node);
    run(node, "auth enable").unwrap();
}

fn write_at(nodes: &[u16]) {
    for node in nodes {
        run(*node, &format!("put /key value {ROOT}")).unwrap();
    }
}

fn status(node: u16) -> serde_json::Value {
    serde_json::from_str(&get(port(node), "/status").body).unwrap()
}

fn wait_for_problem(node: u16, kind: &str, text: &str) {
    wait_until(kind, || {
        let status = status(node);
        let mut problems = status["node"]["problems"].as_array().into_iter().flatten();
        problems.any(|problem| problem["kind"] == kind && problem["summary"].as_str().unwrap().contains(text))
    });
}

#[test]
fn members_with_auth_grow_heal_and_shrink() {
    for flags in ["", "--peer-auto-tls"] {
        let Some(mut network) = Network::enter("members_with_auth_grow_heal_and_shrink") else { return };
        network.scheme = if flags.is_empty() { "http" } else { "https" };
        // With a short log, new members must copy the state.
        let flags = format!("{flags} --raft-log-bytes=256KiB");
        let mut members = network.three_members(&flags);
        let term = status(1)["term"].clone();
        enable_auth(1);
        write_at(&[1, 2, 3]);
        assert_eq!(status(1)["term"], term);
        for _ in 0..20 {
            run(1, &format!("put /large {} {ROOT}", "x".repeat(100_000))).unwrap();
        }

        let add = format!("member add m4 --learner --peer-urls={} {ROOT}", network.peer_url(4));
        wait_until("the learner is added", || run(1, &add).is_ok());
        let joins = format!("{flags} --initial-cluster-state=existing");
        let mut learner = ready(network.member(4, &[1, 2, 3, 4], &joins));
        let id = status(4)["node"]["id"].as_str().unwrap().to_owned();
        wait_until("the learner is promoted", || run(1, &format!("member promote {id} {ROOT}")).is_ok());
        write_at(&[4]);

        stop(&mut members[2]);
        std::fs::remove_dir_all(network.data(3)).unwrap();
        members[2] = ready(network.member(3, &[1, 2, 3], &flags));
        wait_until("the healed member serves", || run(3, &format!("put /key value {ROOT}")).is_ok());

        stop(&mut learner);
        wait_until("the member is removed", || run(1, &format!("member remove {id} {ROOT}")).is_ok());
        network.member(4, &[1, 2, 3, 4], &joins).wait_for_log("this member was removed from the cluster").unwrap();
    }
}

#[test]
fn a_lax_member_does_not_join() {
    let Some(network) = Network::enter("a_lax_member_does_not_join") else { return };
    let (strict, joins) = ("--max-txn-ops=5", "--initial-cluster-state=existing");
    let _first = ready(network.member(1, &[1], strict));
    enable_auth(1);
    run(1, &format!("member add m2 --learner --peer-urls={} {ROOT}", network.peer_url(2))).unwrap();
    let mut lax = network.member(2, &[1, 2], joins);
    assert!(!lax.wait_for_exit().unwrap().success());
    assert!(lax.log().contains("Give it what they have: --max-txn-ops."), "{}", lax.log());
    ready(network.member(2, &[1, 2], &format!("{joins} {strict}")));
}

#[test]
fn members_with_auth_are_upgraded_and_rolled_back() {
    const NAME: &str = "members_with_auth_are_upgraded_and_rolled_back";
    let Ok(released) = tool("release-bfb7142") else { return left_out(NAME, "it needs `make reference`") };
    let Some(mut network) = Network::enter(NAME) else { return };
    let current = std::mem::replace(&mut network.program, released.clone());
    let mut members = network.three_members("");
    enable_auth(1);
    for (program, is_guarded) in [(current, true), (released, false)] {
        network.program = program;
        for (node, member) in (1..).zip(&mut members) {
            stop(member);
            write_at(&[node % 3 + 1, (node + 1) % 3 + 1]);
            *member = ready(network.member(node, &[1, 2, 3], ""));
            write_at(&[1, 2, 3]);
        }
        for node in 1..=3 {
            wait_until("the port is as the release has it", || is_described(&network.peer_url(node)) != is_guarded);
        }
    }
}

#[tokio::main(flavor = "current_thread")]
async fn is_described(url: &str) -> bool {
    fetch_report(url, 0, PATIENCE, &LinkConfig::default()).await.is_ok()
}

#[tokio::main(flavor = "current_thread")]
async fn assert_only_the_outline_is_open(url: &str) {
    let link = LinkConfig::default();
    assert_eq!(fetch_members(url, PATIENCE, &link).await.unwrap().members.len(), 1);
    let outline = fetch_outline(url, 0, PATIENCE, &link).await.unwrap();
    assert!(outline.leader.is_some() && outline.node.forwarding_secret.0.is_empty(), "{outline:?}");
    fetch_report(url, 0, PATIENCE, &link).await.unwrap_err();
}

#[test]
fn enabling_auth_cuts_off_fanouts_and_gateways_and_all_say_why() {
    let Some(network) = Network::enter("enabling_auth_cuts_off_fanouts_and_gateways_and_all_say_why") else { return };
    let mut member = ready(network.member(1, &[1], ""));
    let mut followers =
        [(2, "fanout"), (3, "gateway")].map(|(node, roles)| ready(network.follower(node, roles, 1, "")));
    add_root(1);
    wait_for_problem(1, "will-refuse-peers", HOST);
    run(1, "auth enable").unwrap();
    let revision = status(2)["node"]["revision"].as_i64().unwrap();
    write_at(&[1]);

    let mut late = network.follower(4, "fanout", 1, "");
    for (node, follower) in (2..).zip(followers.iter_mut().chain([&mut late])) {
        follower.wait_for_log(&format!("{OPEN} on the nodes that refuse")).unwrap();
        follower.wait_for_log("the upstreams refuse this node").unwrap();
        wait_until("the probe gives the reason", || get(port(node), "/readyz").body.contains("credential"));
    }
    assert_eq!(status(2)["node"]["revision"], revision);
    wait_for_problem(1, "refuses-peers", HOST);
    assert_only_the_outline_is_open(&network.peer_url(1));

    stop(&mut member);
    let _member = ready(network.member(1, &[1], OPEN));
    for node in 2..=4 {
        wait_until("the node is ready", || get(port(node), "/readyz").status == 200);
    }
    write_at(&[2, 3, 4]);

    let _relay = ready(network.follower(5, "fanout", 1, &network.peer_flags(5)));
    network.follower(6, "fanout", 5, "").wait_for_log("needs a credential, because auth is on").unwrap();
}

#[test]
fn with_auth_a_certificate_that_a_client_could_have_needs_an_allowed_name() {
    const NAME: &str = "with_auth_a_certificate_that_a_client_could_have_needs_an_allowed_name";
    let Some(mut network) = Network::enter(NAME) else { return };
    network.scheme = "https";
    let [shared, other] = ["shared", "other"].map(|name| Authority::new(network.home.path(), name));
    let own = shared.sign("node", &Wanted { common_name: "node", hosts: &[HOST], ..NODE });
    let files = |prefix: &str, authority: &Path| {
        let (cert, key, authority) = (own.cert.display(), own.key.display(), authority.display());
        format!("--{prefix}cert-file={cert} --{prefix}key-file={key} --{prefix}trusted-ca-file={authority}")
    };
    let peer = files("peer-", &shared.file());
    let [same, apart] = [&shared, &other].map(|clients| format!("{peer} {}", files("", &clients.file())));
    let mut member = ready(network.member(1, &[1], &same));
    let fanout = || network.follower(2, "fanout", 1, &same);
    drop(ready(fanout()));
    enable_auth(1);
    fanout().wait_for_log("a client could have the caller's certificate").unwrap();
    for flags in [format!("{same} --peer-cert-allowed-cn=node"), apart] {
        stop(&mut member);
        member = ready(network.member(1, &[1], &flags));
        drop(ready(fanout()));
    }
}

#[test]
fn cells_with_auth_find_each_other() {
    let Some(network) = Network::enter("cells_with_auth_find_each_other") else { return };
    let _cells = [1, 2].map(|node| ready(network.member(node, &[node], "")));
    enable_auth(1);
    enable_auth(2);
    run(1, &format!("cells init {ROOT}")).unwrap();
    run(1, &format!("cells add events --cell=http://127.0.0.1:{} --prefix=/events/ {ROOT}", port(2))).unwrap();
    for node in [1, 2] {
        run(node, &format!("put /events/a value {ROOT}")).unwrap();
    }
    write_at(&[1, 2]);
}
