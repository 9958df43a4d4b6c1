//! Finds out what became of a write whose replica was lost.
//!
//! A replica's router could settle the write, but it dies with the replica. The gateway therefore makes the request ID,
//! and another replica asks the leader about it.

use std::pin::{Pin, pin};
use std::sync::Arc;

use metrics::counter;
use tailwater_api::write::RequestId;
use tailwater_model::MemberId;
use tailwater_plane::ProposeError;
use tailwater_plane::route::{Next, Outcome, Route, Step};
use tailwater_plane::settling::{KnownLog, SETTLED_WRITES, Unaccepted, label_of};
use tailwater_rpc::batch::{SETTLE, WITH_ID};
use tailwater_rpc::position::MAY_REFUSE;
use tailwater_rpc::request_id;
use tokio::sync::futures::Notified;
use tokio::time::Instant;

use super::Forwarder;
use super::attempts::Attempts;
use super::replica::Replica;
use super::unanswered::{Retry, Unanswered, outcome_of};
use super::unary::{Answer, Unary};

/// The answer for the client if the call ends here, and whether it does.
type Ended = (Answer, Next<()>);

impl Forwarder {
    /// Lets writes have request IDs. Call this after each update of the replicas.
    pub fn set_log(&self, log: Option<KnownLog>) {
        *self.shared.log.lock() = log;
    }
}

impl Unary<'_> {
    /// Returns an ID for an attempt at `replica`, if that takes one.
    pub(super) fn new_id(&self, replica: &Replica, is_leader: bool) -> Option<RequestId> {
        let (shared, node) = (&self.forwarder.shared, MemberId(replica.id()));
        let takes_id = if is_leader { replica.takes_ids() } else { replica.passes_ids() };
        let mut log = shared.log.lock().filter(|_| takes_id)?;
        if is_leader {
            log.leader = node;
        } else if replica.unaccepted.lock().is_some_and(|last| last.covers(node, log, Instant::now().into_std())) {
            return None;
        }
        let answered = shared.answered.place();
        if (answered.history, answered.term) == (log.history, log.term) {
            log.position = log.position.max(answered.position);
        }
        shared.request_ids.next(log)
    }

    /// Sends the write to `replica`, and settles it if its answer is lost. Returns `None` if nothing was sent, because
    /// the replica has just restarted, or its secret is unknown.
    pub(super) async fn write_with_id(
        &self,
        replica: &Arc<Replica>,
        id: RequestId,
        route: &mut Route,
    ) -> Option<Ended> {
        let deposed = self.forwarder.shared.deposed.notified();
        let mut sending = pin!(self.send_with_id(replica, id, WITH_ID));
        let answer = tokio::select! {
            biased;
            answer = &mut sending => answer?,
            () = replica.found_silent() => {
                return Box::pin(self.settle_meanwhile(replica, id, route, sending, deposed)).await;
            }
        };
        let outcome = outcome_of(Step::SendWithId(id), &answer, false);
        if matches!(outcome, Outcome::Unsupported) {
            let (node, at) = (MemberId(replica.id()), Instant::now().into_std());
            *replica.unaccepted.lock() = Some(Unaccepted { node, id, at });
        }
        let next = route.on_outcome(outcome);
        if route.has_effects() {
            return Some((answer, next));
        }
        Some(Box::pin(self.settle((replica, Retry::NotTaken), id, route)).await.unwrap_or((answer, Next::Unknown)))
    }

    /// Settles a write whose silent replica may still answer.
    async fn settle_meanwhile(
        &self,
        silent: &Arc<Replica>,
        id: RequestId,
        route: &mut Route,
        sending: Pin<&mut impl Future<Output = Option<Answer>>>,
        deposed: Notified<'_>,
    ) -> Option<Ended> {
        route.on_outcome::<()>(Outcome::Failed(ProposeError::LeaderChanged));
        let settling = async {
            let settled = self.settle((silent, Retry::Unsent), id, route).await;
            if settled.is_none() {
                deposed.await;
            }
            settled.unwrap_or((Err(Unanswered::Unreached), Next::Unknown))
        };
        let late = tokio::select! {
            biased;
            late = sending => late.unwrap_or(Err(Unanswered::NotTaken)),
            settled = settling => return Some(settled),
        };
        Some(match outcome_of(Step::SendWithId(id), &late, false) {
            Outcome::Failed(ProposeError::LeaderChanged) => {
                self.settle((silent, Retry::NotTaken), id, route).await.unwrap_or((late, Next::Unknown))
            }
            outcome => (late, route.on_late_outcome(outcome)),
        })
    }

    /// Asks other replicas what became of the write. `retry` says whether the one that `had` it may be asked too, if
    /// no other is left. Returns `None` if the outcome stays unknown.
    async fn settle(&self, (had, retry): (&Arc<Replica>, Retry), id: RequestId, route: &mut Route) -> Option<Ended> {
        let unfit =
            self.forwarder.shared.replicas.read().iter().filter(|it| !it.takes_ids()).map(|it| it.id()).collect();
        let mut attempts = Attempts::new(self.forwarder, &[], unfit);
        attempts.on_failure(had.clone(), retry);
        let mut settled = None;
        while let Some(replica) = attempts.next().await {
            let asking = async { self.send_with_id(&replica, id, SETTLE).await.unwrap_or(Err(Unanswered::NoRoom)) };
            let answer = replica.unless_silent(pin!(asking)).await;
            match route.on_outcome(outcome_of(Step::Settle(id), &answer, false)) {
                Next::Later => attempts.on_failure(replica, Retry::of(&answer)),
                Next::Unknown => break,
                next @ (Next::Done(_) | Next::Now) => {
                    settled = Some((answer, next));
                    break;
                }
            }
        }
        let next = settled.as_ref().map_or(&Next::Unknown, |(_, next)| next);
        counter!(SETTLED_WRITES, "outcome" => label_of(next)).increment(1);
        settled
    }

    /// `flag` says what the replica does with the ID. Returns `None` if nothing was sent, because the replica hasn't
    /// announced that it takes such a call.
    async fn send_with_id(&self, replica: &Replica, id: RequestId, flag: u8) -> Option<Answer> {
        let headers = || {
            let mut headers = self.headers();
            request_id::put(&mut headers, id);
            if flag == SETTLE {
                // No replica makes progress before the next leader is elected.
                headers.remove(MAY_REFUSE);
            }
            headers
        };
        if let Some(kind) = self.kind.filter(|_| replica.takes_ids())
            && let Some(answer) = replica.call_batched(kind | flag, headers(), self.message).await
        {
            return Some(answer);
        }
        let proof = replica.proof().filter(|_| replica.takes_ids())?;
        let mut headers = headers();
        headers.insert(if flag == SETTLE { request_id::TO_SETTLE } else { request_id::TO_PROPOSE }, proof);
        Some(Box::pin(self.send_alone(replica, headers, request_id::frame(self.message))).await)
    }
}
