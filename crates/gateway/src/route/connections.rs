//! The connections to one replica. They are opened on first use, and another is added whenever one is full.
//!
//! Replicas and proxies limit the number of streams per connection, and a proxy may stall a whole connection because
//! one stream isn't being read. Each [`Purpose`] therefore has its own connections.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};

use axum::body::Body;
use http::{Request, Response};
use tokio::runtime::Handle;
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::channel::{Connection, Memory, Pace};
use super::probe::Probe;
use super::unanswered::Unanswered;

/// The number of connection pools that each purpose's calls are spread across.
const POOLS: usize = 4;
/// The number of pools for batches and shared watches, at most one per CPU core. A stream of batched calls is served by
/// one core at each end, so more streams than cores would only make the batches smaller.
static BUSY_POOLS: LazyLock<usize> =
    LazyLock::new(|| std::thread::available_parallelism().map_or(1, |cores| cores.get().min(POOLS)));
/// With a limit of 100 streams per connection, the watch pools can carry 100,000 streams.
const POOL_CONNECTIONS_MAX: usize = 256;
const SMALL_BYTES_MAX: usize = 64 << 10;

/// What a connection is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    /// Batches and health checks. No client can stall them.
    Batches,
    /// Shared watches that are read at the replica's pace. No client can stall them either.
    SharedWatches,
    /// Other calls that send a single request.
    Calls,
    /// Calls with a large request. They are kept separate so that small calls don't wait behind them.
    LargeCalls,
    /// Watches and keepalives, which keep their streams open indefinitely.
    Streams,
}

pub(super) struct Connections {
    probe: Arc<Probe>,
    memory: Memory,
    runtime: Handle,
    /// Indexed by purpose.
    pools: [[Pool; POOLS]; Purpose::Streams as usize + 1],
    turn: AtomicUsize,
    /// Batches stay on one pool until it is busy. That makes the batches larger, and avoids opening streams in the
    /// other pools.
    batches_turn: AtomicUsize,
}

/// A list of connections, with the newest last. The lock is held while connecting, so that other calls wait for that
/// attempt.
type Pool = Arc<Mutex<Vec<Connection>>>;

impl Purpose {
    pub(super) fn of_request(bytes: usize) -> Self {
        if bytes > SMALL_BYTES_MAX { Self::LargeCalls } else { Self::Calls }
    }
}

impl Connections {
    /// The connections are driven by the current runtime.
    pub(super) fn new(probe: Arc<Probe>, memory: Memory) -> Self {
        Self {
            probe,
            memory,
            runtime: Handle::current(),
            pools: Default::default(),
            turn: AtomicUsize::new(0),
            batches_turn: AtomicUsize::new(0),
        }
    }

    /// Sends a call, and waits for the response headers.
    pub(super) async fn call(&self, purpose: Purpose, request: Request<Body>) -> Result<Response<Body>, Unanswered> {
        let call = self.find(purpose, self.turn.fetch_add(1, Ordering::Relaxed), Connection::reserve).await?;
        call.send(request, Pace::Client).await
    }

    /// Returns a connection for a stream of batches. No slot is reserved, since only brief health checks share the
    /// connection.
    pub(super) async fn for_batches(&self) -> Result<Connection, Unanswered> {
        let turn = self.batches_turn.load(Ordering::Relaxed);
        let connection = self.find(Purpose::Batches, turn, |connection| Some(connection.clone())).await?;
        if connection.batcher().is_busy() {
            self.batches_turn.store(turn.wrapping_add(1), Ordering::Relaxed);
        }
        Ok(connection)
    }

    /// Calls `take` on each open connection until it succeeds, and opens a new connection if it never does. `turn`
    /// selects the pool.
    async fn find<T>(
        &self,
        purpose: Purpose,
        turn: usize,
        take: impl Fn(&Connection) -> Option<T>,
    ) -> Result<T, Unanswered> {
        let width = if matches!(purpose, Purpose::Batches | Purpose::SharedWatches) { *BUSY_POOLS } else { POOLS };
        let pool = &self.pools[purpose as usize][turn % width];
        let mut pool = Arc::clone(pool).lock_owned().await;
        // A connection to a URL that has failed only finishes its calls.
        let url = self.probe.url_index();
        let is_usable = |connection: &Connection| connection.url() == url && connection.is_open();
        if let Some(taken) = pool.last().filter(|newest| is_usable(newest)).and_then(&take) {
            return Ok(taken);
        }
        pool.retain(is_usable);
        if let Some(taken) = pool.iter().find_map(&take) {
            return Ok(taken);
        }
        if pool.len() >= POOL_CONNECTIONS_MAX {
            return Err(Unanswered::NoRoom);
        }
        let opening = Connection::dial(Arc::clone(&self.probe), Arc::clone(&self.memory));
        // The attempt continues if this call is cancelled. Otherwise clients with short deadlines would never get a
        // connection.
        let attempt = self.runtime.spawn(async move {
            let connection = opening.await.inspect_err(|error| tracing::debug!(%error, "no connection to a replica"));
            pool.push(connection.ok()?);
            Some(pool)
        });
        let mut pool = attempt.await.ok().flatten().ok_or(Unanswered::Unsent)?;
        // The other side may not allow any streams at all.
        pool.last().and_then(take).ok_or_else(|| {
            pool.pop();
            Unanswered::NoRoom
        })
    }

    /// Immediately checks the connections that a client can stall. A proxy may merge all our connections into one, so
    /// that unread streams stall the batches too.
    pub(super) fn check_stalled(&self) {
        let pools = [Purpose::Calls, Purpose::Streams].map(|it| &self.pools[it as usize]);
        for pool in pools.into_iter().flatten().filter_map(|pool| pool.try_lock().ok()) {
            for connection in pool.iter().filter(|connection| connection.has_calls()) {
                connection.check_now();
            }
        }
    }

    /// When the last byte arrived on any connection.
    pub(super) fn heard_at(&self) -> Option<Instant> {
        let pools = self.pools.iter().flatten().filter_map(|pool| pool.try_lock().ok());
        pools.filter_map(|pool| pool.iter().map(Connection::heard_at).max()).max()
    }

    /// Forces later batches onto new connections. A stream that was opened while no calls were getting through may
    /// never get a response.
    pub(super) fn retire_batches(&self) {
        for mut pool in self.pools[Purpose::Batches as usize].iter().filter_map(|pool| pool.try_lock().ok()) {
            pool.clear();
        }
    }

    /// Closes the connections that are left unused after a burst of calls.
    pub(super) fn close_spare(&self) {
        for mut pool in self.pools.iter().flatten().filter_map(|pool| pool.try_lock().ok()) {
            let newest = pool.pop();
            pool.retain(Connection::has_calls);
            pool.extend(newest);
        }
    }
}
