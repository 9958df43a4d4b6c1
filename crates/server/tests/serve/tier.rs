//! Tests members and fanouts as separate processes, from a client's point of view.

use std::path::Path;
use std::time::{Duration, Instant};

use tailwater_api::etcdserverpb as pb;
use tailwater_api::etcdserverpb::watch_request::RequestUnion;
use tailwater_testkit::{eventually, free_port};
use tempfile::TempDir;
use tokio_stream::StreamExt;
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};

use crate::support::{Server, get, outcome, tailwater};

mod advertised;
mod copying;
mod like_a_member;
mod logins;
mod loss;
mod lost_nodes;
mod maintenance;
mod memory;
mod reads;
mod serving;
mod settings;
mod snapshots;
mod sources;
mod window;

/// A timeout that is generous even on a busy machine.
const PATIENCE: Duration = Duration::from_secs(60);
/// Short timeouts, so that tests that wait for three election timeouts stay fast.
const TIMES: [&str; 2] = ["--heartbeat-interval=50", "--election-timeout=500"];

/// Members without an API for clients.
struct Members {
    home: TempDir,
    peer_ports: Vec<u16>,
    servers: Vec<Server>,
}

impl Members {
    fn start(count: usize) -> Self {
        Self::start_with(count, &[])
    }

    fn start_with(count: usize, flags: &[&str]) -> Self {
        let home = tempfile::tempdir().unwrap();
        let peer_ports: Vec<u16> = (0..count).map(|_| free_port()).collect();
        let mut members = Self { home, peer_ports, servers: Vec::new() };
        for at in 0..count {
            let server = members.spawn(at, flags);
            members.servers.push(server);
        }
        members.servers.iter_mut().for_each(Server::wait_ready);
        members
    }

    fn url(&self, at: usize) -> String {
        format!("http://127.0.0.1:{}", self.peer_ports[at])
    }

    fn urls(&self) -> String {
        (0..self.peer_ports.len()).map(|at| self.url(at)).collect::<Vec<_>>().join(",")
    }

    fn spawn(&self, at: usize, flags: &[&str]) -> Server {
        let named: Vec<String> = (0..self.peer_ports.len()).map(|at| format!("m{at}={}", self.url(at))).collect();
        let mut arguments = vec![
            "serve".to_owned(),
            format!("--name=m{at}"),
            "--roles=consensus".to_owned(),
            format!("--data-dir={}", self.home.path().join(format!("m{at}")).display()),
            format!("--listen-peer-urls={}", self.url(at)),
            format!("--initial-advertise-peer-urls={}", self.url(at)),
            format!("--initial-cluster={}", named.join(",")),
        ];
        arguments.extend(TIMES.iter().chain(flags).map(|&flag| flag.to_owned()));
        Server::spawn(0, self.home.path().join(format!("m{at}.log")), &arguments)
    }

    fn kill(&mut self, at: usize) {
        self.servers[at].signal("KILL");
        self.servers[at].wait();
    }

    fn restart(&mut self, at: usize, flags: &[&str]) {
        self.servers[at] = self.spawn(at, flags);
        self.servers[at].wait_ready();
    }

    /// Starts a fanout that follows these members, without waiting for it to be ready.
    fn fanout(&self, name: &str, flags: &[&str]) -> Server {
        fanout(self.home.path(), name, &self.urls(), flags)
    }
}

/// Starts a fanout that follows `upstream`, without waiting for it to be ready.
fn fanout(home: &Path, name: &str, upstream: &str, flags: &[&str]) -> Server {
    let port = free_port();
    let url = format!("http://127.0.0.1:{port}");
    let mut arguments = vec![
        "serve".to_owned(),
        format!("--name={name}"),
        "--roles=fanout,gateway".to_owned(),
        format!("--upstream={upstream}"),
        format!("--listen-client-urls={url}"),
        format!("--advertise-client-urls={url}"),
    ];
    arguments.extend(TIMES.iter().chain(flags).map(|&flag| flag.to_owned()));
    Server::spawn(port, home.join(format!("{name}.log")), &arguments)
}

fn put(key: &str, value: &str) -> pb::PutRequest {
    pb::PutRequest {
        key: key.as_bytes().to_vec().into(),
        value: value.as_bytes().to_vec().into(),
        ..Default::default()
    }
}

fn range(key: &str) -> pb::RangeRequest {
    pb::RangeRequest { key: key.as_bytes().to_vec().into(), ..Default::default() }
}

/// Watches a prefix from revision `start`, and waits until the watch is created.
async fn watch(server: &Server, prefix: &str, start: i64) -> Streaming<pb::WatchResponse> {
    let mut stream = try_watch(server.channel().await, prefix, start).await.unwrap();
    assert!(stream.message().await.unwrap().unwrap().created);
    stream
}

async fn try_watch(channel: Channel, prefix: &str, start: i64) -> Result<Streaming<pb::WatchResponse>, Status> {
    let mut end = prefix.as_bytes().to_vec();
    *end.last_mut().unwrap() += 1;
    let create = pb::WatchCreateRequest {
        key: prefix.as_bytes().to_vec().into(),
        range_end: end.into(),
        start_revision: start,
        ..Default::default()
    };
    let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let requests = tokio_stream::iter([request]).chain(tokio_stream::pending());
    Ok(pb::watch_client::WatchClient::new(channel).watch(requests).await?.into_inner())
}

/// Reads at least `count` events and returns their revisions.
async fn revisions(stream: &mut Streaming<pb::WatchResponse>, count: usize) -> Vec<i64> {
    let mut found = Vec::new();
    while found.len() < count {
        let response = tokio::time::timeout(PATIENCE, stream.message()).await.unwrap().unwrap().unwrap();
        found.extend(response.events.iter().map(|event| event.kv.as_ref().unwrap().mod_revision));
    }
    found
}

/// Reads a stream to its end and returns the final status.
async fn end(stream: &mut Streaming<pb::WatchResponse>) -> Status {
    tokio::time::timeout(PATIENCE, async {
        loop {
            match stream.message().await {
                // The server must not send a `canceled` response, because clients treat that as the end of the watch.
                Ok(Some(response)) => assert!(!response.canceled, "{response:?}"),
                Ok(None) => panic!("ended without a reason"),
                Err(status) => return status,
            }
        }
    })
    .await
    .unwrap()
}
