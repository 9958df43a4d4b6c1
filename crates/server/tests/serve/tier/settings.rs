//! Fanouts, relays and gateways inherit the settings that only the members have.

use tailwater_testkit::wait_until;
use tokio_stream::wrappers::ReceiverStream;

use super::logins::{by, login, outcome_of};
use super::*;
use crate::route::with_auth;
use crate::support::{command, request};

const RAISED: [&str; 3] = ["--max-txn-ops=500", "--max-request-bytes=8MiB", "--reported-version=3.6.9"];
const INVALID_TOKEN: &str = "etcdserver: invalid auth token";

/// One member, and each kind of node in front of it. Only the member has any settings.
struct Tiers {
    home: TempDir,
    member: Server,
    relay: Server,
    leaf: Server,
    with_prefix: Server,
    gateway: Server,
}

impl Tiers {
    fn start(flags: &[&str]) -> Self {
        let home = tempfile::tempdir().unwrap();
        let member = Server::start_in(home.path(), flags);
        let upstream = member.arguments[4].replace("listen-peer-urls", "upstream");
        let peer = format!("http://127.0.0.1:{}", free_port());
        let relay = Server::start_bare(&["--roles=fanout", &upstream, &format!("--listen-peer-urls={peer}")]);
        let leaf = Server::start_bare(&["--roles=fanout", &format!("--upstream={peer}")]);
        let with_prefix = Server::start_bare(&["--roles=fanout", &upstream, "--prefixes=/a/"]);
        let gateway = Server::start_bare(&["--roles=gateway", &format!("--upstream={peer}")]);
        Self { home, member, relay, leaf, with_prefix, gateway }
    }

    fn nodes(&self) -> [&Server; 4] {
        [&self.relay, &self.leaf, &self.with_prefix, &self.gateway]
    }

    /// Restarts the member with these flags added.
    fn change(&mut self, flags: &[&str]) {
        self.member.signal("TERM");
        self.member.wait();
        self.member.arguments.extend(flags.iter().map(|&flag| flag.to_owned()));
        self.member = self.member.again(self.home.path().join("changed.log"));
        self.member.wait_ready();
    }
}

/// Starts three members without clients, each with its own flags.
fn members_with(flags: [&[&str]; 3]) -> Members {
    let peer_ports = flags.iter().map(|_| free_port()).collect();
    let mut members = Members { home: tempfile::tempdir().unwrap(), peer_ports, servers: Vec::new() };
    members.servers = flags.iter().enumerate().map(|(at, flags)| members.spawn(at, flags)).collect();
    members.servers.iter_mut().for_each(Server::wait_ready);
    members
}

async fn long_txn(node: &Server) -> Result<(), Status> {
    let operation = |number| pb::RequestOp {
        request: Some(pb::request_op::Request::RequestPut(put(&format!("/a/{number}"), "x"))),
    };
    let txn = pb::TxnRequest { success: (0..500).map(operation).collect(), ..Default::default() };
    node.kv().await.txn(txn).await.map(drop)
}

/// Tries each of the settings in [`RAISED`].
async fn has_raised_settings(node: &Server) -> Result<(), Status> {
    long_txn(node).await?;
    let value = "x".repeat(5 << 20);
    node.kv().await.put(put("/a/large", &value)).await?;
    // A fanout with prefixes forwards this read, and so must accept the message for that too.
    let compare = pb::Compare { key: "/b".into(), range_end: value.clone().into(), ..Default::default() };
    node.kv().await.txn(pb::TxnRequest { compare: vec![compare], ..Default::default() }).await?;
    let json = format!(r#"{{"key":"L2EvanNvbg==","value":"{value}"}}"#);
    // The helper ends the headers with one more line break, which JSON allows after the body.
    let rest = format!("Content-Length: {}\r\n\r\n{json}", json.len() + 2);
    let answer = request(node.port, "POST", "/v3/kv/put", &rest);
    let version = get(node.port, "/version").body;
    if answer.status != 200 || !version.contains(r#""etcdserver":"3.6.9""#) {
        return Err(Status::unknown(answer.body + &version));
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_node_has_the_members_limits_when_it_turns_ready() {
    let tiers = Tiers::start(&RAISED);
    for node in tiers.nodes() {
        let log = node.log();
        let before_ready = log.split(tailwater_testkit::READY).next().unwrap();
        assert!(before_ready.contains("--max-request-bytes=8MiB --max-txn-ops=500"), "{log}");
        long_txn(node).await.unwrap();
        // Only the discovery of other replicas may take longer.
        eventually("the limits hold", async || has_raised_settings(node).await.ok()).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changes_at_the_members_arrive_without_a_restart() {
    let mut tiers = Tiers::start(&[]);
    for node in tiers.nodes() {
        assert_eq!(long_txn(node).await.unwrap_err().message(), "etcdserver: too many operations in txn request");
    }
    tiers.change(&RAISED);
    for node in tiers.nodes() {
        eventually("the limits hold", async || has_raised_settings(node).await.ok()).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shorter_progress_interval_reaches_open_watches() {
    let mut members = members_with([&[], &[], &[]]);
    // With this timeout, the fanout stays ready whatever happens to its source.
    let upstream = format!("--upstream={}", members.url(0));
    let node = Server::start_bare(&["--roles=fanout", &upstream, "--election-timeout=20s"]);
    let create = pb::WatchCreateRequest { key: "/a".into(), progress_notify: true, ..Default::default() };
    let create = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let requests = tokio_stream::iter([create]).chain(tokio_stream::pending());
    let mut client = pb::watch_client::WatchClient::new(node.channel().await);
    let mut stream = client.watch(requests).await.unwrap().into_inner();
    assert!(stream.message().await.unwrap().unwrap().created);
    members.kill(2);
    members.restart(2, &["--watch-progress-notify-interval=200ms"]);
    for _ in 0..3 {
        let progress = tokio::time::timeout(PATIENCE, stream.message()).await.unwrap().unwrap().unwrap();
        assert!(progress.events.is_empty() && !progress.canceled);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_is_down_still_counts_and_differences_are_shown() {
    let mut members = members_with([&[], &[], &["--max-txn-ops=500", "--max-request-bytes=8MiB"]]);
    members.servers[1].wait_for("--max-request-bytes is 1.5MiB here, but 8MiB at m2");
    members.kill(2);
    let upstream = format!("--upstream={}", members.url(1));
    let inheriting = Server::start_bare(&["--roles=fanout", &upstream]);
    eventually("a write works", async || inheriting.command("put a b").ok()).await;
    long_txn(&inheriting).await.unwrap();

    let mut explicit = Server::start_bare(&["--roles=fanout", &upstream, "--name=explicit", "--max-txn-ops=128"]);
    assert_eq!(long_txn(&explicit).await.unwrap_err().code(), Code::InvalidArgument);
    explicit.wait_for("--max-txn-ops is 128 here, but 500 at m2");
    let status = || command(&format!("status --endpoints=127.0.0.1:{}", explicit.port)).unwrap_or_else(|it| it);
    wait_until("the status shows it", || status().contains("explicit: some calls will fail"));
    wait_until("the node is ready", || get(explicit.port, "/readyz").status == 200);

    members.restart(2, &[]);
    wait_until("the status is clear", || !status().contains("some calls will fail"));
    eventually("the limit falls again", async || long_txn(&inheriting).await.err()).await;
}

/// A slow machine can only make the call take longer.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_call_waits_as_long_for_a_leader_as_at_a_member() {
    let flags: &[&str] = &["--election-timeout=2s"];
    let mut members = members_with([flags; 3]);
    let node = Server::start_bare(&["--roles=fanout", &format!("--upstream={}", members.url(0))]);
    members.kill(1);
    members.kill(2);
    wait_until("there is no leader", || node.metric("etcd_server_has_leader") == 0.0);
    eventually("a read waits for 5 s and two election timeouts", async || {
        let began = Instant::now();
        node.kv().await.range(range("a")).await.unwrap_err();
        (began.elapsed() >= Duration::from_secs(9)).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_without_a_key_use_the_members_jwts() {
    let keys = tempfile::tempdir().unwrap();
    let jwt = |secret: &str, ttl: &str| {
        std::fs::write(keys.path().join(secret), secret).unwrap();
        format!("--auth-token=jwt,sign-method=HS256,ttl={ttl},priv-key={}", keys.path().join(secret).display())
    };
    let mut tiers = Tiers::start(&[&jwt("first", "1h"), "--bcrypt-cost=4"]);
    let of_member = with_auth(&tiers.member).await;
    for node in tiers.nodes() {
        let of_node = login(node, "u", "word").await.unwrap();
        for (server, token) in [(node, &of_member), (node, &of_node), (&tiers.member, &of_node)] {
            assert_eq!(outcome_of(server, token).await, Ok(()));
            server.kv().await.put(by(token, put("/a/k", "v"))).await.unwrap();
        }
        let denied = node.kv().await.put(by(&of_node, put("/b", "v"))).await.unwrap_err();
        assert_eq!(denied.code(), Code::PermissionDenied);
        let refused = login(node, "u", "sword").await.unwrap_err();
        assert_eq!(refused.message(), "etcdserver: authentication failed, invalid user ID or password");
        let unsigned = format!("{}.AAAA", of_node.rsplit_once('.').unwrap().0);
        assert_eq!(outcome_of(node, &unsigned).await, Err(INVALID_TOKEN.to_owned()));
    }

    tiers.change(&[&jwt("second", "3s")]);
    let is_invalid = async |node, token: &str| outcome_of(node, token).await.err().filter(|it| it == INVALID_TOKEN);
    let mut short_lived = Vec::new();
    for node in tiers.nodes() {
        eventually("the old key has ended", async || is_invalid(node, &of_member).await).await;
        let works = async || {
            let token = login(node, "u", "word").await.ok()?;
            outcome_of(node, &token).await.ok().map(|()| token)
        };
        short_lived.push((node, eventually("a new token works", works).await));
    }
    for (node, token) in short_lived {
        eventually("the token has expired", async || is_invalid(node, &token).await).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_simple_token_expires_at_a_fanout_as_it_does_at_the_members() {
    let member = Server::start(&["--auth-token-ttl=1", "--bcrypt-cost=4"]);
    let node = Server::start_bare(&["--roles=fanout", &member.arguments[4].replace("listen-peer-urls", "upstream")]);
    let token = with_auth(&node).await;
    // Each use renews the token, so this can't poll.
    tokio::time::sleep(Duration::from_millis(1100)).await;
    assert_eq!(outcome_of(&node, &token).await, Err(INVALID_TOKEN.to_owned()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_expired_token_is_refused_by_nodes_that_never_saw_it() {
    let mut tiers = Tiers::start(&["--auth-token-ttl=2", "--bcrypt-cost=4"]);
    let token = with_auth(&tiers.member).await;
    tokio::time::sleep(Duration::from_millis(2100)).await;
    for node in tiers.nodes() {
        assert_eq!(outcome_of(node, &token).await, Err(INVALID_TOKEN.to_owned()));
    }
    tiers.change(&[]);
    assert_eq!(outcome_of(&tiers.member, &token).await, Err(INVALID_TOKEN.to_owned()));
}

#[test]
fn a_node_that_can_only_verify_jwts_warns_and_starts() {
    let key = concat!(env!("CARGO_MANIFEST_DIR"), "/../service/testdata/jwt/p256");
    for (option, warns) in [(format!("pub-key={key}.pub"), true), (format!("priv-key={key}.pem"), false)] {
        let member = Server::start(&[&format!("--auth-token=jwt,sign-method=ES256,{option}")]);
        assert_eq!(member.log().contains("--auth-token has no priv-key"), warns);
    }
}

/// Each node sends some of these calls to a replica that sees none of the others.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_simple_token_lasts_while_it_is_used_at_one_address() {
    const TTL: Duration = Duration::from_secs(3);
    let tiers = Tiers::start(&["--auth-token-ttl=3", "--bcrypt-cost=4"]);
    with_auth(&tiers.member).await;
    let try_at = async |node: &Server, token: String, is_used_for_renewals: bool| {
        let mut leases = pb::lease_client::LeaseClient::new(node.channel().await);
        let grant = by(&token, pb::LeaseGrantRequest { ttl: 600, id: 0 });
        let id = leases.lease_grant(grant).await.unwrap().into_inner().id;
        let (renewals, requests) = tokio::sync::mpsc::channel(1);
        let mut renewed =
            leases.lease_keep_alive(by(&token, ReceiverStream::new(requests))).await.unwrap().into_inner();
        let mut renew = async || {
            renewals.send(pb::LeaseKeepAliveRequest { id }).await.unwrap();
            renewed.message().await.unwrap().unwrap();
        };
        let (watches, requests) = tokio::sync::mpsc::channel(1);
        let mut watcher = pb::watch_client::WatchClient::new(node.channel().await);
        let mut created = watcher.watch(by(&token, ReceiverStream::new(requests))).await.unwrap().into_inner();
        // Each watch has its own key, because starting a shared watch would be a later use.
        let mut watch_refusal = async |key: &'static str| {
            let create = pb::WatchCreateRequest { key: key.into(), ..Default::default() };
            watches.send(pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }).await.unwrap();
            created.message().await.unwrap().unwrap().cancel_reason
        };
        let write = async |key| node.kv().await.put(by(&token, put(key, "v"))).await.map(drop);
        renew().await;
        assert_eq!(watch_refusal("/c").await, "");
        write("/b").await.unwrap();

        let began = Instant::now();
        while began.elapsed() < TTL + TTL / 4 {
            if is_used_for_renewals {
                renew().await
            } else {
                write("/a/k").await.unwrap()
            }
            tokio::time::sleep(TTL / 20).await;
        }
        renew().await;
        assert_eq!(watch_refusal("/d").await, "");
        write("/b").await.unwrap();

        // An attempt with an expired token doesn't count as a use.
        tokio::time::sleep(TTL).await;
        for _ in 0..2 {
            assert_eq!(write("/b").await.unwrap_err().message(), INVALID_TOKEN);
            assert!(watch_refusal("/e").await.contains(INVALID_TOKEN));
        }
    };
    let mut trials = Vec::new();
    for node in [&tiers.gateway, &tiers.with_prefix] {
        for is_used_for_renewals in [false, true] {
            // Logins within one millisecond would get the same token.
            tokio::time::sleep(Duration::from_millis(2)).await;
            trials.push(try_at(node, login(node, "root", "word").await.unwrap(), is_used_for_renewals));
        }
    }
    futures_util::future::join_all(trials).await;
}
