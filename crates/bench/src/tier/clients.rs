//! Runs watch and list clients in a separate process, to keep their memory and CPU time out of the load generator.
//!
//! The process prints `ready` once all streams are open, then reads commands from standard input until EOF. `count`
//! prints the number of events received so far. `read` lets stalled clients read to the end, and prints `ok` or an
//! error.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::Context;
use bytes::Bytes;
use clap::{Args, ValueEnum};
use tailwater_api::etcdserverpb as pb;
use tailwater_api::etcdserverpb::watch_request::RequestUnion;
use tokio::io::{AsyncBufReadExt, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout};
use tokio::sync::{Notify, mpsc};
use tokio::task::JoinSet;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use super::cluster::nice;
use crate::connection::Connection;
use crate::load::{connect, kv};

/// The value of the final put to each range. After a stalled watcher resumes, it reads until it sees this value.
pub(crate) const LAST: &str = "last";
/// Timeout for each response after a stalled client resumes reading.
const SILENCE: Duration = Duration::from_secs(120);

/// Niceness of this process, which gives it a lower priority than the fanouts that it reads from.
const CLIENTS_NICE: u32 = 19;

/// What the clients do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Mode {
    /// Watches that read events immediately.
    Live,
    /// Watches that read nothing until the `read` command.
    Stalled,
    /// RangeStream calls that read nothing until the `read` command.
    Lists,
    /// Repeated unary lists of all keys; completed lists are counted.
    Unary,
    /// Repeated RangeStream lists of all keys; completed lists are counted.
    Streamed,
}

/// The number and kind of clients.
#[derive(Args, Clone, Debug)]
pub(crate) struct Arguments {
    /// Comma-separated URLs; connections are assigned to them round-robin.
    #[arg(long, value_delimiter = ',')]
    pub(crate) endpoints: Vec<String>,
    /// Number of connections.
    #[arg(long, default_value_t = 1)]
    pub(crate) connections: usize,
    /// Number of streams, assigned to the connections round-robin.
    #[arg(long, default_value_t = 1)]
    pub(crate) streams: u64,
    /// Watches on each stream.
    #[arg(long, default_value_t = 1)]
    pub(crate) watches: u64,
    /// What the clients do.
    #[arg(long, default_value = "live")]
    pub(crate) mode: Mode,
    /// Key prefix; keys have the form `{prefix}{number:08}`.
    #[arg(long)]
    pub(crate) prefix: String,
    /// Number of keys.
    #[arg(long, default_value_t = 10_000)]
    pub(crate) keys: u64,
    /// Number of equal ranges to split the keys into. Watches are assigned to them round-robin.
    #[arg(long, default_value_t = 1)]
    pub(crate) ranges: u64,
    /// First revision; 0: from now on.
    #[arg(long, default_value_t = 0)]
    pub(crate) start: i64,
    /// Print `live MILLISECONDS` once a watch has received this revision or a later one.
    #[arg(long, default_value_t = 0)]
    pub(crate) live_at: i64,
}

impl Arguments {
    fn create(&self, watch: u64) -> pb::WatchRequest {
        let range = watch % self.ranges;
        let bound = |at: u64| Bytes::from(format!("{}{:08}", self.prefix, self.keys * at / self.ranges));
        let create = pb::WatchCreateRequest {
            key: bound(range),
            range_end: bound(range + 1),
            start_revision: self.start,
            ..Default::default()
        };
        pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
    }
}

/// A stream whose watches have all been created.
struct Stream {
    /// The request sender. It is kept alive because the server ends the stream when the client closes its side.
    _requests: mpsc::Sender<pb::WatchRequest>,
    answers: Streaming<pb::WatchResponse>,
}

async fn open(channel: Connection, arguments: Arguments, number: u64) -> anyhow::Result<Stream> {
    let (requests, bodies) = mpsc::channel(16);
    let mut client = pb::watch_client::WatchClient::new(channel).max_decoding_message_size(1 << 30);
    let first = number * arguments.watches;
    requests.send(arguments.create(first)).await?;
    let mut answers = client.watch(ReceiverStream::new(bodies)).await?.into_inner();
    let rest = requests.clone();
    let watches = arguments.watches;
    let asked = arguments;
    let sending = tokio::spawn(async move {
        for watch in 1..watches {
            rest.send(asked.create(first + watch)).await?;
        }
        anyhow::Ok(())
    });
    for _ in 0..watches {
        let created = answers.message().await?.context("the stream ended before its watches were created")?;
        anyhow::ensure!(created.created && !created.canceled, "failed to create a watch: {created:?}");
    }
    sending.await??;
    Ok(Stream { _requests: requests, answers })
}

/// Runs the process.
#[expect(clippy::print_stdout, reason = "the answers of the process")]
pub(crate) async fn run(arguments: Arguments) -> anyhow::Result<()> {
    anyhow::ensure!(!arguments.endpoints.is_empty(), "--endpoints is required");
    let mut channels = Vec::new();
    for connection in 0..arguments.connections {
        channels.extend(connect(&arguments.endpoints[connection % arguments.endpoints.len()], 1).await?);
    }
    let received = Arc::new(AtomicU64::new(0));
    let go = Arc::new(Notify::new());
    let mut clients = JoinSet::new();
    let (opened, mut ready) = mpsc::channel(64);
    for number in 0..arguments.streams {
        let channel = channels[usize::try_from(number)? % channels.len()].clone();
        let one = Client { arguments: arguments.clone(), number, received: Arc::clone(&received), go: Arc::clone(&go) };
        clients.spawn(one.run(channel, opened.clone()));
    }
    drop(opened);
    for _ in 0..arguments.streams {
        if ready.recv().await.is_none() {
            clients.join_next().await.context("a client ended")???;
        }
    }
    println!("ready");
    let (lines, mut input) = mpsc::channel(1);
    // Reading standard input blocks a thread until EOF.
    let reader = tokio::task::spawn_blocking(move || {
        std::io::stdin().lines().map_while(Result::ok).try_for_each(|line| lines.blocking_send(line))
    });
    while let Some(line) = input.recv().await {
        match line.as_str() {
            "count" => println!("{}", received.load(Ordering::Relaxed)),
            "read" => {
                go.notify_waiters();
                println!("{}", read_all(&mut clients).await);
            }
            other => anyhow::bail!("unknown command {other:?}"),
        }
    }
    reader.await?.context("failed to forward a command from standard input")
}

async fn read_all(clients: &mut JoinSet<anyhow::Result<()>>) -> String {
    while let Some(ended) = clients.join_next().await {
        if let Err(error) = ended.map_err(anyhow::Error::from).and_then(|result| result) {
            return format!("{error:#}").replace('\n', " ");
        }
    }
    "ok".to_owned()
}

struct Client {
    arguments: Arguments,
    number: u64,
    received: Arc<AtomicU64>,
    go: Arc<Notify>,
}

impl Client {
    async fn run(self, channel: Connection, opened: mpsc::Sender<()>) -> anyhow::Result<()> {
        let go = Arc::clone(&self.go);
        let told = go.notified();
        tokio::pin!(told);
        // Register now, so that a notification sent before the await is not missed.
        told.as_mut().enable();
        match self.arguments.mode {
            Mode::Live => {
                let stream = open(channel, self.arguments.clone(), self.number).await?;
                opened.send(()).await?;
                self.receive(stream).await
            }
            Mode::Stalled => {
                let stream = open(channel, self.arguments.clone(), self.number).await?;
                opened.send(()).await?;
                told.await;
                self.read_to_the_last(stream).await
            }
            Mode::Unary | Mode::Streamed => {
                opened.send(()).await?;
                if let Err(error) = self.list_again_and_again(channel).await {
                    // Exit, so that the experiment notices the failure when it asks for the count.
                    eprintln!("{error:#}");
                    std::process::exit(1);
                }
                Ok(())
            }
            Mode::Lists => {
                let range = self.everything();
                let mut list = kv(&channel).range_stream(range).await?.into_inner();
                opened.send(()).await?;
                told.await;
                let mut keys = 0;
                while let Some(answer) = list.message().await? {
                    keys += answer.range_response.map_or(0, |part| part.kvs.len() as u64);
                }
                anyhow::ensure!(
                    keys == self.arguments.keys,
                    "a list returned {keys} keys, expected {}",
                    self.arguments.keys
                );
                Ok(())
            }
        }
    }

    fn everything(&self) -> pb::RangeRequest {
        let end = format!("{}:", self.arguments.prefix);
        pb::RangeRequest { key: self.arguments.prefix.clone().into(), range_end: end.into(), ..Default::default() }
    }

    async fn list_again_and_again(&self, channel: Connection) -> anyhow::Result<()> {
        let mut client = kv(&channel);
        let range = self.everything();
        loop {
            let mut keys = 0;
            if self.arguments.mode == Mode::Streamed {
                let mut parts = client.range_stream(range.clone()).await?.into_inner();
                while let Some(part) = parts.message().await? {
                    keys += part.range_response.map_or(0, |part| part.kvs.len() as u64);
                }
            } else {
                match client.range(range.clone()).await {
                    Ok(answer) => keys = answer.into_inner().kvs.len() as u64,
                    // Admission control rejects lists while the memory budget for large lists is exhausted. Retry, as a
                    // real client would.
                    Err(status) if status.code() == tonic::Code::ResourceExhausted => {
                        tokio::time::sleep(Duration::from_millis(100)).await;
                        continue;
                    }
                    Err(status) => return Err(status.into()),
                }
            }
            anyhow::ensure!(
                keys == self.arguments.keys,
                "a list returned {keys} keys, expected {}",
                self.arguments.keys
            );
            self.received.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[expect(clippy::print_stdout, reason = "the answers of the process")]
    async fn receive(&self, mut stream: Stream) -> anyhow::Result<()> {
        let begin = Instant::now();
        let mut live_at = self.arguments.live_at;
        loop {
            let answer = stream.answers.message().await?.context("the watch stream ended unexpectedly")?;
            anyhow::ensure!(!answer.canceled, "a watch was canceled: {answer:?}");
            self.received.fetch_add(answer.events.len() as u64, Ordering::Relaxed);
            let newest = answer.events.last().and_then(|event| event.kv.as_ref()).map_or(0, |kv| kv.mod_revision);
            if live_at > 0 && newest >= live_at {
                println!("live {}", begin.elapsed().as_millis());
                live_at = 0;
            }
        }
    }

    /// Reads up to the final marker, and checks that every version of each key arrives once and in order. A compaction
    /// error is also accepted.
    async fn read_to_the_last(&self, mut stream: Stream) -> anyhow::Result<()> {
        let mut versions: BTreeMap<Bytes, i64> = BTreeMap::new();
        let mut newest = 0;
        loop {
            let next = tokio::time::timeout(SILENCE, stream.answers.message()).await;
            let answer = next
                .context("timed out waiting for events on a stalled watch")??
                .context("a stalled watch ended before it caught up")?;
            if answer.canceled && answer.compact_revision > 0 {
                return Ok(());
            }
            anyhow::ensure!(!answer.canceled, "a stalled watch was canceled: {answer:?}");
            for event in answer.events {
                let kv = event.kv.context("an event has no key")?;
                anyhow::ensure!(
                    kv.mod_revision > newest,
                    "watch events are out of order: revision {} arrived after revision {newest}",
                    kv.mod_revision
                );
                newest = kv.mod_revision;
                self.received.fetch_add(1, Ordering::Relaxed);
                if kv.value == LAST {
                    return Ok(());
                }
                let version = versions.entry(kv.key).or_insert(0);
                anyhow::ensure!(
                    kv.version == *version + 1,
                    "a watch skipped or repeated an event: version {} of a key arrived after version {version}",
                    kv.version
                );
                *version = kv.version;
            }
        }
    }
}

/// The experiment's handle to the client process.
pub(crate) struct Clients {
    child: Child,
    input: ChildStdin,
    output: Lines<BufReader<ChildStdout>>,
}

impl Clients {
    /// Starts the process and waits until all its streams are open.
    pub(crate) async fn start(arguments: &Arguments, pin: bool) -> anyhow::Result<Self> {
        let mode = arguments.mode.to_possible_value().context("internal error: the client mode has no name")?;
        let mut command = nice(&std::env::current_exe()?, pin, CLIENTS_NICE);
        command.arg("clients").arg(format!("--endpoints={}", arguments.endpoints.join(",")));
        command.arg(format!("--mode={}", mode.get_name())).arg(format!("--prefix={}", arguments.prefix));
        for (name, value) in [
            ("connections", arguments.connections as u64),
            ("streams", arguments.streams),
            ("watches", arguments.watches),
            ("keys", arguments.keys),
            ("ranges", arguments.ranges),
        ] {
            command.arg(format!("--{name}={value}"));
        }
        command.arg(format!("--start={}", arguments.start)).arg(format!("--live-at={}", arguments.live_at));
        command.stdin(std::process::Stdio::piped()).stdout(std::process::Stdio::piped()).kill_on_drop(true);
        let mut child = command.spawn().with_context(|| format!("starting {command:?}"))?;
        let input = child.stdin.take().context("piped")?;
        let output = BufReader::new(child.stdout.take().context("piped")?).lines();
        let mut clients = Self { child, input, output };
        let first = clients.line().await?;
        anyhow::ensure!(first == "ready", "the client process printed {first:?} instead of `ready`");
        Ok(clients)
    }

    /// Returns the process ID.
    pub(crate) fn id(&self) -> anyhow::Result<u32> {
        self.child.id().context("the client process has exited")
    }

    /// Reads the next line of the process's output.
    pub(crate) async fn line(&mut self) -> anyhow::Result<String> {
        self.output.next_line().await?.context("the client process has exited")
    }

    /// Returns the number of events received so far.
    pub(crate) async fn count(&mut self) -> anyhow::Result<u64> {
        self.say("count").await?;
        Ok(self.line().await?.parse()?)
    }

    /// Lets stalled clients read to the end.
    pub(crate) async fn read(&mut self) -> anyhow::Result<()> {
        self.say("read").await?;
        let answer = self.line().await?;
        anyhow::ensure!(answer == "ok", "the stalled clients failed: {answer}");
        Ok(())
    }

    /// Sends SIGSTOP or SIGCONT to the process.
    pub(crate) fn signal(&self, name: &str) -> anyhow::Result<()> {
        crate::stalled::signal(name, self.id()?)
    }

    /// Stops the process.
    pub(crate) async fn stop(mut self) -> anyhow::Result<()> {
        Ok(self.child.kill().await?)
    }

    async fn say(&mut self, line: &str) -> anyhow::Result<()> {
        use tokio::io::AsyncWriteExt;
        self.input.write_all(format!("{line}\n").as_bytes()).await.context("the client process has exited")
    }
}
