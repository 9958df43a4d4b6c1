//! Why a forwarded call got no answer, and where it may be sent next. This is synchronous code without IO.
//!
//! A write is only resent if the earlier attempt is known to have had no effect.

use http::StatusCode;

use crate::wire::status::{Code, Fault};
use crate::wire::verdict::Verdict;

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
    /// To any replica, after a pause.
    Later,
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
    /// `is_repeatable` means that the call is safe to execute twice.
    pub(super) fn after(outcome: Result<Verdict, Unanswered>, is_repeatable: bool) -> Self {
        match outcome {
            Ok(Verdict::BadSignature) => Self::Later,
            Ok(Verdict::Unready | Verdict::AuditFails) | Err(Unanswered::Unsent | Unanswered::NoRoom) => {
                Self::Elsewhere
            }
            Ok(Verdict::Behind | Verdict::NoEffect) | Err(Unanswered::NotTaken) => Self::Anywhere,
            _ if !is_repeatable => Self::Nowhere,
            Ok(verdict) if verdict.is_about_the_replica() => Self::Elsewhere,
            Err(Unanswered::BrokenOff | Unanswered::FailedByProxy(_)) => Self::Elsewhere,
            Err(Unanswered::Unreached) => Self::Anywhere,
            // The client stops waiting once its deadline has passed.
            Ok(_) | Err(Unanswered::Late) => Self::Nowhere,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_that_may_have_arrived_is_never_sent_again() {
        let failed = Unanswered::FailedByProxy(StatusCode::INTERNAL_SERVER_ERROR);
        for unknown in [Ok(Verdict::Elsewhere), Err(Unanswered::Unreached), Err(Unanswered::BrokenOff), Err(failed)] {
            assert_eq!(Retry::after(unknown, false), Retry::Nowhere, "{unknown:?}");
            assert_ne!(Retry::after(unknown, true), Retry::Nowhere, "{unknown:?}");
        }
        for no_effect in
            [Ok(Verdict::Unready), Ok(Verdict::AuditFails), Err(Unanswered::Unsent), Err(Unanswered::NotTaken)]
        {
            assert_ne!(Retry::after(no_effect, false), Retry::Nowhere, "{no_effect:?}");
        }
        assert_eq!(Retry::after(Ok(Verdict::Final), true), Retry::Nowhere);
    }
}
