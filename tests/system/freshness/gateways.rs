//! Gateways send clients to fresh replicas. The fanouts here have no peer URL, so discovery knows them only as readers.

use tailwater_testkit::{free_url, until};
use tailwater_tests::cluster::{Cluster, Fanout, Gate, Link, connect};
use tailwater_tests::{Kind, metric, program};
use tempfile::NamedTempFile;

use super::support::*;
use crate::tier::client;

/// A node outside the cluster's slots, which reaches all members.
struct Node {
    url: String,
    _process: (tailwater_testkit::Node, NamedTempFile),
}

impl Node {
    fn start(cluster: &Cluster, roles: &str, url: &str, advertised: &str) -> Self {
        cluster.links().admit_strangers();
        let log = NamedTempFile::new().unwrap();
        let mut command = tailwater_testkit::command(program(Kind::Tailwater).unwrap());
        command.args(["serve", "--roles", roles, "--upstream", &cluster.peer_url(0)]);
        command.args(["--listen-client-urls", url, "--advertise-client-urls", advertised]);
        let process = tailwater_testkit::Node::started(command, log.path()).unwrap();
        Self { url: url.to_owned(), _process: (process, log) }
    }

    async fn gateway(cluster: &Cluster, replicas: f64) -> Self {
        let url = free_url();
        let gateway = Self::start(cluster, "gateway", &url, &url);
        gateway.until_it_uses(replicas).await;
        gateway
    }

    async fn until_it_uses(&self, replicas: f64) {
        let ready = async || metric(&self.url, "tailwater_gateway_replicas{state=\"ready\"}").await.ok();
        until("the gateway uses that many replicas", async || ready().await == Some(replicas)).await;
    }

    async fn assert_no_call_fails(&self) {
        for _ in 0..10 {
            let channel = connect(&self.url).unwrap();
            client::put(&channel, "other", "v").await.unwrap();
            client::list(&channel, client::prefix("other")).await.unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stuck_fanout_is_avoided_until_it_is_ready_again() {
    let mut cluster = start(1, &[]).await;
    let fanout = cluster.start_fanout(Fanout::following([0]).with(&[QUICK])).await.unwrap();
    let gateway = Node::gateway(&cluster, 2.0).await;
    assert_stuck(&cluster, &[fanout], async || {
        cluster.links().set(0, fanout, Link::LosesLarge);
        put(cluster.url(0), LARGE).await;
    })
    .await;
    gateway.assert_no_call_fails().await;
    gateway.until_it_uses(1.0).await;
    cluster.links().open_all();
    gateway.until_it_uses(2.0).await;
    cluster.finish();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replicas_that_lack_the_leader_of_the_others_lose_their_clients() {
    let mut cluster = start(3, &[]).await;
    let follower = (cluster.leader().await.unwrap() + 1) % 3;
    cluster.start_fanout(Fanout::following([follower])).await.unwrap();
    let gateway = Node::gateway(&cluster, 4.0).await;
    let watch = Watch::open(&gateway.url).await;
    (0..3).for_each(|from| cluster.links().set(from, follower, Link::Cut));
    watch.ends().await;
    gateway.until_it_uses(2.0).await;
    gateway.assert_no_call_fails().await;
    cluster.kill_all().unwrap();
    until("the idle gateway turns unready", async || !is_ready(&gateway.url).await).await;
    cluster.finish();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_whose_large_answers_are_lost_comes_last() {
    let (cluster, url) = (start(1, &[]).await, free_url());
    let gate = Gate::start(&url).await.unwrap();
    let _fanout = Node::start(&cluster, "fanout,gateway", &url, gate.url());
    let gateway = Node::gateway(&cluster, 2.0).await;
    let first = Watch::open(&gateway.url).await;
    gate.set(Link::LosesLarge);
    put(cluster.url(0), LARGE).await;
    first.ends().await;
    let mut second = Watch::open(&gateway.url).await;
    put(cluster.url(0), LARGE).await;
    second.hears(LARGE).await;
    cluster.finish();
}
