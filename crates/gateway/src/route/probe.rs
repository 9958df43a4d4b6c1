//! Checks that calls get through to a replica's client URL. Discovery can't detect this: it uses the peer port and
//! different certificates, and learns of some replicas only through their source. An open connection proves little,
//! since it may terminate at a proxy.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use tailwater_tls::{ClientTls, Protocol, Stream, Target};

use super::ReplicaInfo;
use super::expected::{ExpectedCell, Responder};

/// The timeout for each step: the TCP connect, the TLS handshake, and the wait for the replica's first byte.
const STEP_MAX: Duration = Duration::from_secs(2);
/// Timeout for a health check.
const CHECK_MAX: Duration = Duration::from_secs(5);
/// Timeout for finding out who answers on a new connection.
const IDENTIFY_MAX: Duration = Duration::from_secs(4);
/// After a connection times out, other replicas are preferred for this many replica list updates (one per second). A
/// probe is too small to detect a link that only drops large packets.
const SUSPECT_UPDATES: u32 = 60;
/// A replica gets a health check if it hasn't answered any call for this many replica list updates.
const QUIET_UPDATES: u32 = 10;

/// Who must answer at the URLs of a forwarder's replicas. Until it is set, anyone may.
pub(super) type Expected = Arc<ArcSwapOption<ExpectedCell>>;

/// What is known about whether a replica is reachable.
///
/// A probe has two steps. The first opens a connection; it is needed initially, after a restart and after a connection
/// failure. The second is a health check, which is also needed after a refused call and after a period without
/// responses.
pub(super) struct Probe {
    id: u64,
    expected: Expected,
    url: String,
    target: Target,
    tls: Option<ClientTls>,
    must_connect: AtomicBool,
    is_running: AtomicBool,
    is_reachable: AtomicBool,
    /// Whether a call has been lost since the last probe.
    has_lost_a_call: AtomicBool,
    /// Whether the replica has refused a call because it wasn't ready, and hasn't reported itself as serving since.
    /// Discovery can't detect this for a fanout without a peer URL.
    has_refused: AtomicBool,
    /// Like `has_refused`, for a call that was refused because the replica can't write its audit log. The replica stays
    /// in use as a last resort, for calls that aren't audited.
    audit_fails: AtomicBool,
    /// Whether the last attempt to connect failed.
    is_closed: AtomicBool,
    /// Counts down from [`SUSPECT_UPDATES`].
    suspect_updates: AtomicU32,
    /// The number of replica list updates since the replica last responded.
    quiet_updates: AtomicU32,
    problem: ArcSwapOption<String>,
    /// Whether `problem` is that someone else answers at the URL.
    is_misdirected: AtomicBool,
}

impl Probe {
    pub(super) fn new(info: &ReplicaInfo, target: Target, tls: Option<ClientTls>, expected: Expected) -> Self {
        Self {
            id: info.id,
            expected,
            url: info.url.clone(),
            target,
            tls,
            must_connect: AtomicBool::new(true),
            is_running: AtomicBool::new(false),
            is_reachable: AtomicBool::new(false),
            has_lost_a_call: AtomicBool::new(false),
            has_refused: AtomicBool::new(false),
            audit_fails: AtomicBool::new(false),
            is_closed: AtomicBool::new(false),
            suspect_updates: AtomicU32::new(0),
            quiet_updates: AtomicU32::new(0),
            problem: ArcSwapOption::empty(),
            is_misdirected: AtomicBool::new(false),
        }
    }

    /// Whether the last probe succeeded and the replica hasn't refused a connection or a call since.
    pub(super) fn is_usable(&self) -> bool {
        self.is_reachable.load(Ordering::Relaxed) && !self.has_refused.load(Ordering::Relaxed)
    }

    /// Whether other replicas should be preferred.
    pub(super) fn is_suspect(&self) -> bool {
        self.suspect_updates.load(Ordering::Relaxed) > 0
            || self.has_lost_a_call.load(Ordering::Relaxed)
            || self.audit_fails.load(Ordering::Relaxed)
    }

    pub(super) fn is_due(&self) -> bool {
        self.must_connect.load(Ordering::Relaxed)
            || self.has_refused.load(Ordering::Relaxed)
            || self.audit_fails.load(Ordering::Relaxed)
            || self.quiet_updates.load(Ordering::Relaxed) >= QUIET_UPDATES
    }

    /// Why the last probe or connection attempt failed, if it did.
    pub(super) fn problem(&self) -> Option<String> {
        self.problem.load().as_deref().cloned()
    }

    /// Returns the problem, if it is that someone else answers at the replica's URL.
    pub(super) fn wrong_address(&self) -> Option<String> {
        self.problem().filter(|_| self.is_misdirected.load(Ordering::Relaxed))
    }

    /// Schedules a full probe. The replica stays in use meanwhile.
    pub(super) fn make_due(&self) {
        self.must_connect.store(true, Ordering::Relaxed);
    }

    /// Takes the replica out of use until a probe succeeds.
    pub(super) fn mark_unreachable(&self) {
        self.is_reachable.store(false, Ordering::Relaxed);
        self.make_due();
    }

    pub(super) fn mark_reachable(&self) {
        self.problem.store(None);
        self.is_misdirected.store(false, Ordering::Relaxed);
        self.is_closed.store(false, Ordering::Relaxed);
        self.has_lost_a_call.store(false, Ordering::Relaxed);
        self.is_reachable.store(true, Ordering::Relaxed);
    }

    /// Records that a call was lost when its connection failed. The connection may just have been stale, or a proxy may
    /// have timed out a single call, so the replica stays in use as a last resort until the next probe.
    pub(super) fn mark_lost_call(&self) {
        self.has_lost_a_call.store(true, Ordering::Relaxed);
        self.make_due();
    }

    pub(super) fn mark_refused(&self) {
        self.has_refused.store(true, Ordering::Relaxed);
    }

    pub(super) fn mark_audit_fails(&self) {
        self.audit_fails.store(true, Ordering::Relaxed);
    }

    /// Records that an open connection has timed out.
    pub(super) fn mark_suspect(&self) {
        self.make_due();
        if self.suspect_updates.swap(SUSPECT_UPDATES, Ordering::Relaxed) == 0 {
            tracing::warn!(
                url = self.url,
                "a connection to a replica timed out; preferring other replicas for a minute"
            );
        }
    }

    pub(super) fn on_answer(&self) {
        // All threads share this counter, so only write it when it changes.
        if self.quiet_updates.load(Ordering::Relaxed) > 0 {
            self.quiet_updates.store(0, Ordering::Relaxed);
        }
    }

    /// Records one update of the replica list.
    pub(super) fn on_update(&self) {
        self.suspect_updates.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1)).ok();
        self.quiet_updates.fetch_add(1, Ordering::Relaxed);
    }

    /// Opens a connection for calls. After one failure, further attempts fail immediately until a probe manages to
    /// connect. Otherwise each call that needs a connection would have to wait for an attempt of its own.
    pub(super) async fn dial(&self) -> io::Result<Stream> {
        if self.is_closed.load(Ordering::Relaxed) {
            return Err(io::ErrorKind::NotConnected.into());
        }
        let dialed = self.target.dial_within(self.tls.as_ref(), Protocol::Http2, STEP_MAX).await;
        dialed.inspect_err(|error| self.fail_to_connect(&error.to_string()))
    }

    /// Returns whether a new connection may carry calls. If not, it counts as a failed attempt to connect. `identify`
    /// asks who answers on it.
    pub(super) async fn verify(&self, identify: impl Future<Output = Result<Responder, String>>) -> bool {
        if self.expected.load().is_none() {
            return true;
        }
        let check = |responder| self.expected.load().as_ref().map_or(Ok(()), |cell| cell.check(self.id, responder));
        match within(IDENTIFY_MAX, identify).await.map(check) {
            Ok(Ok(())) => return true,
            Ok(Err(who)) => self.fail_for_wrong_address(who),
            Err(error) => self.fail_check(&error),
        }
        self.is_closed.store(true, Ordering::Relaxed);
        false
    }

    /// Runs the probe, unless it is already running. `check` is the health check, and returns whether the replica is
    /// serving. Not cancel safe.
    pub(super) async fn run(&self, check: impl Future<Output = Result<bool, String>>) {
        if self.is_running.swap(true, Ordering::Acquire) {
            return;
        }
        let connected = if self.must_connect.swap(false, Ordering::Relaxed) { self.connect().await } else { Ok(()) };
        match connected {
            Ok(()) => self.check(check).await,
            Err(error) => self.fail_to_connect(&error),
        }
        self.is_running.store(false, Ordering::Release);
    }

    async fn connect(&self) -> Result<(), String> {
        self.target.probe_within(self.tls.as_ref(), STEP_MAX).await.map_err(|error| match error.kind() {
            io::ErrorKind::PermissionDenied if self.target.is_secure() => format!(
                "{error}; set --client-cert-file and --client-key-file to a certificate that the replica accepts, \
                 or replace that file"
            ),
            _ => error.to_string(),
        })?;
        self.is_closed.store(false, Ordering::Relaxed);
        Ok(())
    }

    async fn check(&self, check: impl Future<Output = Result<bool, String>>) {
        match within(CHECK_MAX, check).await {
            Ok(serves) => {
                self.has_refused.fetch_and(!serves, Ordering::Relaxed);
                self.audit_fails.fetch_and(!serves, Ordering::Relaxed);
                self.mark_reachable();
            }
            // The failed connection attempt has already recorded the cause.
            Err(_) if self.is_closed.load(Ordering::Relaxed) => {}
            Err(error) => self.fail_check(&error),
        }
    }

    fn fail_check(&self, error: &str) {
        if self.fail(format!("replica {} failed its health check: {error}", self.url)) {
            tracing::warn!(url = self.url, error, "a replica failed its health check");
        }
    }

    fn fail_for_wrong_address(&self, who: &str) {
        let problem = format!("{who} answers at {}, the --advertise-client-urls of node {:x}", self.url, self.id);
        if self.wrong_address().is_none() {
            tracing::warn!(url = self.url, problem, "not using a replica, because its address leads elsewhere");
        }
        self.fail(problem);
        self.is_misdirected.store(true, Ordering::Relaxed);
    }

    fn fail_to_connect(&self, error: &str) {
        self.is_closed.store(true, Ordering::Relaxed);
        let missing = if self.target.is_secure() { "TLS connection" } else { "connection" };
        if self.fail(format!("no {missing} to the replica {}: {error}", self.url)) {
            tracing::warn!(url = self.url, error, "failed to open a {missing} to a replica");
        }
    }

    /// Records a problem. Returns true if no problem was already recorded.
    fn fail(&self, problem: String) -> bool {
        self.mark_unreachable();
        self.is_misdirected.store(false, Ordering::Relaxed);
        self.problem.swap(Some(problem.into())).is_none()
    }
}

async fn within<T>(limit: Duration, check: impl Future<Output = Result<T, String>>) -> Result<T, String> {
    let late = |_| Err(format!("a health check timed out after {} s", limit.as_secs()));
    tokio::time::timeout(limit, check).await.unwrap_or_else(late)
}
