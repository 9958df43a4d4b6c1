//! Locks and elections in front of the members.

mod lasting;

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};

use futures_util::future::join_all;
use serde_json::{Value, json};
use tailwater_api::v3electionpb::election_client::ElectionClient;
use tailwater_api::v3electionpb::{CampaignRequest, LeaderRequest, LeaderResponse, ProclaimRequest, ResignRequest};
use tailwater_api::v3lockpb::{LockRequest, UnlockRequest, lock_client::LockClient};
use tailwater_testkit::{eventually, until};
use tokio::task::JoinHandle;
use tonic::transport::Channel;

use super::tenants::{add_tenant, from_address, run_all};
use super::*;
use crate::cluster::Cluster;

const PATIENCE: Duration = Duration::from_secs(60);

async fn grant(server: &Server, token: &str) -> i64 {
    let mut leases = pb::lease_client::LeaseClient::new(server.channel().await);
    leases.lease_grant(by(token, pb::LeaseGrantRequest { id: 0, ttl: 600 })).await.unwrap().into_inner().id
}

async fn keys(server: &Server, folder: &str) -> Vec<tailwater_api::mvccpb::KeyValue> {
    let by_age = pb::RangeRequest { sort_target: pb::range_request::SortTarget::Create as i32, ..prefix(folder) };
    server.kv().await.range(by_age).await.unwrap().into_inner().kvs
}

async fn until_queued(server: &Server, folder: &str, count: usize) {
    until("the queue has its length", async || keys(server, folder).await.len() == count).await;
}

async fn delete(server: &Server, key: impl Into<Vec<u8>>) {
    let request = pb::DeleteRangeRequest { key: key.into().into(), ..Default::default() };
    server.kv().await.delete_range(request).await.unwrap();
}

/// A Lock or Campaign call, which returns its key.
struct Waiting(JoinHandle<Result<Vec<u8>, Status>>);

impl Waiting {
    fn lock(channel: &Channel, name: &str, lease: i64) -> Self {
        let (mut client, request) = (LockClient::new(channel.clone()), LockRequest { name: name.into(), lease });
        Self(tokio::spawn(async move { Ok(client.lock(request).await?.into_inner().key) }))
    }

    fn campaign(channel: &Channel, name: &str, lease: i64) -> Self {
        let mut client = ElectionClient::new(channel.clone());
        let request = CampaignRequest { name: name.into(), lease, value: "new".into() };
        Self(tokio::spawn(async move { Ok(client.campaign(request).await?.into_inner().leader.unwrap().key) }))
    }

    async fn end(self) -> Result<Vec<u8>, Status> {
        tokio::time::timeout(PATIENCE, self.0).await.expect("the call ends").unwrap()
    }
}

struct Observer(Streaming<LeaderResponse>);

impl Observer {
    async fn open(channel: &Channel, name: &str) -> Self {
        let request = LeaderRequest { name: name.into() };
        Self(ElectionClient::new(channel.clone()).observe(request).await.unwrap().into_inner())
    }

    async fn expect(&mut self, value: &str) {
        let next = tokio::time::timeout(PATIENCE, self.0.message()).await.expect("a value comes");
        assert_eq!(next.unwrap().unwrap().kv.unwrap().value, value);
    }
}

/// A lock and an election that are held, each with one call that waits, and an observer.
struct Standbys {
    name: String,
    calls: [Waiting; 2],
    observer: Observer,
    queued: Vec<tailwater_api::mvccpb::KeyValue>,
}

impl Standbys {
    async fn start(member: &Server, channel: &Channel, name: String, lease: i64) -> Self {
        run_all(member, &format!("put {name}/lock/holder old; put {name}/office/holder old"));
        let office = format!("{name}/office");
        let calls =
            [Waiting::lock(channel, &format!("{name}/lock"), lease), Waiting::campaign(channel, &office, lease)];
        let mut observer = Observer::open(channel, &office).await;
        observer.expect("old").await;
        until_queued(member, &format!("{name}/"), 4).await;
        Self { queued: keys(member, &format!("{name}/")).await.split_off(2), name, calls, observer }
    }

    /// Lets the holders leave. The calls must succeed with the keys that they had, unchanged.
    async fn succeed(mut self, member: &Server) {
        assert!(self.calls.iter().all(|call| !call.0.is_finished()), "{}", self.name);
        for queue in ["lock", "office"] {
            delete(member, format!("{}/{queue}/holder", self.name)).await;
        }
        for call in self.calls {
            let key = call.end().await.expect(&self.name);
            assert!(self.queued.iter().any(|queued| queued.key == key));
        }
        self.observer.expect("new").await;
        assert_eq!(keys(member, &format!("{}/", self.name)).await, self.queued);
    }
}

async fn outlive_a_fanout(signal: &str) {
    let tier = Tier::start(&[""]);
    let (member, channel) = (&tier.member, tier.gateway.channel().await);
    let lease = grant(member, "").await;
    let leased = Standbys::start(member, &channel, "leased".into(), lease).await;
    let unleased = Standbys::start(member, &channel, "unleased".into(), 0).await;
    run_all(member, "put left/holder old");
    let leaving = Waiting::lock(&channel, "left", lease);
    until_queued(member, "left/", 2).await;
    member.compact_past(member.revision_of("put other v"), "other");

    tier.fanouts[0].signal(signal);
    leased.succeed(member).await;
    leaving.0.abort();
    until_queued(member, "left/", 1).await;
    if signal == "STOP" {
        tier.fanouts[0].signal("CONT");
        until("the fanout is back", async || tier.fanouts[0].command("get other").is_ok()).await;
    }
    unleased.succeed(member).await;
    assert_eq!(keys(member, "leased/").await.len(), 2);
    let mut leases = pb::lease_client::LeaseClient::new(member.channel().await);
    assert_eq!(leases.lease_leases(pb::LeaseLeasesRequest {}).await.unwrap().into_inner().leases.len(), 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiting_calls_outlive_a_stopped_fanout() {
    outlive_a_fanout("TERM").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiting_calls_outlive_a_killed_fanout() {
    outlive_a_fanout("KILL").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiting_calls_outlive_a_frozen_fanout() {
    outlive_a_fanout("STOP").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_observer_sees_each_value_that_it_was_away_for_once() {
    let tier = Tier::start(&[""]);
    run_all(&tier.member, "put e/a 1; put e/b unseen");
    let mut observer = Observer::open(&tier.gateway.channel().await, "e").await;
    observer.expect("1").await;
    tier.gateway.signal("STOP");
    tier.fanouts[0].signal("KILL");
    run_all(&tier.member, "put e/b 3; put e/a 2; del e/a; put e/b 4; del e/b; put e/c 5; del e/c; put e/d 6");
    tier.gateway.signal("CONT");
    for value in ["2", "3", "4", "5", "6"] {
        observer.expect(value).await;
    }
    run_all(&tier.member, "put e/d 7");
    observer.expect("7").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_gateway_that_stops_takes_its_waiters_out_of_the_queue() {
    let mut tier = Tier::start(&[]);
    run_all(&tier.member, "put l/holder old");
    let waiting = Waiting::lock(&tier.gateway.channel().await, "l", 0);
    until_queued(&tier.member, "l/", 2).await;
    tier.gateway.signal("TERM");
    assert_eq!(waiting.end().await.unwrap_err().code(), Code::Unavailable);
    tier.gateway.wait();
    assert_eq!(keys(&tier.member, "l/").await.len(), 1);
}

/// Takes and releases a lock and an office, so that a fault meets writes that are under way.
async fn churn(channel: &Channel, name: String, lease: i64, rounds: &AtomicUsize, is_over: &AtomicBool) {
    while !is_over.load(SeqCst) {
        let key = Waiting::lock(channel, &name, lease).end().await.expect(&name);
        LockClient::new(channel.clone()).unlock(UnlockRequest { key }).await.expect(&name);
        let mut election = ElectionClient::new(channel.clone());
        let campaign = CampaignRequest { name: name.clone().into(), lease, value: Vec::new() };
        let leader = election.campaign(campaign).await.expect(&name).into_inner().leader;
        election.proclaim(ProclaimRequest { leader: leader.clone(), value: "v".into() }).await.expect(&name);
        election.resign(ResignRequest { leader }).await.expect(&name);
        rounds.fetch_add(1, SeqCst);
    }
}

async fn leads(member: &Server) -> bool {
    let mut maintenance = pb::maintenance_client::MaintenanceClient::new(member.channel().await);
    let status = maintenance.status(pb::StatusRequest::default()).await.unwrap().into_inner();
    status.leader == status.header.unwrap().member_id
}

async fn outlive_the_leader(signal: &str) {
    let mut cluster = Cluster::new();
    let mut members: Vec<_> = (0..3).map(|at| cluster.start(at, &[])).collect();
    members.iter_mut().for_each(Server::wait_ready);
    let upstream: Vec<_> = cluster.peer_urls.iter().map(|urls| urls.last().unwrap().as_str()).collect();
    let upstream = format!("--upstream={}", upstream.join(","));
    let peer = format!("http://127.0.0.1:{}", free_port());
    let listen = [format!("--listen-peer-urls={peer}"), format!("--initial-advertise-peer-urls={peer}")];
    let relay = Server::start_bare(&["--roles=fanout,gateway", &upstream, &listen[0], &listen[1]]);
    let below = Server::start_bare(&["--roles=fanout,gateway", &format!("--upstream={peer}")]);
    let gateway = Server::start_bare(&["--roles=gateway", &upstream]);
    let ready = r#"tailwater_gateway_replicas{state="ready"}"#;
    until("the gateway knows all replicas", async || gateway.find_metric(ready) == Some(5.0)).await;
    let find_leader = async || join_all(members.iter().map(leads)).await.iter().position(|leads| *leads);
    let leader = eventually("a member leads", find_leader).await;
    let follower = &members[(leader + 1) % 3];
    let lease = grant(follower, "").await;
    let channels = join_all([follower, &relay, &below, &gateway].map(Server::channel)).await;
    let mut standbys = Vec::new();
    for (shape, channel) in channels.iter().enumerate() {
        standbys.push(Standbys::start(follower, channel, format!("shape{shape}"), lease).await);
    }

    let (rounds, is_over) = (<[AtomicUsize; 12]>::default(), AtomicBool::new(false));
    let clients = channels.iter().cycle().zip(&rounds).enumerate();
    let clients = clients.map(|(at, (channel, rounds))| churn(channel, format!("churn/{at}"), lease, rounds, &is_over));
    let all_go_on = async || {
        let before = rounds.each_ref().map(|rounds| rounds.load(SeqCst));
        until("all go on", async || rounds.iter().zip(before).all(|(now, before)| now.load(SeqCst) > before + 1)).await;
    };
    let trouble = async {
        all_go_on().await;
        members[leader].signal(signal);
        until("another leads", async || leads(follower).await || leads(&members[(leader + 2) % 3]).await).await;
        all_go_on().await;
        is_over.store(true, SeqCst);
    };
    tokio::join!(trouble, join_all(clients));
    assert_eq!(keys(follower, "churn/").await, []);
    for standbys in standbys {
        standbys.succeed(follower).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_outlive_a_stopped_leader_in_every_shape() {
    outlive_the_leader("TERM").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_outlive_a_killed_leader_in_every_shape() {
    outlive_the_leader("KILL").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_outlive_a_frozen_leader_in_every_shape() {
    outlive_the_leader("STOP").await;
}

/// Calls each method as the user `u`. The last call waits until its token is no longer valid.
async fn call_all(member: &Server, channel: Channel, is_watched: impl Fn(&str) -> bool) {
    let login = pb::AuthenticateRequest { name: "u".into(), password: "hunter2".into() };
    let mut auth = pb::auth_client::AuthClient::new(member.channel().await);
    let token = auth.authenticate(login).await.unwrap().into_inner().token;
    let (mut locks, mut election) = (LockClient::new(channel.clone()), ElectionClient::new(channel));
    let lock = |name: &str| by(&token, LockRequest { name: name.into(), lease: 7 });

    let key = locks.lock(lock("/a/l")).await.unwrap().into_inner().key;
    locks.unlock(by(&token, UnlockRequest { key })).await.unwrap();
    let denied = locks.lock(lock("/b/l")).await.unwrap_err();
    assert_eq!((denied.code(), denied.message()), (Code::Unknown, "etcdserver: permission denied"));
    let campaign = CampaignRequest { name: "/a/e".into(), lease: 7, value: "v".into() };
    let leader = election.campaign(by(&token, campaign)).await.unwrap().into_inner().leader;
    election.proclaim(by(&token, ProclaimRequest { leader: leader.clone(), value: "w".into() })).await.unwrap();
    election.leader(by(&token, LeaderRequest { name: "/a/e".into() })).await.unwrap();
    election.resign(by(&token, ResignRequest { leader })).await.unwrap();
    let _observing = election.observe(by(&token, LeaderRequest { name: "/a/o".into() })).await.unwrap();
    until("the observer watches", async || is_watched(r#""keys":[{"key":"/a/o/""#)).await;

    run_all(member, "put /a/w/holder v --user=root:hunter2");
    let expire = async {
        until("the call waits", async || is_watched(r#""keys":[{"key":"/a/w/holder""#)).await;
        revoke_tokens(member).await;
        run_all(member, "del /a/w/holder --user=root:hunter2");
    };
    let (late, ()) = tokio::join!(locks.lock(lock("/a/w")), expire);
    assert_eq!(late.unwrap().into_inner().key, b"/a/w/7");
}

/// Makes the tokens of `u` invalid, by setting the same password again.
async fn revoke_tokens(member: &Server) {
    let mut auth = pb::auth_client::AuthClient::new(member.channel().await);
    let login = pb::AuthenticateRequest { name: "root".into(), password: "hunter2".into() };
    let token = auth.authenticate(login).await.unwrap().into_inner().token;
    let change =
        pb::AuthUserChangePasswordRequest { name: "u".into(), password: "hunter2".into(), ..Default::default() };
    auth.user_change_password(by(&token, change)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_gateway_causes_the_audit_lines_of_a_member() {
    let mut logs = Vec::new();
    for is_direct in [true, false] {
        let file = tempfile::NamedTempFile::new().unwrap();
        let flag = format!("--audit-log={}", file.path().display());
        let member = Server::start(&[&flag, "--audit-level=all", CHEAP_HASHES]);
        let upstream = member.arguments[4].replace("listen-peer-urls", "upstream");
        let gateway = Server::start_bare(&["--roles=gateway", &upstream]);
        let mut leases = pb::lease_client::LeaseClient::new(member.channel().await);
        leases.lease_grant(pb::LeaseGrantRequest { id: 7, ttl: 600 }).await.unwrap();
        add_tenant(&member).await;
        let of_client = || {
            let text = std::fs::read_to_string(file.path()).unwrap();
            let lines = text.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
            let lines = lines.filter(|line| line["remote"].as_str().is_some_and(|it| it.starts_with("127.0.0.7:")));
            let varies = json!({"time": 0, "seq": 0, "remote": 0}).as_object().unwrap().clone();
            let stable = |mut line: Value| {
                line.as_object_mut().unwrap().extend(varies.clone());
                line.to_string()
            };
            let mut lines: Vec<_> = lines.map(stable).collect();
            lines.sort();
            lines
        };
        let is_watched =
            |keys: &str| of_client().iter().any(|line| line.contains(keys) && line.contains("Watch/Watch"));
        call_all(&member, from_address(if is_direct { &member } else { &gateway }, 7).await, is_watched).await;
        let count = |part: &str| of_client().iter().filter(|line| line.contains(part)).count();
        // The denied calls are a lock and its txn.
        until("all lines are written", async || {
            count(r#""Lock/"#) + count(r#""Election/"#) == 9 && count("denied") == 2
        })
        .await;
        assert!(
            of_client().iter().filter(|line| line.contains(r#""Lock/"#)).all(|line| line.contains(r#""user":"u""#))
        );
        assert_eq!(count("certificate"), 0);
        logs.push(of_client());
    }
    assert_eq!(logs[0], logs[1]);
}

#[tokio::test]
async fn a_client_cannot_send_a_note() {
    let tier = Tier::start(&[]);
    for (server, code) in [(&tier.member, Code::PermissionDenied), (&tier.gateway, Code::Unimplemented)] {
        let mut client = tonic::client::Grpc::new(server.channel().await);
        client.ready().await.unwrap();
        let path = "/tailwater.notes.v1.Notes/Call".parse().unwrap();
        let noted = client.unary::<(), (), _>(tonic::Request::new(()), path, tonic_prost::ProstCodec::default()).await;
        assert_eq!(noted.unwrap_err().code(), code);
    }
}
