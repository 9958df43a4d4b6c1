//! Checks that a connection to a replica's client URL works. Discovery can't tell: it uses the peer port and other
//! certificates, and knows some replicas only through their source.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use tailwater_tls::{ClientTls, Protocol, Stream, Target};

/// How long a replica may take for each of TCP, TLS and its first byte.
const STEP_MAX: Duration = Duration::from_secs(2);
/// After a connection fell silent, other replicas come first for this many updates, which are a second apart. A probe is
/// too small to notice a link that loses only large packets.
const SUSPECT_UPDATES: u32 = 60;

/// The probe of one replica. It is due at first, after a restart and after a broken connection, until it succeeds.
pub(super) struct Probe {
    url: String,
    target: Target,
    tls: Option<ClientTls>,
    is_due: AtomicBool,
    is_running: AtomicBool,
    is_reachable: AtomicBool,
    /// Counts down from [`SUSPECT_UPDATES`].
    suspect_updates: AtomicU32,
    problem: ArcSwapOption<String>,
}

impl Probe {
    pub(super) fn new(url: String, target: Target, tls: Option<ClientTls>) -> Self {
        Self {
            url,
            target,
            tls,
            is_due: AtomicBool::new(true),
            is_running: AtomicBool::new(false),
            is_reachable: AtomicBool::new(false),
            suspect_updates: AtomicU32::new(0),
            problem: ArcSwapOption::empty(),
        }
    }

    /// Whether the last probe succeeded, and no connection has failed since.
    pub(super) fn is_reachable(&self) -> bool {
        self.is_reachable.load(Ordering::Relaxed)
    }

    /// Takes the replica out of use until a probe succeeds.
    pub(super) fn mark_unreachable(&self) {
        self.is_reachable.store(false, Ordering::Relaxed);
        self.make_due();
    }

    pub(super) fn mark_reachable(&self) {
        self.problem.store(None);
        self.is_reachable.store(true, Ordering::Relaxed);
    }

    /// Notes that an open connection has timed out.
    pub(super) fn mark_suspect(&self) {
        if self.suspect_updates.swap(SUSPECT_UPDATES, Ordering::Relaxed) == 0 {
            tracing::warn!(url = self.url, "a connection to a replica fell silent; others come first for a minute");
        }
    }

    pub(super) fn is_suspect(&self) -> bool {
        self.suspect_updates.load(Ordering::Relaxed) > 0
    }

    /// Counts one update of the list of replicas.
    pub(super) fn on_update(&self) {
        self.suspect_updates.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1)).ok();
    }

    /// Asks for a probe. The replica stays in use meanwhile.
    pub(super) fn make_due(&self) {
        self.is_due.store(true, Ordering::Relaxed);
    }

    /// Why the last probe or connection attempt failed, if it did.
    pub(super) fn problem(&self) -> Option<String> {
        self.problem.load().as_deref().cloned()
    }

    /// Opens a connection for calls. After one failure it fails at once until a probe succeeds, because the calls that
    /// wait for a connection would otherwise each wait for an attempt of their own.
    pub(super) async fn dial(&self) -> io::Result<Stream> {
        if let Some(problem) = self.problem() {
            return Err(io::Error::other(problem));
        }
        let dialed = self.target.dial_within(self.tls.as_ref(), Protocol::Http2, STEP_MAX).await;
        dialed.inspect_err(|error| self.fail(&error.to_string()))
    }

    /// Runs the probe if it is due and not running yet. Not cancel safe.
    pub(super) async fn run_if_due(self: Arc<Self>) {
        if self.is_running.swap(true, Ordering::Acquire) {
            return;
        }
        if self.is_due.swap(false, Ordering::Relaxed) {
            match self.run().await {
                Ok(()) => self.mark_reachable(),
                Err(error) => self.fail(&error),
            }
        }
        self.is_running.store(false, Ordering::Release);
    }

    async fn run(&self) -> Result<(), String> {
        self.target.probe_within(self.tls.as_ref(), STEP_MAX).await.map_err(|error| match error.kind() {
            io::ErrorKind::PermissionDenied if self.target.is_secure() => format!(
                "{error}; set --client-cert-file and --client-key-file to a certificate that the replica accepts, \
                 or replace that file"
            ),
            _ => error.to_string(),
        })
    }

    fn fail(&self, error: &str) {
        self.mark_unreachable();
        let missing = if self.target.is_secure() { "TLS connection" } else { "connection" };
        let problem = format!("no {missing} to the replica {}: {error}", self.url);
        if self.problem.swap(Some(problem.into())).is_none() {
            tracing::warn!(url = self.url, error, "no {missing} to a replica");
        }
    }
}
