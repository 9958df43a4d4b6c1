//! The server that listens on a member's or relay's peer URLs.

use std::time::Duration;

use tailwater_transport::{Guard, LinkWorkers, PeerPort, PortServer, TailService, WriteService};
use tokio::runtime::{Builder, Handle, Runtime};

use crate::host::threads::link_workers;
use crate::host::{Bound, serve_nodes};

/// How long other nodes have to disconnect when this node stops.
const GRACE: Duration = Duration::from_secs(1);

/// Starts the threads for [`LinkWorkers`]. They must shut down before the runtime that serves the peer URLs.
pub(crate) fn start_link_workers() -> std::io::Result<Runtime> {
    Builder::new_multi_thread().worker_threads(link_workers()).thread_name("links").build()
}

/// Serves the tail and the write plane to other nodes.
pub(crate) struct PeerServer {
    port: PortServer,
    write: WriteService,
    pub(crate) tail: TailService,
    pub(crate) guard: Option<Guard>,
}

impl PeerServer {
    /// Adds the tail and write plane services to `port`, and accepts connections on `runtime`.
    ///
    /// # Errors
    /// Fails if a listener can't be used.
    pub(crate) fn start(
        port: PeerPort,
        write: WriteService,
        tail: TailService,
        listeners: &[Bound],
        runtime: &Handle,
        workers: Option<LinkWorkers>,
        guard: Option<Guard>,
    ) -> anyhow::Result<Self> {
        let port = port.add_service(write.clone().into_server()).add_service(tail.clone().into_grpc()).into_server();
        let port = port.with_workers(workers).with_guard(guard.clone());
        for Bound { listener, .. } in listeners {
            tracing::info!(address = listener.address()?, "serving peer traffic");
        }
        serve_nodes(&port, listeners, runtime)?;
        Ok(Self { port, write, tail, guard })
    }

    /// Ends all streams, so that other nodes reconnect elsewhere.
    pub(crate) async fn stop(&self) {
        self.write.stop();
        self.tail.stop();
        self.port.stop(GRACE).await;
        if tokio::time::timeout(GRACE, self.tail.ended()).await.is_err() {
            tracing::warn!("timed out waiting for the nodes that stream changes from this one to disconnect");
        }
    }
}
