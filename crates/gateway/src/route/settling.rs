//! Finds out what became of a write whose leader was lost.
//!
//! A gateway writes to the leader's client port, so the router that could settle the write dies with the leader. The
//! gateway therefore makes the request ID, and another replica asks the next leader about it.

use std::pin::{Pin, pin};
use std::sync::Arc;

use http::HeaderMap;
use tailwater_api::write::RequestId;
use tailwater_model::MemberId;
use tailwater_plane::settling::KnownLog;
use tokio::sync::futures::Notified;

use super::replica::{Call, Replica};
use super::unanswered::Unanswered;
use super::{ATTEMPTS_MAX, Forwarder};
use crate::wire::answers::status_of;
use crate::wire::batch::{SETTLE, WITH_ID};
use crate::wire::position::MAY_REFUSE;
use crate::wire::request_id;
use crate::wire::status::Fault;
use crate::wire::verdict::Verdict;

/// `None` means that nothing was sent, because the call can't be batched.
type Attempt = Option<Result<Call, Unanswered>>;

/// A write that fits into a batch.
pub(super) struct Write<'a> {
    pub(super) id: RequestId,
    pub(super) kind: u8,
    pub(super) headers: &'a (dyn Fn() -> HeaderMap + Sync),
    pub(super) message: &'a [u8],
}

impl Write<'_> {
    async fn send(&self, replica: &Replica, flag: u8) -> Attempt {
        let mut headers = (self.headers)();
        request_id::put(&mut headers, self.id);
        if flag == SETTLE {
            // No replica makes progress before the next leader is elected.
            headers.remove(MAY_REFUSE);
        }
        replica.call_batched(self.kind | flag, headers, self.message).await
    }
}

impl Forwarder {
    /// Lets writes to the leader have request IDs. Call this after each update of the replicas.
    #[doc(hidden)]
    pub fn set_log(&self, log: Option<KnownLog>) {
        *self.shared.log.lock() = log;
    }

    pub(super) fn new_id(&self, leader: &Replica) -> Option<RequestId> {
        let mut log = self.shared.log.lock().filter(|_| leader.takes_ids())?;
        let answered = self.shared.answered.place();
        if (answered.history, answered.term) == (log.history, log.term) {
            log.position = log.position.max(answered.position);
        }
        Some(self.shared.request_ids.next(MemberId(leader.id()), log))
    }

    /// Sends a write to the leader. If its answer is lost, returns that of a replica that has settled it.
    pub(super) async fn write_with_id(&self, leader: &Replica, write: &Write<'_>) -> Attempt {
        let deposed = self.shared.deposed.notified();
        let mut sending = pin!(write.send(leader, WITH_ID));
        let answer = tokio::select! {
            biased;
            answer = &mut sending => answer?,
            () = leader.found_silent() => Box::pin(self.settle_meanwhile(write, sending, deposed)).await?,
        };
        if is_unknown(&answer)
            && let Some(settled) = Box::pin(self.settle(write)).await
        {
            return Some(Ok(settled));
        }
        Some(answer)
    }

    /// Settles a write whose silent leader may still answer.
    async fn settle_meanwhile(
        &self,
        write: &Write<'_>,
        sending: Pin<&mut impl Future<Output = Attempt>>,
        deposed: Notified<'_>,
    ) -> Attempt {
        let settling = async {
            let settled = self.settle(write).await;
            if settled.is_none() {
                deposed.await;
            }
            settled.ok_or(Unanswered::Unreached)
        };
        tokio::select! {
            biased;
            answer = sending => answer,
            settled = settling => Some(settled),
        }
    }

    /// Returns the write's answer, or one with [`Verdict::NoEffect`]. Any other answer says nothing about the write.
    async fn settle(&self, write: &Write<'_>) -> Option<Call> {
        let is_unfit = |replica: &&Arc<Replica>| !replica.takes_ids() || replica.id() == write.id.leader;
        let mut excluded: Vec<_> = self.shared.replicas.read().iter().filter(is_unfit).map(|it| it.id()).collect();
        for _ in 0..ATTEMPTS_MAX {
            let replica = self.pick(&[], &excluded)?;
            excluded.push(replica.id());
            let asking = async { write.send(&replica, SETTLE).await.unwrap_or(Err(Unanswered::NoRoom)) };
            match replica.unless_silent(pin!(asking)).await {
                Ok(call) if call.verdict == Verdict::NoEffect || error_of(&call).is_none() => return Some(call),
                Ok(Call { verdict: Verdict::Final, .. }) | Err(Unanswered::Late) => return None,
                _ => {}
            }
        }
        None
    }
}

/// Whether the write may have been applied, and its client still waits.
fn is_unknown(answer: &Result<Call, Unanswered>) -> bool {
    match answer {
        Ok(call) if call.verdict == Verdict::Elsewhere => true,
        Ok(call) => error_of(call).is_some_and(|fault| fault.status() == Fault::LeaderChanged.status()),
        Err(why) => matches!(why, Unanswered::BrokenOff | Unanswered::FailedByProxy(_) | Unanswered::Unreached),
    }
}

fn error_of(call: &Call) -> Option<Fault> {
    status_of(call.response.headers())?.err()
}
