//! What the two ends of a link do so that the reader knows the leader.

use std::sync::Arc;
use std::time::Instant;

use tailwater_model::{Cursor, Fact, Frame, FreshnessReport, HeardLeader, Source, Term, ToldLeader};

/// Which ends of a link repair what the reader believes. Each must be enough on its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Repairs {
    Both,
    /// The reader believes whatever it is told, and never asks.
    Source,
    /// The source repairs nothing: it names the leader only when it greets, and as a transfer would.
    Reader,
    /// A planted bug.
    Neither,
}

/// The state of both ends.
pub(super) struct LeaderNews {
    repairs: Repairs,
    stream: Stream,
    heard: HeardLeader,
    /// The highest term that the reader has heard of.
    term: Term,
}

/// The source's state for one stream.
#[derive(Default)]
struct Stream {
    told: ToldLeader,
    is_greeted: bool,
    /// Whether the source was behind the reader at first, and has sent no frames since.
    is_behind: bool,
    is_heartbeat_due: bool,
}

impl LeaderNews {
    pub(super) fn new(repairs: Repairs) -> Self {
        Self { repairs, stream: Stream::default(), heard: HeardLeader::default(), term: Term(0) }
    }

    pub(super) fn end_stream(&mut self) {
        self.stream = Stream::default();
    }

    /// Returns the frame with which a new stream begins.
    pub(super) fn greet(&mut self, source: &dyn Source, cursor: Cursor) -> Option<Arc<Frame>> {
        if std::mem::replace(&mut self.stream.is_greeted, true) {
            return None;
        }
        self.stream.is_behind = source.transfer_begin().is_ok_and(|(at, _)| at.position < cursor.position);
        self.greeting(source, cursor)
    }

    /// Returns the frame that the source sends after `frames`, which have brought the reader to `cursor`.
    pub(super) fn after(&mut self, frames: &[Arc<Frame>], source: &dyn Source, cursor: Cursor) -> Option<Arc<Frame>> {
        self.stream.told.on_sent(frames);
        let has_caught_up = !frames.is_empty() && std::mem::take(&mut self.stream.is_behind);
        let is_due = std::mem::take(&mut self.stream.is_heartbeat_due) && self.source_repairs();
        if has_caught_up || is_due { self.greeting(source, cursor) } else { None }
    }

    fn greeting(&mut self, source: &dyn Source, cursor: Cursor) -> Option<Arc<Frame>> {
        if self.source_repairs() {
            return self.stream.told.take_correction(source, cursor).map(Arc::new);
        }
        let (_, facts) = source.transfer_begin().ok().filter(|(at, _)| at.history == cursor.history)?;
        let leader = facts.into_iter().find(|fact| matches!(fact, Fact::Leader(..)))?;
        let Cursor { position, term, revision, .. } = cursor;
        Some(Arc::new(Frame { position, term, revision, facts: vec![leader], ..Frame::default() }))
    }

    fn source_repairs(&self) -> bool {
        matches!(self.repairs, Repairs::Both | Repairs::Source)
    }

    /// Removes the leaders of earlier terms from frames that reach the reader.
    pub(super) fn receive(&mut self, frames: &mut [Arc<Frame>]) {
        if self.repairs == Repairs::Source {
            return;
        }
        for frame in frames.iter_mut().filter(|frame| !frame.facts.is_empty()) {
            Arc::make_mut(frame).facts.retain(|fact| {
                let Fact::Leader(_, term) = fact else { return true };
                self.term = self.term.max(*term);
                self.term == *term
            });
        }
        self.heard.on_received(frames);
    }

    /// Records that the reader has followed another history, which may have had higher terms.
    pub(super) fn forget_terms(&mut self) {
        self.term = Term(0);
    }

    /// Returns whether the reader opens a new stream.
    pub(super) fn on_heartbeat(&mut self, cursor: Cursor, own: &FreshnessReport, now: Instant) -> bool {
        self.stream.is_heartbeat_due = true;
        let asks =
            matches!(self.repairs, Repairs::Both | Repairs::Reader) && self.heard.must_ask_again(cursor, own, now);
        if asks {
            self.term = cursor.term;
        }
        asks
    }
}
