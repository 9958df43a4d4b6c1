//! Why a forwarded call got no answer, and where it may be sent next. This is synchronous code without IO.
//!
//! Whether it may be sent again at all is the rule of [`Route`], as for a router. This file only tells it what an
//! answer proves.

use http::StatusCode;
use tailwater_plane::ProposeError;
use tailwater_plane::route::{Next, Outcome, Repeat, Route, Step};
use tailwater_rpc::answers::status_of;
use tailwater_rpc::status::{Code, Fault};
use tailwater_rpc::verdict::Verdict;

use super::unary::Answer;

/// Why a call got no answer from its replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Unanswered {
    /// The client's deadline passed before the replica responded.
    Late,
    /// One side reset the call, but the connection still works. Proxies send REFUSED_STREAM even for calls that they
    /// have forwarded, so the reset reason never proves that the call had no effect.
    BrokenOff,
    /// A proxy returned an error for this call only.
    FailedByProxy(StatusCode),
    /// The connection broke, either at this node or behind a proxy. The replica may have received the call.
    Unreached,
    /// The connection or the batch stream ended before accepting the call.
    NotTaken,
    /// This node has reached its connection limit for the replica, and every connection is full. No part of the call
    /// was sent.
    NoRoom,
    /// No connection could be established, so no part of the call was sent.
    Unsent,
}

/// Where a call may be retried after an attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Retry {
    Nowhere,
    /// To another replica.
    Elsewhere,
    /// To another replica or, failing that, to the same one on a new connection.
    Anywhere,
    /// To another replica or, failing that, to the same one after a pause.
    Later,
    /// Like `Elsewhere`, but nothing was sent, so the attempt doesn't count.
    Unsent,
    /// Like `Anywhere`, but nothing was sent.
    NotTaken,
}

impl Unanswered {
    /// Returns the error for the client.
    pub(super) fn fault(self) -> Fault {
        let text = match self {
            Self::Late => return Fault::DeadlineExceeded,
            Self::BrokenOff => "tailwater: the replica aborted the call".to_owned(),
            Self::FailedByProxy(status) => {
                format!("tailwater: a proxy in front of the replica answered with HTTP {status}")
            }
            Self::Unreached | Self::NotTaken | Self::Unsent => "tailwater: the replica can't be reached".to_owned(),
            Self::NoRoom => {
                "tailwater: all connections to the replica are full; raise its --max-concurrent-streams, or the \
                 limit of a proxy in front of it"
                    .to_owned()
            }
        };
        Fault::Other(Code::Unavailable, text)
    }
}

impl Retry {
    /// Returns where a call goes, once its route has allowed another attempt.
    pub(super) fn of(answer: &Answer) -> Self {
        Self::place_after(answer.as_ref().map(|call| call.verdict).map_err(|why| *why))
    }

    /// For a call without a request ID. `is_repeatable` means that it is safe to execute twice.
    pub(super) fn after(ended: Result<Verdict, Unanswered>, is_repeatable: bool) -> Self {
        let mut route = Route::new(if is_repeatable { Repeat::Harmless } else { Repeat::Never });
        match route.on_outcome(proven_by(Step::Send, ended, is_repeatable)) {
            Next::Done(_) | Next::Unknown => Self::Nowhere,
            Next::Now | Next::Later => Self::place_after(ended),
        }
    }

    fn place_after(ended: Result<Verdict, Unanswered>) -> Self {
        match ended {
            Ok(Verdict::BadSignature) => Self::Later,
            Ok(Verdict::Behind | Verdict::NoEffect) | Err(Unanswered::Unreached) => Self::Anywhere,
            Err(Unanswered::Unsent | Unanswered::NoRoom) => Self::Unsent,
            Err(Unanswered::NotTaken) => Self::NotTaken,
            Ok(_) | Err(Unanswered::Late | Unanswered::BrokenOff | Unanswered::FailedByProxy(_)) => Self::Elsewhere,
        }
    }
}

/// Returns what an answer means to a [`Route`].
pub(super) fn outcome_of(step: Step, answer: &Answer, is_repeatable: bool) -> Outcome<()> {
    let call = match answer {
        Ok(call) => call,
        Err(why) => return proven_by(step, Err(*why), is_repeatable),
    };
    let error = || status_of(call.response.headers())?.err();
    match (step, call.verdict) {
        (Step::SendWithId(_), Verdict::Final)
            if error().is_some_and(|fault| fault.status() == Fault::LeaderChanged.status()) =>
        {
            Outcome::Failed(ProposeError::LeaderChanged)
        }
        // The ID may name a former leader. Without it, the replica makes its own, and waits for the next leader.
        (Step::SendWithId(_), Verdict::NoEffect) => Outcome::Unsupported,
        // The error is that of the question, and says nothing about the write.
        (Step::Settle(_), Verdict::Final) if error().is_some() => Outcome::Unknown,
        (_, verdict) => proven_by(step, Ok(verdict), is_repeatable),
    }
}

/// To a route, `NoLeader` means that the attempt had no effect, and `LeaderChanged` that it may have had one.
fn proven_by(step: Step, ended: Result<Verdict, Unanswered>, is_repeatable: bool) -> Outcome<()> {
    use Unanswered::{BrokenOff, FailedByProxy, Late, NoRoom, NotTaken, Unreached, Unsent};
    let is_settling = matches!(step, Step::Settle(_));
    match ended {
        Ok(Verdict::NoEffect) if is_settling => Outcome::NoEffect,
        Ok(Verdict::NoEffect | Verdict::Unready | Verdict::AuditFails | Verdict::Behind | Verdict::BadSignature)
        | Err(Unsent | NoRoom | NotTaken) => Outcome::Failed(ProposeError::NoLeader),
        Ok(Verdict::Elsewhere | Verdict::LostByProxy | Verdict::FailedByProxy(_))
        | Err(BrokenOff | FailedByProxy(_) | Unreached) => Outcome::Failed(ProposeError::LeaderChanged),
        Ok(Verdict::OtherCell | Verdict::Unimplemented) if is_settling => Outcome::Failed(ProposeError::NoLeader),
        // Another replica may have the right table. A write is routed again by the caller.
        Ok(Verdict::OtherCell) if is_repeatable => Outcome::Failed(ProposeError::NoLeader),
        Ok(Verdict::Final | Verdict::OtherCell | Verdict::Unimplemented) => Outcome::Answered(()),
        // The client stops waiting once its deadline has passed.
        Err(Late) => Outcome::Failed(ProposeError::Timeout),
    }
}

#[cfg(test)]
mod tests {
    use tailwater_api::write::RequestId;

    use super::*;

    const LOST: [Result<Verdict, Unanswered>; 4] = [
        Ok(Verdict::Elsewhere),
        Err(Unanswered::Unreached),
        Err(Unanswered::BrokenOff),
        Err(Unanswered::FailedByProxy(StatusCode::INTERNAL_SERVER_ERROR)),
    ];
    const REFUSED: [Result<Verdict, Unanswered>; 4] =
        [Ok(Verdict::Unready), Ok(Verdict::AuditFails), Err(Unanswered::Unsent), Err(Unanswered::NotTaken)];

    #[test]
    fn a_write_that_may_have_arrived_is_never_sent_again() {
        for unknown in LOST {
            assert_eq!(Retry::after(unknown, false), Retry::Nowhere, "{unknown:?}");
            assert_ne!(Retry::after(unknown, true), Retry::Nowhere, "{unknown:?}");
        }
        for no_effect in REFUSED {
            assert_ne!(Retry::after(no_effect, false), Retry::Nowhere, "{no_effect:?}");
        }
        assert_eq!(Retry::after(Ok(Verdict::Final), true), Retry::Nowhere);
    }

    #[test]
    fn a_refused_question_proves_nothing_about_the_write() {
        let id = RequestId::default();
        let mut route = Route::new(Repeat::OnProof);
        let mut step_after = |ended| {
            let step = route.step(|| Some(id));
            route.on_outcome(proven_by(step, ended, false));
            route.step(|| Some(id))
        };
        let others = [Verdict::Behind, Verdict::BadSignature, Verdict::OtherCell, Verdict::Unimplemented].map(Ok);
        for ended in LOST.into_iter().chain(REFUSED).chain(others).chain([Err(Unanswered::Late)]) {
            assert_eq!(step_after(ended), Step::Settle(id), "{ended:?}");
        }
        assert_eq!(step_after(Ok(Verdict::NoEffect)), Step::SendWithId(id));
    }
}
