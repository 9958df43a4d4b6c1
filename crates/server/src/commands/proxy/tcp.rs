//! `etcd gateway start`: forwards each TCP connection to one of the endpoints, without inspecting the traffic.

use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use parking_lot::Mutex;
use tailwater_config::log::LogConfig;
use tailwater_node::host::open_files;
use tailwater_report::telemetry;
use tailwater_text::duration;
use tailwater_tls::{Target, with_scheme};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, sleep, timeout};

use super::Common;

/// How long an endpoint may take to accept a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay after a failed accept. The process has probably run out of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// The flags of etcd's TCP gateway.
#[derive(Clone, Debug, Args)]
pub(super) struct Flags {
    #[command(flatten)]
    common: Common,
    /// How long a failed endpoint is tried only after all others
    #[arg(long, default_value = "1m", value_parser = duration::parse)]
    retry_delay: Duration,
    /// Has no effect: clients verify the endpoints' certificates themselves
    #[arg(long, default_value = "")]
    trusted_ca_file: String,
}

/// The endpoints, in the order in which to try them.
struct Endpoints {
    /// Each `host:port`, and when it stops being treated as failed.
    addresses: Vec<(String, Instant)>,
}

/// Serves until a signal terminates the process.
///
/// # Errors
/// Fails if an endpoint is invalid, or the address can't be used.
pub(super) fn run(flags: &Flags) -> Result<(), String> {
    telemetry::start_log(&LogConfig::json());
    open_files::prepare().map_err(|error| error.to_string())?;
    let address = |endpoint: &String| {
        let target = Target::of(&with_scheme(endpoint, false)).filter(|_| !endpoint.starts_with("unix"));
        target.map(|target| target.authority()).ok_or(format!("--endpoints: {endpoint:?} must name a host and a port"))
    };
    let addresses: Vec<String> = flags.common.endpoints()?.iter().map(address).collect::<Result<_, _>>()?;
    let listen = flags.common.listen_address();
    if addresses.contains(&listen) {
        return Err(format!("--endpoints includes {listen}, which is this gateway's own listen address"));
    }
    let runtime =
        tokio::runtime::Builder::new_multi_thread().enable_all().build().map_err(|error| error.to_string())?;
    runtime.block_on(async {
        let listener = TcpListener::bind(&listen).await.map_err(|error| format!("--listen-addr {listen}: {error}"))?;
        tracing::info!(endpoints = addresses.join(","), address = listen, "ready to proxy client requests");
        tokio::select! {
            () = accept(listener, Endpoints::new(addresses), flags.retry_delay) => Ok(()),
            told = tailwater_node::host::told_to_end() => told.map(drop).map_err(|error| error.to_string()),
        }
    })
}

async fn accept(listener: TcpListener, endpoints: Endpoints, retry_delay: Duration) {
    let endpoints = Arc::new(Mutex::new(endpoints));
    loop {
        match listener.accept().await {
            Ok((client, _)) => drop(tokio::spawn(forward(client, endpoints.clone(), retry_delay))),
            Err(error) => {
                tracing::warn!(%error, "failed to accept a connection");
                sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

async fn forward(mut client: TcpStream, endpoints: Arc<Mutex<Endpoints>>, retry_delay: Duration) {
    let order = endpoints.lock().next_order();
    for address in order {
        let connected = timeout(CONNECT_TIMEOUT, TcpStream::connect(&address)).await;
        match connected.unwrap_or_else(|late| Err(late.into())) {
            Ok(mut server) => {
                endpoints.lock().avoid(&address, Duration::ZERO);
                for side in [&client, &server] {
                    // The connection still works without these options, though it may be slower or take longer to
                    // detect a dead peer.
                    side.set_nodelay(true).and(socket2::SockRef::from(side).set_keepalive(true)).ok();
                }
                // Errors are normal here, because either side may drop the connection.
                tokio::io::copy_bidirectional(&mut client, &mut server).await.ok();
                return;
            }
            Err(error) => {
                tracing::warn!(address, %error, "deactivated endpoint");
                endpoints.lock().avoid(&address, retry_delay);
            }
        }
    }
}

impl Endpoints {
    fn new(addresses: Vec<String>) -> Self {
        Self { addresses: addresses.into_iter().map(|address| (address, Instant::now())).collect() }
    }

    /// Returns all addresses. The healthy ones come first, in round-robin order.
    fn next_order(&mut self) -> Vec<String> {
        let now = Instant::now();
        self.addresses.sort_by_key(|(_, failed_until)| *failed_until > now);
        let order = self.addresses.iter().map(|(address, _)| address.clone()).collect();
        self.addresses.rotate_left(1);
        order
    }

    fn avoid(&mut self, address: &str, time: Duration) {
        let known = self.addresses.iter_mut().filter(|(known, _)| known == address);
        for (_, failed_until) in known {
            *failed_until = Instant::now() + time;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn healthy_endpoints_take_turns_and_a_failed_one_comes_last() {
        let mut endpoints = Endpoints::new(["a", "b", "c"].map(str::to_owned).to_vec());
        endpoints.avoid("b", Duration::from_secs(60));
        assert_eq!([(); 3].map(|()| endpoints.next_order().concat()), ["acb", "cab", "acb"]);
    }
}
