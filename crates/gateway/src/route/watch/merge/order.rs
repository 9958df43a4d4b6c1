//! Orders the events of a watcher's legs. This is synchronous code without IO.
//!
//! A leg has *reached* a revision once it has delivered an event or a progress notification at that revision. An event
//! is sent when all legs have reached its revision. A leg that holds up others is sent a progress request with that
//! revision as its floor, which makes an idle cell close the revision (advance to it without a write).

use std::collections::VecDeque;

/// The recipient of a progress notification.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Audience {
    /// The client has asked for the progress of its stream.
    Stream,
    /// The watcher has asked for periodic notifications.
    Watcher,
}

#[derive(Debug)]
pub(super) struct Order<E> {
    legs: Vec<Leg<E>>,
    start: i64,
    /// The notification being prepared, and the one after it.
    progress: VecDeque<Progress>,
    /// The leg whose periodic notifications trigger the watcher's own, and whether events have been sent since that
    /// leg's last notification.
    ticker: Option<usize>,
    has_sent: bool,
}

#[derive(Debug)]
struct Leg<E> {
    /// Events that are waiting for other legs, with their revisions.
    held: VecDeque<(i64, E)>,
    reached: i64,
    /// Whether a progress request is in flight.
    is_asked: bool,
    /// Whether the notification being prepared needs this leg's progress.
    is_needed: bool,
}

#[derive(Debug)]
struct Progress {
    audiences: Vec<Audience>,
    /// The minimum revision for the notification.
    floor: i64,
    stage: Stage,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Due,
    /// All legs are asked for their progress. Other nodes may have reported revisions that this one hasn't seen.
    Asking,
    /// Lagging legs are raised to the revision of the most advanced leg.
    Raising,
}

impl<E> Order<E> {
    /// `start` is the watcher's first revision.
    pub(super) fn new(legs: usize, start: i64) -> Self {
        let leg =
            |_| Leg { held: VecDeque::new(), reached: start.saturating_sub(1), is_asked: false, is_needed: false };
        Self { legs: (0..legs).map(leg).collect(), start, progress: VecDeque::new(), ticker: None, has_sent: false }
    }

    /// The revision that all legs have reached.
    pub(super) fn reached(&self) -> i64 {
        self.legs.iter().map(|leg| leg.reached).min().unwrap_or(0)
    }

    /// The revision up to which all events have been taken for sending.
    pub(super) fn covered(&self) -> i64 {
        self.next_revision().map_or(i64::MAX, |next| next - 1).min(self.reached())
    }

    pub(super) fn is_asked(&self, leg: usize) -> bool {
        self.legs[leg].is_asked
    }

    /// Whether a leg has buffered events. If so, it must not be read.
    pub(super) fn holds(&self, leg: usize) -> bool {
        !self.legs[leg].held.is_empty()
    }

    /// Adds events from a leg. They must consist of complete revisions.
    pub(super) fn add(&mut self, leg: usize, events: Vec<(i64, E)>) {
        let leg = &mut self.legs[leg];
        leg.reached = events.last().map_or(leg.reached, |(revision, _)| *revision);
        leg.held.extend(events);
    }

    /// Records a leg's response to a progress request.
    pub(super) fn answer(&mut self, leg: usize, revision: i64) {
        let leg = &mut self.legs[leg];
        leg.reached = leg.reached.max(revision);
        leg.is_asked = false;
        leg.is_needed = false;
    }

    /// Records a leg's periodic notification. `seen` is the highest revision that this node has seen.
    pub(super) fn tick(&mut self, leg: usize, revision: i64, seen: i64) {
        self.legs[leg].reached = self.legs[leg].reached.max(revision);
        if *self.ticker.get_or_insert(leg) == leg && !std::mem::take(&mut self.has_sent) {
            self.want_progress(Audience::Watcher, seen);
        }
    }

    /// Prepares a notification at revision `seen` or above. As in etcd, a watcher that starts at a future revision gets
    /// none.
    pub(super) fn want_progress(&mut self, audience: Audience, seen: i64) {
        match self.progress.back_mut().filter(|last| last.stage == Stage::Due) {
            _ if seen < self.start => {}
            Some(last) if last.audiences.contains(&audience) => last.floor = seen,
            Some(last) => last.audiences.push(audience),
            None => self.progress.push_back(Progress { audiences: vec![audience], floor: seen, stage: Stage::Due }),
        }
    }

    /// Prepares a notification for the stream at `revision`, unless a pending one already covers it. Call this before
    /// [`Order::answer`].
    pub(super) fn follow_up(&mut self, revision: i64) {
        let is_for_stream = |progress: &&Progress| progress.audiences.contains(&Audience::Stream);
        let reaches = |progress: &Progress| progress.stage != Stage::Raising || progress.floor >= revision;
        if revision > self.reached() && !self.progress.iter().filter(is_for_stream).any(reaches) {
            self.want_progress(Audience::Stream, revision);
        }
    }

    /// Takes the events that are ready to be sent, in order. Stops at the end of a revision once they total `bytes_max`
    /// bytes.
    pub(super) fn take_events(&mut self, bytes_max: usize, size: impl Fn(&E) -> usize) -> Vec<E> {
        let reached = self.reached();
        let mut events = Vec::new();
        let mut bytes = 0;
        while bytes < bytes_max
            && let Some(next) = self.next_revision().filter(|next| *next <= reached)
        {
            // A revision belongs to one cell, but that cell may have several legs.
            for leg in &mut self.legs {
                while let Some((_, event)) = leg.held.pop_front_if(|(revision, _)| *revision == next) {
                    bytes += size(&event);
                    events.push(event);
                }
            }
        }
        self.has_sent |= !events.is_empty();
        events
    }

    /// Returns the recipients that should now be notified of [`Order::reached`]. Call this after
    /// [`Order::take_events`].
    pub(super) fn take_progress(&mut self) -> Vec<Audience> {
        let reached = self.reached();
        let is_drained = self.next_revision().is_none_or(|next| next > self.reached());
        let Some(progress) = self.progress.front_mut() else { return Vec::new() };
        if progress.stage == Stage::Asking && self.legs.iter().all(|leg| !leg.is_needed) {
            progress.floor = self.legs.iter().map(|leg| leg.reached).fold(progress.floor, i64::max);
            progress.stage = Stage::Raising;
        }
        let is_done =
            |progress: &mut Progress| progress.stage == Stage::Raising && is_drained && reached >= progress.floor;
        self.progress.pop_front_if(is_done).map(|progress| progress.audiences).unwrap_or_default()
    }

    /// Returns the legs to ask for progress now, each with its floor.
    pub(super) fn take_questions(&mut self) -> Vec<(usize, i64)> {
        if let Some(progress) = self.progress.front_mut().filter(|progress| progress.stage == Stage::Due) {
            progress.stage = Stage::Asking;
            for leg in &mut self.legs {
                leg.is_needed = true;
            }
        }
        let held = self.legs.iter().filter_map(|leg| Some(leg.held.back()?.0));
        let Some(floor) = held.chain(self.progress.front().map(|progress| progress.floor)).max() else {
            return Vec::new();
        };
        let due = |(_, leg): &(usize, &mut Leg<E>)| !leg.is_asked && (leg.is_needed || leg.reached < floor);
        let ask = |(at, leg): (usize, &mut Leg<E>)| {
            leg.is_asked = true;
            (at, floor)
        };
        self.legs.iter_mut().enumerate().filter(due).map(ask).collect()
    }

    fn next_revision(&self) -> Option<i64> {
        self.legs.iter().filter_map(|leg| Some(leg.held.front()?.0)).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn events(order: &mut Order<&'static str>) -> Vec<&'static str> {
        order.take_events(usize::MAX, |_| 1)
    }

    #[test]
    fn an_event_waits_until_an_idle_leg_has_closed_its_revision() {
        let mut order = Order::new(2, 10);
        order.add(0, vec![(64, "a"), (128, "b")]);
        assert_eq!((events(&mut order), order.take_questions()), (vec![], vec![(1, 128)]));
        assert_eq!(order.take_questions(), [], "one question at a time");
        order.add(1, vec![(65, "c")]);
        assert_eq!(events(&mut order), ["a", "c"]);
        order.answer(1, 128);
        assert_eq!((events(&mut order), order.take_questions()), (vec!["b"], vec![]));
    }

    #[test]
    fn a_revision_over_two_legs_of_one_cell_stays_whole() {
        let mut order = Order::new(3, 10);
        order.add(0, vec![(64, "a"), (128, "b")]);
        order.add(2, vec![(64, "y"), (128, "z")]);
        order.answer(1, 200);
        order.want_progress(Audience::Stream, 128);
        assert_eq!(order.take_events(1, |_| 1), ["a", "y"]);
        assert_eq!(order.covered(), 127, "a header must stay below the next event");
        assert_eq!(order.take_events(1, |_| 1), ["b", "z"]);
    }

    #[test]
    fn a_follow_up_of_one_leg_raises_the_others_and_their_answers_cause_no_more() {
        let mut order = Order::<()>::new(2, 10);
        let hear = |order: &mut Order<()>, leg, revision| {
            order.follow_up(revision);
            order.answer(leg, revision);
            (order.take_progress(), order.take_questions())
        };
        assert_eq!(hear(&mut order, 1, 65), (vec![], vec![(0, 65), (1, 65)]));
        assert_eq!(hear(&mut order, 1, 65), (vec![], vec![]));
        assert_eq!(hear(&mut order, 0, 65), (vec![Audience::Stream], vec![]));
        assert_eq!(hear(&mut order, 0, 65), (vec![], vec![]));
    }

    #[test]
    fn progress_reaches_the_furthest_leg() {
        let mut order = Order::<()>::new(2, 10);
        order.want_progress(Audience::Stream, 9);
        assert_eq!(order.take_questions(), [], "the watcher starts in the future");
        order.want_progress(Audience::Stream, 20);
        assert_eq!(order.take_questions(), [(0, 20), (1, 20)]);
        order.answer(0, 20);
        order.answer(1, 65);
        assert_eq!((order.take_progress(), order.take_questions()), (vec![], vec![(0, 65)]));
        order.answer(0, 65);
        assert_eq!((order.take_progress(), order.reached()), (vec![Audience::Stream], 65));
    }
}
