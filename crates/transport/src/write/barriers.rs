//! Combines a node's read barriers into shared requests to a remote leader. Only one request is in flight at a time.
//! Barriers that arrive in the meantime wait for the next request, because a read may only rely on a leadership
//! confirmation that started after the read arrived.

use parking_lot::Mutex;
use tailwater_model::Position;
use tailwater_plane::ProposeError;
use tokio::sync::oneshot;

use super::codec::{self, Failed};

/// Maximum number of waiting barriers.
const WAITERS_MAX: usize = 1 << 16;

/// Receives the result of one barrier.
pub(super) type BarrierWaiter = oneshot::Sender<Result<Position, ProposeError>>;

/// The barriers that are waiting for the next request.
#[derive(Default)]
pub(super) struct Barriers {
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    gathering: Vec<BarrierWaiter>,
    is_asking: bool,
}

impl Barriers {
    /// Joins the next request. Returns a receiver for the result, and whether the caller must start the request loop.
    ///
    /// # Errors
    /// Fails with `TooManyRequests` if too many barriers are already waiting.
    pub(super) fn join(&self) -> Result<(oneshot::Receiver<Result<Position, ProposeError>>, bool), ProposeError> {
        let (waiter, answer) = oneshot::channel();
        let mut state = self.state.lock();
        if state.gathering.len() >= WAITERS_MAX {
            return Err(ProposeError::TooManyRequests);
        }
        state.gathering.push(waiter);
        Ok((answer, !std::mem::replace(&mut state.is_asking, true)))
    }

    /// Takes the waiters for the next request. Returns `None` if there are none, which ends the request loop.
    pub(super) fn next(&self) -> Option<Vec<BarrierWaiter>> {
        let mut state = self.state.lock();
        state.gathering.retain(|waiter| !waiter.is_closed());
        state.is_asking = !state.gathering.is_empty();
        state.is_asking.then(|| std::mem::take(&mut state.gathering))
    }
}

/// Sends the same result to all waiters.
pub(super) fn answer_all(waiters: Vec<BarrierWaiter>, answer: Result<Position, ProposeError>) {
    let answer = answer.map_err(|error| codec::encode_error(&error));
    for waiter in waiters {
        let answer = answer.clone().map_err(|failure| match codec::decode_failure(failure) {
            Failed::Error(error) => error,
            Failed::NotLeader(_) | Failed::UnknownRequest => ProposeError::NoLeader,
        });
        // The waiter may have given up already.
        drop(waiter.send(answer));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_barrier_arriving_during_a_request_waits_for_the_next() {
        let barriers = Barriers::default();
        let (mut first, must_ask) = barriers.join().expect("room");
        assert!(must_ask);
        let asked = barriers.next().expect("one waits");
        let (mut second, must_ask) = barriers.join().expect("room");
        assert!(!must_ask, "somebody asks already");
        answer_all(asked, Ok(Position(5)));
        assert_eq!(first.try_recv().expect("answered").expect("passed"), Position(5));
        assert!(second.try_recv().is_err(), "it came after the question was asked");
        answer_all(barriers.next().expect("the second"), Err(ProposeError::Timeout));
        assert!(matches!(second.try_recv(), Ok(Err(ProposeError::Timeout))));
        assert!(barriers.next().is_none());
        assert!(barriers.join().expect("room").1, "the asking has ended");
    }
}
