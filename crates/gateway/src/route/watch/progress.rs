//! Progress notifications for a stream that is served by one or more replicas.
//!
//! Progress at revision R means that a watcher has received every event up to R and none after it. Each replica
//! guarantees this for its own watchers. With several replicas, a stream-wide notification needs a revision that is
//! correct for all of them. Under a constant flow of events no such revision exists, so each watcher is notified
//! individually.

use std::collections::BTreeSet;
use std::task::Context;

use bytes::Bytes;
use tailwater_api::etcdserverpb as pb;
use tailwater_api::etcdserverpb::watch_request::RequestUnion;
use tailwater_rpc::call::with_prefix;
use tailwater_rpc::marks::WatchMarks;
use tailwater_rpc::polling::Polling;
use tokio::time::Instant;

use super::{Turn, WatchBody};
use crate::route::response::ResponseHead;

/// The progress reported to the client so far, and how to forward the next notifications.
#[derive(Default)]
pub(super) struct Progress {
    /// The highest header revision sent to the client. No event sent so far has a higher revision.
    pub(super) told: i64,
    /// Whether another progress request must be sent to the replicas.
    pub(super) is_due: bool,
    /// Whether each progress response is sent straight to its replica's watchers. Cleared once all replicas have
    /// responded.
    is_one_by_one: bool,
    /// Whether the stream is about to end. If so, each replica's response is sent without waiting for the others.
    pub(super) is_last: bool,
    /// Whether that last progress is limited to the `notified` watchers.
    pub(super) is_only_for_notified: bool,
    /// The running watchers that have `progress_notify` set, by their client-side watch ID.
    pub(super) notified: BTreeSet<i64>,
    polling: Polling,
    /// Whether the current request comes from a polling client.
    is_polled: bool,
}

/// One replica's progress notification for all its watchers.
pub(super) struct Answer {
    head: ResponseHead,
    message: Bytes,
    /// The watchers that have received a response since this progress notification, by their client-side watch ID.
    pub(super) passed: BTreeSet<i64>,
}

impl Progress {
    /// Whether a response is a last progress notification that its watcher must not get.
    pub(super) fn is_unwanted(&self, message: &[u8], head: &ResponseHead, watch_id: i64) -> bool {
        self.is_only_for_notified
            && head.len == message.len()
            && !head.is_created
            && !head.is_canceled
            && !self.notified.contains(&watch_id)
    }

    pub(super) fn on_client_request(&mut self) {
        self.is_polled = self.polling.on_request(Instant::now().into_std());
    }
}

impl WatchBody {
    /// Returns the marks for a progress request to a replica.
    pub(super) fn take_progress_marks(&mut self) -> WatchMarks {
        let is_polled = std::mem::take(&mut self.progress.is_polled);
        let watchers = self.upstreams.iter().map(|upstream| upstream.ids.len());
        let wants_follow_ups = is_polled && self.progress.notified.len() == 1 && watchers.sum::<usize>() == 1;
        WatchMarks { is_last: self.progress.is_last, wants_follow_ups, ..WatchMarks::default() }
    }

    /// Requests progress from every replica that has watchers. Like etcd, a replica may ignore the request, in which
    /// case the client retries.
    pub(super) fn ask_progress(&mut self, cx: &Context<'_>) -> Turn {
        let is_used =
            |&at: &usize| !self.upstreams[at].ids.is_empty() || (!self.pending.is_empty() && self.pending_at == at);
        let asked: Vec<usize> = (0..self.upstreams.len()).filter(is_used).collect();
        if asked.iter().any(|&at| self.must_reach(at) || !self.upstreams[at].has_room(cx)) {
            return Turn::Later(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
        }
        for at in asked {
            // An earlier response is too stale for this request.
            self.upstreams[at].progress = None;
            self.send(at, RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
        }
        Turn::Done
    }

    /// Handles a progress notification that covers all of the watchers on one replica.
    pub(super) fn progress_of(&mut self, at: usize, head: &ResponseHead, message: &Bytes) {
        let is_alone = self.upstreams.iter().enumerate().all(|(other, it)| other == at || it.ids.is_empty());
        if is_alone && !self.progress.is_only_for_notified {
            return self.emit(message, head, head.watch_id);
        }
        let answer = Answer { head: head.clone(), message: message.clone(), passed: BTreeSet::new() };
        self.upstreams[at].progress = Some(answer);
        if self.progress.is_one_by_one || self.progress.is_last {
            self.tell_each(at);
        }
        if self.progress.is_last {
            return;
        }
        let mut used = self.upstreams.iter_mut().filter(|upstream| !upstream.ids.is_empty());
        if !used.all(|upstream| upstream.progress.is_some()) {
            return;
        }
        let answers = self.upstreams.iter_mut().filter_map(|upstream| upstream.progress.take());
        let lowest = answers.min_by_key(|answer| answer.head.revision);
        if std::mem::take(&mut self.progress.is_one_by_one) {
            return;
        }
        match lowest {
            Some(Answer { head: ResponseHead { revision, .. }, message, .. }) if revision >= self.progress.told => {
                self.progress.told = revision;
                if let Some(client) = &self.cells {
                    client.seen().raise(revision);
                }
                self.out.push_back(with_prefix(&message));
            }
            // Some watchers are already past the lowest revision. Ask again, and notify each watcher individually.
            _ => (self.progress.is_one_by_one, self.progress.is_due) = (true, true),
        }
    }

    /// Sends a replica's latest progress notification to each of its watchers that hasn't received anything newer.
    pub(super) fn tell_each(&mut self, at: usize) {
        let Some(mut answer) = self.upstreams[at].progress.take() else { return };
        for watch_id in self.upstreams[at].ids.values().copied().collect::<Vec<_>>() {
            if answer.passed.insert(watch_id) {
                self.emit(&answer.message, &answer.head, watch_id);
            }
        }
        self.upstreams[at].progress = Some(answer);
    }
}
