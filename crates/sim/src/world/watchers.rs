//! Simulated watch clients. Each has a stream of one to three watches, checks every response, and resumes on another
//! node when the stream ends.

use std::collections::BTreeMap;
use std::mem::take;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use prost::Message as _;
use tailwater_api::etcdserverpb as pb;
use tailwater_api::mvccpb;
use tailwater_fanout::{CreateWatch, Fanout, RangeQuery, ReadError, WatchControl, WatchFilter, WatchStream};
use tailwater_model::{EventKind, KeyRange, Revision};

use super::{Event, World};
use crate::member::{At, Thread};
use crate::node::{Place, Spot};
use crate::operation::Kind;
use crate::oracle::answers::same_kv;
use crate::oracle::truth::{Truth, show};
use crate::plan::{Bug, Plan};
use crate::random::Random;
use crate::violation::{Checked, Guarantee, broken, check};

/// Maximum number of chunks read per poll.
const PIECES_MAX: usize = 16;

/// The client's state for one watch.
#[derive(Debug)]
struct Watch {
    range: KeyRange,
    filter: WatchFilter,
    prev_kv: bool,
    fragment: bool,
    progress_notify: bool,
    /// The next revision that the watch needs. `None` if the watch starts at the current revision and hasn't been
    /// created yet.
    next: Option<Revision>,
    created: bool,
    /// Set if the watch started at a compacted revision. Cleared when it receives events or a progress notification.
    began_compacted: bool,
    /// Events from the fragments of an incomplete response.
    parts: Vec<mvccpb::Event>,
}

/// A watch client.
pub(super) struct Watcher {
    watches: BTreeMap<i64, Watch>,
    open: Option<Open>,
    /// The client doesn't read until this time.
    stalled_until: u64,
    received: u64,
    /// Whether the client's progress requests get follow-ups.
    polls: bool,
    pub(super) follow_ups: u64,
    pub(super) resumed: u64,
}

/// An open stream.
struct Open {
    at: Spot,
    control: WatchControl,
    stream: WatchStream,
    buffer: Vec<u8>,
    /// Whether a poll is already scheduled.
    due: bool,
    /// Whether a progress request is unanswered.
    has_asked: bool,
}

impl Watcher {
    pub(super) fn new(plan: &Plan, random: &mut Random) -> Self {
        let count = 1 + random.index(3);
        let key = |random: &mut Random| bytes::Bytes::from(format!("k/{:02}", random.between(0, plan.keys - 1)));
        let watches = (1..=count).map(|id| {
            let range = match random.index(5) {
                0 => KeyRange::all(),
                1 => KeyRange::Span(bytes::Bytes::from_static(b"k/"), bytes::Bytes::from_static(b"k0")),
                2 => KeyRange::Span(bytes::Bytes::from_static(b"l/"), bytes::Bytes::from_static(b"l0")),
                3 => KeyRange::Key(key(random)),
                _ => KeyRange::From(key(random)),
            };
            let filter = WatchFilter { no_put: random.chance(50), no_delete: random.chance(100) };
            let watch = Watch {
                range,
                filter,
                prev_kv: random.chance(500),
                fragment: random.chance(300),
                progress_notify: random.chance(500),
                next: random.chance(500).then_some(Revision(2)),
                created: false,
                began_compacted: false,
                parts: Vec::new(),
            };
            (i64::try_from(id).expect("few"), watch)
        });
        let watches = watches.collect();
        Self { watches, open: None, stalled_until: 0, received: 0, polls: false, follow_ups: 0, resumed: 0 }
    }

    /// Returns a client with a single watch on one or two keys. These keys often don't change while the client is
    /// disconnected.
    pub(super) fn polling(plan: &Plan, random: &mut Random) -> Self {
        let first = random.between(0, plan.keys - 1);
        let key = |number: u64| bytes::Bytes::from(format!("k/{number:02}"));
        let range = match random.between(0, 2) {
            0 => KeyRange::Key(key(first)),
            count => KeyRange::Span(key(first), key(first + count)),
        };
        let mut watcher = Self::new(plan, random);
        let (id, watch) = watcher.watches.pop_first().expect("it has a watch");
        Self { watches: BTreeMap::from([(id, Watch { range, ..watch })]), polls: true, ..watcher }
    }

    pub(super) fn received(&self) -> u64 {
        self.received
    }

    fn place(&self) -> Option<Place> {
        self.open.as_ref().map(|open| open.at.place)
    }

    /// Closes the stream but keeps each watch's cursor.
    pub(super) fn close(&mut self) {
        self.open = None;
        for watch in self.watches.values_mut() {
            watch.created = false;
            watch.parts.clear();
        }
    }

    /// Stops the client permanently.
    pub(super) fn retire(&mut self) {
        self.close();
        self.watches.clear();
    }

    /// Ends a stall.
    pub(super) fn wake_up(&mut self, now: u64) {
        self.stalled_until = self.stalled_until.min(now);
    }

    /// Whether every watch has received all of its events.
    pub(super) fn has_all(&self, truth: &Truth) -> bool {
        self.watches.values().all(|watch| watch.created && watch.missing(truth, truth.revision()).is_none())
    }

    pub(super) fn lag(&self, truth: &Truth) -> String {
        let watches = self.watches.iter().map(|(id, watch)| {
            let missing = watch.missing(truth, truth.revision()).map(|event| show(std::slice::from_ref(event)));
            format!("watch {id} created {} next {:?} misses {missing:?}", watch.created, watch.next)
        });
        format!("{:?}: {}", self.open.as_ref().map(|open| open.at), watches.collect::<Vec<_>>().join("; "))
    }
}

impl Watch {
    fn wants(&self, kind: EventKind) -> bool {
        match kind {
            EventKind::Put => !self.filter.no_put,
            EventKind::Delete => !self.filter.no_delete,
        }
    }

    /// Returns the first event up to `to` that the watch has not received.
    fn missing<'a>(&'a self, truth: &'a Truth, to: Revision) -> Option<&'a std::sync::Arc<tailwater_model::Event>> {
        let next = self.next?;
        truth.events(&self.range, next, to).find(|event| self.wants(event.kind()))
    }

    /// Checks a progress notification: all events up to `to` must have been received, and no later ones.
    fn progress(&mut self, truth: &Truth, to: Revision, id: i64) -> Checked {
        check(self.parts.is_empty(), Guarantee::Bookmarkable, || {
            format!("progress {to} arrived in the middle of a revision")
        })?;
        check(to <= truth.revision(), Guarantee::Bookmarkable, || format!("no member has reached progress {to}"))?;
        if let Some(missing) = self.missing(truth, to) {
            let missing = show(std::slice::from_ref(missing));
            return broken(Guarantee::Bookmarkable, format!("watch {id} got progress {to} before {missing}"));
        }
        // The client resumes from this revision, so a value that is too low would cause duplicates.
        check(self.next.is_none_or(|next| next <= to.next()), Guarantee::Bookmarkable, || {
            format!("watch {id} got progress {to}, but its next revision is already {:?}", self.next)
        })?;
        self.next = self.next.map(|_| to.next());
        Ok(())
    }

    /// Checks received events, which must form complete revisions.
    fn events(&mut self, truth: &Truth, events: &[mvccpb::Event], header: Revision, id: i64) -> Checked {
        let Some(next) = self.next else {
            return broken(Guarantee::Ordered, format!("watch {id} got events before it was created"));
        };
        let at = |event: &mvccpb::Event| Revision(event.kv.as_ref().map_or(0, |kv| kv.mod_revision));
        let first = at(&events[0]);
        let last = at(&events[events.len() - 1]);
        check(last <= header, Guarantee::Ordered, || {
            format!("watch {id} got revision {last} in a response with header revision {header}")
        })?;
        check(events.is_sorted_by_key(at), Guarantee::Ordered, || {
            format!("watch {id} got events out of order: {events:?}")
        })?;
        check(first >= next, Guarantee::Unique, || {
            format!("watch {id} got revision {first}, but already had everything below {next}")
        })?;
        check(last <= truth.revision(), Guarantee::Reliable, || {
            format!("watch {id} got revision {last}, which does not exist")
        })?;
        let mut expected = truth.events(&self.range, next, last).filter(|event| self.wants(event.kind()));
        for event in events {
            let revision = at(event);
            let Some(wanted) = expected.next() else {
                return broken(Guarantee::Unique, format!("watch {id} got the unexpected event {event:?}"));
            };
            check(wanted.revision() == revision, Guarantee::Reliable, || {
                format!("watch {id} got {event:?} instead of {}", show(std::slice::from_ref(wanted)))
            })?;
            let kv = event.kv.as_ref();
            let same = match wanted.kind() {
                EventKind::Put => event.r#type == 0 && same_kv(Some(wanted), kv),
                EventKind::Delete => event.r#type == 1 && kv.is_some_and(|kv| kv.key == wanted.key()),
            };
            check(same, Guarantee::Reliable, || {
                format!("watch {id} got {event:?} instead of {}", show(std::slice::from_ref(wanted)))
            })?;
            let before = truth.live(wanted.key(), Revision(revision.0 - 1));
            let fits = match &event.prev_kv {
                Some(prev) => self.prev_kv && same_kv(before, Some(prev)),
                // There is no previous version at or below the compacted revision, or for a newly created key.
                None => !self.prev_kv || before.is_none() || revision <= truth.compacted() || is_made(wanted),
            };
            check(fits, Guarantee::PrevKv, || {
                let before = before.map(|event| show(std::slice::from_ref(event)));
                format!("watch {id} got {:?} as the version before {revision}, expected {before:?}", event.prev_kv)
            })?;
        }
        if let Some(left) = expected.next() {
            let left = show(std::slice::from_ref(left));
            return broken(Guarantee::Atomic, format!("watch {id} got revision {last} without {left}"));
        }
        self.next = Some(last.next());
        Ok(())
    }
}

/// Whether this event is a put that created its key.
fn is_made(event: &tailwater_model::Event) -> bool {
    event.kind() == EventKind::Put && event.envelope().create_revision == event.revision()
}

impl World {
    /// Has a watch client take a random action: open or close a stream, stall, or request progress.
    pub(super) fn whim(&mut self, index: usize) -> Checked {
        if self.watchers[index].watches.is_empty() {
            return Ok(());
        }
        let delay = self.between(20_000, 1_500_000);
        self.schedule(delay, Event::Whim(index));
        if self.watchers[index].open.is_none() {
            self.open_stream(index);
            return Ok(());
        }
        if let Some(place) = self.watchers[index].place().filter(|_| self.watchers[index].polls) {
            self.watchers[index].resumed += self.try_quiet_watches(place)?;
        }
        // While settling, all watchers must be caught up at the same time, so they keep their streams. The exception is
        // a stream on a member that hasn't noticed its removal, which would never catch up.
        let ends = self.settle_by.is_some();
        let lost = ends && matches!(self.watchers[index].place(), Some(Place::Member(member)) if self.has_left(member));
        match self.random.index(10) {
            0 if !ends => return self.list_again(index),
            0 | 1 if lost || !ends => {
                self.trace.step(self.now, "leave", &[index as u64]);
                self.watchers[index].close();
                self.open_stream(index);
            }
            2 if self.settle_by.is_none() => {
                self.watchers[index].stalled_until = self.now + self.between(100_000, 3_000_000);
            }
            3..6 if self.watchers[index].polls && !ends => self.watchers[index].close(),
            _ => {
                let Watcher { open, polls, .. } = &mut self.watchers[index];
                if let Some(open) = open {
                    if *polls {
                        open.control.follow_up();
                    }
                    open.control.progress();
                    open.has_asked = true;
                }
                self.wake_watcher(index, 1);
            }
        }
        Ok(())
    }

    /// Simulates a client that has lost its cursor. It lists its ranges on one fanout and resumes watching on any
    /// fanout.
    fn list_again(&mut self, index: usize) -> Checked {
        self.watchers[index].close();
        let place = self.some_place();
        let Some(fanout) = self.fanout_at(place).map(|(_, fanout)| fanout.clone()) else { return Ok(()) };
        if self.is_overtaken(&fanout) {
            return Ok(());
        }
        let ranges: Vec<(i64, KeyRange)> =
            self.watchers[index].watches.iter().map(|(id, watch)| (*id, watch.range.clone())).collect();
        for (id, range) in ranges {
            if !fanout.scope().covers(&range) {
                continue;
            }
            let answer = match fanout.range_here(RangeQuery::first(range.clone(), None, 0)) {
                Ok(answer) => answer,
                // The fanout can't serve the list request right now.
                Err(ReadError::History(_) | ReadError::Stopped) => continue,
                Err(error) => return broken(Guarantee::Sound, format!("a list failed: {error}")),
            };
            let read = Kind::Read { range, at: None, serializable: true, limit: 0 };
            let operation = self.oracle.asks(0, read);
            self.oracle.read(&operation, &answer, Revision(0))?;
            if let Some(watch) = self.watchers[index].watches.get_mut(&id) {
                watch.next = Some(answer.header_revision.next());
            }
        }
        self.trace.step(self.now, "list", &[index as u64]);
        self.open_stream(index);
        Ok(())
    }

    /// Opens a stream on a random fanout, if that fanout covers all of the client's ranges.
    fn open_stream(&mut self, index: usize) {
        // While settling, retry so that watchers catch up in time even if few fanouts are suitable. A real gateway
        // would know which ones are.
        let tries = if self.settle_by.is_some() { 100 } else { 1 };
        for _ in 0..tries {
            let place = self.some_place();
            let covers = |watch: &Watch, fanout: &Fanout| fanout.scope().covers(&watch.range);
            let watches = &self.watchers[index].watches;
            if self.fanout_at(place).is_some_and(|(_, fanout)| watches.values().all(|watch| covers(watch, fanout))) {
                return self.open_stream_at(index, place);
            }
        }
    }

    fn open_stream_at(&mut self, index: usize, place: Place) {
        let Some((at, fanout)) = self.fanout_at(place) else { return };
        let (control, stream) = fanout.open_stream(None);
        let compacted = fanout.snapshot().compacted;
        let skip = i64::from(self.config.bug == Some(Bug::ResumesBehind));
        let watcher = &mut self.watchers[index];
        for (id, watch) in &mut watcher.watches {
            let start = watch.next.map_or(Revision(0), |next| Revision(next.0 + skip));
            watch.began_compacted = Revision(0) < start && start < compacted;
            let create = CreateWatch {
                range: watch.range.clone(),
                start,
                progress_notify: watch.progress_notify,
                filter: watch.filter,
                prev_kv: watch.prev_kv,
                watch_id: *id,
                fragment: watch.fragment,
            };
            control.create(create, None);
        }
        watcher.open = Some(Open { at, control, stream, buffer: Vec::new(), due: false, has_asked: false });
        let shown = match place {
            Place::Member(member) => member as u64,
            Place::Node(node) => 1000 + node as u64,
        };
        self.trace.step(self.now, "watch", &[index as u64, shown]);
        self.wake_watcher(index, 10);
    }

    /// Closes all watch streams on a process that has exited.
    pub(super) fn close_watchers(&mut self, place: Place) {
        for watcher in self.watchers.iter_mut().filter(|watcher| watcher.place() == Some(place)) {
            watcher.close();
        }
    }

    pub(super) fn wake_watchers(&mut self, at: Spot) {
        for index in 0..self.watchers.len() {
            if self.watchers[index].open.as_ref().is_some_and(|open| open.at == at) {
                let delay = self.between(10, 2_000);
                self.wake_watcher(index, delay);
            }
        }
    }

    fn wake_watcher(&mut self, index: usize, delay: u64) {
        let Some(open) = &mut self.watchers[index].open else { return };
        if !std::mem::replace(&mut open.due, true) {
            self.schedule(delay, Event::Watcher(index));
        }
    }

    /// Reads and checks the available responses on a client's stream.
    pub(super) fn poll_watcher(&mut self, index: usize) -> Checked {
        let stalled = self.watchers[index].stalled_until;
        let Some(at) = self.watchers[index].open.as_ref().map(|open| open.at) else { return Ok(()) };
        let wait = stalled.max(self.paused_until(at.place)).saturating_sub(self.now);
        if wait > 0 {
            self.schedule(wait, Event::Watcher(index));
            return Ok(());
        }
        let Some(open) = &mut self.watchers[index].open else { return Ok(()) };
        open.due = false;
        let mut pieces = 0;
        let mut ended = false;
        let mut context = Context::from_waker(Waker::noop());
        while pieces < PIECES_MAX {
            match Pin::new(&mut open.stream).poll_next(&mut context) {
                Poll::Ready(Some(piece)) => open.buffer.extend_from_slice(&piece),
                Poll::Ready(None) => {
                    ended = true;
                    break;
                }
                Poll::Pending => break,
            }
            pieces += 1;
        }
        let mut responses = Vec::new();
        while let Some(response) = next_response(&mut open.buffer) {
            responses.push(response?);
        }
        self.trace.step(self.now, "poll", &[index as u64, pieces as u64, responses.len() as u64]);
        match self.config.bug {
            Some(Bug::ProgressTooEarly) => overtake(&mut responses),
            Some(Bug::ProgressTooLow) => lower(&mut responses),
            _ => {}
        }
        for response in responses {
            self.watched(index, response)?;
            if self.watchers[index].open.is_none() {
                // The client has closed the stream.
                return Ok(());
            }
        }
        if ended {
            let status = self.watchers[index].open.as_ref().map(|open| open.stream.status());
            self.trace.say(self.now, || format!("stream {index} ended: {status:?}"));
            self.watchers[index].close();
            return Ok(());
        }
        if pieces == PIECES_MAX {
            self.wake_watcher(index, 100);
        }
        match at.place {
            Place::Member(member) => self.wake_soon(At { member, run: at.run }, Thread::History),
            Place::Node(node) => self.wake_node(node, Thread::History),
        }
        Ok(())
    }

    /// Checks one watch response.
    fn watched(&mut self, index: usize, response: pb::WatchResponse) -> Checked {
        let header = Revision(response.header.as_ref().map_or(0, |header| header.revision));
        let truth = &self.oracle.truth;
        let watcher = &mut self.watchers[index];
        watcher.received += response.events.len() as u64;
        let id = response.watch_id;
        if id == -1 && !response.created {
            let is_follow_up = watcher.polls && watcher.open.as_mut().is_some_and(|it| !take(&mut it.has_asked));
            watcher.follow_ups += u64::from(is_follow_up);
            let is_ahead = is_follow_up && self.config.bug == Some(Bug::FollowUpAhead) && header < truth.revision();
            let header = if is_ahead { header.next() } else { header };
            for (id, watch) in &mut watcher.watches {
                watcher.resumed += u64::from(take(&mut watch.began_compacted));
                check(watch.created, Guarantee::Bookmarkable, || {
                    format!("watch {id} got progress before it was created")
                })?;
                watch.progress(truth, header, *id)?;
            }
            self.oracle.tell(header);
            return Ok(());
        }
        let Some(watch) = watcher.watches.get_mut(&id) else {
            return broken(Guarantee::Unique, format!("a response for watch {id}, which was not asked for"));
        };
        watcher.resumed += u64::from(!response.created && !response.canceled && take(&mut watch.began_compacted));
        if response.created {
            check(!watch.created && !response.canceled, Guarantee::Unique, || format!("{response:?}"))?;
            watch.created = true;
            watch.next = watch.next.or(Some(header.next()));
        } else if response.canceled {
            let compacted = Revision(response.compact_revision);
            let next = watch.next.unwrap_or(compacted);
            let legal = next < compacted && compacted <= truth.compacted();
            check(legal, Guarantee::Reliable, || format!("watch {id} at revision {next} was ended: {response:?}"))?;
            // The missed events have been compacted, so resume at the compacted revision.
            watch.next = Some(compacted);
            watch.parts.clear();
            if let Some(open) = &watcher.open {
                open.control.end(tailwater_fanout::StreamEnd::ClientClosed);
            }
            watcher.close();
            return Ok(());
        } else if response.fragment {
            check(watch.fragment, Guarantee::Atomic, || format!("watch {id} got a fragment that it did not ask for"))?;
            watch.parts.extend(response.events);
            return Ok(());
        } else if response.events.is_empty() && watch.parts.is_empty() {
            watch.progress(truth, header, id)?;
        } else {
            let mut events = take(&mut watch.parts);
            events.extend(response.events);
            watch.events(truth, &events, header, id)?;
        }
        self.oracle.tell(header);
        Ok(())
    }
}

/// Removes the next complete response from the buffer.
pub(super) fn next_response(buffer: &mut Vec<u8>) -> Option<Checked<pb::WatchResponse>> {
    let prefix: [u8; 5] = buffer.get(..5)?.try_into().ok()?;
    let length = u32::from_be_bytes([prefix[1], prefix[2], prefix[3], prefix[4]]);
    let end = 5 + usize::try_from(length).ok()?;
    let decoded = pb::WatchResponse::decode(buffer.get(5..end)?);
    buffer.drain(..end);
    Some(decoded.or_else(|error| broken(Guarantee::Sound, format!("a watch response can't be read: {error}"))))
}

fn is_progress(response: &pb::WatchResponse) -> bool {
    response.events.is_empty() && !response.created && !response.canceled && !response.fragment
}

/// Planted bug: progress notifications report a revision one lower than the stream has reached.
fn lower(responses: &mut [pb::WatchResponse]) {
    for response in responses.iter_mut().filter(|response| is_progress(response)) {
        if let Some(header) = &mut response.header {
            header.revision -= 1;
        }
    }
}

/// Planted bug: a progress notification is sent ahead of the preceding events in its batch.
fn overtake(responses: &mut [pb::WatchResponse]) {
    for at in 1..responses.len() {
        if is_progress(&responses[at]) && !responses[at - 1].created {
            responses.swap(at - 1, at);
        }
    }
}
