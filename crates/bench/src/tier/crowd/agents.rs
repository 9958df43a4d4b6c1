//! The clients of a crowd. They stand for other machines, so they run on a thread of their own.

use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use tailwater_api::etcdserverpb as pb;
use tailwater_api::etcdserverpb::watch_request::RequestUnion;
use tailwater_tls::ClientTls;
use tokio::runtime::Builder;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tonic::{Code, Status};

use super::store;
use crate::connection::Connection;
use crate::load::{WATCH, prefix_end, watch};
use crate::messages::Messages;

/// With [`Behaviour::WatchesMuch`]: the streams of an agent, and the watches of a stream.
pub(super) const STREAMS: u64 = 100;
const WATCHES: u64 = 40;
const PATIENCE: Duration = Duration::from_secs(600);
const LOGIN_PAUSE: Duration = Duration::from_millis(100);

/// Limits the handshakes under way. One thread can't finish many more within a server's time limit.
static HANDSHAKES: Semaphore = Semaphore::const_new(2048);

#[derive(Clone, Copy)]
pub(super) enum Behaviour {
    Connects,
    WatchesOne,
    Resumes { start: i64, logs_in: bool },
    WatchesMuch,
}

/// Each agent reports once it is up to date, and then after each event.
type Reports = mpsc::Sender<anyhow::Result<()>>;

pub(super) struct Agents {
    /// The thread ends when the sender is dropped.
    thread: Option<(oneshot::Sender<()>, JoinHandle<()>)>,
    reports: mpsc::Receiver<anyhow::Result<()>>,
    count: u64,
}

impl Agents {
    /// With `is_pinned`, the agents give way to the members on their CPU. Otherwise they keep their priority, because
    /// on a busy machine they would get too little time to finish their handshakes within the server's limit.
    pub(super) fn start(
        url: &str,
        tls: &ClientTls,
        count: u64,
        behaviour: Behaviour,
        is_pinned: bool,
    ) -> anyhow::Result<Self> {
        // This runtime serves any number of tasks in order.
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let (sender, reports) = mpsc::channel(count.try_into()?);
        let url = url.to_owned();
        let tls = tls.clone();
        runtime.spawn(async move {
            for agent in 0..count {
                let running = run(url.clone(), tls.clone(), agent, behaviour, sender.clone());
                let sender = sender.clone();
                tokio::spawn(async move {
                    sender.send(Box::pin(running).await.with_context(|| format!("agent {agent}"))).await
                });
            }
        });
        let (stop, stopped) = oneshot::channel();
        let thread = std::thread::spawn(move || {
            if is_pinned {
                _ = rustix::process::nice(10);
            }
            _ = runtime.block_on(stopped);
        });
        Ok(Self { thread: Some((stop, thread)), reports, count })
    }

    /// Waits for a report from each agent.
    pub(super) async fn wait_for_all(&mut self) -> anyhow::Result<()> {
        for _ in 0..self.count {
            let report = tokio::time::timeout(PATIENCE, self.reports.recv()).await;
            report.ok().flatten().context("the agents get no answers")??;
        }
        Ok(())
    }
}

impl Drop for Agents {
    fn drop(&mut self) {
        // Wait until the sockets are closed, because the next crowd needs their descriptors.
        if let Some((stop, thread)) = self.thread.take() {
            drop(stop);
            _ = thread.join();
        }
    }
}

/// Runs until it fails.
async fn run(url: String, tls: ClientTls, agent: u64, behaviour: Behaviour, reports: Reports) -> anyhow::Result<()> {
    let turn = HANDSHAKES.acquire().await?;
    let connection = Connection::open(&url, &tls).await?;
    drop(turn);
    let mut streams = match behaviour {
        Behaviour::Connects => Vec::new(),
        Behaviour::WatchesOne => vec![watch(&connection, vec![prefixed(store::SERVICES.to_owned())]).await?],
        Behaviour::Resumes { start, logs_in: true } => {
            vec![resume(&log_in(&connection, &store::user(agent)).await?, agent, start).await?]
        }
        Behaviour::Resumes { start, logs_in: false } => vec![resume(&connection, agent, start).await?],
        Behaviour::WatchesMuch => watch_much(&connection, agent).await?,
    };
    loop {
        reports.send(Ok(())).await?;
        let Some(first) = streams.first_mut() else { return std::future::pending().await };
        while next(first).await?.events.is_empty() {}
    }
}

/// Repeats a login that is unavailable, as etcd's client does. Passwords are checked at a low priority, so a busy
/// machine can let a login time out.
pub(super) async fn log_in(connection: &Connection, user: &str) -> anyhow::Result<Connection> {
    let is_unavailable = |error: &anyhow::Error| error.downcast_ref().map(Status::code) == Some(Code::Unavailable);
    let begun = Instant::now();
    loop {
        match connection.clone().log_in(user).await {
            Err(error) if is_unavailable(&error) && begun.elapsed() < PATIENCE => tokio::time::sleep(LOGIN_PAUSE).await,
            ended => return ended,
        }
    }
}

/// Resumes an agent's watches, and waits until all of them are up to date.
async fn resume(connection: &Connection, agent: u64, start_revision: i64) -> anyhow::Result<Messages> {
    let request = |request| pb::WatchRequest { request_union: Some(request) };
    let secrets = (0..store::SECRETS).map(|number| single(store::secret(agent, number)));
    let creates = secrets.chain([prefixed(store::pods(agent)), prefixed(store::SERVICES.to_owned())]);
    let creates =
        creates.map(|create| RequestUnion::CreateRequest(pb::WatchCreateRequest { start_revision, ..create }));
    let progress = request(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
    let requests: Vec<_> = creates.map(request).chain([progress.clone()]).collect();
    let mut stream = connection.stream(WATCH, &requests).await?;
    let mut events = 0;
    loop {
        // etcd ignores a progress request while a watcher is behind.
        let Ok(response) = tokio::time::timeout(Duration::from_secs(2), next(&mut stream)).await else {
            stream.send(&progress)?;
            continue;
        };
        let response = response?;
        events += response.events.len();
        if response.watch_id == -1 {
            ensure!(events == store::missed(agent), "it got {events} events, but missed {}", store::missed(agent));
            return Ok(stream);
        }
    }
}

/// Watches keys that nobody else does. The first stream also watches the prefix that all agents share.
async fn watch_much(connection: &Connection, agent: u64) -> anyhow::Result<Vec<Messages>> {
    let mut streams = Vec::new();
    for stream in agent * STREAMS..(agent + 1) * STREAMS {
        let mut creates: Vec<_> = (0..WATCHES).map(|number| single(store::secret(stream, number))).collect();
        if streams.is_empty() {
            creates[0] = prefixed(store::SERVICES.to_owned());
        }
        streams.push(watch(connection, creates).await?);
    }
    Ok(streams)
}

async fn next(stream: &mut Messages) -> anyhow::Result<pb::WatchResponse> {
    let response: pb::WatchResponse = stream.message().await?;
    ensure!(!response.canceled, "a watch was cancelled: {response:?}");
    Ok(response)
}

fn single(key: String) -> pb::WatchCreateRequest {
    pb::WatchCreateRequest { key: key.into(), ..Default::default() }
}

fn prefixed(prefix: String) -> pb::WatchCreateRequest {
    pb::WatchCreateRequest { range_end: prefix_end(prefix.as_bytes()), ..single(prefix) }
}
