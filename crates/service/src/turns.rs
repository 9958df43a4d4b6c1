//! A semaphore that groups its waiters by flow (a client's connection), and serves the flows in turn.

use std::sync::Arc;

use parking_lot::Mutex;
use tailwater_model::fair::{FairQueue, Flow};
use tokio::sync::oneshot;

/// A fair semaphore. Clones share their state.
#[derive(Clone)]
pub(crate) struct Turns(Arc<Mutex<State>>);

struct State {
    free: usize,
    waiting: FairQueue<oneshot::Sender<Turn>>,
    /// When the queue reaches this length, callers that have given up are removed.
    sweep_at: usize,
}

/// A permit. When it is dropped, it passes to the next waiter.
pub(crate) struct Turn(Option<Turns>);

impl Default for Turns {
    fn default() -> Self {
        Self::new(1)
    }
}

impl Turns {
    pub(crate) fn new(at_once: usize) -> Self {
        Self(Arc::new(Mutex::new(State { free: at_once, waiting: FairQueue::default(), sweep_at: 0 })))
    }

    pub(super) fn are_taken(&self) -> bool {
        self.0.lock().free == 0
    }

    /// Waits for a turn. Cancel safe.
    pub(crate) async fn take(&self, flow: Flow) -> Turn {
        let (give, turn) = oneshot::channel();
        {
            let mut state = self.0.lock();
            if state.free > 0 {
                state.free -= 1;
                return Turn(Some(self.clone()));
            }
            if state.waiting.len() >= state.sweep_at {
                state.waiting.retain(|waiter| !waiter.is_closed());
                state.sweep_at = 2 * state.waiting.len();
            }
            state.waiting.push(flow, 1, give);
        }
        turn.await.expect("a waiter leaves the queue only with a turn")
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        while let Some(turns) = self.0.take() {
            let mut state = turns.0.lock();
            let Some(next) = state.waiting.take(0).pop() else { return state.free += 1 };
            drop(state);
            self.0 = next.send(Self(Some(turns))).err().and_then(|mut unwanted| unwanted.0.take());
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn a_quiet_flow_overtakes_and_no_turn_is_lost() {
        let turns = Turns::new(1);
        let ask = |name: &str| Box::pin(turns.take(Flow::new(name.as_bytes(), 0)));
        let first = ask("noisy").now_or_never().expect("a free turn");
        let mut waiting: Vec<_> = ["noisy"; 40].into_iter().chain(["quiet"]).map(ask).collect();
        assert!(waiting.iter_mut().all(|turn| turn.now_or_never().is_none()));
        drop(first);
        drop(waiting.remove(0));
        let quiet = waiting.pop().and_then(|turn| turn.now_or_never()).expect("the second turn");
        drop((waiting, quiet));
        assert!(!turns.are_taken());
    }
}
