//! Tracks the calls on one batch stream, and decides what happens to them when the stream ends. This code is
//! synchronous and does no IO.
//!
//! Invariant: a call is either `waiting` (none of its bytes have been sent) or `sent` (it may have taken effect).

use std::collections::BTreeMap;

use bytes::Bytes;
use http::HeaderMap;
use tailwater_api::grpc;
use tailwater_rpc::batch::{CALLS_MAX, put_head};
use tailwater_rpc::verdict::Verdict;

use crate::route::unanswered::Unanswered;

/// If this many bytes are queued, the stream's flow control window is the bottleneck. Further calls then get their own
/// streams.
const WAITING_BYTES_MAX: usize = 256 << 10;
/// While the replica has this many calls in progress, further calls wait to form a larger batch. Each batch of reads
/// costs the replica a round trip to the leader, and it only makes one round trip at a time anyway.
const BUSY_CALLS: usize = 32;
/// A stream is reported as stalled after a whole tick without a response, and then again at this interval, in ticks.
const STALLED_TICKS: u32 = 4;
/// The number of ticks after which a stream is abandoned if it hasn't been accepted, or if its calls haven't been
/// answered. A replica accepts a stream immediately, and times out its calls much sooner than this. However, a proxy
/// may silently drop one stream while still forwarding the connection's health checks.
const UNACCEPTED_TICKS_MAX: u32 = 16;
const UNANSWERED_TICKS_MAX: u32 = 120;
/// A stream closes after this many ticks without a call, so that its connection can go idle. Even an idle Kubernetes
/// cluster makes enough calls to keep the stream open.
const IDLE_TICKS_MAX: u32 = 4;

/// The calls on one stream. `A` is the type that receives a call's answer.
pub(super) struct Calls<A> {
    phase: Phase,
    waiting: Vec<(u32, A)>,
    /// The requests for the calls that are waiting to be sent.
    batch: Vec<u8>,
    sent: BTreeMap<u32, A>,
    last_id: u32,
    /// The number of ticks since the last call was added.
    idle_ticks: u32,
    /// How many ticks the sent calls have been waiting since the last answer.
    waited_ticks: u32,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Closed,
    /// The response hasn't started yet.
    Opening,
    Open,
    /// A proxy blocks this path.
    Unsupported,
}

/// The action that the driver must take for a new call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Added {
    /// There is no stream yet.
    Open,
    /// The call is the first of the next batch.
    Send,
    Nothing,
}

/// The state of a stream at a tick.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Tick {
    Working,
    /// The stream's calls have gone unanswered for some time.
    Stalled,
    /// The stream's calls have gone unanswered for so long that the stream must be abandoned.
    Lost,
    /// The stream was idle, and is now closed.
    Closed,
}

/// What to do with a call whose stream has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fate {
    /// The call had no effect. Send it again without batching.
    Alone,
    Failed(Unanswered),
}

impl<A> Default for Calls<A> {
    fn default() -> Self {
        Self {
            phase: Phase::Closed,
            waiting: Vec::new(),
            batch: Vec::new(),
            sent: BTreeMap::new(),
            last_id: 0,
            idle_ticks: 0,
            waited_ticks: 0,
        }
    }
}

impl<A> Calls<A> {
    pub(super) fn is_busy(&self) -> bool {
        self.sent.len() >= BUSY_CALLS
    }

    /// Whether there is more than one call.
    pub(super) fn has_company(&self) -> bool {
        self.waiting.len() + self.sent.len() > 1
    }

    /// Queues a call. Returns `None` if it must be sent without batching.
    pub(super) fn add(&mut self, kind: u8, headers: &HeaderMap, message: &[u8], answer: A) -> Option<Added> {
        let is_full = self.batch.len() > WAITING_BYTES_MAX || self.waiting.len() + self.sent.len() >= CALLS_MAX;
        let added = match self.phase {
            Phase::Unsupported => return None,
            _ if is_full => return None,
            Phase::Closed => Added::Open,
            Phase::Opening | Phase::Open if self.waiting.is_empty() => Added::Send,
            Phase::Opening | Phase::Open => Added::Nothing,
        };
        if added == Added::Open {
            self.phase = Phase::Opening;
        }
        self.last_id = self.last_id.wrapping_add(1);
        self.idle_ticks = 0;
        self.waiting.push((self.last_id, answer));
        put_head(&mut self.batch, self.last_id, kind, headers);
        grpc::put_prefix(&mut self.batch, message.len());
        self.batch.extend_from_slice(message);
        Some(added)
    }

    /// Returns the requests for all waiting calls, and marks those calls as sent.
    pub(super) fn take_batch(&mut self) -> Bytes {
        self.sent.extend(self.waiting.drain(..));
        // The next batch is likely to be of a similar size.
        let next = Vec::with_capacity(self.batch.len() + self.batch.len() / 4);
        std::mem::replace(&mut self.batch, next).into()
    }

    pub(super) fn on_accepted(&mut self) {
        self.phase = Phase::Open;
    }

    /// Returns `None` if no call with this ID was sent to the replica.
    pub(super) fn on_answer(&mut self, id: u32) -> Option<A> {
        self.waited_ticks = 0;
        self.sent.remove(&id)
    }

    /// Advances by one tick. `is_retired` means that the connection accepts no further calls, and is only waiting for
    /// this stream to end.
    pub(super) fn tick(&mut self, is_retired: bool) -> Tick {
        self.idle_ticks += 1;
        if (is_retired || self.idle_ticks > IDLE_TICKS_MAX) && self.waiting.is_empty() && self.sent.is_empty() {
            *self = Self::default();
            return Tick::Closed;
        }
        self.waited_ticks = if self.sent.is_empty() { 0 } else { self.waited_ticks + 1 };
        if self.waited_ticks >= if self.phase == Phase::Open { UNANSWERED_TICKS_MAX } else { UNACCEPTED_TICKS_MAX } {
            return Tick::Lost;
        }
        if self.waited_ticks % STALLED_TICKS == 2 { Tick::Stalled } else { Tick::Working }
    }

    /// Closes a stream that was refused or has failed. Returns all unanswered calls.
    pub(super) fn on_end(&mut self, end: Result<Verdict, Unanswered>) -> Vec<(A, Fate)> {
        let (of_sent, of_waiting) = match end {
            // Only UNIMPLEMENTED proves that the replica hasn't read any of the calls. Any other response may come from
            // a proxy.
            Ok(Verdict::Unimplemented) => (Fate::Alone, Fate::Alone),
            Ok(_) => (Fate::Failed(Unanswered::Unreached), Fate::Failed(Unanswered::NotTaken)),
            Err(why) => (Fate::Failed(why), Fate::Failed(Unanswered::NotTaken)),
        };
        let phase = match end {
            Ok(Verdict::Unimplemented | Verdict::Final) => Phase::Unsupported,
            Ok(Verdict::FailedByProxy(status)) if status.is_client_error() => Phase::Unsupported,
            _ => Phase::Closed,
        };
        let Self { sent, waiting, .. } = std::mem::replace(self, Self { phase, ..Self::default() });
        let sent = sent.into_values().map(|answer| (answer, of_sent));
        sent.chain(waiting.into_iter().map(|(_, answer)| (answer, of_waiting))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a stream that has sent the call 'a', while 'b' waits.
    fn begun() -> Calls<char> {
        let mut calls = Calls::default();
        assert_eq!(calls.add(1, &HeaderMap::new(), b"", 'a'), Some(Added::Open));
        assert!(!calls.take_batch().is_empty());
        assert_eq!(calls.add(1, &HeaderMap::new(), b"", 'b'), Some(Added::Send));
        calls
    }

    #[test]
    fn a_proxys_answer_fails_the_sent_calls_and_leaves_batches_on() {
        for end in [Ok(Verdict::LostByProxy), Ok(Verdict::Elsewhere), Err(Unanswered::Unreached)] {
            let mut calls = begun();
            let fates = [('a', Fate::Failed(Unanswered::Unreached)), ('b', Fate::Failed(Unanswered::NotTaken))];
            assert_eq!(calls.on_end(end), fates);
            assert_eq!(calls.add(1, &HeaderMap::new(), b"", 'c'), Some(Added::Open));
        }
    }

    #[test]
    fn an_older_replica_gets_each_call_by_itself() {
        let mut calls = begun();
        assert_eq!(calls.on_end(Ok(Verdict::Unimplemented)), [('a', Fate::Alone), ('b', Fate::Alone)]);
        assert_eq!(calls.add(1, &HeaderMap::new(), b"", 'c'), None);
    }

    #[test]
    fn a_proxy_that_forbids_the_path_turns_batches_off_but_proves_nothing() {
        let mut calls = begun();
        let fates = calls.on_end(Ok(Verdict::FailedByProxy(http::StatusCode::FORBIDDEN)));
        assert_eq!(fates[0], ('a', Fate::Failed(Unanswered::Unreached)));
        assert_eq!(calls.add(1, &HeaderMap::new(), b"", 'c'), None);
    }

    #[test]
    fn a_stream_without_answers_is_given_up() {
        let ticks_until_lost = |mut calls: Calls<char>| (1..).find(|_| calls.tick(false) == Tick::Lost);
        assert_eq!(ticks_until_lost(begun()), Some(UNACCEPTED_TICKS_MAX));
        let mut accepted = begun();
        accepted.on_accepted();
        assert_eq!(ticks_until_lost(accepted), Some(UNANSWERED_TICKS_MAX));
    }

    #[test]
    fn a_stream_closes_only_once_all_its_calls_are_answered() {
        let mut calls = begun();
        assert_eq!(calls.on_answer(2), None, "it isn't sent yet");
        calls.take_batch();
        assert_eq!(calls.on_answer(2), Some('b'));
        assert_eq!(
            [calls.tick(true), calls.tick(true), calls.tick(true)],
            [Tick::Working, Tick::Stalled, Tick::Working]
        );
        assert_eq!(calls.on_answer(1), Some('a'));
        assert_eq!(calls.tick(true), Tick::Closed);
    }

    #[test]
    fn an_idle_stream_waits_a_little_for_the_next_call() {
        let mut calls = begun();
        calls.take_batch();
        assert_eq!((calls.on_answer(1), calls.on_answer(2)), (Some('a'), Some('b')));
        assert_eq!((1..).find(|_| calls.tick(false) == Tick::Closed), Some(IDLE_TICKS_MAX + 1));
    }
}
