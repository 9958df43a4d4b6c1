//! A standby waits for longer than its token and its connection last. If it fails, its key must not stay and lead.

use super::*;

const AS_ROOT: &str = "--user=root:hunter2";

/// A member with JWTs, and a fanout, a fanout without the queues' keys, and a gateway.
fn nodes_with_jwts(secret: &std::path::Path) -> [Server; 4] {
    std::fs::write(secret, "secret").unwrap();
    let jwt = format!("--auth-token=jwt,sign-method=HS256,priv-key={}", secret.display());
    let member = Server::start(&[&jwt, CHEAP_HASHES]);
    let upstream = member.arguments[4].replace("listen-peer-urls", "upstream");
    let below = |flags: &[&str]| Server::start_bare(&[&[upstream.as_str()], flags].concat());
    let [whole, partial, gateway] =
        [below(&["--roles=fanout"]), below(&["--roles=fanout", "--prefixes=/b/"]), below(&["--roles=gateway"])];
    [member, whole, partial, gateway]
}

/// Starts a Lock and a Campaign at each node. Each waits in a queue of its own, below `/a/`.
async fn wait_at_each(nodes: &[Server], token: &str) -> Vec<Waiting> {
    let (member, lease) = (&nodes[0], grant(&nodes[0], token).await);
    let mut calls = Vec::new();
    for (at, node) in nodes.iter().enumerate() {
        let (lock, office) = (format!("/a/{at}/lock"), format!("/a/{at}/office"));
        for queue in [&lock, &office] {
            member.kv().await.put(by(token, put(&format!("{queue}/holder"), "old"))).await.unwrap();
        }
        let channel = node.channel().await;
        let (mut locks, mut election) = (LockClient::new(channel.clone()), ElectionClient::new(channel));
        let lock = by(token, LockRequest { name: lock.into(), lease });
        let campaign = by(token, CampaignRequest { name: office.into(), lease, value: "new".into() });
        calls.push(Waiting(tokio::spawn(async move { Ok(locks.lock(lock).await?.into_inner().key) })));
        calls.push(Waiting(tokio::spawn(async move {
            Ok(election.campaign(campaign).await?.into_inner().leader.unwrap().key)
        })));
    }
    until_keys(member, 2 * calls.len()).await;
    calls
}

fn delete_holders(nodes: &[Server]) {
    for at in 0..nodes.len() {
        run_all(&nodes[0], &format!("del /a/{at}/lock/holder {AS_ROOT}; del /a/{at}/office/holder {AS_ROOT}"));
    }
}

async fn until_keys(member: &Server, count: usize) {
    let listed = || member.command(&format!("get /a/ --prefix --keys-only {AS_ROOT}")).unwrap();
    until("the queues have their length", async || listed().split_whitespace().count() == count).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiting_calls_outlive_their_token() {
    let secret = tempfile::NamedTempFile::new().unwrap();
    let nodes = nodes_with_jwts(secret.path());
    let token = add_tenant(&nodes[0]).await;
    let calls = wait_at_each(&nodes, &token).await;
    let mut observers = Vec::new();
    for (at, node) in nodes.iter().enumerate() {
        let request = by(&token, LeaderRequest { name: format!("/a/{at}/office").into() });
        let mut observer =
            Observer(ElectionClient::new(node.channel().await).observe(request).await.unwrap().into_inner());
        observer.expect("old").await;
        observers.push(observer);
    }

    run_all(&nodes[0], &format!("role add unrelated {AS_ROOT}"));
    let outdated = nodes[0].kv().await.range(by(&token, prefix("/a/"))).await.unwrap_err();
    assert_eq!(outdated.message(), "etcdserver: revision of auth store is old");
    delete_holders(&nodes);
    for call in calls {
        call.end().await.unwrap();
    }
    for mut observer in observers {
        observer.expect("new").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiting_calls_whose_user_loses_the_permission_fail_and_leave_the_queue() {
    let secret = tempfile::NamedTempFile::new().unwrap();
    let nodes = nodes_with_jwts(secret.path());
    let calls = wait_at_each(&nodes, &add_tenant(&nodes[0]).await).await;
    run_all(&nodes[0], &format!("user revoke-role u r {AS_ROOT}"));
    delete_holders(&nodes);
    for call in calls {
        let denied = call.end().await.unwrap_err();
        assert!(denied.message().contains("permission denied"), "{denied}");
    }
    until_keys(&nodes[0], 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_call_that_fails_in_an_outage_leaves_the_queue_afterwards() {
    let times = ["--heartbeat-interval=50", "--election-timeout=500"];
    let mut member = Server::start(&times);
    let upstream = member.arguments[4].replace("listen-peer-urls", "upstream");
    let nodes =
        ["--roles=fanout", "--roles=gateway"].map(|role| Server::start_bare(&[role, &upstream, times[0], times[1]]));
    run_all(&member, "put l/holder old");
    let mut calls = Vec::new();
    for node in &nodes {
        calls.push(Waiting::lock(&node.channel().await, "l", grant(&member, "").await));
    }
    until_queued(&member, "l/", 3).await;
    member.signal("STOP");
    for call in calls {
        call.end().await.unwrap_err();
    }
    member.signal("CONT");
    member.wait_ready();
    until_queued(&member, "l/", 1).await;
}

async fn outlive_the_connections_age(role: &str, flags: &[&str]) {
    let member = &Server::start(&[]);
    let upstream = member.arguments[4].replace("listen-peer-urls", "upstream");
    let aging = [role, &upstream, "--max-connection-age=2s", "--max-connection-age-grace=200ms"];
    let node = Server::start_bare(&[&aging, flags].concat());
    let (lease, channel) = (grant(member, "").await, node.channel().await);
    let standbys = Standbys::start(member, &channel, "old".into(), lease).await;
    let (requests, receiver) = mpsc::channel(1);
    let mut leases = pb::lease_client::LeaseClient::new(channel.clone());
    let mut renewed = leases.lease_keep_alive(ReceiverStream::new(receiver)).await.unwrap().into_inner();

    let mut watch = Watch::on(channel, "").await;
    watch.create(prefix("/quiet/"), 0).await;
    assert!(watch.next().await.created);
    assert_eq!(watch.try_next().await.unwrap_err().code(), Code::Unavailable, "watches still move on");
    tokio::time::sleep(Duration::from_secs(1)).await;
    requests.send(pb::LeaseKeepAliveRequest { id: lease }).await.unwrap();
    assert_eq!(renewed.message().await.unwrap().unwrap().ttl, 600);
    standbys.succeed(member).await;

    node.signal("TERM");
    assert_eq!(renewed.message().await.unwrap_err().message(), "etcdserver: server stopped");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiting_calls_and_renewals_outlive_their_connections_age_at_a_fanout() {
    outlive_the_connections_age("--roles=fanout", &["--rebalance-tier=main"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiting_calls_and_renewals_outlive_their_connections_age_at_a_gateway() {
    outlive_the_connections_age("--roles=gateway", &[]).await;
}
