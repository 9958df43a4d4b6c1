//! Tracks the highest position served so far. It is sent with each call, and the replica must reach it before
//! responding.
//!
//! If all members' disks are rolled back, the replicas might never again reach a position that was served earlier. So
//! each call also carries the newest term known when that position was served. A replica that has a newer term but a
//! lower position knows that the requested position was discarded. It responds immediately, and reports the rollback in
//! a header.

use http::{HeaderMap, HeaderName, HeaderValue};
use parking_lot::Mutex;
use tailwater_model::{Cursor, HistoryId, Position, Term};

use crate::headers::formatted;

/// Request header: the minimum position for the response. A replica ignores positions from another history.
pub const POSITION_MIN: HeaderName = HeaderName::from_static("tailwater-position-min");
/// Response header: the position that the response reflects. Sent if the request had [`POSITION_MIN`].
pub const POSITION: HeaderName = HeaderName::from_static("tailwater-position");
/// Header that carries [`Place::term`] in decimal. Sent along with [`POSITION_MIN`], and in the response to such a
/// request.
pub(crate) const TERM: HeaderName = HeaderName::from_static("tailwater-position-term");
/// Request header: another replica could take the call, so one that makes no progress towards [`POSITION_MIN`] should
/// refuse it.
pub const MAY_REFUSE: HeaderName = HeaderName::from_static("tailwater-may-refuse");
/// Response header: repeats the requested position if a rollback has discarded it.
const GIVEN_UP: HeaderName = HeaderName::from_static("tailwater-position-given-up");

/// A position within a history. Headers encode it as "history/position", both in decimal.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Place {
    /// The history in which the position counts.
    pub history: HistoryId,
    /// The position in that history.
    pub position: Position,
    /// The newest term that the responding node had seen, or 0 if unknown. The entry at `position` is from this term or
    /// an earlier one.
    pub term: Term,
}

impl Place {
    /// Reads the required minimum position from a request's headers, if present.
    pub(crate) fn asked(headers: &HeaderMap) -> Option<Self> {
        let place = crate::headers::find(headers, &POSITION_MIN).and_then(Self::parse)?;
        Some(Self { term: term_in(headers).unwrap_or_default(), ..place })
    }

    /// Adds this position to the response to a request that has `asked` for a minimum. `here` is the replica's cursor.
    pub fn tell(self, answer: &mut HeaderMap, asked: Self, here: Cursor) {
        answer.insert(POSITION, self.to_header());
        answer.insert(TERM, formatted(format_args!("{}", self.term.0)));
        if asked.is_given_up(here) {
            answer.insert(GIVEN_UP, asked.to_header());
        }
    }

    /// Whether a rollback has discarded this position, so that a replica at `here` can never reach it.
    pub fn is_given_up(self, here: Cursor) -> bool {
        self.history == here.history && self.position > here.position && self.term > Term(0) && self.term < here.term
    }

    /// Parses a header value. Returns `None` if it is malformed.
    pub fn parse(value: &HeaderValue) -> Option<Self> {
        let (history, position) = value.to_str().ok()?.split_once('/')?;
        let history = HistoryId(history.parse().ok()?);
        let position = Position(position.parse().ok()?);
        Some(Self { history, position, term: Term(0) })
    }

    /// Formats the history ID and position as a header value.
    pub fn to_header(self) -> HeaderValue {
        formatted(format_args!("{}/{}", self.history.0, self.position.0))
    }
}

fn term_in(headers: &HeaderMap) -> Option<Term> {
    crate::headers::find(headers, &TERM)?.to_str().ok()?.parse().ok().map(Term)
}

/// The highest position served so far, with its history ID and term.
#[derive(Debug, Default)]
pub struct Answered {
    place: Mutex<Place>,
}

impl Answered {
    /// Returns the highest position served so far.
    pub fn place(&self) -> Place {
        *self.place.lock()
    }

    /// Sets a request's headers to require a minimum position from the replica.
    pub fn ask(&self, headers: &mut HeaderMap) {
        let place = self.place();
        headers.insert(POSITION_MIN, place.to_header());
        headers.insert(TERM, formatted(format_args!("{}", place.term.0)));
    }

    /// Removes the position headers from a response, then records and returns the position that they reported.
    pub fn remember(&self, headers: &mut HeaderMap) -> Option<Place> {
        let term = term_in(headers).unwrap_or_default();
        headers.remove(TERM);
        let given_up = crate::headers::take(headers, &GIVEN_UP).as_ref().and_then(Place::parse);
        let shown = Place { term, ..Place::parse(&headers.remove(POSITION)?)? };
        if let Some(given_up) = given_up {
            let mut place = self.place.lock();
            // Another response may already have reported the rollback and set a new place.
            if (place.history, place.position) == (given_up.history, given_up.position) {
                *place = shown;
            }
        }
        self.shown(shown);
        Some(shown)
    }

    /// Records that a response reflected the position `shown`.
    pub fn shown(&self, shown: Place) {
        let mut place = self.place.lock();
        // A restore starts a new history, whose positions are unrelated to the old ones.
        if place.history != shown.history || place.position < shown.position {
            *place = shown;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(history: u64, position: u64) -> HeaderMap {
        let place = Place { history: HistoryId(history), position: Position(position), term: Term(0) };
        HeaderMap::from_iter([(POSITION, place.to_header())])
    }

    #[test]
    fn the_served_position_never_decreases_within_a_history() {
        let answered = Answered::default();
        for (history, position, expected) in [(7, 5, 5), (7, 9, 9), (7, 6, 9), (8, 2, 2)] {
            answered.remember(&mut shown(history, position));
            let place = answered.place();
            assert_eq!((place.history, place.position), (HistoryId(history), Position(expected)));
        }
        let mut request = HeaderMap::new();
        answered.ask(&mut request);
        assert_eq!(request[POSITION_MIN], "8/2");
        assert_eq!(Place::parse(&request[POSITION_MIN]), Some(answered.place()));
    }

    /// The members' disks were rolled back. The members are now at position 60, in a newer term.
    #[test]
    fn a_discarded_place_is_forgotten() {
        let at = |position, term| Cursor {
            history: HistoryId(7),
            position: Position(position),
            term: Term(term),
            ..Cursor::default()
        };
        let place = |position, term| Place { history: HistoryId(7), position: Position(position), term: Term(term) };
        let answered = Answered::default();
        answered.shown(place(255, 5));
        let mut request = HeaderMap::new();
        answered.ask(&mut request);
        let asked = Place::asked(&request).expect("a place is asked for");
        assert_eq!(asked, place(255, 5));
        // A replica that merely lags doesn't consider the place discarded.
        assert!(!asked.is_given_up(at(60, 5)) && !asked.is_given_up(at(300, 8)));
        assert!(asked.is_given_up(at(60, 8)));
        let mut answer = HeaderMap::new();
        place(60, 8).tell(&mut answer, asked, at(60, 8));
        answered.remember(&mut answer);
        assert_eq!((answered.place(), answer.len()), (place(60, 8), 0));
    }

    #[test]
    fn malformed_position_headers_are_ignored() {
        for text in ["", "7", "7/", "/7", "a/1", "1/2/3", "-1/2"] {
            assert_eq!(Place::parse(&HeaderValue::from_static(text)), None, "{text}");
        }
    }
}
