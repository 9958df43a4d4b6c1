//! Decides which of a stream's watchers may read from the source.
//!
//! A read fetches many chunks. If every watcher of a stream had such a read open, the cache would drop each one before
//! its watcher had used it. So a watcher keeps its *turn* until it has sent all of one read, and the others wait in
//! line. Watchers that are served from memory need no turn, and go on meanwhile.

use std::collections::VecDeque;

use tailwater_model::HistoryPoint;

use super::fetch::Reading;

/// Why a watcher needs the source. Each need has a line of its own, so that a live watcher never waits for late ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Need {
    /// The events are in the window, but their previous values aren't.
    PreviousValues,
    /// The watcher was live, and has fallen below the window.
    FellBehind,
    /// The watcher has started below the window.
    StartedLate,
}

impl Need {
    const ALL: [Self; 3] = [Self::PreviousValues, Self::FellBehind, Self::StartedLate];
}

/// The lines of one stream. A watcher that has a turn is in `Delivery::ready`, and one that waits is not.
#[derive(Default)]
pub(super) struct Turns {
    /// One for each [`Need`], or none on a stream that doesn't use the source.
    lines: Vec<Line>,
}

struct Line {
    need: Need,
    turn: Option<Turn>,
    /// May include watchers that have ended. Their turns end with their first step.
    waiting: VecDeque<i64>,
}

struct Turn {
    watch_id: i64,
    reading: Reading,
}

impl Turns {
    /// Returns the state of the watcher's turn, for a read that begins at `from`. Returns `None` if the watcher has
    /// been put in line instead.
    pub(super) fn enter(&mut self, need: Need, watch_id: i64, from: HistoryPoint) -> Option<&mut Reading> {
        if self.lines.is_empty() {
            self.lines = Need::ALL.map(|need| Line { need, turn: None, waiting: VecDeque::new() }).into();
        }
        for line in &mut self.lines {
            let is_other_line = line.need != need;
            line.turn.take_if(|turn| turn.watch_id == watch_id && (is_other_line || turn.reading.is_used_up(from)));
        }
        let line = &mut self.lines[need as usize];
        if line.is_idle() {
            line.turn = Some(Turn::new(watch_id));
        }
        match &mut line.turn {
            Some(turn) if turn.watch_id == watch_id => Some(&mut turn.reading),
            _ => {
                line.waiting.push_back(watch_id);
                None
            }
        }
    }

    /// Ends the watcher's turn, if it has one, and cancels its read.
    pub(super) fn end(&mut self, watch_id: i64) {
        for line in &mut self.lines {
            line.turn.take_if(|turn| turn.watch_id == watch_id);
        }
    }

    /// Gives each free turn to the first watcher in its line, and adds that watcher to `ready`.
    pub(super) fn pass_on(&mut self, ready: &mut VecDeque<i64>) {
        for line in &mut self.lines {
            if line.turn.is_none()
                && let Some(watch_id) = line.waiting.pop_front()
            {
                line.turn = Some(Turn::new(watch_id));
                ready.push_back(watch_id);
            }
        }
    }

    /// Whether [`Turns::pass_on`] would give a watcher its turn.
    pub(super) fn can_pass_on(&self) -> bool {
        self.lines.iter().any(|line| line.turn.is_none() && !line.waiting.is_empty())
    }

    /// Frees the lines if no watcher is in them.
    pub(super) fn trim(&mut self) {
        if self.lines.iter().all(Line::is_idle) {
            self.lines = Vec::new();
        }
    }
}

impl Line {
    fn is_idle(&self) -> bool {
        self.turn.is_none() && self.waiting.is_empty()
    }
}

impl Turn {
    fn new(watch_id: i64) -> Self {
        Self { watch_id, reading: Reading::default() }
    }
}
