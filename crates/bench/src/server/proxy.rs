//! A TCP proxy that counts the bytes sent by the server, and can add latency.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep_until};

/// Maximum number of reads in flight, in each direction.
const READS_MAX: usize = 1024;

pub(crate) struct Proxy {
    pub(crate) url: String,
    shared: Arc<Shared>,
    task: AbortHandle,
}

#[derive(Default)]
struct Shared {
    address: String,
    sent: AtomicU64,
    round_trip: Mutex<Duration>,
}

impl Proxy {
    pub(crate) async fn start(to: &str) -> anyhow::Result<Self> {
        let (scheme, address) = to.split_once("://").context("a URL has no scheme")?;
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let url = format!("{scheme}://{}", listener.local_addr()?);
        let shared = Arc::new(Shared { address: address.to_owned(), ..Shared::default() });
        let for_task = shared.clone();
        let task = tokio::spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((stream, _)) = listener.accept().await {
                connections.spawn(forward(stream, for_task.clone()));
            }
        });
        Ok(Self { url, shared, task: task.abort_handle() })
    }

    /// Returns the bytes that the server has sent so far.
    pub(crate) fn sent(&self) -> u64 {
        self.shared.sent.load(Ordering::Relaxed)
    }

    /// Gives later connections this round trip.
    pub(crate) fn set_round_trip(&self, round_trip: Duration) {
        *self.shared.round_trip.lock() = round_trip;
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn forward(stream: TcpStream, shared: Arc<Shared>) -> std::io::Result<()> {
    let delay = *shared.round_trip.lock() / 2;
    let onward = TcpStream::connect(&shared.address).await?;
    stream.set_nodelay(true)?;
    onward.set_nodelay(true)?;
    let (client_reads, client_writes) = stream.into_split();
    let (server_reads, server_writes) = onward.into_split();
    let uncounted = AtomicU64::new(0);
    let there = copy(client_reads, server_writes, delay, &uncounted);
    let back = copy(server_reads, client_writes, delay, &shared.sent);
    tokio::try_join!(there, back).map(drop)
}

async fn copy(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    delay: Duration,
    count: &AtomicU64,
) -> std::io::Result<()> {
    let (sender, mut in_flight) = mpsc::channel(READS_MAX);
    let reading = async move {
        let mut buffer = vec![0; 64 << 10];
        loop {
            let length = from.read(&mut buffer).await?;
            count.fetch_add(length as u64, Ordering::Relaxed);
            if length == 0 || sender.send((Instant::now() + delay, buffer[..length].to_vec())).await.is_err() {
                return Ok(());
            }
        }
    };
    let writing = async {
        while let Some((due, bytes)) = in_flight.recv().await {
            if !delay.is_zero() {
                sleep_until(due).await;
            }
            to.write_all(&bytes).await?;
        }
        to.shutdown().await
    };
    tokio::try_join!(reading, writing).map(drop)
}
