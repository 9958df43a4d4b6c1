//! Listening sockets and their connections. One port serves HTTP/1.1 and HTTP/2, with or without TLS.

mod socket;

use std::collections::VecDeque;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use anyhow::anyhow;
use futures_util::FutureExt as _;
use socket2::{Domain, Protocol, Socket, TcpKeepalive, Type};
use tailwater_config::connections::ConnectionLimits;
use tailwater_config::urls::{Listen, Place};
use tailwater_tls::{Arrival, Door};
use tailwater_transport::{Acceptor, Caller, Listener, Listening};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::error::Elapsed;
use tokio_util::task::TaskTracker;

use crate::clients::arrivals::{Arrivals, Arrived};
use crate::clients::connection::{Draining, Surface, serve};
use crate::clients::front::Front;
use crate::gate::Reach;

/// Maximum number of connections waiting to be accepted. The kernel lowers it to `net.core.somaxconn`.
const BACKLOG: i32 = 65_535;
/// Maximum number of unsent bytes that the kernel queues for a peer. Heartbeats and pings never wait behind more than
/// this.
const UNSENT_BYTES: u32 = 64 << 10;
/// The idle time before the first TCP keepalive probe, and the interval between probes. etcd uses the same value.
const TCP_KEEPALIVE: Duration = Duration::from_secs(30);
/// Number of extra connections that a client port accepts for health probes once it has reached its connection limit,
/// and how long each may stay open.
const BRIEF_MAX: usize = 8;
const BRIEF_TIME_MAX: Duration = Duration::from_secs(10);

/// Binds a TCP port or a Unix socket.
///
/// # Errors
/// Fails if the address is in use or isn't local, or if this user isn't allowed to listen on it.
pub(crate) fn bind(listen: &Listen) -> anyhow::Result<Listener> {
    let (bound, place) = match &listen.place {
        Place::Port(address) => (bind_port(*address, listen.reuses_port).map(Listener::Port), address.to_string()),
        Place::Socket(path) => (socket::bind(path).map(Listener::Socket), path.display().to_string()),
    };
    bound.map_err(|error| {
        let flag = listen.flag;
        let remedy = match error.kind() {
            ErrorKind::AddrInUse => format!("stop the process that is listening there, or change --{flag}"),
            ErrorKind::AddrNotAvailable => format!("use an address of this machine in --{flag}"),
            ErrorKind::PermissionDenied if matches!(listen.place, Place::Port(_)) => {
                format!("use a port above 1023 in --{flag}")
            }
            _ => format!("change --{flag}"),
        };
        anyhow!("cannot listen on {place}: {error}; {remedy}")
    })
}

/// Binds a TCP port. `0.0.0.0` and `[::]` both mean all addresses of the machine, IPv4 and IPv6.
fn bind_port(address: SocketAddr, reuses_port: bool) -> std::io::Result<std::net::TcpListener> {
    let open = |address: SocketAddr| -> std::io::Result<std::net::TcpListener> {
        let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
        // A restart must not wait for old connections to time out.
        socket.set_reuse_address(true)?;
        socket.set_reuse_port(reuses_port)?;
        // Don't set a buffer size here, because it would permanently limit every accepted connection. Client
        // connections size their own buffers. For peer connections, the kernel sizes the buffers and HTTP/2 flow
        // control limits how much they hold.
        socket.set_tcp_notsent_lowat(UNSENT_BYTES)?;
        // Accepted connections inherit TCP keepalive, which detects a vanished client machine long before an HTTP/2
        // ping.
        socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(TCP_KEEPALIVE).with_interval(TCP_KEEPALIVE))?;
        socket.set_nonblocking(true)?;
        if address.is_ipv6() && address.ip().is_unspecified() {
            socket.set_only_v6(false)?;
        }
        socket.bind(&address.into())?;
        socket.listen(BACKLOG)?;
        Ok(socket.into())
    };
    let everywhere = SocketAddr::from((Ipv6Addr::UNSPECIFIED, address.port()));
    if address.ip() == IpAddr::V4(Ipv4Addr::UNSPECIFIED) {
        // Fall back to the given address, because the machine may not support IPv6.
        open(everywhere).or_else(|_| open(address))
    } else {
        open(address)
    }
}

impl Surface {
    fn caller(self) -> Caller {
        if matches!(self, Self::Metrics) { Caller::Probe } else { Caller::Client }
    }

    /// Whether this listener serves health probes as well as clients.
    fn is_for_both(self) -> bool {
        matches!(self, Self::Client | Self::Http)
    }
}

/// State that the connections of a listener share.
#[derive(Clone)]
pub(crate) struct Connections {
    front: Front,
    surface: Surface,
    reach: Reach,
    limits: ConnectionLimits,
    /// Set once, when the server drains.
    draining: watch::Receiver<Draining>,
    tracker: TaskTracker,
}

impl Connections {
    pub(crate) fn new(
        front: Front,
        limits: ConnectionLimits,
        draining: watch::Receiver<Draining>,
        tracker: TaskTracker,
    ) -> Self {
        Self { front, surface: Surface::Client, reach: Reach::Network, limits, draining, tracker }
    }

    /// Returns a copy that serves `surface` at a listener with this `reach`.
    pub(crate) fn on(&self, surface: Surface, reach: Reach) -> Self {
        Self { surface, reach, ..self.clone() }
    }

    /// Accepts connections until the server starts draining.
    ///
    /// # Errors
    /// Fails if the listener can't be used with this runtime.
    pub(crate) async fn accept(self, listener: Listener, door: Door) -> std::io::Result<()> {
        let caller = self.surface.caller();
        match listener {
            Listener::Port(listener) => self.accept_from(Acceptor::new(listener, caller)?, door).await,
            Listener::Socket(listener) => self.accept_from(Acceptor::local(listener, caller)?, door).await,
        }
        Ok(())
    }

    async fn accept_from(mut self, mut acceptor: Acceptor<impl Listening>, door: Door) {
        let mut brief = Brief::default();
        let mut arrivals = Arrivals::default();
        loop {
            let (stream, peer) = tokio::select! {
                accepted = acceptor.accept() => accepted,
                _ = self.draining.wait_for(|draining| matches!(draining, Draining::Within(_))) => return,
            };
            let (counted, held, addresses) = self.front.addresses.open(peer.ip());
            let arrived = Arrived::default();
            if let Some(permit) = acceptor.admit_fairly(&stream, peer, held, addresses) {
                let serving =
                    permit.hold_during(self.serve(self.surface, arrived.clone(), (door.clone(), stream, peer)));
                self.tracker.spawn(arrivals.admit(arrived, serving).map(|()| drop(counted)));
            } else if self.surface.is_for_both()
                && let Some(permit) = Caller::Probe.admit(&stream)
            {
                let serving = permit.hold_during(self.serve(Surface::Full, arrived, (door.clone(), stream, peer)));
                brief.add(self.tracker.spawn(tokio::time::timeout(BRIEF_TIME_MAX, serving))).await;
            }
        }
    }

    fn serve<S: Arrival>(
        &self,
        surface: Surface,
        arrived: Arrived,
        entering: (Door, S, SocketAddr),
    ) -> impl Future<Output = ()> + use<S> {
        serve(
            self.front.clone(),
            (surface, self.reach),
            self.limits,
            (self.draining.clone(), self.tracker.clone()),
            arrived,
            entering,
        )
    }
}

/// The extra connections of a client port that has reached its connection limit.
///
/// When all slots are taken, a new connection replaces the oldest. Health probes send their request as soon as they
/// connect, so the oldest connections belong to idle clients.
#[derive(Default)]
struct Brief(VecDeque<JoinHandle<Result<(), Elapsed>>>);

impl Brief {
    /// Adds a connection. If it replaces the oldest connection, waits for that one to close. Otherwise a burst of
    /// clients could use up the file descriptors reserved for health probes.
    async fn add(&mut self, task: JoinHandle<Result<(), Elapsed>>) {
        self.0.retain(|task| !task.is_finished());
        if self.0.len() == BRIEF_MAX
            && let Some(oldest) = self.0.pop_front()
        {
            oldest.abort();
            // Ignore the result, since the task was just cancelled.
            drop(oldest.await);
        }
        self.0.push_back(task);
    }
}
