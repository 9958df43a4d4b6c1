//! Decides what a router does with one request. This is synchronous code without IO, which the simulator runs too.
//!
//! The router repeats [`Route::step`] and [`Route::on_outcome`] until the request is done, or its time is over.
//!
//! Invariant: a write is sent again only on proof that all its earlier attempts had no effect. While that proof is
//! missing, no error of the route claims that the write had none. A write with another node's ID is never sent again.

use tailwater_api::write::{RequestId, command::Command};
use tailwater_state::Applied;

use crate::settling::{Settled, takes_id};
use crate::{Plane, Proposal, ProposeError};

/// Whether a request may reach a leader more than once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Repeat {
    /// It may not.
    Never,
    /// It may, once a leader has settled that the last attempt had no effect.
    OnProof,
    /// A second run does no harm.
    Harmless,
}

/// What to send to the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// The request itself.
    Send,
    /// The request, with an ID.
    SendWithId(RequestId),
    /// The question what became of an earlier attempt.
    Settle(RequestId),
}

/// How a [`Step`] has ended.
#[derive(Debug)]
pub enum Outcome<T> {
    /// The request's answer.
    Answered(T),
    /// The member's error. A step that was never sent counts as `NoLeader`, and one whose answer was lost as
    /// `LeaderChanged`.
    Failed(ProposeError),
    /// The request ID isn't accepted, and nothing was done. The ID is wrong, or it has met a mirror or a relay of 0.6.0.
    Unsupported,
    /// The earlier attempt had no effect.
    NoEffect,
    /// The leader can't tell what became of the earlier attempt.
    Unknown,
}

/// What follows an [`Outcome`].
#[derive(Debug)]
pub enum Next<T> {
    /// The request ends with this result.
    Done(Result<T, ProposeError>),
    /// Take the next step.
    Now,
    /// Take the next step once the leader has changed, or after a pause.
    Later,
    /// Only a former leader could still tell the outcome. Without [`Route::on_late_outcome`], the request ends with
    /// `LeaderChanged`.
    Unknown,
}

/// The state of one request.
#[derive(Debug)]
pub struct Route {
    repeat: Repeat,
    step: Step,
    /// The leader and term of an ID that was refused. The next attempt there has none.
    refused: Option<(u64, u64)>,
    /// Whether another node has made the write's ID, and so decides on further attempts.
    passes_on: bool,
}

impl Repeat {
    /// Returns the rule for a command.
    #[must_use]
    pub fn of(command: &Command) -> Self {
        if takes_id(command) { Self::OnProof } else { Self::Never }
    }
}

impl Step {
    /// Takes this step of a write at a node's own plane. A member's is `node/src/peers/member_plane.rs`, which passes
    /// each write to `Consensus` unless the cell is a mirror.
    pub async fn take_at(self, member: &dyn Plane, proposal: Proposal<'_>) -> Outcome<Applied> {
        match self {
            Self::Send => member.propose(proposal).await.into(),
            Self::SendWithId(_) | Self::Settle(_) if !member.handles_ids() => Outcome::Unsupported,
            Self::SendWithId(ref id) => match member.propose(Proposal { id: Some(id), ..proposal }).await {
                Err(ProposeError::IdUnsupported) => Outcome::Unsupported,
                result => result.into(),
            },
            Self::Settle(id) => member.settle(id).await.map_or_else(Outcome::Failed, Outcome::from),
        }
    }
}

impl<T> From<Result<T, ProposeError>> for Outcome<T> {
    fn from(result: Result<T, ProposeError>) -> Self {
        result.map_or_else(Self::Failed, Self::Answered)
    }
}

impl From<Settled> for Outcome<Applied> {
    fn from(settled: Settled) -> Self {
        match settled {
            Settled::Applied(applied) => Self::Answered(applied),
            Settled::NoEffect => Self::NoEffect,
            Settled::Unknown => Self::Unknown,
        }
    }
}

impl Route {
    /// Begins a request.
    #[must_use]
    pub fn new(repeat: Repeat) -> Self {
        Self { repeat, step: Step::Send, refused: None, passes_on: false }
    }

    /// Begins a write to which another node has given `id`. It has one attempt, which is settled if its answer is lost.
    #[must_use]
    pub fn passing_on(id: RequestId) -> Self {
        Self { repeat: Repeat::OnProof, step: Step::SendWithId(id), refused: None, passes_on: true }
    }

    /// Returns what to send next. `new_id` makes an ID, if it can.
    pub fn step(&mut self, new_id: impl FnOnce() -> Option<RequestId>) -> Step {
        if self.repeat == Repeat::OnProof && !self.is_settling() && !self.passes_on {
            let id = new_id().filter(|id| self.refused != Some((id.leader, id.term)));
            self.step = id.map_or(Step::Send, Step::SendWithId);
        }
        self.step
    }

    /// Whether the current step may change something. If so, its answer is worth waiting for until another leader is
    /// known.
    #[must_use]
    pub fn has_effects(&self) -> bool {
        self.repeat != Repeat::Harmless && !self.is_settling()
    }

    /// Takes the outcome of the current step.
    pub fn on_outcome<T>(&mut self, outcome: Outcome<T>) -> Next<T> {
        use ProposeError::{IdUnsupported, LeaderChanged, NoLeader, TooManyRequests};
        match (self.step, outcome) {
            (_, Outcome::Answered(answer)) => Next::Done(Ok(answer)),
            (Step::SendWithId(_), Outcome::Unsupported) if self.passes_on => Next::Done(Err(IdUnsupported)),
            (Step::Settle(_), Outcome::NoEffect) | (Step::Send | Step::SendWithId(_), Outcome::Failed(NoLeader))
                if self.passes_on =>
            {
                Next::Done(Err(NoLeader))
            }
            (Step::Settle(_), Outcome::NoEffect) => self.go_on_with(Step::Send),
            (Step::Settle(_), Outcome::Failed(NoLeader | LeaderChanged | TooManyRequests)) => Next::Later,
            (Step::Settle(_), _) => Next::Unknown,
            (Step::SendWithId(id), Outcome::Failed(LeaderChanged)) => self.go_on_with(Step::Settle(id)),
            (Step::SendWithId(id), Outcome::Unsupported) => {
                self.refused = Some((id.leader, id.term));
                Next::Now
            }
            (_, Outcome::Failed(NoLeader)) => Next::Later,
            (Step::Send, Outcome::Failed(LeaderChanged)) if self.repeat == Repeat::Harmless => Next::Later,
            (_, Outcome::Failed(LeaderChanged) | Outcome::Unsupported | Outcome::NoEffect | Outcome::Unknown) => {
                Next::Unknown
            }
            (_, Outcome::Failed(error)) => Next::Done(Err(error)),
        }
    }

    /// After [`Next::Unknown`], takes the former leader's own outcome of the last attempt.
    pub fn on_late_outcome<T>(&mut self, outcome: Outcome<T>) -> Next<T> {
        self.step = Step::Send;
        match outcome {
            Outcome::Unsupported if self.passes_on => Next::Done(Err(ProposeError::IdUnsupported)),
            Outcome::Unsupported => Next::Now,
            outcome => self.on_outcome(outcome),
        }
    }

    /// Returns the error for a request whose time is over between two steps.
    #[must_use]
    pub fn give_up(&self) -> ProposeError {
        if self.is_settling() { ProposeError::LeaderChanged } else { ProposeError::NoLeader }
    }

    fn is_settling(&self) -> bool {
        matches!(self.step, Step::Settle(_))
    }

    fn go_on_with<T>(&mut self, step: Step) -> Next<T> {
        self.step = step;
        Next::Now
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(term: u64) -> RequestId {
        RequestId { term, ..RequestId::default() }
    }

    fn fail(route: &mut Route, error: ProposeError) -> Next<()> {
        route.on_outcome(Outcome::Failed(error))
    }

    fn settling() -> Route {
        let mut route = Route::new(Repeat::OnProof);
        assert_eq!(route.step(|| Some(id(1))), Step::SendWithId(id(1)));
        assert!(matches!(fail(&mut route, ProposeError::LeaderChanged), Next::Now));
        route
    }

    #[test]
    fn a_lost_write_is_sent_again_only_after_it_was_settled() {
        let mut route = settling();
        assert!(matches!(fail(&mut route, ProposeError::NoLeader), Next::Later));
        assert_eq!(route.step(|| Some(id(2))), Step::Settle(id(1)));
        assert!(matches!(route.on_outcome::<()>(Outcome::NoEffect), Next::Now));
        assert_eq!(route.step(|| Some(id(2))), Step::SendWithId(id(2)));
    }

    #[test]
    fn no_error_of_settling_claims_that_the_write_had_no_effect() {
        assert!(matches!(settling().give_up(), ProposeError::LeaderChanged));
        for outcome in [Outcome::Unsupported, Outcome::Unknown, Outcome::Failed(ProposeError::TooLarge)] {
            assert!(matches!(settling().on_outcome::<()>(outcome), Next::Unknown));
        }
    }

    #[test]
    fn a_write_with_another_nodes_id_is_settled_but_never_sent_again() {
        let passing = || {
            let mut route = Route::passing_on(id(1));
            assert_eq!(route.step(|| Some(id(2))), Step::SendWithId(id(1)));
            route
        };
        let lost = || {
            let mut route = passing();
            assert!(matches!(fail(&mut route, ProposeError::LeaderChanged), Next::Now));
            assert!(matches!(fail(&mut route, ProposeError::NoLeader), Next::Later));
            assert_eq!(route.step(|| Some(id(2))), Step::Settle(id(1)));
            route
        };
        let no_leader = || Outcome::<()>::Failed(ProposeError::NoLeader);
        for next in [
            passing().on_outcome(no_leader()),
            lost().on_outcome(Outcome::NoEffect),
            lost().on_late_outcome(no_leader()),
        ] {
            assert!(matches!(next, Next::Done(Err(ProposeError::NoLeader))), "{next:?}");
        }
        for next in [passing().on_outcome::<()>(Outcome::Unsupported), lost().on_late_outcome(Outcome::Unsupported)] {
            assert!(matches!(next, Next::Done(Err(ProposeError::IdUnsupported))), "{next:?}");
        }
        assert!(matches!(lost().on_outcome::<()>(Outcome::Unsupported), Next::Unknown));
    }

    #[test]
    fn a_leader_that_refuses_the_id_gets_the_write_without_one() {
        let mut route = Route::new(Repeat::OnProof);
        route.step(|| Some(id(1)));
        assert!(matches!(route.on_outcome::<()>(Outcome::Unsupported), Next::Now));
        assert_eq!(route.step(|| Some(id(1))), Step::Send);
        assert!(matches!(fail(&mut route, ProposeError::LeaderChanged), Next::Unknown));
    }
}
