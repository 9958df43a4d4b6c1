//! Measures how a client that stops reading affects the other clients.
//!
//! The load consists of open-loop 1 KiB puts over 1000 keys at a fixed rate, with one healthy watcher. Phases run in
//! pairs: one without a stalled watch client and one with. That client either stops polling its stream (flow control)
//! or has its process suspended (SIGSTOP). Afterwards it resumes reading, and must receive either every event in order
//! or a compaction error.

use std::path::PathBuf;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::Context;
use clap::{Args, ValueEnum};
use hdrhistogram::Histogram;
use parking_lot::Mutex;
use tailwater_api::etcdserverpb as pb;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::task::JoinSet;

use crate::connection::Connection;
use crate::load::{connect, histogram, kv, micros, open_watch, value};
use crate::messages::Messages;
use crate::server::{Program, Running, pin_self};
use crate::tier::figures::median;

const KEYS: u64 = 1000;
/// The size of the server's in-memory window of recent events, and the server's memory limit for watch streams.
/// Resident memory may grow by up to that limit.
const WINDOW_BYTES: u64 = 64 << 20;
const WATCH_MEMORY_BYTES: u64 = 64 << 20;
/// The name of the server metric for the memory held by watch streams, and the interval at which it is sampled.
const STREAM_BYTES: &str = "tailwater_fanout_stream_bytes ";
const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);
/// Duration of the run that measures the maximum put rate.
const CALIBRATION: Duration = Duration::from_secs(5);
const SENDERS: u64 = 64;

/// How the client stops reading.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Mode {
    /// The client stops polling its stream.
    Flow,
    /// The client's process is stopped with SIGSTOP.
    Sigstop,
}

/// The experiment's arguments.
#[derive(Args)]
pub(crate) struct Arguments {
    /// The tailwater binary.
    #[arg(long)]
    tailwater: Option<PathBuf>,
    /// The etcd binary.
    #[arg(long, conflicts_with = "tailwater")]
    etcd: Option<PathBuf>,
    /// Puts per second; 0 uses half of the maximum rate that the same senders reach in a closed loop.
    #[arg(long, default_value_t = 0)]
    rate: u64,
    /// Number of events in each phase.
    #[arg(long, default_value_t = 200_000)]
    events: u64,
    /// Number of phase pairs, without and with a stalled client.
    #[arg(long, default_value_t = 5)]
    pairs: usize,
    /// How the client stalls.
    #[arg(long, default_value = "flow")]
    mode: Mode,
    /// Pin the server to CPU 0 and this process to CPU 1.
    #[arg(long)]
    pin: bool,
}

/// The measurements of one phase of open-loop puts.
pub(crate) struct Phase {
    /// Microseconds from a put's scheduled time to its response.
    pub(crate) put: Histogram<u64>,
    /// Microseconds from a put's scheduled time until a healthy watcher receives its event.
    pub(crate) lag: Histogram<u64>,
    /// Resident memory at the end.
    pub(crate) memory_mib: u64,
}

/// Runs the pairs of phases and prints the median results.
#[expect(clippy::print_stdout, reason = "the result of the command")]
pub(crate) async fn run(arguments: Arguments) -> anyhow::Result<()> {
    let program = match (&arguments.tailwater, &arguments.etcd) {
        (Some(path), _) => Program::tailwater(path.clone()),
        (None, Some(path)) => Program::etcd(path.clone()),
        (None, None) => anyhow::bail!("no server specified; pass --tailwater PATH or --etcd PATH"),
    };
    let bounds = [("--window-bytes", WINDOW_BYTES), ("--watch-memory-bytes", WATCH_MEMORY_BYTES)];
    let bounds = bounds.into_iter().flat_map(|(flag, bytes)| [flag.to_owned(), bytes.to_string()]);
    let extra: Vec<String> = if arguments.tailwater.is_some() { bounds.collect() } else { Vec::new() };
    if arguments.pin {
        pin_self()?;
    }
    let mut server = Running::start(&program, &std::env::temp_dir(), arguments.pin, &extra).await?;
    let rate = match arguments.rate {
        0 => greatest_rate(&server.endpoint).await? / 2,
        rate => rate,
    };
    println!("{rate} puts per second\n");
    // Warm up until the window and all caches are full, so that any later growth is due to the stalled client.
    phase(&server, rate, arguments.events).await?;
    println!("| pair | phase | put p50 ms | put p99 ms | lag p99 ms | RSS MiB |\n|---|---|---|---|---|---|");
    let held = Arc::new(AtomicU64::new(0));
    let mut put_ratios = Vec::new();
    let mut lag_ratios = Vec::new();
    let mut noise = Vec::new();
    let mut growths = Vec::new();
    for pair in 1..=arguments.pairs {
        let first = phase(&server, rate, arguments.events).await?;
        let again = phase(&server, rate, arguments.events).await?;
        let begin = current_revision(&server.endpoint).await?;
        let stalled = Stalled::open(&server.endpoint, arguments.mode, begin + 1).await?;
        let sampler = tokio::spawn(sample_stream_bytes(server.endpoint.clone(), held.clone()));
        let with = phase(&server, rate, arguments.events).await?;
        sampler.abort();
        let bytes = held.load(Ordering::Relaxed);
        anyhow::ensure!(
            bytes <= WATCH_MEMORY_BYTES,
            "watch streams used {bytes} bytes, which exceeds --watch-memory-bytes"
        );
        stalled.finish(current_revision(&server.endpoint).await?).await?;
        for (name, phase) in [("without", &first), ("without, again", &again), ("stalled", &with)] {
            let p = |h: &Histogram<u64>, q| millis(h.value_at_quantile(q));
            println!(
                "| {pair} | {name} | {:.2} | {:.2} | {:.2} | {} |",
                p(&phase.put, 0.5),
                p(&phase.put, 0.99),
                p(&phase.lag, 0.99),
                phase.memory_mib
            );
        }
        growths.push(with.memory_mib.saturating_sub(again.memory_mib));
        put_ratios.push(ratio(&with.put, &again.put));
        lag_ratios.push(ratio(&with.lag, &again.lag));
        noise.push(ratio(&again.put, &first.put));
    }
    server.stop().await?;
    growths.sort_unstable();
    let growth = growths[growths.len() / 2];
    // Check the median, because caches and memtables also make resident memory fluctuate.
    anyhow::ensure!(
        arguments.tailwater.is_none() || growth <= WATCH_MEMORY_BYTES >> 20,
        "resident memory grew by {growth} MiB, which exceeds the limit for watch streams"
    );
    let bytes = held.load(Ordering::Relaxed);
    println!("\nbytes held by watch streams: at most {bytes}; resident memory grew by {growth} MiB (median)");
    println!(
        "\n{} {:?}: put p99 with ÷ without {:.2}, lag p99 with ÷ without {:.2}, A/A noise of put p99 {:.2} (medians of {})",
        program.name,
        arguments.mode,
        median(&put_ratios),
        median(&lag_ratios),
        median(&noise),
        arguments.pairs
    );
    Ok(())
}

#[expect(clippy::cast_precision_loss, reason = "figures for people")]
/// Converts microseconds to milliseconds.
pub(crate) fn millis(micros: u64) -> f64 {
    micros as f64 / 1000.0
}

fn ratio(with: &Histogram<u64>, without: &Histogram<u64>) -> f64 {
    millis(with.value_at_quantile(0.99)) / millis(without.value_at_quantile(0.99))
}

/// Samples the server's metric for the bytes held by watch streams until aborted, and stores the maximum in `most`.
/// `most` stays 0 if the server has no such metric.
async fn sample_stream_bytes(endpoint: String, most: Arc<AtomicU64>) -> anyhow::Result<()> {
    loop {
        let Some(held) = metric(&endpoint, STREAM_BYTES).await? else { return Ok(()) };
        most.fetch_max(held, Ordering::Relaxed);
        tokio::time::sleep(SAMPLE_INTERVAL).await;
    }
}

/// Reads one series of a server's metrics, without TLS. Returns `None` if the server has no such series.
pub(crate) async fn metric(endpoint: &str, series: &str) -> anyhow::Result<Option<u64>> {
    let address = endpoint.trim_start_matches("http://");
    let mut stream = tokio::net::TcpStream::connect(address).await?;
    let request = format!("GET /metrics HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut text = String::new();
    stream.read_to_string(&mut text).await?;
    Ok(text.lines().find_map(|line| line.strip_prefix(series)?.trim().parse().ok()))
}

/// Measures how many puts per second [`SENDERS`] closed-loop writers achieve with one healthy watcher.
async fn greatest_rate(endpoint: &str) -> anyhow::Result<u64> {
    let channels = connect(endpoint, 16).await?;
    let mut watch = open_watch(&connect(endpoint, 1).await?[0], 0).await?;
    let observer = tokio::spawn(async move { while watch.message::<pb::WatchResponse>().await.is_ok() {} });
    let end = Instant::now() + CALIBRATION;
    let mut senders = JoinSet::new();
    for sender in 0..SENDERS {
        let mut kv = kv(&channels[usize::try_from(sender).expect("few") % channels.len()]);
        senders.spawn(async move {
            let mut puts = 0u64;
            while Instant::now() < end {
                let key = format!("/watch/{:04}", (puts * SENDERS + sender) % KEYS).into();
                kv.put(pb::PutRequest { key, value: value(1024, puts), ..Default::default() }).await?;
                puts += 1;
            }
            anyhow::Ok(puts)
        });
    }
    let mut puts = 0;
    while let Some(done) = senders.join_next().await {
        puts += done??;
    }
    observer.abort();
    Ok(puts / CALIBRATION.as_secs())
}

/// Returns the server's current revision.
pub(crate) async fn current_revision(endpoint: &str) -> anyhow::Result<i64> {
    let mut kv = kv(&connect(endpoint, 1).await?[0]);
    let answer = kv.range(pb::RangeRequest { key: "none".into(), ..Default::default() }).await?.into_inner();
    Ok(answer.header.context("a response has no header")?.revision)
}

/// Runs one phase of open-loop puts. Each put's latency is measured from its scheduled time.
pub(crate) async fn phase(server: &Running, rate: u64, events: u64) -> anyhow::Result<Phase> {
    let channels = connect(&server.endpoint, 16).await?;
    let begin = Instant::now();
    let watch = open_watch(&connect(&server.endpoint, 1).await?[0], 0).await?;
    let observer = tokio::spawn(observe(watch, begin, events));
    // All senders share one histogram; see `drive`.
    let put = Arc::new(Mutex::new(histogram()));
    let mut senders = JoinSet::new();
    for sender in 0..SENDERS {
        let channel = channels[usize::try_from(sender).expect("few") % channels.len()].clone();
        senders.spawn(send(channel, sender, rate, events, begin, Arc::clone(&put)));
    }
    while let Some(done) = senders.join_next().await {
        done??;
    }
    let put = Arc::into_inner(put).context("can't collect the measurements: a sender is still running")?.into_inner();
    let lag = tokio::time::timeout(Duration::from_secs(60), observer)
        .await
        .context("the healthy watcher did not catch up within 60 s")???;
    Ok(Phase { put, lag, memory_mib: server.memory_bytes()? >> 20 })
}

async fn send(
    channel: Connection,
    sender: u64,
    rate: u64,
    events: u64,
    begin: Instant,
    latency: Arc<Mutex<Histogram<u64>>>,
) -> anyhow::Result<()> {
    let mut kv = kv(&channel);
    for index in (sender..events).step_by(usize::try_from(SENDERS).expect("few")) {
        let due = begin + Duration::from_nanos(1_000_000_000 / rate * index);
        tokio::time::sleep_until(due.into()).await;
        let mut bytes = value(1024, index).to_vec();
        let due_micros = u64::try_from((due - begin).as_micros()).expect("a short run");
        bytes[..8].copy_from_slice(&due_micros.to_be_bytes());
        let key = format!("/watch/{:04}", index % KEYS).into();
        kv.put(pb::PutRequest { key, value: bytes.into(), ..Default::default() }).await?;
        latency.lock().record(micros(due))?;
    }
    Ok(())
}

async fn observe(mut stream: Messages, begin: Instant, events: u64) -> anyhow::Result<Histogram<u64>> {
    let mut lag = histogram();
    while lag.len() < events {
        let response: pb::WatchResponse =
            stream.message().await.context("the healthy watcher's stream ended unexpectedly")?;
        let now = micros(begin);
        for event in response.events {
            let kv = event.kv.context("an event has no key")?;
            let due = u64::from_be_bytes(kv.value[..8].try_into().context("a value does not start with a timestamp")?);
            lag.record(now.saturating_sub(due).max(1))?;
        }
    }
    Ok(lag)
}

/// A watch client that does not read.
enum Stalled {
    Flow(Box<Messages>, i64),
    Process(std::process::Child),
}

impl Stalled {
    async fn open(endpoint: &str, mode: Mode, start: i64) -> anyhow::Result<Self> {
        match mode {
            Mode::Flow => Ok(Self::Flow(Box::new(open_watch(&connect(endpoint, 1).await?[0], start).await?), start)),
            Mode::Sigstop => {
                let child = std::process::Command::new(std::env::current_exe()?)
                    .args(["follow", "--endpoint", endpoint, "--start", &start.to_string()])
                    .stdin(Stdio::piped())
                    .spawn()?;
                tokio::time::sleep(Duration::from_millis(500)).await;
                signal("-STOP", child.id())?;
                Ok(Self::Process(child))
            }
        }
    }

    /// Resumes reading up to revision `last`, and checks the events.
    async fn finish(self, last: i64) -> anyhow::Result<()> {
        match self {
            Self::Flow(stream, start) => follow(*stream, start, last).await,
            Self::Process(mut child) => {
                signal("-CONT", child.id())?;
                let mut input = child.stdin.take().context("the client process has no input pipe")?;
                std::io::Write::write_all(&mut input, format!("{last}\n").as_bytes())?;
                drop(input);
                let status = tokio::task::spawn_blocking(move || child.wait()).await??;
                anyhow::ensure!(status.success(), "the paused client failed to catch up after it was resumed");
                Ok(())
            }
        }
    }
}

/// Sends a signal such as `-STOP`. It uses the shell's `kill`, because small images lack the program of that name.
pub(crate) fn signal(name: &str, id: u32) -> anyhow::Result<()> {
    let done = std::process::Command::new("sh").args(["-c", &format!("kill {name} {id}")]).status()?;
    anyhow::ensure!(done.success(), "kill {name} failed");
    Ok(())
}

/// Checks that every revision from `start` to `last` arrives once and in order, unless a compaction cancels the watch.
pub(crate) async fn follow(mut stream: Messages, start: i64, last: i64) -> anyhow::Result<()> {
    let mut next = start;
    while next <= last {
        let response = tokio::time::timeout(Duration::from_secs(120), stream.message()).await;
        let response: pb::WatchResponse = response
            .context("the stalled watch received nothing for 120 s")?
            .context("the stalled watch ended before it caught up")?;
        if response.canceled && response.compact_revision > 0 {
            return Ok(());
        }
        for event in response.events {
            let revision = event.kv.context("an event has no key")?.mod_revision;
            anyhow::ensure!(
                revision == next,
                "the watch returned an event out of sequence: expected revision {next}, got {revision}"
            );
            next += 1;
        }
    }
    Ok(())
}

/// Runs the client process that the experiment suspends with SIGSTOP. It reads no events until it receives the final
/// revision on standard input.
pub(crate) async fn follow_process(endpoint: &str, start: i64) -> anyhow::Result<()> {
    let stream = open_watch(&connect(endpoint, 1).await?[0], start).await?;
    let mut line = String::new();
    let last = tokio::task::spawn_blocking(move || std::io::stdin().read_line(&mut line).map(|_| line)).await??;
    follow(stream, start, last.trim().parse()?).await
}
