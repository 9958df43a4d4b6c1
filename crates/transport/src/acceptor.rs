//! Accepts connections without exhausting the process's file descriptors.
//!
//! Connections and files both need file descriptors. A member exits if it can't open a storage file, loses its vote if
//! it can't reach its peers, and is restarted if it can't answer a probe. So each kind of [`Caller`] may only use part
//! of the limit. Excess connections are closed immediately, because a rejected client tries another node, while a
//! client that waits to be accepted hangs.
//!
//! Client connections don't need a counter. The kernel gives a new socket the lowest free descriptor, so rejecting
//! clients whose descriptor is N or higher reserves every descriptor from N up. Storage, probes and nodes draw on this
//! reserve in any order, so a descriptor's number doesn't show how many each of them is using. Probes and nodes
//! therefore take a permit from their own allowance.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::os::fd::AsRawFd;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use metrics::{Counter, counter};
use rustix::process::{Resource, getrlimit};
use tailwater_eventlog::storage_files_max;
use tokio::net::{TcpListener, UnixListener};

use crate::listener::Listening;
use crate::metrics::CONNECTIONS_REFUSED;

/// File descriptors reserved for connections between nodes: 1/16 of the limit, clamped to these bounds.
const FOR_NODES_MIN: u64 = 24;
const FOR_NODES_MAX: u64 = 1024;
/// File descriptors reserved for probes.
const FOR_PROBES: u64 = 16;
/// Delay after a failed accept. The cause is a lack of file descriptors or memory, so an immediate retry would fail
/// too.
const PAUSE: Duration = Duration::from_millis(50);
/// A listener logs the same problem at most once per interval.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The number of reserved descriptors currently in use by probes and nodes. The limit applies to the whole process.
static USED_BY_PROBES: AtomicU64 = AtomicU64::new(0);
static USED_BY_NODES: AtomicU64 = AtomicU64::new(0);

/// Permission for a connection to stay open. Hold it until the connection is closed.
#[derive(Debug)]
#[must_use]
pub struct Permit(Option<&'static AtomicU64>);

impl Permit {
    /// Takes one descriptor from an allowance, if any is left.
    fn take(used: &'static AtomicU64, allowance: u64) -> Option<Self> {
        used.try_update(Ordering::Relaxed, Ordering::Relaxed, |used| (used < allowance).then_some(used + 1)).ok()?;
        Some(Self(Some(used)))
    }

    /// Runs `connection`, and holds the permit until the connection ends or is cancelled.
    pub fn hold_during<F: Future>(self, connection: F) -> impl Future<Output = F::Output> {
        // Not an `async fn`, which would store the large future twice.
        connection.inspect(move |_| drop(self))
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        if let Some(used) = self.0 {
            used.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

/// The kind of caller that connects to a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Caller {
    /// A user of the API.
    Client,
    /// A metrics scraper or health check.
    Probe,
    /// A member, a fanout or a gateway.
    Node,
}

impl Caller {
    /// Returns a permit if a connection from this kind of caller may stay open.
    #[must_use]
    pub fn admit(self, stream: &impl AsRawFd) -> Option<Permit> {
        self.admit_descriptor(u64::try_from(stream.as_raw_fd()).ok()?, limit())
    }

    fn admit_descriptor(self, number: u64, limit: u64) -> Option<Permit> {
        let (for_nodes, first_reserved) = reserve(limit);
        match self {
            _ if number < first_reserved => Some(Permit(None)),
            Self::Client => None,
            Self::Probe => Permit::take(&USED_BY_PROBES, FOR_PROBES),
            Self::Node => Permit::take(&USED_BY_NODES, for_nodes),
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::Client => "client",
            Self::Probe => "metrics",
            Self::Node => "peer",
        }
    }
}

/// The limit is read on every call, because an operator can change it while the process is running.
fn limit() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// Returns the allowance for nodes, and the lowest descriptor that clients may not use.
fn reserve(limit: u64) -> (u64, u64) {
    let for_nodes = (limit / 16).clamp(FOR_NODES_MIN, FOR_NODES_MAX);
    let first_reserved = limit.saturating_sub(storage_files_max(limit) + for_nodes + FOR_PROBES);
    (for_nodes, first_reserved)
}

/// Accepts connections from one listener.
#[derive(Debug)]
pub struct Acceptor<L = TcpListener> {
    listener: L,
    caller: Caller,
    refused: Counter,
    refusals: Seldom,
    failures: Seldom,
}

impl Acceptor {
    /// Creates an acceptor for a TCP socket. Must be called inside a tokio runtime.
    ///
    /// # Errors
    /// Fails if the listener can't be used with this runtime. The listener must be in non-blocking mode.
    pub fn new(listener: std::net::TcpListener, caller: Caller) -> io::Result<Self> {
        Ok(Self::of(TcpListener::from_std(listener)?, caller))
    }
}

impl Acceptor<UnixListener> {
    /// Creates an acceptor for a Unix socket. Must be called inside a tokio runtime.
    ///
    /// # Errors
    /// See [`Acceptor::new`].
    pub fn local(listener: std::os::unix::net::UnixListener, caller: Caller) -> io::Result<Self> {
        Ok(Self::of(UnixListener::from_std(listener)?, caller))
    }
}

impl<L: Listening> Acceptor<L> {
    fn of(listener: L, caller: Caller) -> Self {
        let refused = counter!(CONNECTIONS_REFUSED, "port" => caller.name());
        // Export the metric even before the first connection is refused.
        refused.increment(0);
        Self { listener, caller, refused, refusals: Seldom::default(), failures: Seldom::default() }
    }

    /// Waits for the next connection. Logs errors and retries after a delay. Cancel safe.
    pub async fn accept(&mut self) -> (L::Stream, SocketAddr) {
        loop {
            match self.listener.accept().await {
                Ok(accepted) => return accepted,
                // This client has already disconnected. Retry immediately, because another may be waiting.
                Err(error) if matches!(error.kind(), ErrorKind::ConnectionAborted | ErrorKind::ConnectionReset) => {}
                Err(error) => {
                    if let Some(failures) = self.failures.count(Instant::now()) {
                        let port = self.caller.name();
                        tracing::warn!(port, %error, failures, "failed to accept a connection");
                    }
                    tokio::time::sleep(PAUSE).await;
                }
            }
        }
    }

    /// Returns a permit if an accepted connection may stay open. If not, the refusal is counted and logged, and the
    /// caller of this function closes the connection.
    pub fn admit(&mut self, stream: &L::Stream) -> Option<Permit> {
        self.caller.admit(stream).or_else(|| self.refuse(None))
    }

    /// Like [`Acceptor::admit`], but for a client whose address already has `held` connections open. `addresses` is the
    /// number of client addresses. The last tenth of the descriptors available to clients is reserved for addresses
    /// that use less than an equal share.
    pub fn admit_fairly(&mut self, stream: &L::Stream, peer: SocketAddr, held: u64, addresses: u64) -> Option<Permit> {
        let (_, for_clients) = reserve(limit());
        let is_scarce = u64::try_from(stream.as_raw_fd()).ok()? >= for_clients - for_clients / 10;
        let is_greedy = self.caller == Caller::Client && is_scarce && held > (for_clients / (addresses + 1)).max(1);
        self.caller.admit(stream).filter(|_| !is_greedy).or_else(|| self.refuse(Some(peer)))
    }

    fn refuse(&mut self, peer: Option<SocketAddr>) -> Option<Permit> {
        self.refused.increment(1);
        if let Some(refused) = self.refusals.count(Instant::now()) {
            let port = self.caller.name();
            let remote = peer.map(tracing::field::display);
            tracing::warn!(
                port,
                refused,
                limit = limit(),
                remote,
                "refusing connections: too few file descriptors are left"
            );
        }
        None
    }
}

/// Rate-limits the logging of a frequent event.
#[derive(Debug, Default)]
struct Seldom {
    logged: Option<Instant>,
    count: u64,
}

impl Seldom {
    /// Counts an event. If a log line is due, returns the number of events since the previous line.
    fn count(&mut self, now: Instant) -> Option<u64> {
        self.count += 1;
        if self.logged.is_some_and(|logged| now.duration_since(logged) < LOG_INTERVAL) {
            return None;
        }
        self.logged = Some(now);
        Some(std::mem::take(&mut self.count))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_are_kept_out_of_the_reserve() {
        for (limit, first_reserved) in [(192, 56), (1024, 784), (1 << 20, 1_045_456)] {
            assert!(Caller::Client.admit_descriptor(first_reserved - 1, limit).is_some(), "{limit}");
            assert!(Caller::Client.admit_descriptor(first_reserved, limit).is_none(), "{limit}");
        }
        assert!(Caller::Client.admit_descriptor(0, 100).is_none());
    }

    #[test]
    fn probes_and_nodes_get_their_allowance_even_if_storage_has_the_lower_descriptors() {
        let admit_all =
            |caller: Caller| (944..1024).filter_map(|number| caller.admit_descriptor(number, 1024)).collect::<Vec<_>>();
        let (mut probes, nodes) = (admit_all(Caller::Probe), admit_all(Caller::Node));
        assert_eq!((probes.len(), nodes.len()), (16, 64));
        assert!(Caller::Probe.admit_descriptor(783, 1024).is_some(), "descriptors outside the reserve are free");
        probes.truncate(13);
        assert_eq!((admit_all(Caller::Probe).len(), admit_all(Caller::Node).len()), (3, 0));
    }

    #[test]
    fn frequent_events_are_logged_once_a_minute() {
        let mut seldom = Seldom::default();
        let begin = Instant::now();
        assert_eq!(seldom.count(begin), Some(1));
        assert_eq!(seldom.count(begin), None);
        assert_eq!(seldom.count(begin + LOG_INTERVAL / 2), None);
        assert_eq!(seldom.count(begin + LOG_INTERVAL), Some(3));
        assert_eq!(seldom.count(begin + LOG_INTERVAL), None);
    }
}
