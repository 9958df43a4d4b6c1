//! Keeps the events that are larger than a chunk while streams send them, within the memory limit for streams.
//!
//! Such an event may have been unpacked, may have come from the source, or may leave the window before a slow client has
//! read it. So a stream doesn't own it, but holds a [`Claim`]. All claims for an event share one copy, which is freed
//! with the last of them.
//!
//! Nobody waits for room. If there is none, the event that has been unused for longest is dropped, and its streams
//! fetch it again when their clients read on.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use tailwater_model::{Event, HistoryEvent, HistoryPoint};

use crate::hub::Hub;
use crate::load::charge::Charge;
use crate::watch::history::shared::point;

/// This many events are never dropped for a new one, so that streams advance even if the limit is below their size.
const KEPT_MIN: usize = 4;

/// Identifies an event. A previous version may be older than the history, so it goes by the event that replaced it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum EventId {
    At(HistoryPoint),
    ReplacedAt(HistoryPoint),
}

/// The large events of one fanout.
#[derive(Debug, Default)]
pub(crate) struct LargeEvents {
    /// A leaf lock.
    state: Arc<Mutex<State>>,
    bytes: Arc<AtomicUsize>,
}

/// The large events, and how many bytes they may take at the moment.
#[derive(Clone, Copy)]
pub(crate) struct Room<'a> {
    events: &'a LargeEvents,
    bytes_max: usize,
}

/// Keeps an event in memory until the claim is dropped, or until another event needs the room.
#[derive(Debug)]
pub(crate) struct Claim {
    state: Arc<Mutex<State>>,
    key: Key,
}

/// The claims for an event and its previous version.
#[derive(Debug)]
pub(crate) struct ClaimedEvent {
    event: Claim,
    prev: Option<Claim>,
}

/// The value of `State::history_number` when an event was claimed, and the event.
type Key = (u64, EventId);

#[derive(Debug, Default)]
struct State {
    history_number: u64,
    /// One for each event that has a claim.
    entries: BTreeMap<Key, Entry>,
    /// The entries that have their event, by `Entry::last_use`.
    by_use: BTreeMap<u64, Key>,
    uses: u64,
}

#[derive(Debug, Default)]
struct Entry {
    claims: usize,
    event: Option<Arc<Event>>,
    last_use: u64,
}

/// An event's bytes, which count until the last slice of them is dropped.
struct ChargedBytes {
    bytes: Bytes,
    _charge: Charge,
}

impl Hub {
    /// Large events may take a quarter of the memory for streams, or what the streams' chunks have left of it.
    pub(crate) fn large_events(&self) -> Room<'_> {
        let quarter = self.ample_bytes();
        let left = (3 * quarter).saturating_sub(self.memory.held.load(Ordering::Relaxed));
        self.memory.large.within(quarter.min(left))
    }
}

impl LargeEvents {
    /// Total size of the events that are kept, or that a transport still refers to.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    pub(crate) fn within(&self, bytes_max: usize) -> Room<'_> {
        Room { events: self, bytes_max }
    }

    /// Keeps later claims from sharing the events of earlier ones, because a different history begins.
    pub(crate) fn begin_history(&self) {
        self.state.lock().history_number += 1;
    }

    fn add_claim(&self, id: EventId) -> Claim {
        let mut state = self.state.lock();
        let key = (state.history_number, id);
        state.entries.entry(key).or_default().claims += 1;
        Claim { state: self.state.clone(), key }
    }
}

impl Room<'_> {
    /// Claims an event of `len` bytes. Unless it is kept already, this charges it, makes room, and then calls `make`.
    /// Returns `None` if `make` does.
    pub(crate) fn claim(
        self,
        id: EventId,
        len: usize,
        make: impl FnOnce() -> Option<Arc<Event>>,
    ) -> Option<(Arc<Event>, Claim)> {
        let claim = self.events.add_claim(id);
        if let Some(event) = claim.event() {
            return Some((event, claim));
        }
        let charge = Charge::new(&self.events.bytes, len);
        self.shrink();
        let made = make()?;
        let made = with_charge(&made, charge);
        let event = self.events.state.lock().use_event(claim.key, Some(&made))?;
        Some((event, claim))
    }

    /// Claims an event that the caller has already, and its previous version. Also returns the copies to use instead.
    pub(crate) fn keep(self, found: &HistoryEvent) -> (HistoryEvent, ClaimedEvent) {
        let keep = |id, event: &Arc<Event>| {
            self.claim(id, event.bytes().len(), || Some(event.clone())).expect("the event is there")
        };
        let at = point(found);
        let (event, claim) = keep(EventId::At(at), &found.event);
        let (prev, prev_claim) = found.prev.as_ref().map(|prev| keep(EventId::ReplacedAt(at), prev)).unzip();
        (HistoryEvent { event, prev }, ClaimedEvent { event: claim, prev: prev_claim })
    }

    /// Returns `part` of a claimed event in the form that a transport may hold. A reference keeps the whole event in
    /// memory for as long as the client stalls. So once half of the room is in use, the part is copied.
    pub(crate) fn for_transport(self, part: Bytes) -> Bytes {
        if self.events.bytes() <= self.bytes_max / 2 { part } else { Bytes::copy_from_slice(&part) }
    }

    fn shrink(self) {
        while self.events.bytes() > self.bytes_max {
            // The event is freed after the lock is released.
            let oldest = self.events.state.lock().take_oldest();
            if oldest.is_none() {
                return;
            }
        }
    }
}

impl Claim {
    /// Returns the event, unless it had to make room.
    fn event(&self) -> Option<Arc<Event>> {
        self.state.lock().use_event(self.key, None)
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        // The event is freed after the lock is released.
        let unclaimed = self.state.lock().remove_claim(self.key);
        drop(unclaimed);
    }
}

impl ClaimedEvent {
    /// Returns the event and its previous version, unless one of them had to make room.
    pub(crate) fn get(&self) -> Option<HistoryEvent> {
        let event = self.event.event()?;
        let prev = match &self.prev {
            Some(claim) => Some(claim.event()?),
            None => None,
        };
        Some(HistoryEvent { event, prev })
    }

    pub(crate) fn into_claims(self) -> impl Iterator<Item = Claim> {
        std::iter::once(self.event).chain(self.prev)
    }
}

impl State {
    /// Returns an entry's event, and marks it as used. An entry without an event takes `made`.
    fn use_event(&mut self, key: Key, made: Option<&Arc<Event>>) -> Option<Arc<Event>> {
        let entry = self.entries.get_mut(&key).expect("an entry lasts as long as its claims");
        let event = entry.event.as_ref().or(made)?.clone();
        entry.event = Some(event.clone());
        self.by_use.remove(&entry.last_use);
        self.uses += 1;
        entry.last_use = self.uses;
        self.by_use.insert(self.uses, key);
        Some(event)
    }

    /// Takes the event that has been unused for longest, unless only [`KEPT_MIN`] are left.
    fn take_oldest(&mut self) -> Option<Arc<Event>> {
        if self.by_use.len() <= KEPT_MIN {
            return None;
        }
        let (_, key) = self.by_use.pop_first()?;
        self.entries.get_mut(&key)?.event.take()
    }

    /// Returns the entry's event if that was its last claim.
    fn remove_claim(&mut self, key: Key) -> Option<Arc<Event>> {
        let entry = self.entries.get_mut(&key).expect("an entry lasts as long as its claims");
        entry.claims -= 1;
        if entry.claims > 0 {
            return None;
        }
        self.by_use.remove(&entry.last_use);
        self.entries.remove(&key)?.event
    }
}

impl AsRef<[u8]> for ChargedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Returns an equal event that shares the bytes of `event`, and keeps `charge` for as long as it uses them.
fn with_charge(event: &Event, charge: Charge) -> Arc<Event> {
    assert!(event.is_whole(), "an event must be sent with its value");
    let bytes = Bytes::from_owner(ChargedBytes { bytes: event.bytes().clone(), _charge: charge });
    Arc::new(Event::from_encoded(bytes, event.sub(), event.prev()).expect("these are the bytes of an event"))
}

#[cfg(test)]
mod tests {
    use tailwater_model::Revision;

    use super::*;

    const LEN: usize = 1000;

    fn id(revision: i64) -> EventId {
        EventId::At(HistoryPoint { revision: Revision(revision), sub: 0 })
    }

    fn event(revision: i64) -> Arc<Event> {
        Arc::new(Event::delete(Revision(revision), 0, b"key", None))
    }

    fn claim(room: Room<'_>, revision: i64) -> Claim {
        room.claim(id(revision), LEN, || Some(event(revision))).expect("the event is made").1
    }

    #[test]
    fn an_event_is_charged_before_it_is_made_and_made_once() {
        let events = LargeEvents::default();
        let room = events.within(10 * LEN);
        let first = room.claim(id(2), LEN, || (events.bytes() == LEN).then(|| event(2)));
        let second = room.claim(id(2), LEN, || None);
        assert!(first.is_some() && second.is_some());
        drop(first);
        assert_eq!(events.bytes(), LEN);
        drop(second);
        assert_eq!(events.bytes(), 0);
        assert!(events.state.lock().entries.is_empty());
    }

    #[test]
    fn the_event_that_is_unused_for_longest_makes_room() {
        let events = LargeEvents::default();
        let room = events.within(6 * LEN);
        let claims: Vec<_> = (2..8).map(|revision| claim(room, revision)).collect();
        assert!(claims[0].event().is_some());
        let _newest = claim(room, 8);
        let kept: Vec<_> = claims.iter().map(|claim| claim.event().is_some()).collect();
        assert_eq!(kept, [true, false, true, true, true, true]);
        assert_eq!(events.bytes(), 6 * LEN);
    }

    #[test]
    fn a_transport_keeps_an_event_only_while_there_is_much_room() {
        for (bytes_max, charged) in [(2 * LEN, LEN), (LEN, 0)] {
            let events = LargeEvents::default();
            let room = events.within(bytes_max);
            let part = claim(room, 2).event().map(|event| room.for_transport(event.bytes().slice(..1)));
            assert_eq!(events.bytes(), charged);
            drop(part);
            assert_eq!(events.bytes(), 0);
        }
    }

    #[test]
    fn a_new_history_shares_no_events_with_the_old_one() {
        let events = LargeEvents::default();
        let room = events.within(10 * LEN);
        let old = claim(room, 2);
        events.begin_history();
        assert!(room.claim(id(2), LEN, || None).is_none());
        assert!(old.event().is_some());
    }
}
