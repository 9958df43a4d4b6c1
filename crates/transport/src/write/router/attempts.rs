//! Carries out the steps of a [`Route`]: finds the leader, sends to it, and waits.

use std::sync::atomic::Ordering;
use std::time::Duration;

use metrics::counter;
use tailwater_api::write::{RequestId, write_response};
use tailwater_model::MemberId;
use tailwater_plane::ProposeError;
use tailwater_plane::route::{Next, Outcome, Route, Step};
use tailwater_plane::settling::{SETTLED_WRITES, Unaccepted, label_of};
use tailwater_state::ApplyError;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::Inner;
use super::questions::Question;
use crate::write::codec::{self, Failed};
use crate::write::leader_stream::Delivery;
use crate::write::permit::Permit;

/// Delay before retrying after a "not leader" response, unless a new leader becomes known first.
const REFUSED_PAUSE: Duration = Duration::from_millis(50);
/// How long a former leader has for its response once a successor is known, if the successor can't tell the outcome.
const FAREWELL: Duration = Duration::from_secs(1);

/// One request, across its attempts.
struct Attempts {
    route: Route,
    deadline: Instant,
    permit: Option<Permit>,
    former: Option<Box<Former>>,
}

/// The last attempt, whose leader was replaced before it answered.
struct Former {
    leader: MemberId,
    step: Step,
    delivery: oneshot::Receiver<Delivery>,
    until: Instant,
}

impl Inner {
    /// Sends a request to the leader, retrying until it gets a response or times out.
    pub(super) fn ask<Q: Question>(&self, question: &Q) -> impl Future<Output = Result<Q::Answer, ProposeError>> {
        self.follow(Route::new(question.repeat()), question)
    }

    /// Takes the steps of `route`.
    pub(super) async fn follow<Q: Question>(&self, route: Route, question: &Q) -> Result<Q::Answer, ProposeError> {
        let deadline = Instant::now() + self.request_timeout();
        let mut attempts = Attempts { route, deadline, permit: None, former: None };
        loop {
            let known = self.leader.now();
            let leader = self.choose(known);
            let step = attempts.route.step(|| self.new_id(leader));
            if attempts.route.has_effects() {
                attempts.former = None;
            }
            let outcome = if leader == MemberId(0) {
                Outcome::Failed(ProposeError::NoLeader)
            } else if let Some(replica) = self.replica.as_ref().filter(|_| leader == self.greeter.member_id()) {
                question.ask_here(&**replica, step).await
            } else {
                // Boxed, like the waits below, so that this future stays small for requests to the local replica.
                Box::pin(self.ask_member(question, step, (leader, known), &mut attempts)).await
            };
            let mut next = attempts.route.on_outcome(outcome);
            if matches!(step, Step::Settle(_)) && (!matches!(next, Next::Later) || Instant::now() >= deadline) {
                counter!(SETTLED_WRITES, "outcome" => label_of(&next)).increment(1);
            }
            if let Some(former) = attempts.former.take_if(|_| matches!(next, Next::Unknown)) {
                next = attempts.route.on_late_outcome(Box::pin(self.hear_former(question, *former)).await);
            }
            match next {
                Next::Done(result) => return result,
                Next::Unknown => return Err(ProposeError::LeaderChanged),
                _ if Instant::now() >= deadline => return Err(attempts.route.give_up()),
                Next::Now => continue,
                Next::Later => {}
            }
            Box::pin(self.pause(known, deadline)).await;
        }
    }

    /// The ID names the leader, even if the write goes `to` a relay.
    fn new_id(&self, to: MemberId) -> Option<RequestId> {
        let log = self.known_log()?;
        let is_in_vain = self.unaccepted.lock().is_some_and(|last| last.covers(to, log, Instant::now().into_std()));
        self.ids.next(log).filter(|_| !is_in_vain)
    }

    /// Waits until the known leader changes or it is time to retry.
    async fn pause(&self, known: MemberId, deadline: Instant) {
        let end = deadline.min(match known {
            MemberId(0) if self.replica.is_some() => deadline,
            _ => Instant::now() + REFUSED_PAUSE,
        });
        drop(timeout_at(end, self.leader.changed_from(known)).await);
    }

    /// Chooses the member to send to. Returns 0 if the request must wait for a leader.
    fn choose(&self, leader: MemberId) -> MemberId {
        if leader != MemberId(0) || self.replica.is_some() {
            return leader;
        }
        let members = self.greeter.directory().members();
        let turn = self.turn.fetch_add(1, Ordering::Relaxed);
        members.get(turn % members.len().max(1)).map_or(MemberId(0), |member| member.id)
    }

    async fn ask_member<Q: Question>(
        &self,
        question: &Q,
        step: Step,
        (leader, known): (MemberId, MemberId),
        Attempts { route, deadline, permit, former }: &mut Attempts,
    ) -> Outcome<Q::Answer> {
        let request = question.encode(step);
        let bytes = request.encoded_len();
        // All attempts share one permit.
        *permit = permit.take().or_else(|| self.permits.take(question.flow(), bytes));
        let Some(permit) = permit.clone() else { return Outcome::Failed(ProposeError::TooManyRequests) };
        let stream = self.stream(leader);
        // The leader receives this in `ask` of `write/service.rs`.
        let (id, mut delivery) = stream.ask((question.flow(), bytes), request, permit);
        let mut is_sent = false;
        let error = loop {
            tokio::select! {
                biased;
                delivery = &mut delivery => {
                    let delivery = delivery.unwrap_or(Delivery::Broken);
                    self.note_leader(leader, &delivery);
                    return self.outcome(question, step, leader, delivery);
                }
                () = self.leader.is_elsewhere(leader, known), if !is_sent => {
                    if stream.withdraw(id) || !route.has_effects() {
                        break ProposeError::NoLeader;
                    }
                    is_sent = true;
                }
                () = self.leader.succeeded(leader), if is_sent => {
                    let until = (Instant::now() + FAREWELL).min(*deadline);
                    *former = Some(Box::new(Former { leader, step, delivery, until }));
                    break ProposeError::LeaderChanged;
                }
                () = sleep_until(*deadline) => {
                    let is_unsent = stream.withdraw(id) && self.leader.now() == MemberId(0);
                    break if is_unsent { ProposeError::NoLeader } else { ProposeError::Timeout };
                }
            }
        };
        Outcome::Failed(error)
    }

    async fn hear_former<Q: Question>(&self, question: &Q, former: Former) -> Outcome<Q::Answer> {
        match timeout_at(former.until, former.delivery).await {
            Ok(Ok(delivery)) => self.outcome(question, former.step, former.leader, delivery),
            _ => Outcome::Unknown,
        }
    }

    /// Learns from a member's response, or the lack of one, whether it leads.
    fn note_leader(&self, asked: MemberId, delivery: &Delivery) {
        match delivery {
            Delivery::Unsent | Delivery::Broken => self.leader.heard(asked, MemberId(0)),
            Delivery::Answered(write_response::Response::Failure(failure)) => {
                if let Failed::NotLeader(other) = codec::decode_failure(failure.clone()) {
                    self.leader.heard(asked, other);
                }
            }
            Delivery::Answered(_) => self.leader.heard(asked, asked),
        }
    }

    fn outcome<Q: Question>(
        &self,
        question: &Q,
        step: Step,
        leader: MemberId,
        delivery: Delivery,
    ) -> Outcome<Q::Answer> {
        let failure = match delivery {
            Delivery::Unsent => Failed::Error(ProposeError::NoLeader),
            Delivery::Broken => Failed::Error(ProposeError::LeaderChanged),
            Delivery::Answered(write_response::Response::Failure(failure)) => codec::decode_failure(failure),
            Delivery::Answered(response) => return question.decode(response),
        };
        match (failure, step) {
            (Failed::NotLeader(_), _) => Outcome::Failed(ProposeError::NoLeader),
            (Failed::UnknownRequest, Step::Send) => Outcome::Failed(self.too_old(leader)),
            (Failed::UnknownRequest, Step::SendWithId(id)) => {
                *self.unaccepted.lock() = Some(Unaccepted { node: leader, id, at: Instant::now().into_std() });
                Outcome::Unsupported
            }
            (Failed::UnknownRequest, Step::Settle(_)) => Outcome::Unsupported,
            // It is the leader that has stopped, not this node.
            (Failed::Error(ProposeError::Stopped), _) => Outcome::Failed(ProposeError::LeaderChanged),
            (Failed::Error(error), _) => Outcome::Failed(error),
        }
    }

    /// The error for a request that was added after the leader's release, which may be 0.6.0.
    fn too_old(&self, leader: MemberId) -> ProposeError {
        let member = self.greeter.directory().members().into_iter().find(|member| member.id == leader);
        let name = member.map(|member| member.name).filter(|name| !name.is_empty());
        let name = name.unwrap_or_else(|| format!("{:x}", leader.0));
        // This error text is passed to clients unchanged.
        let text = format!("the leader, {name}, runs an earlier release that doesn't support this request; upgrade it");
        ApplyError::TableRefused(text).into()
    }
}
