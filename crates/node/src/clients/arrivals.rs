//! Makes new connections take turns, so that a crowd of them doesn't delay the clients that are already connected.
//!
//! The runtime serves its tasks in order, so an event would wait behind every handshake that is ready. Instead, only a
//! few new connections run in each *round* of the runtime's tasks, first come, first served. A turn is one poll: a
//! connection that waits for its client holds nothing. A connection is new until it says that it has [`Arrived`].

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Waker, ready};

use parking_lot::Mutex;
use tokio::runtime::Handle;

/// Number of turns in a round, for each of the runtime's threads.
const TURNS_PER_THREAD: usize = 16;

/// The new connections of one listener.
#[derive(Default)]
pub(super) struct Arrivals {
    queue: Arc<Mutex<Queue>>,
}

/// What a connection says about its arrival. Clones share it.
#[derive(Clone, Default)]
pub(super) struct Arrived(Arc<Flags>);

#[derive(Default)]
struct Flags {
    has_arrived: AtomicBool,
    is_partly_served: AtomicBool,
}

impl Arrived {
    pub(super) fn set(&self) {
        self.0.has_arrived.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_set(&self) -> bool {
        self.0.has_arrived.load(Ordering::Relaxed)
    }

    /// Says that the client has had an answer in this turn, but is still setting itself up.
    pub(super) fn not_yet(&self) {
        self.0.is_partly_served.store(true, Ordering::Relaxed);
    }
}

#[derive(Default)]
struct Queue {
    /// The connections that wait for a turn, by place and number.
    waiting: BTreeMap<(u64, u64), Waker>,
    /// The turns that are left in this round.
    left: usize,
    /// Whether a task is starting rounds.
    has_rounds: bool,
    last_place: u64,
}

impl Queue {
    fn place_at_end(&mut self) -> u64 {
        self.last_place += 1;
        self.last_place
    }
}

impl Arrivals {
    /// Runs a connection, which takes turns until it has `arrived`.
    pub(super) fn admit<F: Future>(
        &mut self,
        arrived: Arrived,
        connection: F,
    ) -> impl Future<Output = F::Output> + use<F> {
        let number = self.queue.lock().place_at_end();
        let mut arrival = Arrival { queue: self.queue.clone(), number, place: number, is_queued: false };
        let mut connection = Box::pin(connection);
        let mut was_served = false;
        poll_fn(move |cx| {
            if arrived.is_set() {
                return connection.as_mut().poll(cx);
            }
            ready!(arrival.poll_turn(cx));
            let polled = connection.as_mut().poll(cx);
            // A client that keeps coming back for more lets all others go first.
            if arrived.0.is_partly_served.swap(false, Ordering::Relaxed) && std::mem::replace(&mut was_served, true) {
                arrival.place = arrival.queue.lock().place_at_end();
            }
            polled
        })
    }
}

struct Arrival {
    queue: Arc<Mutex<Queue>>,
    number: u64,
    /// Each turn costs one place, so that connections which never arrive can't hold the front. Going to the end instead
    /// would let the handshakes of a large crowd time out.
    place: u64,
    /// Whether the connection has joined the queue. It has its turn once it is no longer in there.
    is_queued: bool,
}

impl Arrival {
    fn poll_turn(&mut self, cx: &Context<'_>) -> Poll<()> {
        let key = (self.place, self.number);
        let mut queue = self.queue.lock();
        if self.is_queued {
            self.is_queued = queue.waiting.contains_key(&key);
        } else if queue.left > 0 {
            queue.left -= 1;
        } else {
            self.is_queued = true;
        }
        if self.is_queued {
            queue.waiting.insert(key, cx.waker().clone());
            if !std::mem::replace(&mut queue.has_rounds, true) {
                tokio::spawn(start_rounds(self.queue.clone()));
            }
            return Poll::Pending;
        }
        self.place += 1;
        Poll::Ready(())
    }
}

/// Hands out turns until no connection waits.
async fn start_rounds(queue: Arc<Mutex<Queue>>) {
    let turns = TURNS_PER_THREAD * Handle::current().metrics().num_workers();
    loop {
        // Lets the runtime check its sockets, and run the tasks that are ready.
        tokio::task::yield_now().await;
        let mut queue = queue.lock();
        let chosen: Vec<_> = std::iter::from_fn(|| queue.waiting.pop_first()).take(turns).collect();
        let has_more = !queue.waiting.is_empty();
        queue.left = turns - chosen.len();
        queue.has_rounds = has_more;
        drop(queue);
        for (_, waker) in chosen {
            waker.wake();
        }
        if !has_more {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::task::yield_now;

    use super::*;

    #[tokio::test]
    async fn other_tasks_run_after_every_few_new_connections() {
        let mut arrivals = Arrivals::default();
        let served = Arc::new(Mutex::new(Vec::new()));
        for number in 0..1000 {
            let served = served.clone();
            tokio::spawn(arrivals.admit(Arrived::default(), async move { served.lock().push(number) }));
        }
        let connected = tokio::spawn(async move {
            let mut before = 0;
            while before < 1000 {
                let now = served.lock().len();
                assert!(now - before <= 2 * TURNS_PER_THREAD, "{before} to {now}");
                before = now;
                yield_now().await;
            }
            assert!(served.lock().is_sorted());
        });
        connected.await.expect("all are served, in order");
    }

    #[tokio::test]
    async fn a_handshake_that_has_begun_goes_before_later_ones() {
        let mut arrivals = Arrivals::default();
        let begun = Arc::new(Mutex::new(0));
        let handshake = |begun: Arc<Mutex<usize>>| async move {
            *begun.lock() += 1;
            yield_now().await;
            *begun.lock()
        };
        let mut all: Vec<_> =
            (0..1000).map(|_| tokio::spawn(arrivals.admit(Arrived::default(), handshake(begun.clone())))).collect();
        assert!(all.remove(0).await.expect("it ends") <= 4 * TURNS_PER_THREAD);
    }

    /// Returns how often the first of 300 busy connections has run when the next one gets its turn.
    async fn lead_of_the_first(say: fn(&Arrived)) -> usize {
        let mut arrivals = Arrivals::default();
        let runs = Arc::new(Mutex::new(0));
        for number in 0..300 {
            let (arrived, runs) = (Arrived::default(), runs.clone());
            tokio::spawn(arrivals.admit(arrived.clone(), async move {
                for _ in 0..1000 {
                    say(&arrived);
                    *runs.lock() += usize::from(number == 0);
                    yield_now().await;
                }
            }));
        }
        tokio::spawn(arrivals.admit(Arrived::default(), async move { *runs.lock() })).await.expect("it ends")
    }

    #[tokio::test]
    async fn busy_connections_do_not_starve_later_ones() {
        assert!(lead_of_the_first(Arrived::set).await < 50);
        assert!(lead_of_the_first(Arrived::not_yet).await <= 3);
        assert!(lead_of_the_first(|_| {}).await < 350);
    }

    #[tokio::test]
    async fn silent_connections_hold_no_turn() {
        let mut arrivals = Arrivals::default();
        for _ in 0..1000 {
            tokio::spawn(arrivals.admit(Arrived::default(), std::future::pending::<()>()));
        }
        assert_eq!(tokio::spawn(arrivals.admit(Arrived::default(), async { 7 })).await.expect("it ends"), 7);
    }
}
