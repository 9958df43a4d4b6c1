//! Runs the router's core on a node outside the cell. Bugs are planted where a step reaches its member.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use tailwater_api::write::{RequestId, command::Command};
use tailwater_consensus::Consensus;
use tailwater_model::MemberId;
use tailwater_plane::route::{Next, Outcome, Repeat, Route, Step};
use tailwater_plane::settling::KnownLog;
use tailwater_plane::{Plane as _, Proposal, ProposeError};
use tailwater_state::Applied;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::links::{Cut, Hop};
use super::{DELAY_MS_MAX, FailoverBug, World, index_of};
use crate::processes::MEMBERS;

const TIMEOUT: Duration = Duration::from_secs(7);
const LOOK: Duration = Duration::from_millis(50);
const FAREWELL: Duration = Duration::from_millis(300);

/// What a leader has done with a request ID.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Attempt {
    /// It has the write, and hasn't answered yet.
    Taken,
    /// It has said that the write had no effect.
    Settled,
}

impl World {
    pub(super) async fn route(
        self: &Rc<Self>,
        client: usize,
        key: &Bytes,
        command: Command,
    ) -> Result<Applied, ProposeError> {
        let deadline = Instant::now() + TIMEOUT;
        let mut route = Route::new(Repeat::of(&command));
        let mut former = None;
        while Instant::now() < deadline {
            let Some(((leader, _), (_, log))) = self.any_view().zip(self.any_view()) else {
                sleep(LOOK).await;
                continue;
            };
            let step = route.step(|| self.ids.next(KnownLog { leader, ..log }));
            let hops = self.hops(client, leader);
            self.links.set_awaited(client, &hops);
            let mut answer = self.send(leader, hops, step, key.clone(), command.clone());
            let outcome = tokio::select! {
                biased;
                outcome = &mut answer => outcome.ok(),
                _ = timeout_at(deadline, self.lose(leader)) => None,
            };
            self.links.set_awaited(client, &[]);
            if route.has_effects() {
                former = Some(answer).filter(|answer| !answer.is_terminated());
            }
            self.stage.trace(|| format!("write {key:?}: {step:?} at {leader:?}: {outcome:?}"));
            let outcome = outcome.unwrap_or(Outcome::Failed(ProposeError::LeaderChanged));
            self.count(step, &outcome);
            let mut next = route.on_outcome(outcome);
            if let Some(former) = former.take_if(|_| matches!(next, Next::Unknown))
                && let Ok(Ok(outcome)) = timeout(FAREWELL, former).await
            {
                next = route.on_late_outcome(outcome);
            }
            match next {
                Next::Done(result) => return result,
                Next::Unknown => return Err(ProposeError::LeaderChanged),
                Next::Now => {}
                Next::Later => sleep(LOOK).await,
            }
        }
        Err(route.give_up())
    }

    fn count(&self, step: Step, outcome: &Outcome<Applied>) {
        let mut report = self.report.borrow_mut();
        match outcome {
            Outcome::Answered(_) if matches!(step, Step::Settle(_)) => report.settled += 1,
            Outcome::NoEffect => report.sent_again += 1,
            Outcome::Unknown => report.unknown += 1,
            _ => {}
        }
    }

    /// Returns the leader and the log, as some member knows them. Only in the storm may it be one that is cut off.
    fn any_view(&self) -> Option<(MemberId, KnownLog)> {
        let member = self.stage.index(MEMBERS);
        let replica = self.replica(member).filter(|_| !self.processes.is_cut(member) || self.in_storm(300))?;
        Some((replica.status().leader, replica.known_log()?)).filter(|(leader, _)| *leader != MemberId(0))
    }

    /// Resolves when a successor is known, or the stream breaks.
    async fn lose(&self, leader: MemberId) {
        loop {
            sleep(LOOK).await;
            let breaks = self.in_storm(100) || self.breaks_streams.get();
            if breaks || self.any_view().is_some_and(|(other, _)| other != leader) {
                return;
            }
        }
    }

    fn send(
        self: &Rc<Self>,
        to: MemberId,
        hops: Vec<Hop>,
        step: Step,
        key: Bytes,
        command: Command,
    ) -> oneshot::Receiver<Outcome<Applied>> {
        let member = index_of(to);
        let (reply, answer) = oneshot::channel();
        let refused_at = self.links.first_cut(&hops).filter(|(_, cut)| *cut == Cut::Refusing).map(|(at, _)| at);
        let Some(replica) = self.replica(member).filter(|_| refused_at.is_none()) else {
            self.links.on_end(&hops, refused_at.unwrap_or(hops.len().saturating_sub(1)));
            drop(reply.send(Outcome::Failed(ProposeError::NoLeader)));
            return answer;
        };
        let world = Rc::clone(self);
        self.processes.spawn(member, async move {
            world.travel(member).await;
            if !world.cross(&hops).await {
                return;
            }
            let outcome = world.take(&replica, step, command).await;
            if let (Step::Send | Step::SendWithId(_), Outcome::Answered(applied)) = (step, &outcome) {
                world.applied.borrow_mut().insert(key, applied.answer.clone());
            }
            world.travel(member).await;
            if world.cross(&hops).await {
                world.links.on_end(&hops, hops.len());
                drop(reply.send(outcome));
            } else if world.bug == Some(FailoverBug::ResentAfterCut) {
                drop(reply.send(Outcome::Failed(ProposeError::NoLeader)));
            }
        });
        answer
    }

    /// Returns whether a request or an answer gets over the fanouts' links. A silent cut holds it, and may lose it.
    async fn cross(&self, hops: &[Hop]) -> bool {
        while let Some((at, cut)) = self.links.first_cut(hops) {
            if cut == Cut::Refusing {
                self.links.on_end(hops, at);
                return false;
            }
            sleep(LOOK).await;
            if self.links.first_cut(hops).is_none() && self.stage.chance(500) {
                self.links.on_end(hops, at);
                return false;
            }
        }
        true
    }

    /// A connection delivers what it holds once a cut has ended.
    async fn travel(&self, member: usize) {
        let delay_ms_max = match self.breaks_streams.get() && self.stage.chance(200) {
            true => 150,
            false if self.in_storm(80) => DELAY_MS_MAX,
            false => 10,
        };
        sleep(self.stage.millis(0, delay_ms_max)).await;
        while self.processes.is_cut(member) {
            sleep(LOOK).await;
        }
    }

    async fn take(&self, replica: &Consensus, step: Step, command: Command) -> Outcome<Applied> {
        let log = replica.known_log().unwrap_or_default();
        let stage_of = |id: RequestId| self.attempts.borrow().get(&id.number).copied();
        let step = match (self.bug, step) {
            (Some(FailoverBug::TermUnchecked), Step::SendWithId(id)) if id.term < log.term.0 => {
                Step::SendWithId(RequestId { term: log.term.0, ..id })
            }
            (Some(FailoverBug::DropsIds), Step::SendWithId(_)) => Step::Send,
            (Some(FailoverBug::RestoreUnnoticed), Step::Settle(id)) => {
                Step::Settle(RequestId { history: log.history.0, ..id })
            }
            (Some(FailoverBug::NotRefused), Step::SendWithId(id)) if stage_of(id) == Some(Attempt::Settled) => {
                Step::SendWithId(RequestId { sender: !id.sender, ..id })
            }
            (Some(FailoverBug::SettledEarly), Step::Settle(id)) if stage_of(id) == Some(Attempt::Taken) => {
                return Outcome::NoEffect;
            }
            _ => step,
        };
        if let Step::SendWithId(id) = step {
            self.attempts.borrow_mut().insert(id.number, Attempt::Taken);
        }
        let outcome = step.take_at(replica, Proposal::internal(command)).await;
        match (step, &outcome) {
            (Step::SendWithId(id), _) => _ = self.attempts.borrow_mut().remove(&id.number),
            (Step::Settle(id), Outcome::NoEffect) => {
                _ = self.attempts.borrow_mut().insert(id.number, Attempt::Settled);
            }
            (Step::Settle(id), Outcome::Unknown)
                if self.bug == Some(FailoverBug::ClaimsComplete)
                    && id.term < log.term.0
                    && id.history == log.history.0 =>
            {
                return Outcome::NoEffect;
            }
            _ => {}
        }
        outcome
    }
}
