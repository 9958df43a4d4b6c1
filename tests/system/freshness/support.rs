//! Clusters, clients and probes that the tests share.

use futures_util::future::join_all;
use tailwater_api::etcdserverpb::{self as pb, watch_client::WatchClient};
use tailwater_testkit::{PATIENCE, async_command, eventually, until};
use tailwater_tests::cluster::{Cluster, Fanout, Setup, connect, printed};
use tailwater_tests::{Kind, metric, program};
use tokio_stream::StreamExt as _;
use tonic::{Code, Request, Status, Streaming};

/// The shortest timeout that the flag allows.
pub(super) const QUICK: &str = "--stuck-timeout=4s";
/// Too large for a link that loses large messages.
pub(super) const LARGE: usize = 50_000;

pub(super) async fn start(members: usize, flags: &[&str]) -> Cluster {
    let tailwater_flags = flags.iter().map(|&flag| flag.to_owned()).collect();
    Cluster::start(Setup { tailwater_flags, ..Setup::new(Kind::Tailwater, members) }).await.unwrap()
}

/// Starts a relay that follows `source`, and behind it a fanout of the keys that begin with "k".
pub(super) async fn start_chain(cluster: &mut Cluster, source: usize, flags: &[&str]) -> [usize; 2] {
    let relay = cluster.start_fanout(Fanout::following([source]).as_relay().with(flags)).await.unwrap();
    [relay, cluster.start_fanout(Fanout::following([relay]).holding(&["k"]).with(flags)).await.unwrap()]
}

/// Gives the key "k" a value of this size.
pub(super) async fn put(url: &str, bytes: usize) {
    let (channel, value) = (connect(url).unwrap(), "v".repeat(bytes));
    eventually("a put succeeds", async || crate::tier::client::put(&channel, "k", &value).await.ok()).await;
}

pub(super) async fn age(url: &str) -> f64 {
    metric(url, "tailwater_tail_core_age_seconds").await.unwrap()
}

pub(super) async fn is_ready(url: &str) -> bool {
    metric(url, "tailwater_ready").await.is_ok_and(|ready| ready > 0.0)
}

pub(super) async fn until_fresh(url: &str) {
    until("the node is ready and fresh", async || is_ready(url).await && age(url).await < 2.0).await;
}

/// Returns what `tailwater status` prints.
pub(super) async fn status(url: &str) -> String {
    let mut command = async_command(program(Kind::Tailwater).unwrap());
    printed(&command.args(["status", "--endpoints", url]).output().await.unwrap()).unwrap()
}

/// A watch of the key "k".
pub(super) struct Watch(Streaming<pb::WatchResponse>);

impl Watch {
    pub(super) async fn open(url: &str) -> Self {
        Self::try_open(url, false).await.unwrap()
    }

    pub(super) async fn try_open(url: &str, requires_leader: bool) -> Result<Self, Status> {
        let create = pb::WatchCreateRequest { key: "k".into(), ..Default::default() };
        let create = pb::WatchRequest { request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)) };
        let mut request = Request::new(tokio_stream::once(create).chain(tokio_stream::pending()));
        request.metadata_mut().insert("hasleader", requires_leader.to_string().parse().unwrap());
        let mut watch = Self(WatchClient::new(connect(url).unwrap()).watch(request).await?.into_inner());
        assert!(watch.next().await?.created);
        Ok(watch)
    }

    async fn next(&mut self) -> Result<pb::WatchResponse, Status> {
        tokio::time::timeout(PATIENCE, self.0.message()).await.expect("the watch is silent").map(Option::unwrap)
    }

    pub(super) async fn hears(&mut self, bytes: usize) {
        assert_eq!(self.next().await.unwrap().events[0].kv.as_ref().unwrap().value.len(), bytes);
    }

    /// Waits for an end after which clients resume, and returns its message.
    pub(super) async fn ends(mut self) -> String {
        let status = self.next().await.map(drop).expect_err("the watch must end");
        assert_eq!(status.code(), Code::Unavailable, "{status}");
        status.message().to_owned()
    }
}

/// Opens a watch at each slot, runs `fault`, and checks that each node ends its watch, is unready, and shows its age.
/// It looks at all nodes at once, because they may recover after a few seconds.
pub(super) async fn assert_stuck(cluster: &Cluster, slots: &[usize], fault: impl AsyncFnOnce()) {
    let mut watches = Vec::new();
    for slot in slots {
        watches.push(Watch::open(cluster.url(*slot)).await);
    }
    fault().await;
    let checks = slots.iter().zip(watches).map(|(slot, watch)| async move {
        watch.ends().await;
        let url = cluster.url(*slot);
        until("the age grows", async || age(url).await > 6.0).await;
        assert!(!is_ready(url).await, "slot {slot}");
    });
    join_all(checks).await;
}
