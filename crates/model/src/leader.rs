//! Keeps what a tail reader believes about the leader equal to what its source knows.
//!
//! A change of the leader is a fact at some position, so a reader that is already past that position never reads it.
//! That happens whenever a reader is ahead of its source, as after a restart of the members. Both ends therefore check:
//! the source with a [`ToldLeader`], and the reader with a [`HeardLeader`].

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::{Cursor, Fact, Frame, FreshnessReport, Source, Term};

/// How long a reader's data must stay up to date without a matching leader before the reader asks its source again.
const FIRST_PATIENCE: Duration = Duration::from_secs(1);
/// The same, after asking hasn't helped. It is long, so that the reader has time to prefer another source.
const LATER_PATIENCE: Duration = Duration::from_secs(30);

/// The leader that a source has last named on one stream.
#[derive(Debug, Default)]
pub struct ToldLeader {
    told: Option<Fact>,
}

impl ToldLeader {
    /// Records frames that were sent to the reader.
    pub fn on_sent(&mut self, frames: &[Arc<Frame>]) {
        if let Some(fact) = last_leader(frames) {
            self.told = Some(fact.clone());
        }
    }

    /// Returns a frame at the reader's `cursor` that names the leader as `source` knows it, unless that is what the
    /// reader was last told. The caller must send the frame.
    pub fn take_correction(&mut self, source: &dyn Source, cursor: Cursor) -> Option<Frame> {
        let known = source.leader(cursor.history).filter(|known| self.told.as_ref() != Some(known))?;
        self.told = Some(known.clone());
        let Cursor { position, term, revision, .. } = cursor;
        Some(Frame { position, term, revision, facts: vec![known], ..Frame::default() })
    }
}

/// What a reader has last heard about the leader, from any source.
///
/// Only a leader can confirm that the reader is up to date, and the newest entry then has that leader's term. A reader
/// that has heard something else is wrong. Its source may have sent no correction. Or the
/// reader has ignored them, because it has heard of a higher term in which nobody was elected.
#[derive(Debug, Default)]
pub struct HeardLeader {
    /// Whether a leader was named, and the term.
    heard: Option<(bool, Term)>,
    /// Since when that doesn't match the reader's data, or when the reader last asked.
    doubted_since: Option<Instant>,
    has_asked: bool,
}

impl HeardLeader {
    /// Records frames that the reader has accepted.
    pub fn on_received(&mut self, frames: &[Arc<Frame>]) {
        if let Some(Fact::Leader(leader, term)) = last_leader(frames) {
            self.heard = Some((leader.is_some(), *term));
        }
    }

    /// Whether the reader must open a new stream, whose first message names the leader, and believe every term from
    /// that of `cursor` on. `own` is the reader's own report.
    pub fn must_ask_again(&mut self, cursor: Cursor, own: &FreshnessReport, now: Instant) -> bool {
        let fits = |(is_named, term)| is_named && (term == cursor.term || cursor.term == Term(0));
        if own.is_leaderless || self.heard.is_none_or(fits) {
            (self.doubted_since, self.has_asked) = (None, false);
            return false;
        }
        let doubted = now - *self.doubted_since.get_or_insert(now);
        let patience = if self.has_asked { LATER_PATIENCE } else { FIRST_PATIENCE };
        let is_due = own.age.is_some_and(|age| doubted >= age + patience);
        if is_due {
            (self.doubted_since, self.has_asked) = (Some(now), true);
        }
        is_due
    }
}

fn last_leader(frames: &[Arc<Frame>]) -> Option<&Fact> {
    frames.iter().flat_map(|frame| &frame.facts).rfind(|fact| matches!(fact, Fact::Leader(..)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::MemberId;

    const LEADER: Option<MemberId> = Some(MemberId(1));

    /// Returns the seconds of one minute in which a reader asks, if its newest entry has term 5.
    fn asks(heard: Fact, own: impl Fn(Duration) -> FreshnessReport) -> Vec<u64> {
        let (began, cursor) = (Instant::now(), Cursor { term: Term(5), ..Cursor::default() });
        let mut reader = HeardLeader::default();
        reader.on_received(&[Arc::new(Frame { facts: vec![heard], ..Frame::default() })]);
        let times = (0..60).map(Duration::from_secs);
        times.filter(|at| reader.must_ask_again(cursor, &own(*at), began + *at)).map(|at| at.as_secs()).collect()
    }

    fn aged(age: Duration) -> FreshnessReport {
        FreshnessReport { age: Some(age), ..FreshnessReport::default() }
    }

    #[test]
    fn a_fresh_reader_without_the_leader_of_its_entries_asks_soon_and_then_rarely() {
        for (leader, term) in [(None, 4), (None, 5), (None, 6), (LEADER, 4), (LEADER, 6)] {
            assert_eq!(asks(Fact::Leader(leader, Term(term)), |_| aged(Duration::ZERO)), [1, 31], "{leader:?} {term}");
        }
    }

    #[test]
    fn a_reader_that_may_be_right_does_not_ask() {
        assert_eq!(asks(Fact::Leader(LEADER, Term(5)), |_| aged(Duration::ZERO)), [0; 0]);
        assert_eq!(asks(Fact::Leader(None, Term(5)), aged), [0; 0], "no leader confirms its data");
        let leaderless = |_| FreshnessReport { is_leaderless: true, ..aged(Duration::ZERO) };
        assert_eq!(asks(Fact::Leader(None, Term(5)), leaderless), [0; 0]);
    }
}
