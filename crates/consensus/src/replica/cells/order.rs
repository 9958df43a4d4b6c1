//! Decides what a leader tells the leaders of the other cells, and when its writes may begin and be answered, so that
//! revisions follow real time. This is a core without IO; `tailwater_cells` drives it, and
//! docs/internals/design/0041-real-time-order.md has the proof.
//!
//! A leader's *bound* is at least the revision of each write that it answers. Its *floor* is the highest bound that it
//! has heard of, and its writes get higher revisions than that. Invariants, for each cell that isn't given up:
//!
//! * A write begins only after a confirmed leader of that cell has told its bound in this leader's term.
//! * A write is answered only after the newest known leader of that cell has a floor of at least its revision.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tailwater_api::cells::{self, Bound};
use tailwater_model::{CellTable, Revision, Slot, Slots, Term};
use tailwater_state::machine::FLOOR_STEP_MAX;
use tokio::time::Instant;

/// The number of ticks in an election timeout. A cell is given up after this many.
pub const TIMEOUT_TICKS: u32 = 8;
/// A cell that has been silent for this many ticks gets a request, so that all leaders notice its loss together.
const PROBE_TICKS: u32 = 2;

/// One member's part in the order between cells. It is kept in memory only.
pub struct Order {
    cluster_id: u64,
    /// The table and this cell's slot in it, if it asks for real-time order.
    own: Option<(Arc<CellTable>, Slot)>,
    /// The last term in which this member has led and committed an entry.
    term: Term,
    applied: Revision,
    floor: Revision,
    bound: Revision,
    /// A cell with a lower floor gets a request. At most `bound`.
    due: Revision,
    /// The number of writes that have begun and that `bound` lacks, and their highest floor.
    admitted: (usize, Revision),
    peers: BTreeMap<Slot, Peer>,
    /// A longer gap between two ticks may have made the other leaders give up on this one.
    pause_max: Duration,
    last_tick: Option<Instant>,
    last_request: u64,
}

/// What this member knows of another cell's leader.
#[derive(Default)]
struct Peer {
    term: Term,
    /// The floor that the leader of `term` has reported.
    floor: Revision,
    has_answered_first: bool,
    /// Ticks spent waiting for the answer to a first request.
    first_ticks: u32,
    /// Ticks since the last request or response from the leader of `term`.
    silent_ticks: u32,
    link: Link,
}

#[derive(Clone, Copy, Default, PartialEq)]
enum Link {
    #[default]
    Idle,
    /// A request is in flight. `term` is what [`Peer::term`] was when it left.
    Busy { number: u64, term: Term },
    /// The last request achieved nothing, so the next one waits for a tick.
    Resting,
}

/// A message for another cell's leader. Pass it back with its outcome.
pub struct Request {
    /// The table that `to` is a slot of.
    pub table: Arc<CellTable>,
    /// The cell to send it to.
    pub to: Slot,
    /// What to send.
    pub message: Bound,
    number: u64,
}

/// How a [`Request`] has ended.
pub enum Outcome {
    /// The leader has answered with its own bound.
    Answered(Bound),
    /// The leader takes no part: it runs 0.6.0, serves no keys, or has the weaker order.
    Declined,
    /// No answer has come.
    Failed,
}

impl Order {
    pub(crate) fn new(cluster_id: u64, election_timeout: Duration) -> Self {
        Self {
            cluster_id,
            own: None,
            term: Term(0),
            applied: Revision(0),
            floor: Revision(0),
            bound: Revision(0),
            due: Revision(0),
            admitted: (0, Revision(0)),
            peers: BTreeMap::new(),
            pause_max: election_timeout / 2,
            last_tick: None,
            last_request: 0,
        }
    }

    /// Whether there is another cell to keep the order with.
    pub(crate) fn is_on(&self) -> bool {
        !self.peers.is_empty()
    }

    /// Returns the last term in which this member has led and committed an entry.
    pub fn term(&self) -> Term {
        self.term
    }

    /// Returns the highest revision that a write may be answered with, or `None` while first requests are open.
    pub(crate) fn noted(&self) -> Option<Revision> {
        let floors = self.peers.values().filter(|peer| !peer.is_silent()).map(|peer| peer.floor);
        self.has_asked().then(|| floors.min().unwrap_or(Revision(i64::MAX)))
    }

    /// Whether an answer may be waiting for another cell. A former leader goes on until none is.
    pub fn is_telling(&self) -> bool {
        self.due > Revision(0) && self.noted() < Some(self.due)
    }

    /// Returns the cells that are given up.
    pub(crate) fn unordered(&self) -> Slots {
        let given_up = self.peers.iter().filter(|(_, peer)| peer.is_silent() || peer.has_missed_first());
        given_up.fold(Slots::default(), |all, (slot, _)| all.and(Slots::of(*slot)))
    }

    /// Takes the applied state, before any of its writes is answered. Returns whether the table is new.
    pub(crate) fn on_applied(&mut self, table: &Arc<CellTable>, revision: Revision) -> bool {
        self.applied = revision;
        let own = table.slot_of(self.cluster_id).filter(|_| table.message().order() == cells::Order::RealTime);
        if self.own.as_ref().map_or(own.is_none(), |(known, _)| Arc::ptr_eq(known, table)) {
            return false;
        }
        let before = std::mem::replace(&mut self.own, own.map(|own| (table.clone(), own)));
        let mut known = std::mem::take(&mut self.peers);
        known.retain(|slot, _| before.as_ref().is_some_and(|(before, _)| before.agrees(table, *slot)));
        let others = own.map(|own| table.all().without(own)).unwrap_or_default();
        self.peers = others.iter().map(|slot| (slot, known.remove(&slot).unwrap_or_default())).collect();
        true
    }

    /// Begins a term, in which this member leads and has committed an entry.
    pub(crate) fn lead(&mut self, term: Term, now: Instant) {
        if term > self.term {
            self.term = term;
            self.last_tick = Some(now);
            self.peers.values_mut().for_each(Peer::ask_again);
        }
    }

    /// Call this [`TIMEOUT_TICKS`] times in an election timeout.
    pub fn tick(&mut self, now: Instant) {
        let was_paused = self.was_paused(now);
        self.last_tick = Some(now);
        for peer in self.peers.values_mut() {
            if was_paused && !peer.is_silent() {
                peer.ask_again();
            }
            peer.silent_ticks = peer.silent_ticks.saturating_add(1);
            peer.first_ticks = peer.first_ticks.saturating_add(1);
            peer.end_rest();
        }
    }

    /// Begins a write that has the floor `least`, and must be proposed in `term`. Returns its new floor, or `None` if
    /// the write must wait.
    pub(crate) fn admit(&mut self, term: Term, least: Revision, now: Instant) -> Option<Revision> {
        if self.is_on() && (term != self.term || self.was_paused(now) || !self.has_asked()) {
            return None;
        }
        let floor = self.floor.max(least);
        // The state machine refuses any other floor.
        if self.is_within_reach(floor) {
            self.admitted = (self.admitted.0 + 1, self.admitted.1.max(floor));
        }
        Some(floor)
    }

    /// Takes note of a new raft entry, and returns whether requests are due.
    ///
    /// They are if the batch `is_alone`, which means that all earlier entries are applied. A busier leader waits until
    /// a write needs a request, so that one covers several batches.
    pub(crate) fn on_batch(&mut self, is_alone: bool) -> bool {
        self.expect_admitted();
        is_alone && self.cover(self.bound)
    }

    /// Raises the bound to the revision that the writes which have begun are expected to reach. A wrong guess only costs
    /// time, because [`Order::cover`] follows it.
    fn expect_admitted(&mut self) {
        let (writes, floor) = std::mem::take(&mut self.admitted);
        if let Some((_, own)) = self.own.as_ref().filter(|_| writes > 0) {
            self.bound = (0..writes).fold(self.bound.max(self.applied).max(floor), |last, _| own.revision_after(last));
        }
    }

    /// Has the other cells note `revision`, such as that of a write to be answered. Returns whether it is new.
    pub(crate) fn cover(&mut self, revision: Revision) -> bool {
        let is_new = self.due < revision;
        self.due = self.due.max(revision);
        self.bound = self.bound.max(revision);
        is_new
    }

    /// Returns the requests that are due. A cell has at most one in flight.
    pub fn take_requests(&mut self) -> Vec<Request> {
        self.expect_admitted();
        let Some(((table, _), message)) = self.own.as_ref().zip(self.message()) else { return Vec::new() };
        let mut requests = Vec::new();
        for (slot, peer) in &mut self.peers {
            let is_first = !peer.has_answered_first;
            let is_due = is_first || peer.floor < self.due || peer.silent_ticks >= PROBE_TICKS;
            if is_due && peer.link == Link::Idle {
                self.last_request += 1;
                let number = self.last_request;
                peer.link = Link::Busy { number, term: peer.term };
                requests.push(Request {
                    table: table.clone(),
                    to: *slot,
                    message: Bound { is_first, ..message },
                    number,
                });
            }
        }
        requests
    }

    /// Answers another leader, or returns `None` if its cell isn't in this member's table. For a first request, this
    /// member must have confirmed its leadership since the request arrived.
    pub fn answer(&mut self, told: &Bound) -> Option<Bound> {
        self.hear(told)?;
        let message = self.message()?;
        // A new leader also gets the bounds of third cells, which it may be unable to ask.
        Some(if told.is_first { Bound { bound: message.bound.max(self.floor.0), ..message } } else { message })
    }

    /// Takes the outcome of a request from [`Order::take_requests`].
    pub fn on_outcome(&mut self, request: &Request, outcome: Outcome) {
        let from = if let Outcome::Answered(told) = &outcome { self.hear(told) } else { None };
        let Some(peer) = self.peers.get_mut(&request.to) else { return };
        let Link::Busy { number, term } = peer.link else { return };
        if number != request.number {
            return;
        }
        peer.link = Link::Resting;
        match outcome {
            Outcome::Answered(told) if from == Some(request.to) => {
                peer.has_answered_first |= request.message.is_first;
                if Term(told.term) == peer.term && told.floor >= request.message.bound {
                    peer.link = Link::Idle;
                }
            }
            // A newer leader that has spoken since does take part.
            Outcome::Declined if term == peer.term => {
                *peer = Peer {
                    term,
                    first_ticks: TIMEOUT_TICKS,
                    silent_ticks: TIMEOUT_TICKS,
                    link: Link::Resting,
                    ..Peer::default()
                };
            }
            _ => {}
        }
    }

    /// Notes another leader's bound and floor. Returns its slot, or `None` for a stranger.
    fn hear(&mut self, told: &Bound) -> Option<Slot> {
        let (table, _) = self.own.as_ref().filter(|(table, _)| table.id() == told.table_id)?;
        let slot = table.slot_of(told.cluster_id).filter(|slot| table[*slot].since == told.since)?;
        if self.is_within_reach(Revision(told.bound)) {
            self.floor = self.floor.max(Revision(told.bound));
        }
        let peer = self.peers.get_mut(&slot)?;
        let (term, floor) = (Term(told.term), Revision(told.floor));
        if term >= peer.term {
            // A new leader has lost what its predecessor had noted.
            (peer.term, peer.floor) = (peer.term, peer.floor).max((term, floor));
            if peer.is_silent() {
                peer.end_rest();
            }
            peer.silent_ticks = 0;
        }
        Some(slot)
    }

    fn message(&self) -> Option<Bound> {
        let (table, own) = self.own.as_ref().filter(|_| self.term > Term(0))?;
        Some(Bound {
            table_id: table.id(),
            cluster_id: self.cluster_id,
            since: table[*own].since,
            term: self.term.0,
            bound: self.bound.max(self.applied).0,
            floor: self.floor.max(self.applied).0,
            is_first: false,
        })
    }

    fn has_asked(&self) -> bool {
        self.peers.values().all(|peer| peer.has_answered_first || peer.has_missed_first())
    }

    fn was_paused(&self, now: Instant) -> bool {
        self.last_tick.is_some_and(|last| now > last + self.pause_max)
    }

    /// Whether a command may raise this cell to `revision`. A faulty node must not make all writes fail.
    fn is_within_reach(&self, revision: Revision) -> bool {
        revision.0.saturating_sub(self.applied.0) <= FLOOR_STEP_MAX
    }
}

impl Peer {
    fn is_silent(&self) -> bool {
        self.silent_ticks >= TIMEOUT_TICKS
    }

    fn has_missed_first(&self) -> bool {
        !self.has_answered_first && self.first_ticks >= TIMEOUT_TICKS
    }

    fn ask_again(&mut self) {
        *self = Self { term: self.term, floor: self.floor, ..Self::default() };
    }

    fn end_rest(&mut self) {
        if self.link == Link::Resting {
            self.link = Link::Idle;
        }
    }
}

#[cfg(test)]
mod tests;
