//! What a node answers while it refuses calls.
//!
//! etcd's client repeats a watch that gets UNAVAILABLE, at any of its endpoints, and tells nobody. That is right for a
//! short outage, and for a client with another healthy endpoint. It passes on only "no leader". So a watch that requires
//! a leader and still comes to this node after a grace period gets that error, as on a member that is cut off. So
//! does a login that requires one, because the client logs in again before each attempt to watch.

use std::time::Duration;

use http::HeaderMap;
use parking_lot::RwLock;
use tailwater_rpc::call::requires_leader;
use tailwater_rpc::methods::Method;
use tailwater_rpc::sender::Sender;
use tailwater_rpc::status::{Code, Fault};
use tokio::time::Instant;

/// The grace period, in election timeouts. The error makes Kubernetes list again, so this outlasts a quick restart of
/// all members, and the time in which the node sends its clients to a ready neighbor.
const GRACE_TIMEOUTS: u32 = 12;

/// Why a node refuses calls, and since when it has done so for any reason.
#[derive(Default)]
pub struct Unready(RwLock<Option<(&'static str, Instant)>>);

impl Unready {
    /// `None` ends the refusals.
    pub fn set(&self, reason: Option<&'static str>) {
        let mut state = self.0.write();
        *state = reason.map(|reason| (reason, state.map_or_else(Instant::now, |(_, since)| since)));
    }

    /// Returns why calls are refused, or `None` if they are served.
    pub fn reason(&self) -> Option<&'static str> {
        self.0.read().map(|(reason, _)| reason)
    }

    /// Returns the error for a call that is refused for `reason`.
    pub fn fault(
        &self,
        reason: &str,
        method: Method,
        sender: &Sender,
        sent: &HeaderMap,
        election_timeout: Duration,
    ) -> Fault {
        let time = self.0.read().map_or(Duration::ZERO, |(_, since)| since.elapsed());
        let is_for_watch = matches!(method, Method::Watch | Method::Authenticate);
        // A gateway may have other replicas, and judges for itself.
        if is_for_watch && !sender.is_forwarded() && must_tell(sent, time, election_timeout) {
            return Fault::NoLeader;
        }
        Fault::Other(Code::Unavailable, reason.to_owned())
    }
}

/// Whether a watch gets "no leader" from a node that has been unable to serve it for `time`.
pub fn must_tell(sent: &HeaderMap, time: Duration, election_timeout: Duration) -> bool {
    requires_leader(sent) && time >= election_timeout * GRACE_TIMEOUTS
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;
    use tailwater_rpc::call::HAS_LEADER;
    use tailwater_rpc::position::POSITION_MIN;
    use tokio::time::sleep;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn only_a_clients_watch_that_requires_a_leader_is_told_and_only_after_the_grace_period() {
        let requiring = HeaderMap::from_iter([(HAS_LEADER, HeaderValue::from_static("true"))]);
        let mut forwarded = requiring.clone();
        forwarded.insert(POSITION_MIN, HeaderValue::from_static("1"));
        let unready = Unready::default();
        let is_told = |method, sent: &HeaderMap, timeout| {
            unready.fault("why", method, &Sender::in_process(sent), sent, timeout) == Fault::NoLeader
        };
        unready.set(Some("one reason"));
        sleep(11 * SECOND).await;
        unready.set(Some("another reason"));
        assert!(!is_told(Method::Watch, &requiring, SECOND));
        sleep(SECOND).await;
        assert!(is_told(Method::Watch, &requiring, SECOND) && is_told(Method::Authenticate, &requiring, SECOND));
        assert!(!is_told(Method::Watch, &requiring, 2 * SECOND) && !is_told(Method::Range, &requiring, SECOND));
        assert!(!is_told(Method::Watch, &HeaderMap::new(), SECOND) && !is_told(Method::Watch, &forwarded, SECOND));
        unready.set(None);
        unready.set(Some("one reason"));
        assert!(!is_told(Method::Watch, &requiring, SECOND));
    }
}
