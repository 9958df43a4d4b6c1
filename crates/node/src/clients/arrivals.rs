//! Makes new connections take turns, so that a crowd of them doesn't delay the clients that are already connected.
//!
//! The runtime serves its tasks in order, so an event would wait behind every handshake that is ready. Instead, only a
//! few new connections run in each *round* of the runtime's tasks. Handshakes that have begun go first, so that they
//! end in time. Connections beyond their handshakes follow in round robin, and then the oldest ones that haven't begun.
//! A turn is one poll: a connection that waits for its client holds nothing.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::time::Instant;

/// Number of turns in a round, for each of the runtime's threads.
const TURNS_PER_THREAD: usize = 8;
/// A connection is new for this many turns, which cover a handshake, a login, lists and many watches.
const TURNS_MAX: u32 = 256;
/// A handshake takes at most this many turns, unless its client sends it in unusually many parts.
const HANDSHAKE_TURNS: u32 = 6;
/// A connection that has had nothing to do for this long is no longer new.
const IDLE_MAX: Duration = Duration::from_secs(2);
/// In its first turns, it may be idle for longer. A crowd waits seconds for its logins, and only then opens its watches.
const LOGIN_TURNS: u32 = 16;
const LOGIN_IDLE_MAX: Duration = Duration::from_secs(20);

/// The new connections of one listener.
#[derive(Default)]
pub(super) struct Arrivals {
    queue: Arc<Mutex<Queue>>,
    count: u64,
}

/// A connection's stage and its number.
type Place = (Stage, u64);

/// How far a new connection has come, in the order of priority.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    Handshake,
    Serving,
    Accepted,
}

#[derive(Default)]
struct Queue {
    /// The connections that wait for a turn, by [`Arrival::place`].
    waiting: BTreeMap<Place, Waker>,
    /// The number of the connection that had the last turn of the round robin.
    last_served: u64,
    /// The turns that are left in this round.
    left: usize,
    /// Whether a task is starting rounds.
    has_rounds: bool,
}

impl Queue {
    /// Removes the connections of the next round. The oldest one beyond its handshake is always among them, because it
    /// may have connected just before the crowd.
    fn take(&mut self, turns: usize) -> Vec<(Place, Waker)> {
        let oldest = self.waiting.extract_if((Stage::Serving, 0).., |_, _| true).next();
        oldest.into_iter().chain(std::iter::from_fn(|| self.take_next())).take(turns).collect()
    }

    /// Without the round robin, a few busy connections would get all turns for as long as they are new.
    fn take_next(&mut self) -> Option<(Place, Waker)> {
        let mut next = *self.waiting.first_key_value()?.0;
        if next.0 == Stage::Serving {
            let mut later = self.waiting.range((Stage::Serving, self.last_served + 1)..(Stage::Accepted, 0));
            next = later.next().map_or(next, |(place, _)| *place);
            self.last_served = next.1;
        }
        self.waiting.remove_entry(&next)
    }
}

impl Arrivals {
    /// Runs a connection, which takes turns while it is new.
    pub(super) fn admit<F: Future>(&mut self, connection: F) -> impl Future<Output = F::Output> + use<F> {
        self.count += 1;
        let mut arrival = Arrival {
            queue: self.queue.clone(),
            number: self.count,
            is_queued: false,
            turns: 0,
            last_turn: Instant::now(),
        };
        let mut connection = Box::pin(connection);
        poll_fn(move |cx| {
            if arrival.turns < TURNS_MAX {
                ready!(arrival.poll_turn(cx));
            }
            connection.as_mut().poll(cx)
        })
    }
}

struct Arrival {
    queue: Arc<Mutex<Queue>>,
    number: u64,
    /// Whether the connection has joined the queue. It has its turn once it is no longer in there.
    is_queued: bool,
    turns: u32,
    last_turn: Instant,
}

impl Arrival {
    fn place(&self) -> Place {
        let stage = match self.turns {
            0 => Stage::Accepted,
            1..HANDSHAKE_TURNS => Stage::Handshake,
            _ => Stage::Serving,
        };
        (stage, self.number)
    }

    fn poll_turn(&mut self, cx: &Context<'_>) -> Poll<()> {
        let idle_max = if self.turns < LOGIN_TURNS { LOGIN_IDLE_MAX } else { IDLE_MAX };
        // The first turns are for the handshake, however late its client goes on.
        if self.turns > 2 && !self.is_queued && self.last_turn.elapsed() > idle_max {
            self.turns = TURNS_MAX;
            return Poll::Ready(());
        }
        let mut queue = self.queue.lock();
        if self.is_queued {
            self.is_queued = queue.waiting.contains_key(&self.place());
        } else if queue.left > 0 {
            queue.left -= 1;
        } else {
            self.is_queued = true;
        }
        if self.is_queued {
            queue.waiting.insert(self.place(), cx.waker().clone());
            if !std::mem::replace(&mut queue.has_rounds, true) {
                tokio::spawn(start_rounds(self.queue.clone()));
            }
            return Poll::Pending;
        }
        self.turns += 1;
        self.last_turn = Instant::now();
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
        let chosen = queue.take(turns);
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
            tokio::spawn(arrivals.admit(async move { served.lock().push(number) }));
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

    #[test]
    fn a_handshake_goes_before_older_connections_that_are_busy() {
        let place = |number, turns| {
            Arrival { queue: Arc::default(), number, is_queued: false, turns, last_turn: Instant::now() }.place()
        };
        assert!([place(2, 2), place(3, 1), place(1, 100), place(4, 0)].is_sorted());
    }

    #[test]
    fn a_client_from_just_before_the_crowd_does_not_wait_for_all_handshakes() {
        let stage = |number| if number == 1 { Stage::Serving } else { Stage::Handshake };
        let waiting = (1..1000).map(|number| ((stage(number), number), Waker::noop().clone())).collect();
        let mut queue = Queue { waiting, ..Queue::default() };
        let numbers: Vec<_> = queue.take(3).into_iter().map(|((_, number), _)| number).collect();
        assert_eq!(numbers, [1, 2, 3]);
    }

    #[test]
    fn busy_connections_do_not_starve_younger_ones() {
        let mut queue = Queue::default();
        let mut round = || {
            queue.waiting.extend((1..=6).map(|number| ((Stage::Serving, number), Waker::noop().clone())));
            queue.take(3).into_iter().map(|((_, number), _)| number).collect::<Vec<_>>()
        };
        assert_eq!([round(), round(), round()], [[1, 2, 3], [1, 4, 5], [1, 6, 2]]);
    }

    #[tokio::test]
    async fn a_connection_is_still_new_after_a_slow_login() {
        let waits_for_turn = |(turns, idle)| {
            let last_turn = Instant::now() - Duration::from_secs(idle);
            let mut arrival = Arrival { queue: Arc::default(), number: 1, is_queued: false, turns, last_turn };
            arrival.poll_turn(&Context::from_waker(Waker::noop())).is_pending()
        };
        assert_eq!([(8, 5), (8, 30), (40, 5)].map(waits_for_turn), [true, false, false]);
    }

    #[tokio::test]
    async fn silent_connections_hold_no_turn() {
        let mut arrivals = Arrivals::default();
        for _ in 0..1000 {
            tokio::spawn(arrivals.admit(std::future::pending::<()>()));
        }
        assert_eq!(tokio::spawn(arrivals.admit(async { 7 })).await.expect("it ends"), 7);
    }
}
