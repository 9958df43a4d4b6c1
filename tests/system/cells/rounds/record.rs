//! Everything that the clients and watchers of one round sent and received. Times count from the start of the round.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use tailwater_api::mvccpb::KeyValue;

use super::layout::{Keys, Span};

#[derive(Clone, Debug)]
pub(super) struct Record {
    pub(super) keys: Keys,
    /// In the order of their ends.
    pub(super) operations: Vec<Operation>,
    pub(super) watchers: Vec<Watched>,
    /// For each lease, the earliest time at which it may have ended.
    pub(super) lease_ends: BTreeMap<i64, Duration>,
    /// In order. They don't overlap.
    pub(super) moves: Vec<Move>,
    /// When each gateway was killed, with its index.
    pub(super) gateway_kills: Vec<(usize, Duration)>,
}

/// What a key holds. No two writes have the same value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Entry {
    pub(super) value: String,
    pub(super) version: i64,
    pub(super) created: i64,
    pub(super) modified: i64,
    pub(super) lease: i64,
}

/// A change of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Event {
    pub(super) key: String,
    pub(super) revision: i64,
    pub(super) before: Option<Entry>,
    pub(super) after: Option<Entry>,
}

#[derive(Clone, Debug)]
pub(super) struct Operation {
    pub(super) gateway: usize,
    pub(super) span: Span,
    pub(super) action: Action,
    pub(super) call: Duration,
    pub(super) end: Duration,
    pub(super) outcome: Outcome,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// A linearizable read of the newest state.
    Read,
    /// A serializable read, which may be stale.
    ReadLocally,
    /// A read at a named revision.
    ReadAt(i64),
    /// A put. With `expected`, it is a txn that puts if the key has this mod revision, and otherwise reads the key.
    Put {
        value: String,
        lease: i64,
        expected: Option<i64>,
    },
    Delete,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Answered(Answer),
    Compacted,
    LeaseNotFound,
    /// The operation may have taken effect, or may still do so.
    Unknown,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Answer {
    /// The revision that was read or written.
    pub(super) revision: i64,
    pub(super) wrote: bool,
    /// The keys that were read. For a write, the key as it was before.
    pub(super) found: BTreeMap<String, Entry>,
}

/// All that one watcher received.
#[derive(Clone, Debug)]
pub(super) struct Watched {
    pub(super) span: Span,
    pub(super) runs: Vec<Run>,
}

/// A list, and the watch that continues it over any number of streams.
#[derive(Clone, Debug)]
pub(super) struct Run {
    pub(super) list: Answer,
    pub(super) replies: Vec<Reply>,
    /// When the watch was cancelled as compacted.
    pub(super) compacted: Option<Duration>,
}

/// A response on a watch stream.
#[derive(Clone, Debug)]
pub(super) struct Reply {
    pub(super) at: Duration,
    /// The revision in the header.
    pub(super) revision: i64,
    /// Empty for a progress notification.
    pub(super) events: Vec<Event>,
}

/// A move that has ended, after any number of attempts.
#[derive(Clone, Debug)]
pub(super) struct Move {
    /// When the first attempt began.
    pub(super) call: Duration,
    /// The revision of a read right after the move. The boundary is at or below it.
    pub(super) revision: i64,
}

impl Record {
    pub(super) fn new(keys: Keys) -> Self {
        Self {
            keys,
            operations: Vec::new(),
            watchers: Vec::new(),
            lease_ends: BTreeMap::new(),
            moves: Vec::new(),
            gateway_kills: Vec::new(),
        }
    }
}

/// Writes one line for each thing that happened.
impl fmt::Display for Record {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(out, "{:?}\nlease ends {:?}\ngateway kills {:?}", self.moves, self.lease_ends, self.gateway_kills)?;
        for operation in &self.operations {
            writeln!(out, "{operation:?}")?;
        }
        for Watched { span, runs } in &self.watchers {
            for Run { list, replies, compacted } in runs {
                writeln!(out, "watcher of {span:?}, compacted {compacted:?}, from {list:?}")?;
                for reply in replies {
                    writeln!(out, "  {reply:?}")?;
                }
            }
        }
        Ok(())
    }
}

impl Entry {
    pub(super) fn of(kv: &KeyValue) -> Self {
        let KeyValue { version, create_revision: created, mod_revision: modified, lease, .. } = *kv;
        Self { value: text(&kv.value), version, created, modified, lease }
    }
}

impl Operation {
    pub(super) fn answer(&self) -> Option<&Answer> {
        match &self.outcome {
            Outcome::Answered(answer) => Some(answer),
            Outcome::Compacted | Outcome::LeaseNotFound | Outcome::Unknown => None,
        }
    }

    /// Whether the operation must see every write to its keys that was acknowledged before it began.
    pub(super) fn is_linearizable(&self) -> bool {
        !matches!(self.action, Action::ReadLocally | Action::ReadAt(_))
    }

    /// The change that the operation was acknowledged to have made.
    pub(super) fn event(&self) -> Option<Event> {
        let answer = self.answer().filter(|answer| answer.wrote)?;
        let before = answer.found.get(&self.span.key).cloned();
        let after = self.action.result(before.as_ref(), answer.revision);
        Some(Event { key: self.span.key.clone(), revision: answer.revision, before, after })
    }
}

impl Action {
    pub(super) fn value(&self) -> Option<&str> {
        match self {
            Self::Put { value, .. } => Some(value),
            Self::Read | Self::ReadLocally | Self::ReadAt(_) | Self::Delete => None,
        }
    }

    /// Whether the action changes a key that holds `before`.
    pub(super) fn changes(&self, before: Option<&Entry>) -> bool {
        match self {
            Self::Put { expected, .. } => expected.is_none_or(|it| it == before.map_or(0, |entry| entry.modified)),
            Self::Delete => before.is_some(),
            Self::Read | Self::ReadLocally | Self::ReadAt(_) => false,
        }
    }

    /// What the key holds if this write changes it at `revision`.
    pub(super) fn result(&self, before: Option<&Entry>, revision: i64) -> Option<Entry> {
        let Self::Put { value, lease, .. } = self else { return None };
        Some(Entry {
            value: value.clone(),
            version: before.map_or(1, |entry| entry.version + 1),
            created: before.map_or(revision, |entry| entry.created),
            modified: revision,
            lease: *lease,
        })
    }
}

impl Run {
    /// The revision after which the watch resumes.
    pub(super) fn cursor(&self) -> i64 {
        self.replies.last().map_or(self.list.revision, Reply::cursor)
    }
}

impl Reply {
    /// The revision after which a client resumes, as etcd's client does.
    pub(super) fn cursor(&self) -> i64 {
        self.events.last().map_or(self.revision, |event| event.revision)
    }
}

pub(super) fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
