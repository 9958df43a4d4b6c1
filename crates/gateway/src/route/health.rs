//! Judges one replica: whether it gets calls, at which of its URLs, and when it is checked next. This is synchronous
//! code without IO. [`Probe`](super::probe::Probe) and [`silence`](super::silence) carry out the checks.
//!
//! | rank | since | until |
//! |---|---|---|
//! | unusable | it is new, or a connection or a probe has failed | a probe succeeds |
//! | unusable | it has refused a call as not ready | a probe finds it serving |
//! | unusable | discovery reports it as not ready | discovery reports it as ready |
//! | silent | it has calls, and a health check brings no byte | a byte arrives, or the check ends |
//! | last resort | it has lost a call | a probe succeeds |
//! | last resort | it has refused a call because of its audit log | a probe finds it serving |
//! | last resort | an answer says that its calls don't reach the leader | a probe's answer no longer says so |
//! | last resort | a connection has timed out | a minute has passed |
//!
//! Invariant: while discovery reports a replica as ready and it is unusable, a probe is due or running.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

/// How long other replicas are preferred after a connection has timed out. A probe is too small to detect a link that
/// only drops large packets.
const SUSPECT_FOR: Duration = Duration::from_secs(60);
/// A replica is probed if it hasn't answered any call for this long.
const UNUSED_MAX: Duration = Duration::from_secs(10);
/// How long a replica with calls may send nothing before it is checked.
pub(super) const QUIET_MAX: Duration = Duration::from_millis(750);
/// That check gets this many steps. They are timed one by one, so that a pause of this process uses up only one.
const CHECK_STEPS: usize = 3;
pub(super) const CHECK_STEP: Duration = Duration::from_millis(250);

/// How willingly a replica gets calls. The best comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Rank {
    Usable,
    LastResort,
    /// Like `LastResort`, and its open calls go on elsewhere.
    Silent,
    /// [`ReplicaHealth::problem`] has the reason, unless the replica itself says that it isn't ready.
    Unusable,
}

/// What is known about a replica.
#[derive(Debug)]
pub(super) struct ReplicaHealth {
    now: Instant,
    /// Whether discovery reports the replica as ready.
    is_listed: bool,
    /// Whether the last probe has succeeded, and no connection has failed since.
    is_reached: bool,
    /// Whether the last attempt to connect has failed.
    is_closed: bool,
    must_connect: bool,
    has_lost_a_call: bool,
    lacks_route: bool,
    refusal: Option<Refusal>,
    suspect_until: Option<Instant>,
    answered_at: Instant,
    /// The index of the URL in use.
    url: usize,
    url_count: usize,
    /// The latest failure at each URL since the last success.
    failures: BTreeMap<usize, Failure>,
    /// The number of URLs that the running probe has tried or is trying. 0 while no probe runs.
    urls_tried: usize,
    /// The check of a replica that has gone quiet.
    check: Option<Check>,
}

/// Why a replica has refused a call. Discovery can't detect this for a fanout without a peer URL.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Refusal {
    /// It still serves the calls that aren't audited.
    AuditFails,
    Unready,
}

/// Why calls don't get through at one URL.
#[derive(Debug)]
pub(super) struct Failure {
    pub(super) cause: Cause,
    /// The sentence for operators and clients.
    pub(super) text: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cause {
    NoConnection,
    /// Nobody on a new connection has said who answers there.
    Unidentified,
    /// Someone else answers at the URL.
    WrongAddress,
    FailedCheck,
}

/// What a probe does at one URL. It always ends with a health check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Try {
    pub(super) url: usize,
    /// Whether it first finds out if a new connection can be opened.
    pub(super) connects: bool,
}

/// The connections to a replica that has calls, which another replica could take.
#[derive(Clone, Copy, Debug)]
pub(super) struct Traffic {
    /// When the last byte arrived.
    pub(super) heard_at: Option<Instant>,
}

#[derive(Debug)]
struct Check {
    asked_at: Instant,
    steps: usize,
    is_silent: bool,
}

impl ReplicaHealth {
    pub(super) fn new(url_count: usize, now: Instant) -> Self {
        Self {
            now,
            is_listed: false,
            is_reached: false,
            is_closed: false,
            must_connect: true,
            has_lost_a_call: false,
            lacks_route: false,
            refusal: None,
            suspect_until: None,
            answered_at: now,
            url: 0,
            url_count,
            failures: BTreeMap::new(),
            urls_tried: 0,
            check: None,
        }
    }

    pub(super) fn rank(&self) -> Rank {
        if !self.is_listed || !self.is_reached || self.refusal == Some(Refusal::Unready) {
            Rank::Unusable
        } else if self.check.as_ref().is_some_and(|check| check.is_silent) {
            Rank::Silent
        } else if self.has_lost_a_call || self.lacks_route || self.refusal.is_some() || self.is_suspect() {
            Rank::LastResort
        } else {
            Rank::Usable
        }
    }

    /// Says why calls don't get through, for each URL that has failed.
    pub(super) fn problem(&self) -> Option<String> {
        let texts: Vec<_> = self.failures.values().map(|failure| failure.text.as_str()).collect();
        (!texts.is_empty()).then(|| texts.join("; "))
    }

    /// Says who answers in the replica's place, once all of its URLs have failed.
    pub(super) fn wrong_address(&self) -> Option<String> {
        let wrong = self.failures.values().find(|failure| failure.cause == Cause::WrongAddress)?;
        (self.failures.len() == self.url_count).then(|| wrong.text.clone())
    }

    pub(super) fn url(&self) -> usize {
        self.url
    }

    /// After one failure, only a probe tries to connect. Otherwise each call would wait for an attempt of its own.
    pub(super) fn may_connect(&self) -> bool {
        !self.is_closed
    }

    pub(super) fn is_probe_due(&self) -> bool {
        self.must_connect || self.lacks_route || self.refusal.is_some() || self.now >= self.answered_at + UNUSED_MAX
    }

    fn is_suspect(&self) -> bool {
        self.suspect_until.is_some_and(|until| self.now < until)
    }

    /// Call this before each other input.
    pub(super) fn on_time(&mut self, now: Instant) {
        self.now = now;
    }

    pub(super) fn on_discovery(&mut self, is_ready: bool) {
        self.is_listed = is_ready;
    }

    /// Discovery can't tell how the replica is. It stays in use while it is probed.
    pub(super) fn on_doubt(&mut self) {
        self.must_connect = true;
    }

    /// The replica may now have other TLS files, and a URL that has failed while it was away may work again.
    pub(super) fn on_restart(&mut self) {
        self.must_connect = true;
        if self.url > 0 && self.urls_tried == 0 {
            self.url = 0;
            self.is_reached = false;
        }
    }

    pub(super) fn on_answer(&mut self) {
        self.answered_at = self.now;
    }

    pub(super) fn on_refusal(&mut self, refusal: Refusal) {
        self.refusal = self.refusal.max(Some(refusal));
    }

    /// The replica has said whether its calls reach the leader. Returns whether they have just stopped doing so.
    pub(super) fn on_route(&mut self, lacks_route: bool) -> bool {
        !std::mem::replace(&mut self.lacks_route, lacks_route) && lacks_route
    }

    /// The connection may just have been stale, or a proxy may have timed out a single call.
    pub(super) fn on_lost_call(&mut self) {
        self.has_lost_a_call = true;
        self.must_connect = true;
    }

    /// A call has found no connection.
    pub(super) fn on_unsent_call(&mut self) {
        self.is_reached = false;
        self.must_connect = true;
    }

    /// An open connection has timed out. Returns whether that is news.
    pub(super) fn on_timeout(&mut self) -> bool {
        let is_news = !self.is_suspect();
        self.suspect_until = Some(self.now + SUSPECT_FOR);
        self.must_connect = true;
        is_news
    }

    /// Takes the failure of a probe, or of a connection for calls. Returns whether it is news.
    pub(super) fn on_failure(&mut self, url: usize, failure: Failure) -> bool {
        // A check that found no connection would hide the cause.
        if url != self.url || failure.cause == Cause::FailedCheck && self.is_closed {
            return false;
        }
        self.on_unsent_call();
        self.is_closed |= failure.cause != Cause::FailedCheck;
        let is_wrong = failure.cause == Cause::WrongAddress;
        self.failures.insert(url, failure).is_none_or(|earlier| is_wrong && earlier.cause != Cause::WrongAddress)
    }

    /// Returns `None` if a probe is running already. Otherwise the probe must end with [`ReplicaHealth::on_reached`], or
    /// with `None` from [`ReplicaHealth::next_try`].
    pub(super) fn begin_probe(&mut self) -> Option<Try> {
        if self.urls_tried > 0 {
            return None;
        }
        self.urls_tried = 1;
        Some(Try { url: self.url, connects: std::mem::take(&mut self.must_connect) })
    }

    pub(super) fn on_connected(&mut self) {
        self.is_closed = false;
    }

    /// Goes on with the next URL after a failed try. The next probe begins where this one began.
    pub(super) fn next_try(&mut self) -> Option<Try> {
        self.url = (self.url + 1) % self.url_count;
        if self.urls_tried == self.url_count {
            self.urls_tried = 0;
            return None;
        }
        self.urls_tried += 1;
        self.must_connect = false;
        Some(Try { url: self.url, connects: true })
    }

    /// The replica has answered a probe's health check, and said whether it serves.
    pub(super) fn on_reached(&mut self, serves: bool) {
        self.refusal.take_if(|_| serves);
        self.urls_tried = 0;
        self.assume_reached();
        self.on_answer();
    }

    /// Takes the replica into use without a probe.
    pub(super) fn assume_reached(&mut self) {
        self.failures.clear();
        self.is_reached = true;
        self.is_closed = false;
        self.has_lost_a_call = false;
    }

    /// Returns how long to wait before asking again, or `None` if the replica has gone quiet and must be checked now.
    /// Without `traffic`, nothing is gained by leaving it.
    pub(super) fn time_until_check(&mut self, traffic: Option<Traffic>) -> Option<Duration> {
        let Some(Traffic { heard_at }) = traffic else { return Some(QUIET_MAX) };
        let left = heard_at.and_then(|heard| QUIET_MAX.checked_sub(self.now.saturating_duration_since(heard)));
        if left.is_none() {
            self.check = Some(Check { asked_at: self.now, steps: 0, is_silent: false });
        }
        left
    }

    /// One step of that check has passed without an answer. Returns whether the replica's calls must move now, or `None`
    /// if the check is over. Any byte ends it, so a slow link or a replica that waits for an election isn't left.
    pub(super) fn on_check_step(&mut self, heard_at: Option<Instant>, has_substitute: bool) -> Option<bool> {
        let check = self.check.as_mut().filter(|check| heard_at < Some(check.asked_at))?;
        check.steps += 1;
        let must_move = check.steps >= CHECK_STEPS && has_substitute;
        check.is_silent |= must_move;
        Some(must_move)
    }

    pub(super) fn on_check_end(&mut self) {
        self.check = None;
    }
}

#[cfg(test)]
mod tests;
