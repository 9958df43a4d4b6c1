//! Wakes a crowd of streams a few connections at a time, so that other work goes ahead of its deliveries.
//!
//! The runtime runs its tasks in the order in which they were woken. A write's answer would wait behind every connection
//! that was woken before it. So a task on that runtime wakes some connections, lets them and all other ready tasks run,
//! and goes on. Calls wait for one such step, and the crowd gets a step in each of their rounds.
//!
//! The streams of one connection are woken together, so that their events still leave in one write.

use std::collections::{HashMap, VecDeque};
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use tokio::runtime::Handle;

use crate::watch::inbox::Inbox;

/// The connections of one step. Together with the calls, they must fit into the 256 places of a worker's own queue.
const STEP_CONNECTIONS: usize = 64;

/// The streams of one client connection that wait for the sweep.
#[derive(Debug, Default)]
pub(crate) struct Connection {
    waiting: Mutex<Vec<Arc<Inbox>>>,
}

#[derive(Default)]
pub(crate) struct Sweep {
    /// The runtime of the streams. A simulation has none.
    runtime: OnceLock<Handle>,
    /// Each connection with watch streams, and their number.
    connections: Mutex<HashMap<SocketAddr, (Arc<Connection>, usize)>>,
    queue: Arc<Mutex<Queue>>,
}

#[derive(Default)]
struct Queue {
    connections: VecDeque<Arc<Connection>>,
    has_task: bool,
}

/// Collects the streams of one round of wake-ups, and queues them when it is dropped.
pub(crate) struct Round<'a> {
    /// `None` if there are too few connections to hold up other work.
    sweep: Option<(&'a Sweep, &'a Handle)>,
    connections: Vec<Arc<Connection>>,
}

impl Sweep {
    pub(crate) fn run_on(&self, runtime: Handle) {
        self.runtime.get_or_init(|| runtime);
    }

    /// Counts a new stream of the client at `peer`, and returns its connection.
    pub(crate) fn enter(&self, peer: SocketAddr) -> Arc<Connection> {
        let mut connections = self.connections.lock();
        let (connection, streams) = connections.entry(peer).or_default();
        *streams += 1;
        connection.clone()
    }

    /// Undoes [`Sweep::enter`].
    pub(crate) fn leave(&self, peer: SocketAddr) {
        let mut connections = self.connections.lock();
        match connections.get_mut(&peer) {
            Some((_, streams)) if *streams > 1 => *streams -= 1,
            _ => drop(connections.remove(&peer)),
        }
    }

    pub(crate) fn round(&self) -> Round<'_> {
        let runtime = self.runtime.get().filter(|_| self.connections.lock().len() > STEP_CONNECTIONS);
        Round { sweep: runtime.map(|runtime| (self, runtime)), connections: Vec::new() }
    }
}

impl Round<'_> {
    /// Wakes a stream when its connection's turn comes.
    pub(crate) fn wake(&mut self, inbox: &Arc<Inbox>) {
        let Some(connection) = inbox.connection().filter(|_| self.sweep.is_some()) else { return inbox.wake() };
        if inbox.begin_waiting() {
            let mut waiting = connection.waiting.lock();
            if waiting.is_empty() {
                self.connections.push(connection.clone());
            }
            waiting.push(inbox.clone());
        }
    }
}

impl Drop for Round<'_> {
    fn drop(&mut self) {
        let Some((sweep, runtime)) = self.sweep.filter(|_| !self.connections.is_empty()) else { return };
        let needs_task = {
            let mut queue = sweep.queue.lock();
            queue.connections.extend(self.connections.drain(..));
            !std::mem::replace(&mut queue.has_task, true)
        };
        if needs_task {
            runtime.spawn(run(sweep.queue.clone()));
        }
    }
}

/// Takes steps until the queue is empty.
async fn run(queue: Arc<Mutex<Queue>>) {
    let (mut step, mut streams) = (Vec::new(), Vec::new());
    loop {
        {
            let mut queue = queue.lock();
            let count = queue.connections.len().min(STEP_CONNECTIONS);
            step.extend(queue.connections.drain(..count));
            queue.has_task = count > 0;
        }
        if step.is_empty() {
            return;
        }
        for connection in step.drain(..) {
            streams.append(&mut connection.waiting.lock());
        }
        for inbox in streams.drain(..) {
            inbox.end_waiting();
        }
        // The runtime first runs its other tasks, and looks for new requests.
        tokio::task::yield_now().await;
    }
}

#[cfg(test)]
mod tests {
    use std::task::{Poll, Wake, Waker};

    use super::*;

    const CONNECTIONS: u16 = 1000;

    /// Notes its connection's port whenever it is woken.
    struct Stream(u16, Arc<Mutex<Vec<u16>>>);

    impl Wake for Stream {
        fn wake(self: Arc<Self>) {
            self.1.lock().push(self.0);
        }
    }

    /// Two streams for each connection, which take turns.
    fn crowd(sweep: &Sweep, woken: &Arc<Mutex<Vec<u16>>>) -> Vec<Arc<Inbox>> {
        sweep.run_on(Handle::current());
        let open = |port| {
            let inbox = Inbox::new(0).on(Some(sweep.enter(SocketAddr::from(([127, 0, 0, 1], port)))));
            inbox.leave(&Waker::from(Arc::new(Stream(port, woken.clone()))));
            Arc::new(inbox)
        };
        (0..CONNECTIONS).chain(0..CONNECTIONS).map(open).collect()
    }

    fn wake(sweep: &Sweep, streams: &[Arc<Inbox>]) {
        let mut round = sweep.round();
        for inbox in streams {
            round.wake(inbox);
        }
    }

    #[tokio::test]
    async fn a_call_waits_for_one_step_and_each_connection_is_woken_once() {
        let (sweep, woken) = (Sweep::default(), Arc::default());
        let streams = crowd(&sweep, &woken);
        wake(&sweep, &streams);
        wake(&sweep, &streams);
        let seen = woken.clone();
        assert_eq!(tokio::spawn(async move { seen.lock().len() }).await.expect("no panic"), 2 * STEP_CONNECTIONS);
        while sweep.queue.lock().has_task {
            tokio::task::yield_now().await;
        }
        assert_eq!(*woken.lock(), (0..CONNECTIONS).flat_map(|port| [port, port]).collect::<Vec<_>>());
    }

    #[tokio::test]
    async fn calls_that_never_pause_do_not_starve_a_crowd() {
        let (sweep, woken) = (Sweep::default(), Arc::<Mutex<Vec<u16>>>::default());
        let streams = crowd(&sweep, &woken);
        let (mut polls, all) = (0, streams.len());
        let flood = tokio::spawn(std::future::poll_fn(move |context| {
            polls += 1;
            context.waker().wake_by_ref();
            if woken.lock().len() == all || polls > all { Poll::Ready(polls) } else { Poll::Pending }
        }));
        wake(&sweep, &streams);
        assert!(flood.await.expect("no panic") < all);
    }

    #[test]
    fn a_connection_is_forgotten_with_its_last_stream() {
        let (sweep, peer) = (Sweep::default(), SocketAddr::from(([127, 0, 0, 1], 1)));
        assert!(Arc::ptr_eq(&sweep.enter(peer), &sweep.enter(peer)));
        for left in [1, 0] {
            sweep.leave(peer);
            assert_eq!(sweep.connections.lock().len(), left);
        }
    }
}
