//! A list that is streamed in chunks, at one revision.
//!
//! Each chunk is read from the currently published root when the transport asks for it, starting after the previous
//! chunk's last key. A slow client therefore holds only one chunk, and pins no root, key or version. The list's
//! revision stays readable like any other: first from the window, then with the source's help until it is compacted.
//!
//! Invariant: the keys already sent plus the remaining keys after `after` are exactly the keys live at `at`.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use tailwater_model::{Event, KeyRange, Needed, Revision, StateQuery};
use tokio::task::JoinHandle;

use crate::ReadError;
use crate::hub::Hub;
use crate::read::copies::trimmed;
use crate::read::range::signed;
use crate::read::state::{StateRead, count_in_memory, held, key_of, nodes, rest_of};
use crate::store::Published;

/// Maximum number of keys visited per poll, live or not, so that each poll stays short.
const KEYS_PER_TURN: usize = 4096;

/// A request for a streamed list.
#[derive(Clone, Debug)]
pub struct ListQuery {
    /// The range of keys to list.
    pub range: KeyRange,
    /// The revision to read at, or `None` for the newest revision when the list starts.
    pub revision: Option<Revision>,
    /// Maximum number of keys to return; 0 means no limit.
    pub limit: usize,
    /// Whether the caller needs only keys. More keys then fit in a chunk.
    pub keys_only: bool,
    /// Whether to return only the number of keys.
    pub count_only: bool,
}

/// A chunk of a list. Only the last chunk may have no events.
#[derive(Debug)]
pub struct ListChunk {
    /// The versions of the next keys, in key order. Values may be omitted in a keys-only list.
    pub events: Vec<Arc<Event>>,
    /// Set only in the last chunk.
    pub end: Option<ListEnd>,
}

/// The summary of a completed list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ListEnd {
    /// The revision for the response header: the newest revision when the list began.
    pub header_revision: Revision,
    /// Whether the limit truncated the result.
    pub more: bool,
    /// Number of live keys in the range at the revision, ignoring the limit.
    pub count: i64,
}

/// A streamed list in progress. Each chunk is read on demand.
pub struct ListStream {
    hub: Arc<Hub>,
    query: ListQuery,
    at: Revision,
    header_revision: Revision,
    /// The value of [`crate::ReadSnapshot::history_number`] when the list started. The list's revisions are valid only
    /// while that value is unchanged.
    history_number: u64,
    /// The last key visited.
    after: Option<Bytes>,
    /// Number of keys returned so far.
    sent: usize,
    /// Size of the most recent chunk, which the transport holds until it asks for the next one.
    held: usize,
    job: Option<JoinHandle<Result<Found, ReadError>>>,
    is_done: bool,
}

/// The result of one read step.
struct Found {
    events: Vec<Arc<Event>>,
    bytes: usize,
    /// The next step starts after this key.
    after: Option<Bytes>,
    rest: Rest,
}

/// Information about the keys that remain after a step.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Rest {
    /// Some keys have not been visited yet.
    Unknown,
    /// This many live keys remain. Known once the limit or the end of the range is reached.
    Keys(usize),
}

impl ListStream {
    pub(crate) fn new(hub: Arc<Hub>, query: ListQuery) -> Result<Self, ReadError> {
        let published = hub.published.load();
        let history_number = published.snapshot.history_number;
        let header_revision = published.revision();
        let at = query.revision.filter(|revision| revision.0 > 0).unwrap_or(header_revision);
        if at > header_revision {
            return Err(ReadError::FutureRevision);
        }
        if at < published.snapshot.compacted {
            return Err(ReadError::Compacted);
        }
        drop(published);
        hub.has_read_past.store(true, Ordering::Relaxed);
        hub.memory.lists.fetch_add(1, Ordering::Relaxed);
        Ok(Self {
            hub,
            query,
            at,
            header_revision,
            history_number,
            after: None,
            sent: 0,
            held: 0,
            job: None,
            is_done: false,
        })
    }

    /// Returns the next chunk, or `None` at the end of the list. Chunks have the same size limit as in a watch stream,
    /// unless a single event is larger. A chunk's memory stays accounted for until the next call.
    ///
    /// # Errors
    /// [`ReadError::Compacted`] if the list's revision has been compacted in the meantime. Earlier chunks remain valid.
    /// Don't poll again after an error.
    pub fn poll_chunk(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<ListChunk>, ReadError>> {
        if self.is_done {
            self.hold(0);
            return Poll::Ready(Ok(None));
        }
        let found = match &mut self.job {
            Some(job) => {
                let found = ready!(Pin::new(job).poll(cx));
                self.job = None;
                match found {
                    Ok(found) => Some(found?),
                    // A panic means a broken invariant. Propagate it, so that the caller doesn't mistake it for the end
                    // of the list.
                    Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
                    Err(_) => return Poll::Ready(Err(ReadError::Stopped)),
                }
            }
            None => {
                self.hold(0);
                self.find()?
            }
        };
        let Some(found) = found else { return self.find_at_source(cx) };
        match self.take(found) {
            Some(chunk) => Poll::Ready(Ok(Some(chunk))),
            None => {
                // None of the visited keys was live at the revision. Yield to other tasks before continuing.
                cx.waker().wake_by_ref();
                Poll::Pending
            }
        }
    }

    /// How many more keys the limit allows.
    fn left(&self) -> usize {
        match (self.query.count_only, self.query.limit) {
            (true, _) => 0,
            (false, 0) => usize::MAX,
            (false, limit) => limit - self.sent,
        }
    }

    /// Reads the next chunk from memory. Returns `None` if the revision or the next value is not in memory.
    fn find(&self) -> Result<Option<Found>, ReadError> {
        let published = self.hub.published.load_full();
        if !self.hub.is_serving() || published.snapshot.history_number != self.history_number {
            return Err(ReadError::Stopped);
        }
        if self.at < published.snapshot.compacted {
            return Err(ReadError::Compacted);
        }
        if self.hub.window.floor() > self.at {
            return Ok(None);
        }
        let found = self.walk(&published);
        // Check the floor again: the result is valid only if the revision wasn't evicted during the walk.
        Ok(found.filter(|_| self.hub.window.floor() <= self.at))
    }

    fn walk(&self, published: &Published) -> Option<Found> {
        let room = self.hub.chunk_bytes();
        let left = self.left();
        let mut found = Found { events: Vec::new(), bytes: 0, after: self.after.clone(), rest: Rest::Unknown };
        if left > 0 {
            let after = self.after.as_ref().map(Bytes::as_ref);
            let mut last = None;
            let mut is_cut = false;
            for (seen, node) in nodes(published, &self.query.range, after, self.at).enumerate() {
                if found.events.len() == left {
                    break;
                }
                if seen == KEYS_PER_TURN {
                    is_cut = true;
                    break;
                }
                if let Some(event) = node.live_at(self.at) {
                    if !event.is_whole() && !self.query.keys_only {
                        last?;
                        is_cut = true;
                        break;
                    }
                    let bytes = held(&event, self.query.keys_only);
                    if found.bytes + bytes > room && !found.events.is_empty() {
                        is_cut = true;
                        break;
                    }
                    found.bytes += bytes;
                    found.events.push(trimmed(event, !self.query.keys_only));
                }
                last = Some(node);
            }
            if let Some(node) = last {
                found.after = Some(key_of(node));
            }
            if is_cut {
                return Some(found);
            }
            if found.events.len() < left {
                found.rest = Rest::Keys(0);
                return Some(found);
            }
        }
        let rest = rest_of(&self.query.range, found.after.as_deref());
        found.rest = Rest::Keys(count_in_memory(&self.hub, published, &rest, self.at)?);
        Some(found)
    }

    /// Reads the next chunk with the source's help, on a blocking thread.
    fn find_at_source(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<ListChunk>, ReadError>> {
        let hub = self.hub.clone();
        let query = StateQuery {
            range: self.query.range.clone(),
            after: self.after.clone(),
            at: self.at,
            keys_max: self.left(),
            bytes_max: hub.chunk_bytes(),
            count: false,
            needed: if self.query.keys_only { Needed::Keys } else { Needed::All },
        };
        let history_number = self.history_number;
        self.job = Some(tokio::task::spawn_blocking(move || {
            let published = hub.published.load_full();
            if published.snapshot.history_number != history_number {
                return Err(ReadError::Stopped);
            }
            let state = StateRead { hub: &hub, published: &published, is_unary: false, changed_until: None };
            Found::step(&state, &query)
        }));
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    /// Turns a step's result into a chunk. Returns `None` if it has no keys and doesn't end the list.
    fn take(&mut self, found: Found) -> Option<ListChunk> {
        self.sent += found.events.len();
        self.after = found.after;
        let end = match found.rest {
            Rest::Unknown if found.events.is_empty() => return None,
            Rest::Unknown => None,
            Rest::Keys(rest) => Some(ListEnd {
                header_revision: self.header_revision,
                more: rest > 0 && !self.query.count_only,
                count: signed(self.sent + rest),
            }),
        };
        self.is_done = end.is_some();
        self.hold(found.bytes);
        Some(ListChunk { events: found.events, end })
    }

    fn hold(&mut self, bytes: usize) {
        let memory = &self.hub.memory;
        memory.held.fetch_add(bytes, Ordering::Relaxed);
        memory.held.fetch_sub(self.held, Ordering::Relaxed);
        self.held = bytes;
    }
}

impl Drop for ListStream {
    fn drop(&mut self) {
        self.hold(0);
        self.hub.memory.lists.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Found {
    /// Reads one step. The remaining keys are counted only once the list has reached its limit.
    fn step(state: &StateRead<'_>, query: &StateQuery) -> Result<Self, ReadError> {
        let mut found = Self { events: Vec::new(), bytes: 0, after: query.after.clone(), rest: Rest::Unknown };
        if query.keys_max > 0 {
            let chunk = state.step(query)?;
            let rest = if chunk.resume_after.is_none() { Rest::Keys(0) } else { Rest::Unknown };
            found = Self { events: chunk.events, bytes: 0, after: chunk.resume_after, rest };
            found.fit(query.bytes_max, !query.needed.has_values());
        }
        if found.events.len() == query.keys_max && found.rest == Rest::Unknown {
            found.rest = Rest::Keys(state.count(&rest_of(&query.range, found.after.as_deref()), query.at)?);
        }
        Ok(found)
    }

    /// Truncates the result to `room` bytes, because a step treats the requested size as approximate.
    fn fit(&mut self, room: usize, keys_only: bool) {
        let mut kept = 0;
        for event in &self.events {
            let bytes = held(event, keys_only);
            if kept > 0 && self.bytes + bytes > room {
                break;
            }
            kept += 1;
            self.bytes += bytes;
        }
        if kept < self.events.len() {
            self.events.truncate(kept);
            self.rest = Rest::Unknown;
            self.after = self.events.last().map(|event| Bytes::copy_from_slice(event.key()));
        }
    }
}
