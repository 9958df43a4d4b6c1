//! Checks that calls get through to a replica's client URLs. Discovery can't detect this: it uses the peer port and
//! different certificates, and learns of some replicas only through their source. An open connection proves little,
//! since it may terminate at a proxy.
//!
//! [`ReplicaHealth`] makes the decisions, and this file does the IO.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use http::Uri;
use parking_lot::Mutex;
use tailwater_tls::{ClientTls, Protocol, Stream, Target};
use tokio::time::Instant;

use super::expected::{ExpectedCell, Responder};
use super::health::{Cause, Failure, Rank, ReplicaHealth, Try};

/// The timeout for each step: the TCP connect, the TLS handshake, and the wait for the replica's first byte.
const STEP_MAX: Duration = Duration::from_secs(2);
/// Timeout for a health check.
const CHECK_MAX: Duration = Duration::from_secs(5);
/// Timeout for finding out who answers on a new connection.
const IDENTIFY_MAX: Duration = Duration::from_secs(4);

/// Who must answer at the URLs of a forwarder's replicas. Until it is set, anyone may.
pub(super) type Expected = Arc<ArcSwapOption<ExpectedCell>>;

/// Holds a replica's [`ReplicaHealth`], and opens its connections.
pub(super) struct Probe {
    id: u64,
    expected: Expected,
    /// In the order in which they are tried. A simulated replica has none.
    addresses: Vec<Address>,
    tls: Option<ClientTls>,
    health: Mutex<ReplicaHealth>,
    /// A copy of the rank, so that choosing a replica takes no lock.
    rank: AtomicU8,
    /// Whether a call was answered since `health` last got an input, so that an answer takes no lock either.
    has_answered: AtomicBool,
}

/// One client URL of a replica.
pub(super) struct Address {
    url: String,
    target: Target,
    origin: Uri,
}

/// A new connection, on which nobody has been identified yet.
pub(super) struct Dialed {
    pub(super) stream: Stream,
    pub(super) origin: Uri,
    /// The index of its URL.
    pub(super) url: usize,
}

impl Address {
    /// Returns `None` if the URL is unusable.
    pub(super) fn of(url: &str) -> Option<Self> {
        let target = Target::of(url)?;
        Some(Self { url: url.to_owned(), origin: target.origin().parse().ok()?, target })
    }
}

impl Probe {
    pub(super) fn new(id: u64, addresses: Vec<Address>, tls: Option<ClientTls>, expected: Expected) -> Self {
        let health = ReplicaHealth::new(addresses.len().max(1), Instant::now());
        let rank = AtomicU8::new(health.rank() as u8);
        Self { id, expected, addresses, tls, health: Mutex::new(health), rank, has_answered: AtomicBool::new(false) }
    }

    pub(super) fn rank(&self) -> Rank {
        [Rank::Usable, Rank::LastResort, Rank::Silent, Rank::Unusable][usize::from(self.rank.load(Ordering::Relaxed))]
    }

    /// Gives the core an input or asks it a question, and publishes its rank.
    pub(super) fn with<T>(&self, input: impl FnOnce(&mut ReplicaHealth) -> T) -> T {
        let mut health = self.health.lock();
        health.on_time(Instant::now());
        if self.has_answered.swap(false, Ordering::Relaxed) {
            health.on_answer();
        }
        let output = input(&mut health);
        self.rank.store(health.rank() as u8, Ordering::Relaxed);
        output
    }

    pub(super) fn on_answer(&self) {
        // All threads share this flag, so only write it when it changes.
        if !self.has_answered.load(Ordering::Relaxed) {
            self.has_answered.store(true, Ordering::Relaxed);
        }
    }

    /// Records that an open connection has timed out.
    pub(super) fn on_timeout(&self) {
        if self.with(ReplicaHealth::on_timeout) {
            tracing::warn!(
                url = self.url(),
                "a connection to a replica timed out; preferring other replicas for a minute"
            );
        }
    }

    /// The URL in use.
    pub(super) fn url(&self) -> &str {
        self.url_at(self.url_index())
    }

    /// Takes no lock if the replica has only one URL, because every call asks.
    pub(super) fn url_index(&self) -> usize {
        if self.addresses.len() > 1 { self.health.lock().url() } else { 0 }
    }

    fn url_at(&self, index: usize) -> &str {
        self.addresses.get(index).map_or("", |address| &address.url)
    }

    /// Opens a connection for calls.
    pub(super) async fn dial(&self) -> io::Result<Dialed> {
        let url = self.with(|health| health.may_connect().then(|| health.url())).ok_or(io::ErrorKind::NotConnected)?;
        let Address { target, origin, .. } = &self.addresses[url];
        let dialed = target.dial_within(self.tls.as_ref(), Protocol::Http2, STEP_MAX).await;
        let stream = dialed.inspect_err(|error| self.fail_to_connect(url, &error.to_string()))?;
        Ok(Dialed { stream, origin: origin.clone(), url })
    }

    /// Returns whether a new connection may carry calls. If not, it counts as a failed attempt to connect. `identify`
    /// asks who answers on it.
    pub(super) async fn verify(&self, url: usize, identify: impl Future<Output = Result<Responder, String>>) -> bool {
        if self.expected.load().is_none() {
            return true;
        }
        let check = |responder| {
            self.expected.load().as_ref().map_or(Ok(()), |cell| cell.check(self.id, self.url_at(url), responder))
        };
        match within(IDENTIFY_MAX, identify).await.map(check) {
            Ok(Ok(())) => return true,
            Ok(Err(who)) => self.fail_for_wrong_address(url, who),
            Err(error) => self.fail_check(url, Cause::Unidentified, &error),
        }
        false
    }

    /// Runs a probe, unless one is already running. `check` is the health check, and returns whether the replica is
    /// serving. `on_failure` is called for each URL that fails. Not cancel safe.
    pub(super) async fn run<F>(&self, check: impl Fn() -> F, on_failure: impl Fn())
    where
        F: Future<Output = Result<bool, String>>,
    {
        let mut next = self.with(ReplicaHealth::begin_probe);
        while let Some(Try { url, connects }) = next {
            if !connects || self.connect(url).await {
                match within(CHECK_MAX, check()).await {
                    Ok(serves) => return self.on_reached(serves),
                    Err(error) => self.fail_check(url, Cause::FailedCheck, &error),
                }
            }
            next = self.with(ReplicaHealth::next_try);
            on_failure();
        }
    }

    fn on_reached(&self, serves: bool) {
        if self.addresses.len() > 1 && self.with(|health| health.problem().is_some()) {
            tracing::info!(url = self.url(), "reached a replica at one of its client URLs");
        }
        self.with(|health| health.on_reached(serves));
    }

    /// Returns whether a connection can be opened.
    async fn connect(&self, url: usize) -> bool {
        if let Some(Address { target, .. }) = self.addresses.get(url)
            && let Err(error) = target.probe_within(self.tls.as_ref(), STEP_MAX).await
        {
            let text = match error.kind() {
                io::ErrorKind::PermissionDenied if target.is_secure() => format!(
                    "{error}; set --client-cert-file and --client-key-file to a certificate that the replica accepts, \
                     or replace that file"
                ),
                _ => error.to_string(),
            };
            self.fail_to_connect(url, &text);
            return false;
        }
        self.with(ReplicaHealth::on_connected);
        true
    }

    fn fail_check(&self, index: usize, cause: Cause, error: &str) {
        let url = self.url_at(index);
        if self.fail(index, cause, format!("replica {url} failed its health check: {error}")) {
            tracing::warn!(url, error, "a replica failed its health check");
        }
    }

    fn fail_for_wrong_address(&self, index: usize, who: &str) {
        let url = self.url_at(index);
        let problem = format!("{who} answers at {url}, the --advertise-client-urls of node {:x}", self.id);
        if !self.fail(index, Cause::WrongAddress, problem.clone()) {
            return;
        }
        if self.with(|health| health.wrong_address().is_some()) {
            tracing::warn!(url, problem, "not using a replica, because its address leads elsewhere");
        } else {
            tracing::warn!(url, problem, "one client URL of a replica leads elsewhere; trying its others");
        }
    }

    fn fail_to_connect(&self, index: usize, error: &str) {
        let Address { url, target, .. } = &self.addresses[index];
        let missing = if target.is_secure() { "TLS connection" } else { "connection" };
        if self.fail(index, Cause::NoConnection, format!("no {missing} to the replica {url}: {error}")) {
            tracing::warn!(url, error, "failed to open a {missing} to a replica");
        }
    }

    /// Returns whether the failure is news.
    fn fail(&self, url: usize, cause: Cause, text: String) -> bool {
        self.with(|health| health.on_failure(url, Failure { cause, text }))
    }
}

async fn within<T>(limit: Duration, check: impl Future<Output = Result<T, String>>) -> Result<T, String> {
    let late = |_| Err(format!("a health check timed out after {} s", limit.as_secs()));
    tokio::time::timeout(limit, check).await.unwrap_or_else(late)
}
