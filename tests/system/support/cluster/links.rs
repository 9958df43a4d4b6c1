//! Lets a test control the traffic in each direction between any two members.
//!
//! Every member advertises the address of a proxy in front of its peer port. The proxy identifies the calling member by
//! looking up the socket's owner in /proc. So one address works for all callers, no privileges or network namespaces
//! are needed, and a newly started member is recognized immediately.
//!
//! A *link* is one direction: the bytes that member `from` sends to member `to`, regardless of which one opened the
//! connection (in etcd, the receiver opens the stream). A one-way fault therefore applies to messages. TCP
//! acknowledgements still pass, so the open direction doesn't slow down as it would on a real network.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;

use super::owner::Owners;

/// Maximum size of one read.
const CHUNK_BYTES: usize = 64 << 10;
/// Maximum number of chunks queued on a delayed link.
const CHUNKS_MAX: usize = 64;
/// The size from which a chunk is large. Small writes may be read together, so this is more than a packet.
const LARGE_BYTES: usize = 8 << 10;

/// What happens to the bytes that one member sends to another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum Link {
    /// Bytes pass through.
    #[default]
    Open,
    /// Bytes arrive in order after this delay.
    Delayed(Duration),
    /// Bytes wait until the link reopens. Neither side gets an error, as with a router that drops packets.
    Held,
    /// Existing and new connections are closed, so both sides notice.
    Cut,
    /// The sender can't open connections. Its bytes pass on those that the receiver opens.
    Firewalled,
    /// Like [`Link::Held`] from a connection's first large write on, as with a wrong MTU.
    LosesLarge,
    /// Each connection carries this many bytes per second.
    Slow(u32),
}

/// The state of all links, and the process in each slot. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Links {
    state: Arc<Mutex<State>>,
    owners: Arc<Mutex<Owners>>,
    /// Whether peer connections use TLS.
    is_secure: bool,
}

#[derive(Debug, Default)]
struct State {
    /// Keyed by the (from, to) slots.
    links: BTreeMap<(usize, usize), watch::Sender<Link>>,
    /// The running process of each slot.
    processes: BTreeMap<usize, u32>,
    /// The slot that stands for all other processes, if they may connect.
    strangers: Option<usize>,
}

impl Links {
    /// Starts with every link open.
    pub(super) fn new(is_secure: bool) -> Self {
        Self { is_secure, ..Self::default() }
    }

    /// The scheme of peer URLs.
    pub(super) fn scheme(&self) -> &'static str {
        if self.is_secure { "https" } else { "http" }
    }

    /// Sets the link from slot `from` to slot `to`.
    pub fn set(&self, from: usize, to: usize, link: Link) {
        let mut state = self.lock();
        state.links.entry((from, to)).or_default().send_replace(link);
    }

    /// Opens every link.
    pub fn open_all(&self) {
        for sender in self.lock().links.values() {
            sender.send_replace(Link::Open);
        }
    }

    /// Lets processes outside this cluster connect, as the nodes of other cells do.
    pub fn admit_strangers(&self) {
        self.lock().strangers = Some(usize::MAX);
    }

    /// Records which process runs in `slot`.
    pub(super) fn runs(&self, slot: usize, process: Option<u32>) {
        let mut state = self.lock();
        match process {
            Some(process) => state.processes.insert(slot, process),
            None => state.processes.remove(&slot),
        };
    }

    fn subscribe(&self, from: usize, to: usize) -> watch::Receiver<Link> {
        self.lock().links.entry((from, to)).or_default().subscribe()
    }

    /// The slot whose process holds the other end of an accepted connection.
    fn slot_of(&self, source: SocketAddr, accepted_at: SocketAddr) -> Option<usize> {
        let processes = self.lock().processes.clone();
        // On a busy machine, waking another thread would take longer than the search.
        let mut owners = self.owners.lock().expect("nobody panics with the lock");
        let holder = owners.find(source, accepted_at, processes.values().copied())?;
        processes.into_iter().find(|(_, process)| *process == holder).map(|(slot, _)| slot)
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, State> {
        self.state.lock().expect("nobody panics with the lock")
    }
}

/// The proxy in front of one member's peer port. Dropping it closes its connections.
#[derive(Debug)]
pub(super) struct PeerProxy {
    address: SocketAddr,
    scheme: &'static str,
    task: AbortHandle,
}

impl PeerProxy {
    /// Accepts on `listener` for the member in `slot`, whose peer port is at `upstream`.
    pub(super) fn start(
        listener: TcpListener,
        slot: usize,
        upstream: SocketAddr,
        links: Links,
    ) -> anyhow::Result<Self> {
        let address = listener.local_addr()?;
        let scheme = links.scheme();
        let task = tokio::spawn(async move {
            let mut connections = JoinSet::new();
            loop {
                tokio::select! {
                    accepted = listener.accept() => {
                        let Ok((stream, source)) = accepted else { continue };
                        connections.spawn(forward(stream, source, address, slot, upstream, links.clone()));
                    }
                    Some(_) = connections.join_next() => {}
                }
            }
        });
        Ok(Self { address, scheme, task: task.abort_handle() })
    }

    /// The URL that the member advertises.
    pub(super) fn url(&self) -> String {
        format!("{}://{}", self.scheme, self.address)
    }
}

impl Drop for PeerProxy {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn forward(
    stream: TcpStream,
    source: SocketAddr,
    accepted_at: SocketAddr,
    to: usize,
    upstream: SocketAddr,
    links: Links,
) -> std::io::Result<()> {
    // Drop connections that don't come from a running node of this cluster.
    let Some(from) = links.slot_of(source, accepted_at).or_else(|| links.lock().strangers) else { return Ok(()) };
    let (there, back) = (links.subscribe(from, to), links.subscribe(to, from));
    if matches!(*there.borrow(), Link::Cut | Link::Firewalled) || *back.borrow() == Link::Cut {
        return Ok(());
    }
    join(stream, upstream, there, back).await
}

/// Connects to `upstream` and forwards bytes in both directions, each according to its link state.
pub(super) async fn join(
    stream: TcpStream,
    upstream: SocketAddr,
    there: watch::Receiver<Link>,
    back: watch::Receiver<Link>,
) -> std::io::Result<()> {
    let onward = TcpStream::connect(upstream).await?;
    stream.set_nodelay(true)?;
    onward.set_nodelay(true)?;
    let (source_reads, source_writes) = stream.into_split();
    let (onward_reads, onward_writes) = onward.into_split();
    let there = pump(source_reads, onward_writes, there);
    let back = pump(onward_reads, source_writes, back);
    // An error in either direction ends both. EOF is forwarded, and the other direction continues.
    tokio::try_join!(there, back).map(|_| ())
}

/// Forwards bytes in one direction.
async fn pump(reads: OwnedReadHalf, writes: OwnedWriteHalf, link: watch::Receiver<Link>) -> std::io::Result<()> {
    let (chunks, queue) = mpsc::channel(CHUNKS_MAX);
    tokio::try_join!(read(reads, chunks), write(writes, queue, link)).map(|_| ())
}

async fn read(mut reads: OwnedReadHalf, chunks: mpsc::Sender<(Instant, Bytes)>) -> std::io::Result<()> {
    loop {
        let mut buffer = BytesMut::with_capacity(CHUNK_BYTES);
        if reads.read_buf(&mut buffer).await? == 0 {
            return Ok(());
        }
        if chunks.send((Instant::now(), buffer.freeze())).await.is_err() {
            return Ok(());
        }
    }
}

async fn write(
    mut writes: OwnedWriteHalf,
    mut queue: mpsc::Receiver<(Instant, Bytes)>,
    mut link: watch::Receiver<Link>,
) -> std::io::Result<()> {
    loop {
        let next = tokio::select! {
            next = queue.recv() => next,
            changed = link.changed() => {
                changed.map_err(|_| closed())?;
                pass(&mut link, None).await?;
                continue;
            }
        };
        pass(&mut link, next.as_ref().map(|(read_at, _)| *read_at)).await?;
        match next {
            Some((_, chunk)) => {
                let mut cut = link.clone();
                tokio::select! {
                    written = write_chunk(&mut writes, &chunk, link.clone()) => written?,
                    // A cut must close the connection even if the receiver has stopped reading.
                    _ = cut.wait_for(|link| *link == Link::Cut) => return Err(closed()),
                }
            }
            None => return writes.shutdown().await,
        }
    }
}

async fn write_chunk(
    writes: &mut OwnedWriteHalf,
    chunk: &[u8],
    mut link: watch::Receiver<Link>,
) -> std::io::Result<()> {
    let passes = |link: &Link| *link != Link::LosesLarge || chunk.len() < LARGE_BYTES;
    let state = *link.wait_for(passes).await.map_err(|_| closed())?;
    let Link::Slow(bytes_per_second) = state else {
        return writes.write_all(chunk).await;
    };
    for piece in chunk.chunks(LARGE_BYTES) {
        tokio::time::sleep(Duration::from_secs(piece.len() as u64) / bytes_per_second).await;
        writes.write_all(piece).await?;
    }
    Ok(())
}

/// Waits until the bytes read at `read_at` may be sent.
async fn pass(link: &mut watch::Receiver<Link>, read_at: Option<Instant>) -> std::io::Result<()> {
    loop {
        let state = *link.borrow_and_update();
        match state {
            Link::Open | Link::Firewalled | Link::LosesLarge | Link::Slow(_) => return Ok(()),
            Link::Cut => return Err(closed()),
            Link::Held => link.changed().await.map_err(|_| closed())?,
            Link::Delayed(delay) => {
                let Some(due) = read_at.map(|at| at + delay) else { return Ok(()) };
                tokio::select! {
                    () = tokio::time::sleep_until(due) => return Ok(()),
                    changed = link.changed() => changed.map_err(|_| closed())?,
                }
            }
        }
    }
}

fn closed() -> std::io::Error {
    std::io::ErrorKind::ConnectionAborted.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Starts an echo server with a proxy as slot 1. This process is slot 0.
    async fn echo() -> (Links, TcpStream, PeerProxy) {
        let server = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let upstream = server.local_addr().expect("bound");
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = server.accept().await {
                tokio::spawn(async move {
                    let (mut reads, mut writes) = stream.split();
                    tokio::io::copy(&mut reads, &mut writes).await
                });
            }
        });
        let links = Links::default();
        links.runs(0, Some(std::process::id()));
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let proxy = PeerProxy::start(listener, 1, upstream, links.clone()).expect("a proxy");
        let stream = TcpStream::connect(proxy.address).await.expect("a connection");
        (links, stream, proxy)
    }

    async fn answer(stream: &mut TcpStream, wait: Duration) -> Option<u8> {
        tokio::time::timeout(wait, stream.read_u8()).await.ok().and_then(Result::ok)
    }

    #[tokio::test]
    async fn each_direction_can_be_held_without_losing_bytes() {
        let (links, mut stream, _proxy) = echo().await;
        let (short, long) = (Duration::from_millis(100), Duration::from_secs(10));
        for (byte, (from, to)) in (1..).zip([(0, 1), (1, 0)]) {
            stream.write_u8(byte).await.expect("connected");
            assert_eq!(answer(&mut stream, long).await, Some(byte));
            links.set(from, to, Link::Held);
            stream.write_u8(byte + 10).await.expect("connected");
            assert_eq!(answer(&mut stream, short).await, None, "held {from} to {to}");
            links.open_all();
            assert_eq!(answer(&mut stream, long).await, Some(byte + 10));
        }
    }

    #[tokio::test]
    async fn links_can_be_delayed_and_cut() {
        let (links, mut stream, proxy) = echo().await;
        links.set(0, 1, Link::Delayed(Duration::from_millis(300)));
        let begin = Instant::now();
        stream.write_u8(7).await.expect("connected");
        assert_eq!(answer(&mut stream, Duration::from_secs(10)).await, Some(7));
        assert!(begin.elapsed() >= Duration::from_millis(300));
        links.set(1, 0, Link::Cut);
        assert!(stream.read_u8().await.is_err(), "the connection ends");
        let mut again = TcpStream::connect(proxy.address).await.expect("a connection");
        assert!(again.read_u8().await.is_err(), "a new one too");
    }
}
