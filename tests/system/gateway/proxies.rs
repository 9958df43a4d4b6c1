//! A gateway works behind an HTTP/2 proxy, and says so if it can't.

use std::time::Duration;

use futures_util::future::join_all;
use tailwater_testkit::until;
use tailwater_tests::metric;
use tokio::time::{Instant, sleep, timeout};

use super::support::client::{Client, LIMIT, Stream, key, range};
use super::support::deliver;
use super::support::node::Node;
use super::support::proxy::{ErrorPage, Mode, Proxy, Settings};
use super::support::session::Session;

const PUT: &str = "/etcdserverpb.KV/Put";
/// This many stalled watchers block every connection, even if the gateway spreads them over four.
const STALLED: usize = 128;
const READERS: usize = 8;

/// A gateway whose only replica is a member behind a proxy.
struct Mesh {
    gateway: Node,
    proxy: Proxy,
    member: Node,
}

async fn start_behind_proxy(node: Node, settings: Settings) -> (Node, Proxy) {
    let proxy = Proxy::start(&node.url, settings).await;
    (node.advertising(&proxy.url).started().await, proxy)
}

impl Mesh {
    async fn start(settings: Settings) -> Self {
        let (member, proxy) = start_behind_proxy(Node::member(), settings).await;
        let gateway = Node::gateway(&member).started_with_replicas(1).await;
        Self { gateway, proxy, member }
    }

    /// Opens watchers that never read. Their ranges differ, because equal watchers would share a stream.
    async fn open_stalled(&self, numbers: std::ops::Range<usize>) -> Vec<Stream> {
        let client = Client::narrow(&self.gateway.url);
        join_all(numbers.map(|number| client.watch(range("big/", &format!("big0{number}"))))).await
    }

    /// Writes more than the stalled watchers' buffers hold, and waits until nothing moves at the proxy.
    async fn fill_windows(&self) {
        let writer = self.member.client();
        for _ in 0..24 {
            writer.put("big/key", 30_000).await.unwrap();
        }
        until("the proxy holds the events of stalled watchers", async || {
            let before = self.proxy.forwarded_bytes();
            sleep(Duration::from_millis(300)).await;
            self.proxy.stalled_streams() >= 16 && self.proxy.forwarded_bytes() - before < 1000
        })
        .await;
    }
}

async fn lose_the_answer_to_a_put(error_page: ErrorPage) {
    let Mesh { gateway, proxy, member } = Mesh::start(Settings { error_page, ..Settings::default() }).await;
    let client = gateway.client();
    // As the gateway's first call, this put opens a stream of batches. So the error page is all that comes back on it.
    proxy.lose_answer_to("only-once");
    let answer = client.put("only-once", 1).await;
    let stored = member.client().get("only-once").await.unwrap().kvs.remove(0);
    assert_eq!(stored.version, 1, "the put was applied again, and answered with {answer:?}");
    assert_eq!(answer.unwrap(), stored.mod_revision);
    let settled = metric(&gateway.url, "tailwater_write_settled_total{outcome=\"applied\"}").await.unwrap();
    assert!(settled > 0.0, "no answer was lost");

    until("puts succeed again", async || client.put("later", 1).await.is_ok()).await;
    let before = proxy.calls(PUT);
    for _ in 0..20 {
        client.put("later", 1).await.unwrap();
    }
    assert_eq!(proxy.calls(PUT) - before, 0, "these puts weren't batched");
}

#[tokio::test]
async fn a_put_whose_answer_envoy_loses_is_settled_and_applied_once() {
    lose_the_answer_to_a_put(ErrorPage::Envoy).await;
}

#[tokio::test]
async fn a_put_whose_answer_nginx_loses_is_settled_and_applied_once() {
    lose_the_answer_to_a_put(ErrorPage::Nginx).await;
}

async fn kill_fanouts_behind(error_page: ErrorPage) {
    let settings = Settings { error_page, ..Settings::default() };
    let member = Node::member().started().await;
    let mut fanouts = join_all([(); 2].map(|()| start_behind_proxy(Node::fanout(&member), settings))).await;
    let gateway = Node::gateway(&member).started_with_replicas(3).await;
    let client = gateway.client();
    // The gateway may prefer the other fanout, or learn from the member that this one is gone before it calls it.
    for turn in 0..10 {
        let (fanout, proxy) = &mut fanouts[turn % 2];
        let before = proxy.errors();
        fanout.kill();
        for _ in 0..5 {
            for answer in join_all([(); 4].map(|()| client.get("key"))).await {
                answer.expect("the other fanout answers");
            }
        }
        if proxy.errors() > before {
            return;
        }
        fanout.start().await;
        gateway.until_it_uses(3).await;
    }
    panic!("no read went to a dead fanout");
}

#[tokio::test]
async fn reads_go_elsewhere_when_a_fanout_dies_behind_envoy() {
    kill_fanouts_behind(ErrorPage::Envoy).await;
}

#[tokio::test]
async fn reads_go_elsewhere_when_a_fanout_dies_behind_nginx() {
    kill_fanouts_behind(ErrorPage::Nginx).await;
}

#[tokio::test]
async fn a_proxys_limit_on_streams_stops_no_call() {
    let mesh = Mesh::start(Settings { streams_max: Some(8), ..Settings::default() }).await;
    let client = mesh.gateway.client();
    let watchers = (0..80).map(|number| Session::watching(client.clone(), [range("k", &format!("l{number}"))]));
    let mut sessions = join_all(watchers).await;
    assert_eq!(deliver(&client, "key", &mut sessions).await, 80);
    client.get("key").await.unwrap();
}

#[tokio::test]
async fn stalled_watchers_behind_a_proxy_stop_no_put_or_get() {
    let mesh = Mesh::start(Settings { has_small_windows: true, ..Settings::default() }).await;
    let _stalled = mesh.open_stalled(0..STALLED).await;
    mesh.fill_windows().await;
    let client = mesh.gateway.client();
    for _ in 0..10 {
        client.put("other", 1000).await.expect("a put is answered");
        client.get("other").await.expect("a get is answered");
    }
}

/// The gateway may also end the watcher's stream with UNAVAILABLE, which takes it about 10 s. The client then resumes.
#[tokio::test]
async fn a_watcher_gets_its_events_although_stalled_ones_block_its_connection_at_a_proxy() {
    let mesh = Mesh::start(Settings { has_small_windows: true, ..Settings::default() }).await;
    let (mut stalled, mut readers) = (Vec::new(), Vec::new());
    for reader in 0..READERS {
        let each = STALLED / READERS;
        stalled.push(mesh.open_stalled(reader * each..(reader + 1) * each).await);
        readers.push(Session::watching(mesh.gateway.client(), [range("live", &format!("m{reader}"))]).await);
    }
    mesh.fill_windows().await;
    // This event is larger than what can be left of a connection's window.
    let revision = mesh.member.client().put("live", 100_000).await.unwrap();
    let has_event = |session: &Session| session.watchers[0].has_reached(revision);
    join_all(readers.iter_mut().map(|reader| reader.run_until("a reading watcher gets its event", has_event))).await;
    for reader in &readers {
        reader.assert_none_was_ended();
        assert_eq!(reader.watchers[0].events.len(), 1);
    }
}

/// The gateway has about 20 s to notice, while a client keeps trying.
async fn cut_off_the_gateway(mode: Mode) {
    let mesh = Mesh::start(Settings { error_page: ErrorPage::Haproxy, ..Settings::default() }).await;
    let client = mesh.gateway.client();
    mesh.proxy.set_mode(mode);
    let deadline = Instant::now() + LIMIT;
    let reason = loop {
        let answer = timeout(Duration::from_secs(1), client.get("key")).await;
        assert!(!matches!(answer, Ok(Ok(_))), "a call got through");
        let (status, text) = mesh.gateway.page("/readyz").await.unwrap();
        if status != 200 {
            break text;
        }
        assert!(Instant::now() < deadline, "the gateway is still ready after {LIMIT:?} without an answer");
        sleep(Duration::from_millis(100)).await;
    };
    assert!(reason.contains(&mesh.proxy.url), "{reason}");

    mesh.proxy.set_mode(Mode::Forward);
    until("the gateway is ready again", async || mesh.gateway.is_ready().await).await;
    let mut sessions = [Session::watching(client.clone(), [key("key")]).await];
    deliver(&client, "key", &mut sessions).await;
    client.get("key").await.unwrap();
}

#[tokio::test]
async fn a_gateway_is_not_ready_while_a_proxy_refuses_all_calls() {
    cut_off_the_gateway(Mode::Refuse).await;
}

#[tokio::test]
async fn a_gateway_is_not_ready_while_a_proxy_answers_no_call() {
    cut_off_the_gateway(Mode::Ignore).await;
}
