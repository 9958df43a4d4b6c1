//! Progress notifications. Progress at revision R means that all events up to R were sent, and no later ones.
//!
//! Clients resume from the last progress notification they received. Reporting too high a revision makes them miss
//! events. Reporting a revision below an event that was already sent makes them receive that event twice.
//!
//! This is easy to guarantee for a single watcher. Stream-wide progress requires all watchers to be at the same
//! revision, which never happens on its own under a steady write load. Watchers that are ahead are therefore held back
//! until the others catch up.

use tailwater_model::Revision;

use super::{Delivery, NO_WATCH, Watcher, answer, answer_at};
use crate::store::Published;

/// Watchers are held back immediately if the others are at most this many revisions behind.
const HELD_REVISIONS_MAX: i64 = 1000;

/// Tracks the highest revision sent to the client, and the client's requests for stream-wide progress.
#[derive(Debug, Default)]
pub(super) struct Progress {
    /// The highest revision reported to the client, whether in an event, as a watcher's start revision, or in a
    /// progress notification.
    told: Revision,
    /// The highest revision that a progress request or a follow-up has asked for. It is tracked separately from `told`,
    /// which also counts responses with events. Clients such as kube-apiserver ignore the header of those responses, so
    /// they still need a progress notification.
    asked: Revision,
    request: Option<Request>,
    /// Requests that arrive while another is pending share one response, at or above the newest request's revision.
    later: Option<Revision>,
    /// Watchers that are paused until the pending progress request is answered.
    held: Vec<i64>,
}

/// A pending progress request.
#[derive(Debug)]
struct Request {
    /// The revision to report. Raised if a higher revision is sent to the client first.
    revision: Revision,
    /// The first watcher that might not have been sent all events up to `revision` yet.
    from: i64,
    /// How much `revision` grew the last time it was raised.
    raised: i64,
    /// Whether events above `revision` are held back.
    holds: bool,
}

impl Request {
    fn new(revision: Revision) -> Self {
        Self { revision, from: i64::MIN, raised: i64::MAX, holds: false }
    }

    /// Raises the request's target to `told`, the highest revision reported to the client. Called when all watchers
    /// have reached `revision`, but some are already past it.
    ///
    /// A watcher with a long backlog should not stall the others. So the watchers that are ahead are paused in only two
    /// cases: the target rises by a small amount, or the gap is closing too slowly, meaning that the target rises by
    /// more than half as much as last time. This also bounds the response time.
    fn raise(&mut self, told: Revision) {
        let raised = told.0 - self.revision.0;
        let holds = self.holds || raised <= HELD_REVISIONS_MAX || raised > self.raised / 2;
        *self = Self { revision: told, from: i64::MIN, raised, holds };
    }
}

impl Progress {
    /// Records that `revision` was reported to the client. Later progress must not be lower.
    pub(super) fn tell(&mut self, revision: Revision) {
        self.told = self.told.max(revision);
    }

    fn request(&mut self, published: Revision) {
        self.asked = published;
        if self.request.is_some() {
            self.later = Some(published);
        } else {
            self.request = Some(Request::new(published));
        }
    }

    /// Includes a new watcher in the pending request. Its ID may be below those already checked.
    pub(super) fn added(&mut self, watch_id: i64) {
        if let Some(request) = &mut self.request {
            request.from = request.from.min(watch_id);
        }
    }

    /// The revision at which watchers are held back, if any.
    fn held_at(&self) -> Option<Revision> {
        self.request.as_ref().filter(|request| request.holds).map(|request| request.revision)
    }

    /// The highest revision whose events may be sent.
    pub(super) fn limit(&self, published: Revision) -> Revision {
        self.held_at().map_or(published, |revision| revision.min(published))
    }

    /// Whether a watcher that needs revision `next` must be held back.
    pub(super) fn is_held(&self, next: Revision) -> bool {
        self.held_at().is_some_and(|revision| next > revision)
    }

    /// Parks a watcher until the request is answered, if [`Progress::is_held`] is true. Returns whether it was parked.
    pub(super) fn hold(&mut self, watch_id: i64, next: Revision) -> bool {
        let is_held = self.is_held(next);
        if is_held {
            self.held.push(watch_id);
        }
        is_held
    }

    /// Resets the state and frees its memory.
    pub(super) fn close(&mut self) {
        *self = Self::default();
    }
}

impl Watcher {
    /// Returns whether all events up to the published `revision` were sent. If so, advances the watcher past it, so
    /// that those revisions are not read again and can safely be compacted.
    fn pass(&mut self, revision: Revision) -> bool {
        let drained = self.group.is_drained(self.next, revision);
        if drained && self.next <= revision {
            self.next = revision.next();
            // The start revision has been published. Clear the flag, or the advanced `next` would look like a future
            // start revision.
            self.unreached = false;
        }
        drained
    }
}

impl Delivery {
    /// Requests progress for the whole stream.
    pub(crate) fn request_progress(&mut self) {
        let published = self.hub.published.load().revision();
        if self.may_tell_progress(published) {
            self.progress.request(published);
        }
        self.inbox.wake();
    }

    /// Requests progress on the client's behalf, if there is a new revision to report.
    pub(super) fn follow_up(&mut self, published: Revision) {
        if published > self.progress.asked && self.watchers.len() == 1 && self.may_tell_progress(published) {
            self.progress.request(published);
            self.hub.flow.followed_up();
        }
    }

    pub(crate) fn is_one_with_progress_notify(&self) -> bool {
        self.watchers.len() == 1 && self.watchers.values().all(|watcher| watcher.progress_notify)
    }

    /// Requests progress for the whole stream. If any watcher would delay it, each watcher with an ID up to `last_id`
    /// gets its own progress notification instead.
    pub(crate) fn request_last_progress(&mut self, last_id: i64) {
        self.request_progress();
        let published = self.hub.published.load().revision();
        if self.may_tell_progress(published) && !self.watchers.values().any(|watcher| watcher.state.is_behind()) {
            return;
        }
        self.owe_progress(|watch_id, _| watch_id <= last_id);
    }

    /// Sends a progress notification to each watcher that has asked for them, as soon as it is up to date.
    pub(crate) fn notify_progress(&mut self) {
        self.owe_progress(|_, watcher| watcher.progress_notify);
    }

    fn owe_progress(&mut self, is_chosen: impl Fn(i64, &Watcher) -> bool) {
        let published = self.hub.published.load().revision();
        for (watch_id, watcher) in self.watchers.range_from(i64::MIN) {
            if is_chosen(watch_id, watcher) && watcher.has_started(published) {
                watcher.is_owed_progress = true;
                self.inbox.ready(watch_id, published);
            }
        }
    }

    /// As in etcd, no progress is sent if the stream has no watchers, or if any watcher starts at a future revision.
    fn may_tell_progress(&self, revision: Revision) -> bool {
        !self.watchers.is_empty() && self.watchers.values().all(|watcher| watcher.has_started(revision))
    }

    /// Answers a progress request once all watchers have been sent their events up to the same revision, and no later
    /// events.
    pub(super) fn put_progress(&mut self, published: &Published) {
        while let Some(request) = &mut self.progress.request {
            let revision = request.revision;
            if revision > published.revision() {
                return;
            }
            let behind = self
                .watchers
                .range_from(request.from)
                .find_map(|(watch_id, watcher)| (!watcher.pass(revision)).then_some(watch_id));
            if let Some(watch_id) = behind {
                request.from = watch_id;
                // A watcher that has been idle for a long time may need to scan revisions that its group no longer
                // tracks.
                self.enqueue(watch_id);
                return;
            }
            if self.progress.told > revision {
                request.raise(self.progress.told);
            } else {
                self.progress.request = self.progress.later.take().map(Request::new);
                if self.may_tell_progress(revision) {
                    self.progress.tell(revision);
                    self.answers.push_back(answer_at(published, NO_WATCH, revision));
                }
            }
            // Release the held watchers, which are still marked as queued. They may be held again at the raised
            // revision.
            self.ready.extend(std::mem::take(&mut self.progress.held));
        }
    }

    /// Sends periodic progress to each watcher that requested it, got no events during the interval, and is up to date.
    pub(super) fn tick(&mut self, published: &Published) {
        if self.progress.held_at().is_some() {
            // Progress for the whole stream is about to be sent. Reporting a higher revision now would only delay it.
            return;
        }
        let revision = published.revision();
        for (watch_id, watcher) in self.watchers.range_from(i64::MIN) {
            let silent = !std::mem::take(&mut watcher.sent);
            let wanted = watcher.progress_notify && silent && watcher.has_started(revision);
            if wanted && watcher.pass(revision) {
                watcher.resumes_at = revision.next();
                self.progress.tell(revision);
                self.answers.push_back(answer(published, watch_id));
            }
        }
    }
}
