//! Chooses the replica for each attempt of a call, a stream, or a question about a lost write.
//!
//! Whether there may be another attempt at all is decided elsewhere: see [`unanswered`](super::unanswered).

use std::sync::Arc;
use std::time::Duration;

use tailwater_model::KeyRange;

use super::unanswered::Retry;
use super::{ATTEMPTS_MAX, Forwarder, Replica};

/// How often a call returns to a replica for free, because a closing connection hasn't taken it.
const RETURNS_MAX: usize = 8;
/// The number of pauses, and their length, while waiting to learn a restarted replica's new secret.
const PAUSES_MAX: usize = 30;
const PAUSE: Duration = Duration::from_millis(100);

/// The attempts of one call.
pub(super) struct Attempts<'a> {
    forwarder: &'a Forwarder,
    ranges: &'a [KeyRange],
    /// The replicas that aren't chosen any more.
    asked: Vec<u64>,
    /// Those of them that are chosen again after a pause.
    restarted: Vec<u64>,
    /// The replica to ask again if no other is left.
    again: Option<Arc<Replica>>,
    /// The number of failed attempts that count towards [`ATTEMPTS_MAX`].
    failures: usize,
    returns: usize,
    pauses: usize,
}

impl<'a> Attempts<'a> {
    /// Only replicas that hold `ranges` are chosen, and none of `excluded`.
    pub(super) fn new(forwarder: &'a Forwarder, ranges: &'a [KeyRange], excluded: Vec<u64>) -> Self {
        let restarted = Vec::new();
        Self { forwarder, ranges, asked: excluded, restarted, again: None, failures: 0, returns: 0, pauses: 0 }
    }

    /// Returns the leader, if it takes calls and hasn't had this one.
    pub(super) fn leader(&self) -> Option<Arc<Replica>> {
        self.forwarder.leader().filter(|leader| self.failures < ATTEMPTS_MAX && !self.asked.contains(&leader.id()))
    }

    /// Returns the replica for the next attempt, or `None` if the call must fail.
    pub(super) async fn next(&mut self) -> Option<Arc<Replica>> {
        if self.failures >= ATTEMPTS_MAX {
            return None;
        }
        match self.forwarder.pick(self.ranges, &self.asked).or_else(|| self.again.take()) {
            Some(replica) => Some(replica),
            None => Box::pin(self.wait()).await,
        }
    }

    async fn wait(&mut self) -> Option<Arc<Replica>> {
        if !self.restarted.is_empty() && self.pauses < PAUSES_MAX {
            self.pauses += 1;
            tokio::time::sleep(PAUSE).await;
            let restarted = std::mem::take(&mut self.restarted);
            self.asked.retain(|id| !restarted.contains(id));
            if let Some(replica) = self.forwarder.pick(self.ranges, &self.asked) {
                return Some(replica);
            }
        }
        self.forwarder.await_replica(self.ranges, &self.asked).await
    }

    /// Whether another attempt may follow the current one.
    pub(super) fn has_next(&self) -> bool {
        self.failures + 1 < ATTEMPTS_MAX
    }

    /// Records the failure of the attempt at `replica`.
    pub(super) fn on_failure(&mut self, replica: Arc<Replica>, retry: Retry) {
        self.asked.push(replica.id());
        match retry {
            Retry::Nowhere => self.failures = ATTEMPTS_MAX,
            Retry::Elsewhere => self.failures += 1,
            Retry::Unsent => {}
            Retry::Later => self.restarted.push(replica.id()),
            Retry::NotTaken if self.returns < RETURNS_MAX => {
                self.returns += 1;
                self.again = Some(replica);
            }
            Retry::Anywhere | Retry::NotTaken => {
                self.failures += 1;
                self.again = Some(replica);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns how many attempts a call gets if each fails in the same way.
    async fn count(replicas: u64, retry: Retry) -> usize {
        let forwarder = Forwarder::new(1 << 20, None);
        for id in 0..replicas {
            forwarder.add_served(id, |_| unreachable!("nothing is sent"));
        }
        let mut attempts = Attempts::new(&forwarder, &[], Vec::new());
        let mut count = 0;
        while let Some(replica) = attempts.next().await {
            attempts.on_failure(replica, retry);
            count += 1;
        }
        count
    }

    #[tokio::test(start_paused = true)]
    async fn an_attempt_that_sent_nothing_does_not_count() {
        assert_eq!(count(7, Retry::Nowhere).await, 1);
        assert_eq!(count(7, Retry::Elsewhere).await, ATTEMPTS_MAX);
        assert_eq!(count(7, Retry::Unsent).await, 7);
        assert_eq!(count(1, Retry::Anywhere).await, ATTEMPTS_MAX);
        assert_eq!(count(1, Retry::NotTaken).await, RETURNS_MAX + ATTEMPTS_MAX);
    }

    #[tokio::test(start_paused = true)]
    async fn a_call_waits_for_restarted_replicas_only_if_no_other_is_left() {
        let begun = tokio::time::Instant::now();
        assert_eq!(count(2, Retry::Later).await, 2 * (PAUSES_MAX + 1));
        assert_eq!(begun.elapsed(), Duration::from_secs(3));
    }
}
