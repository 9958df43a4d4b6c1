//! The components common to all roles: listeners, their runtimes, and shutdown.

mod certificates;
pub(crate) mod describe;
pub(crate) mod freshness;
pub mod open_files;
mod rejected_certificates;
pub(crate) mod threads;
pub(crate) mod trim;
mod welcome;

use std::io::Write as _;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, ExitCode};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use tailwater_config::connections::ConnectionLimits;
use tailwater_config::urls::{Listen, PEER_FLAG};
use tailwater_config::{Config, explain};
use tailwater_report::health::{Health, Monitor, service_manager};
use tailwater_text::without_controls;
use tailwater_tls::{Door, ServerTls, TlsConfig};
use tailwater_transport::{Listener, PortServer};
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio_util::sync::DropGuard;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};

use crate::clients::connection::{Draining, Surface};
use crate::clients::front::Front;
use crate::clients::listener::{Connections, bind};
use crate::gate::Reach;

/// Average delay between draining one connection and the next on shutdown.
const DRAIN_STEP: Duration = Duration::from_millis(10);

/// Sockets and runtimes.
pub(crate) struct Host {
    /// Listeners for clients. They are bound before anything else starts, so that a port conflict is reported first.
    client_listeners: Vec<Bound>,
    /// Listeners for everything except gRPC. Empty if the client listeners serve all requests.
    http_listeners: Vec<Bound>,
    metrics_listeners: Vec<Bound>,
    limits: ConnectionLimits,
    /// How long clients have to disconnect when the server stops.
    drain_grace: Duration,
    draining: watch::Sender<Draining>,
    connections: TaskTracker,
    is_listening: AtomicBool,
    /// Set while the metrics ports serve only pages. Dropping it lets them answer the requests that have waited.
    held_probes: Mutex<Option<DropGuard>>,
    pub(crate) announcer: Arc<Announcer>,
    monitor: Monitor,
    _trimming: AbortOnDropHandle<()>,
    /// A small runtime for signals, member publication, compaction and metrics, so that they never queue behind client
    /// requests.
    pub(crate) control: Runtime,
    /// The runtime for client connections. A burst of connections can affect the write plane only by competing for CPU
    /// time.
    pub(crate) clients: Runtime,
}

impl Host {
    /// Binds the ports for clients and metrics; nothing is accepted yet.
    ///
    /// # Errors
    /// Fails if a port is already in use or a thread can't be spawned.
    pub(crate) fn bind(config: &Config, health: &Health) -> anyhow::Result<Self> {
        let control = Builder::new_multi_thread().worker_threads(1).thread_name("control").enable_all().build()?;
        certificates::check(health, config);
        rejected_certificates::check(health, config);
        Ok(Self {
            client_listeners: bind_all(&config.client_listens, &config.tls.client)?,
            http_listeners: bind_all(&config.http_listens, &config.tls.client)?,
            metrics_listeners: bind_all(&config.metrics_listens, &config.tls.client)?,
            limits: config.connections(),
            drain_grace: config.drain_grace,
            draining: watch::channel(Draining::No).0,
            connections: TaskTracker::new(),
            is_listening: AtomicBool::new(false),
            held_probes: Mutex::default(),
            announcer: Arc::new(Announcer { welcome: Mutex::new(welcome::text(config)) }),
            monitor: Monitor::start(health, control.handle()),
            _trimming: AbortOnDropHandle::new(control.spawn(trim::when_idle())),
            control,
            clients: Builder::new_multi_thread()
                .worker_threads(threads::cpus())
                .thread_name("clients")
                .enable_all()
                .build()?,
        })
    }

    /// Serves `/ui` and `/status` on the metrics ports, for a member that may wait long for a leader. Probes and
    /// scrapes wait until [`Host::listen`]. The client ports accept nothing, so that clients use other endpoints.
    ///
    /// # Errors
    /// Fails if a listener can't be used.
    pub(crate) fn serve_pages(&self, front: &Front) -> anyhow::Result<()> {
        *self.held_probes.lock() = Some(front.hold_probes());
        self.serve_metrics_ports(front)
    }

    /// Starts accepting clients and probes. Safe to call more than once.
    ///
    /// # Errors
    /// Fails if a listener can't be used.
    pub(crate) fn listen(&self, front: &Front) -> anyhow::Result<()> {
        if self.is_listening.swap(true, Ordering::Relaxed) {
            return Ok(());
        }
        let (surface, traffic) =
            if self.http_listeners.is_empty() { (Surface::Client, "grpc+http") } else { (Surface::Grpc, "grpc") };
        for Bound { listener, door, .. } in &self.client_listeners {
            let address = listener.address()?;
            if door.is_secure() {
                tracing::info!(traffic, address, "serving client traffic securely");
            }
            if door.is_plain() {
                tracing::warn!(traffic, address, "serving client traffic insecurely; this is strongly discouraged!");
            }
        }
        for Bound { listener, .. } in &self.http_listeners {
            tracing::info!(traffic = "http", address = listener.address()?, "serving client traffic");
        }
        self.accept(front, &self.client_listeners, surface, &self.clients)?;
        self.accept(front, &self.http_listeners, Surface::Http, &self.clients)?;
        let were_held = self.held_probes.lock().take().is_some();
        if were_held { Ok(()) } else { self.serve_metrics_ports(front) }
    }

    fn serve_metrics_ports(&self, front: &Front) -> anyhow::Result<()> {
        for Bound { listener, .. } in &self.metrics_listeners {
            tracing::info!(address = listener.address()?, "serving metrics");
        }
        self.accept(front, &self.metrics_listeners, Surface::Metrics, &self.control)
    }

    fn accept(&self, front: &Front, listeners: &[Bound], surface: Surface, runtime: &Runtime) -> anyhow::Result<()> {
        let connections =
            Connections::new(front.clone(), self.limits, self.draining.subscribe(), self.connections.clone());
        for Bound { listener, door, reach } in listeners {
            let accepting = connections.on(surface, *reach).accept(listener.try_clone()?, door.clone());
            self.connections.spawn_on(report_end(accepting), runtime.handle());
        }
        Ok(())
    }

    /// Waits for a signal.
    ///
    /// # Errors
    /// Fails if the signal handlers can't be installed, or the node's health is no longer checked.
    pub(crate) async fn ending(&self) -> anyhow::Result<Ending> {
        tokio::select! {
            told = told_to_end() => told,
            error = self.monitor.failed() => Err(error),
        }
    }

    /// Stops accepting connections and drains the existing ones at staggered times. Each connection gets a GOAWAY, and
    /// then its watches end. `end_streams` is called after all connections have been notified.
    pub(crate) fn drain(self, end_streams: impl FnOnce()) {
        self.drain_with(true, end_streams);
    }

    /// Like [`Host::drain`], but all connections end together unless `is_staggered`.
    pub(crate) fn drain_with(self, is_staggered: bool, end_streams: impl FnOnce()) {
        // The kernel goes on accepting connections for as long as any handle of a socket is open.
        drop((self.client_listeners, self.http_listeners, self.metrics_listeners));
        // A probe that waits must not delay the stop.
        drop(self.held_probes);
        let count = u32::try_from(self.connections.len()).unwrap_or(u32::MAX);
        // The last quarter is for the calls of the last connections.
        let within = DRAIN_STEP.saturating_mul(count).min(self.drain_grace / 4 * 3);
        self.draining.send_replace(Draining::Within(if is_staggered { within } else { Duration::ZERO }));
        self.connections.close();
        let is_in_time = self.control.block_on(async {
            tokio::time::timeout(within, self.connections.wait()).await.ok();
            end_streams();
            tokio::time::timeout(self.drain_grace - within, self.connections.wait()).await.is_ok()
        });
        if !is_in_time {
            tracing::warn!(
                connections = self.connections.len(),
                "timed out waiting for clients to disconnect; closing their connections"
            );
        }
        self.clients.shutdown_timeout(Duration::from_millis(100));
    }
}

pub(crate) struct Announcer {
    /// The welcome message for a terminal, printed when the server first becomes ready.
    welcome: Mutex<Option<String>>,
}

impl Announcer {
    /// Announces that the server is ready: in the log, on the terminal, and to the service manager if `NOTIFY_SOCKET`
    /// is set.
    #[expect(clippy::print_stderr, reason = "for a person, and no line of the log")]
    pub(crate) fn tell_ready(&self, revision: Option<i64>) {
        tracing::info!(revision, "ready to serve client requests");
        if let Some(welcome) = self.welcome.lock().take() {
            eprint!("{}", without_controls(&welcome, &['\n']));
        }
        service_manager::tell_ready();
    }
}

/// A bound port or Unix socket, with its TLS settings.
pub(crate) struct Bound {
    pub(crate) listener: Listener,
    pub(crate) door: Door,
    reach: Reach,
}

/// Starts accepting connections from other nodes.
///
/// # Errors
/// Fails if the system has no file descriptors left.
pub(crate) fn serve_nodes(server: &PortServer, listeners: &[Bound], runtime: &Handle) -> std::io::Result<()> {
    for Bound { listener, door, .. } in listeners {
        runtime.spawn(report_end(server.clone().serve(listener.try_clone()?, door.clone())));
    }
    Ok(())
}

/// Binds each address. Loads the TLS files if any address uses TLS.
///
/// # Errors
/// Fails if an address is in use or doesn't belong to this machine, or the TLS files are unusable.
pub(crate) fn bind_all(listens: &[Listen], tls: &TlsConfig) -> anyhow::Result<Vec<Bound>> {
    let is_secure = listens.iter().any(|listen| listen.is_secure);
    let server = if is_secure {
        Some(ServerTls::new(tls).map_err(|error| explain(&error, tls, listens[0].flag == PEER_FLAG))?)
    } else {
        None
    };
    let bind_one = |listen: &Listen| {
        let door = match (&server, listen.is_secure, listen.is_plain) {
            (Some(server), true, true) => Door::either(server.clone()),
            (Some(server), true, false) => Door::secure(server.clone()),
            _ => Door::plain(),
        };
        Ok(Bound { listener: bind(listen)?, door, reach: Reach::of(listen) })
    };
    listens.iter().map(bind_one).collect()
}

/// The reason the process is stopping.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    /// The process has nothing more to do.
    Own,
    /// This member was removed from the cluster.
    Removed,
    /// The process must restart, because its cluster was replaced or its member now has a successor.
    Again,
    /// The process received this signal.
    Signal(i32),
}

/// Waits for SIGTERM, SIGINT or SIGHUP. A process that ignores SIGHUP keeps ignoring it.
///
/// # Errors
/// Fails if the signal handlers can't be installed.
pub async fn told_to_end() -> anyhow::Result<Ending> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut hangup = hangup_ends_process().then(|| signal(SignalKind::hangup())).transpose()?;
    let (kind, name) = tokio::select! {
        _ = terminate.recv() => (SignalKind::terminate(), "terminated"),
        _ = interrupt.recv() => (SignalKind::interrupt(), "interrupt"),
        Some(()) = async { hangup.as_mut()?.recv().await } => (SignalKind::hangup(), "hangup"),
    };
    tracing::info!(signal = name, "received signal; shutting down");
    Ok(Ending::Signal(kind.as_raw_value()))
}

/// Whether SIGHUP would end this process. It doesn't under `nohup`, or for PID 1 in a container.
fn hangup_ends_process() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let ignored = mask.and_then(|mask| u128::from_str_radix(mask.trim(), 16).ok());
    let bit = 1_u128 << (libc::SIGHUP - 1);
    std::process::id() != 1 && ignored.is_some_and(|ignored| ignored & bit == 0)
}

/// Exits without running exit handlers. The handlers could destroy objects while a thread is still reading the
/// database, which would crash the process. Everything that needs closing is already closed.
pub fn end_at_once(status: i32) -> ! {
    std::io::stdout().flush().ok();
    signal_hook::low_level::exit(status)
}

/// Replaces this process with a new one that has the same arguments. Returns only on failure.
pub fn begin_again() -> std::io::Error {
    let mut arguments = std::env::args_os();
    let name = arguments.next().unwrap_or_default();
    // This path works even if the executable has been replaced since startup.
    Command::new("/proc/self/exe").arg0(name).args(arguments).exec()
}

/// Terminates this process with the signal's default action. That doesn't work for PID 1 in a container, which exits
/// successfully instead.
pub fn end_by(signal: i32) -> ExitCode {
    if std::process::id() != 1 {
        signal_hook::low_level::emulate_default_handler(signal).ok();
    }
    ExitCode::SUCCESS
}

async fn report_end(accepting: impl Future<Output = std::io::Result<()>>) {
    if let Err(error) = accepting.await {
        tracing::error!(%error, "a listener failed");
    }
}

/// Returns the current Unix time in milliseconds.
pub fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis().try_into().unwrap_or(u64::MAX)
}
