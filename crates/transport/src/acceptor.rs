//! Accepting connections without using up the process's file descriptors.
//!
//! Connections and files both need file descriptors. A member exits if it can't open a storage file, loses its vote if
//! it can't reach its peers, and is restarted if it can't answer a probe. So each kind of [`Caller`] may only use part
//! of the limit. Excess connections are closed immediately, because a rejected client tries another node, while a
//! client that waits to be accepted hangs.
//!
//! No counter is needed. The kernel gives a new socket the lowest free descriptor, so rejecting clients whose
//! descriptor is N or higher reserves all of those descriptors for other uses.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::os::fd::AsRawFd;
use std::time::{Duration, Instant};

use metrics::{Counter, counter};
use rustix::process::{Resource, getrlimit};
use tailwater_eventlog::storage_files_max;
use tokio::net::{TcpListener, UnixListener};

use crate::listener::Listening;
use crate::metrics::CONNECTIONS_REFUSED;

/// File descriptors reserved for files and connections between nodes: 1/16 of the limit, clamped to these bounds.
const FOR_NODES_MIN: u64 = 24;
const FOR_NODES_MAX: u64 = 1024;
/// File descriptors that probes may use and clients may not.
const FOR_PROBES: u64 = 16;
/// Delay after a failed accept. The cause is a lack of file descriptors or memory, so an immediate retry would fail
/// too.
const PAUSE: Duration = Duration::from_millis(50);
/// A listener logs the same problem at most once per interval.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The kind of client that connects to a port.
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
    /// Whether a connection from this kind of caller may stay open.
    #[must_use]
    pub fn has_room(self, stream: &impl AsRawFd) -> bool {
        // Read each time, because an operator can change the limit of a running process.
        let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        u64::try_from(stream.as_raw_fd()).is_ok_and(|number| number < self.files_end(limit))
    }

    /// The first file descriptor that this caller may not use.
    fn files_end(self, limit: u64) -> u64 {
        let for_nodes = (limit / 16).clamp(FOR_NODES_MIN, FOR_NODES_MAX);
        let left_free = match self {
            Self::Node => 0,
            Self::Probe => for_nodes,
            Self::Client => for_nodes + FOR_PROBES,
        };
        limit.saturating_sub(storage_files_max(limit) + left_free)
    }

    fn name(self) -> &'static str {
        match self {
            Self::Client => "client",
            Self::Probe => "metrics",
            Self::Node => "peer",
        }
    }
}

/// Accepts the connections of one listener.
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
        // Export the metric even before the first refusal.
        refused.increment(0);
        Self { listener, caller, refused, refusals: Seldom::default(), failures: Seldom::default() }
    }

    /// Waits for the next connection. Logs errors and retries after a delay. Cancel safe.
    pub async fn accept(&mut self) -> (L::Stream, SocketAddr) {
        loop {
            match self.listener.accept().await {
                Ok(accepted) => return accepted,
                // The client has already disconnected, and the next one may be waiting.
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

    /// Whether an accepted connection may stay open. If not, the refusal is counted and logged, and the caller of this
    /// function closes the connection.
    pub fn has_room(&mut self, stream: &L::Stream) -> bool {
        let has_room = self.caller.has_room(stream);
        if !has_room {
            self.refused.increment(1);
            if let Some(refused) = self.refusals.count(Instant::now()) {
                let limit = getrlimit(Resource::Nofile).current;
                let port = self.caller.name();
                tracing::warn!(port, refused, limit, "refusing connections: too few file descriptors are left");
            }
        }
        has_room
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
    fn file_descriptors_are_reserved_for_more_important_callers() {
        let ends = |limit| [Caller::Client, Caller::Probe, Caller::Node].map(|caller| caller.files_end(limit));
        assert_eq!(ends(192), [56, 72, 96]);
        assert_eq!(ends(1024), [784, 800, 864]);
        assert_eq!(ends(1 << 20), [1_045_456, 1_045_472, 1_046_496]);
        assert_eq!(ends(100), [0, 0, 4]);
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
