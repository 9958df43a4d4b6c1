//! A source in memory, and a client that checks what it receives against all events that were ever written.
#![allow(dead_code, reason = "each test file uses its part")]

pub mod choice;
pub mod worlds;

use std::collections::{BTreeMap, VecDeque};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use bytes::Bytes;
use prost::Message;
use tailwater_api::etcdserverpb::WatchResponse;
use tailwater_fanout::{
    CreateWatch, Fanout, FanoutConfig, FanoutParts, WatchControl, WatchFilter, WatchStream, assemble,
};
use tailwater_model::{
    Cursor, DeleteSummary, Envelope, Event, EventKind, Fact, Frame, History, HistoryChunk, HistoryError, HistoryEvent,
    HistoryId, HistoryPoint, KeyRange, LeaseId, LiveChunk, Needed, Position, Revision, Source, SourceError, StateChunk,
    StateQuery, Tail, TailConfig, TailError, Term,
};
use tailwater_testkit::{PATIENCE, wait_until};

/// A key and its new value. `None` deletes the key.
pub type Change = (Vec<u8>, Option<Vec<u8>>);

#[derive(Default)]
pub struct State {
    pub events: Vec<Arc<Event>>,
    pub live: BTreeMap<Vec<u8>, Arc<Event>>,
    pub revision: i64,
    pub compacted: i64,
    /// The events of each key, oldest first.
    versions: BTreeMap<Vec<u8>, Vec<Arc<Event>>>,
    position: u64,
    term: u64,
}

impl State {
    /// Writes a record, if there is anything to write.
    fn change(&mut self, changes: &[Change]) -> Vec<Arc<Event>> {
        let revision = Revision(self.revision + 1);
        let mut events = Vec::new();
        for (key, value) in changes {
            let old = self.live.get(key).cloned();
            let sub = u32::try_from(events.len()).unwrap();
            let prev = old.as_ref().map(|o| (o.revision(), o.sub()));
            let event = match (value, &old) {
                (None, None) => continue,
                (None, Some(_)) => Event::delete(revision, sub, key, prev),
                (Some(value), _) => {
                    let envelope = Envelope {
                        kind: EventKind::Put,
                        revision,
                        sub,
                        create_revision: old.as_ref().map_or(revision, |o| o.envelope().create_revision),
                        version: old.as_ref().map_or(1, |o| o.envelope().version + 1),
                        lease: LeaseId(0),
                        prev,
                    };
                    Event::put(envelope, key, value)
                }
            };
            events.push(Arc::new(event));
        }
        for event in &events {
            self.versions.entry(event.key().to_vec()).or_default().push(event.clone());
            match event.kind() {
                EventKind::Put => self.live.insert(event.key().to_vec(), event.clone()),
                EventKind::Delete => self.live.remove(event.key()),
            };
        }
        if !events.is_empty() {
            self.revision = revision.0;
            self.events.extend(events.iter().cloned());
        }
        events
    }
}

fn frame(state: &mut State, events: Vec<Arc<Event>>, facts: Vec<Fact>) -> Arc<Frame> {
    state.position += 1;
    let (position, revision) = (Position(state.position), Revision(state.revision));
    Arc::new(Frame { position, term: Term(state.term), revision, events, facts, ..Frame::default() })
}

/// An in-memory source for the fanout under test. Keeps everything that was written.
pub struct World {
    pub state: Mutex<State>,
    tail: Tail,
    /// If set, the next `follow` reports that the reader has fallen behind the tail.
    pub behind: AtomicBool,
    /// Whether a transfer includes the delete summary.
    pub has_summary: AtomicBool,
    /// Number of history reads served.
    pub reads: AtomicUsize,
    /// Total size of the events that those reads have returned, without previous versions.
    pub bytes_read: AtomicUsize,
    /// Number of state reads served at older revisions, and how many of them requested a key count.
    pub states: [AtomicUsize; 2],
    /// Number of keys that those reads have returned, and that they have counted.
    pub keys_sent: AtomicUsize,
    pub keys_counted: AtomicUsize,
    /// Number of the returned keys that had their value.
    pub values_sent: AtomicUsize,
    /// Whether those reads leave out no unchanged keys, as a source may.
    pub sends_whole_pages: AtomicBool,
}

impl World {
    pub fn new() -> Arc<Self> {
        Self::of_history(1)
    }

    pub fn of_history(history: u64) -> Arc<Self> {
        let cursor =
            Cursor { history: HistoryId(history), revision: Revision(1), position: Position(1), ..Cursor::default() };
        let tail = Tail::new(TailConfig { hot_bytes_max: 1 << 27 }, cursor, vec![]);
        let state = State { revision: 1, position: 1, ..State::default() };
        Arc::new(Self {
            state: Mutex::new(state),
            tail,
            behind: AtomicBool::new(false),
            has_summary: AtomicBool::new(false),
            reads: AtomicUsize::new(0),
            bytes_read: AtomicUsize::new(0),
            states: Default::default(),
            keys_sent: AtomicUsize::new(0),
            keys_counted: AtomicUsize::new(0),
            values_sent: AtomicUsize::new(0),
            sends_whole_pages: AtomicBool::new(false),
        })
    }

    /// Commits one record and returns the resulting revision. Deletes of missing keys are skipped.
    pub fn commit(&self, changes: &[Change]) -> i64 {
        let mut state = self.state.lock().unwrap();
        let events = state.change(changes);
        if !events.is_empty() {
            self.publish(&mut state, events, vec![]);
        }
        state.revision
    }

    pub fn put(&self, key: &str, value: &[u8]) -> i64 {
        self.commit(&[(key.into(), Some(value.into()))])
    }

    pub fn delete(&self, key: &str) -> i64 {
        self.commit(&[(key.into(), None)])
    }

    pub fn compact(&self, revision: i64) {
        let mut state = self.state.lock().unwrap();
        state.compacted = state.compacted.max(revision);
        let fact = Fact::Compacted(Revision(state.compacted));
        self.publish(&mut state, vec![], vec![fact]);
    }

    /// Sets the term for all later writes.
    pub fn elect(&self, term: u64) {
        self.state.lock().unwrap().term = term;
        self.tell(vec![]);
    }

    /// Publishes `facts` without any events.
    pub fn tell(&self, facts: Vec<Fact>) {
        let mut state = self.state.lock().unwrap();
        self.publish(&mut state, vec![], facts);
    }

    /// Simulates a lagging member that installs another member's state. Applies `records` and a compaction without
    /// publishing the records to the tail, then restarts the tail after them.
    pub fn jump(&self, records: &[Vec<Change>], compacted: i64) {
        let mut state = self.state.lock().unwrap();
        for changes in records {
            state.change(changes);
            state.position += 1;
        }
        state.position += 1;
        state.compacted = state.compacted.max(compacted.min(state.revision));
        let (position, revision) = (Position(state.position), Revision(state.revision));
        let facts = [Fact::Compacted(Revision(state.compacted))];
        self.tail.restart(Cursor { history: HistoryId(1), revision, position, ..Cursor::default() }, &facts);
    }

    /// Commits several records, which readers of the tail receive together.
    pub fn commit_together(&self, records: &[Vec<Change>]) {
        let mut state = self.state.lock().unwrap();
        let frames = records.iter().map(|changes| {
            let events = state.change(changes);
            frame(&mut state, events, vec![])
        });
        self.tail.publish(frames.collect());
    }

    /// Commits one record as a source does that reads it from its log: with `facts`, and without a new position.
    pub fn commit_as_read_from_log(&self, changes: &[Change], facts: Vec<Fact>) {
        let mut state = self.state.lock().unwrap();
        let events = state.change(changes);
        let Cursor { position, term, .. } = self.tail.end();
        let frame = Frame { position, term, revision: Revision(state.revision), events, facts, ..Frame::default() };
        self.tail.pass_on(vec![Arc::new(frame)]);
    }

    fn publish(&self, state: &mut State, events: Vec<Arc<Event>>, facts: Vec<Fact>) {
        self.tail.publish(vec![frame(state, events, facts)]);
    }

    pub fn revision(&self) -> i64 {
        self.state.lock().unwrap().revision
    }

    /// Waits until all writes are visible in the fanout.
    pub fn settle(&self, fanout: &Fanout) {
        let position = self.tail.end().position;
        wait_until("the fanout follows", || fanout.snapshot().cursor.position >= position);
    }
}

impl History for World {
    fn read(
        &self,
        ranges: &[KeyRange],
        from: HistoryPoint,
        to: Revision,
        with_prev: bool,
        bytes_max: usize,
    ) -> Result<HistoryChunk, HistoryError> {
        self.reads.fetch_add(1, Ordering::SeqCst);
        let state = self.state.lock().unwrap();
        let compacted = Revision(state.compacted);
        if from.revision < compacted {
            return Err(HistoryError::Compacted(compacted));
        }
        let mut chunk = HistoryChunk { events: Vec::new(), next: None, compacted };
        let mut bytes = 0;
        let at = |e: &Arc<Event>| (e.revision(), e.sub());
        let begin = state.events.partition_point(|e| at(e) < (from.revision, from.sub));
        for event in state.events[begin..].iter().take_while(|e| e.revision() <= to) {
            if bytes >= bytes_max {
                chunk.next = Some(HistoryPoint { revision: event.revision(), sub: event.sub() });
                break;
            }
            if ranges.iter().any(|r| r.contains(event.key())) {
                bytes += event.bytes().len();
                let prev = event.prev().filter(|_| with_prev && event.revision() > compacted);
                let prev = prev.map(|prev| state.events[state.events.partition_point(|e| at(e) < prev)].clone());
                chunk.events.push(HistoryEvent { event: event.clone(), prev });
            }
        }
        self.bytes_read.fetch_add(bytes, Ordering::SeqCst);
        Ok(chunk)
    }

    fn state_at(&self, query: &StateQuery) -> Result<StateChunk, HistoryError> {
        self.read_state(query, None)
    }

    fn changed_state_at(&self, query: &StateQuery, until: Revision) -> Result<StateChunk, HistoryError> {
        self.read_state(query, (!self.sends_whole_pages.load(Ordering::SeqCst)).then_some(until))
    }
}

impl World {
    fn read_state(&self, query: &StateQuery, changed_until: Option<Revision>) -> Result<StateChunk, HistoryError> {
        self.states[0].fetch_add(1, Ordering::SeqCst);
        self.states[1].fetch_add(usize::from(query.count), Ordering::SeqCst);
        let state = self.state.lock().unwrap();
        if query.at.0 < state.compacted {
            return Err(HistoryError::Compacted(Revision(state.compacted)));
        }
        if query.at.0 > state.revision {
            return Err(HistoryError::Unavailable("not reached yet".into()));
        }
        let is_after = |key: &&Vec<u8>| query.after.as_ref().is_none_or(|after| after.as_ref() < key.as_slice());
        let is_between = |event: &Event, until| query.at < event.revision() && event.revision() <= until;
        let versions = state.versions.iter().skip_while(|(key, _)| !is_after(key));
        let live = versions
            .filter(|(key, _)| query.range.contains(key))
            .filter(|(_, events)| changed_until.is_none_or(|until| events.iter().any(|event| is_between(event, until))))
            .filter_map(|(_, events)| events.iter().rfind(|event| event.revision() <= query.at).cloned())
            .filter(|event| event.kind() == EventKind::Put);
        let needed = if self.sends_whole_pages.load(Ordering::SeqCst) { &Needed::All } else { &query.needed };
        let live: Box<dyn Iterator<Item = Arc<Event>>> = match needed {
            Needed::All | Needed::Keys => Box::new(live),
            Needed::Only(keys) => {
                Box::new(live.filter(|event| keys.binary_search_by(|key| key[..].cmp(event.key())).is_ok()))
            }
            Needed::LastKeys(keys) => {
                let mut all: Vec<_> = live.collect();
                Box::new(all.split_off(all.len().saturating_sub(*keys)).into_iter())
            }
        };
        let mut live =
            live.map(|event| if needed.has_values() { event } else { Arc::new(event.without_value()) }).peekable();
        let mut chunk = StateChunk::default();
        let mut bytes = 0;
        while chunk.events.len() < query.keys_max && bytes < query.bytes_max {
            let Some(event) = live.next() else { break };
            bytes += event.bytes().len();
            chunk.events.push(event);
        }
        let last = chunk.events.last().map(|event| Bytes::copy_from_slice(event.key()));
        chunk.resume_after = last.or(query.after.clone()).filter(|_| live.peek().is_some());
        chunk.rest = if query.count { live.count() } else { 0 };
        self.keys_sent.fetch_add(chunk.events.len(), Ordering::SeqCst);
        self.values_sent.fetch_add(chunk.events.iter().filter(|event| event.is_whole()).count(), Ordering::SeqCst);
        self.keys_counted.fetch_add(chunk.rest, Ordering::SeqCst);
        Ok(chunk)
    }
}

impl Source for World {
    fn transfer_begin(&self) -> Result<(Cursor, Vec<Fact>), SourceError> {
        Ok(self.tail.snapshot())
    }

    fn transfer_deletes(&self) -> Option<DeleteSummary> {
        let mut summary = DeleteSummary::default();
        summary.note(&self.state.lock().unwrap().events);
        self.has_summary.load(Ordering::SeqCst).then_some(summary)
    }

    fn transfer_end(&self) -> Revision {
        Revision(self.revision())
    }

    fn transfer(&self, range: &KeyRange, after: Option<&Bytes>, _: usize) -> Result<LiveChunk, SourceError> {
        let state = self.state.lock().unwrap();
        let rest = state.live.iter().filter(|(key, _)| after.is_none_or(|after| after.as_ref() < key.as_slice()));
        let rest = rest.filter(|(key, _)| range.contains(key));
        let events: Vec<_> = rest.map(|(_, event)| event.clone()).take(7).collect();
        let resume_after = events.last().filter(|_| events.len() == 7).map(|e| Bytes::copy_from_slice(e.key()));
        Ok(LiveChunk { events, resume_after })
    }

    fn transfer_leaving_values(
        &self,
        range: &KeyRange,
        after: Option<&Bytes>,
        bytes_max: usize,
        unread_bytes_min: usize,
    ) -> Result<LiveChunk, SourceError> {
        let mut chunk = self.transfer(range, after, bytes_max)?;
        for event in &mut chunk.events {
            // Large stores also omit some values of changed keys.
            if event.envelope().version % 3 == 1 && event.value().len() >= unread_bytes_min {
                *event = Arc::new(event.without_value());
            }
        }
        Ok(chunk)
    }

    fn follow(&self, cursor: Cursor, bytes_max: usize, timeout: Duration) -> Result<Vec<Arc<Frame>>, TailError> {
        if self.behind.swap(false, Ordering::SeqCst) {
            return Err(TailError::Behind(cursor));
        }
        self.tail.wait(cursor, bytes_max, timeout)
    }
}

pub fn config() -> FanoutConfig {
    FanoutConfig {
        cluster_id: 1,
        member_id: 2,
        window_bytes_max: 1 << 20,
        stream_chunk_bytes: 4096,
        watch_memory_bytes_max: 1 << 20,
        list_memory_bytes_max: 1 << 20,
        response_bytes_max: 1 << 20,
        fragment_bytes_max: 1 << 21,
        progress_interval: Duration::from_secs(600),
        ..FanoutConfig::default()
    }
}

/// Starts a fanout that follows `world`, and waits until it is ready.
pub fn start(world: &Arc<World>, config: FanoutConfig) -> Fanout {
    let fanout = Fanout::start(config, world.clone());
    world.settle(&fanout);
    fanout
}

/// Builds a fanout without threads, and steps it until it is ready.
pub fn start_by_hand(world: &Arc<World>, config: FanoutConfig) -> (Fanout, FanoutParts) {
    let (fanout, mut parts) = assemble(config, world.clone(), Box::new(Instant::now));
    while !fanout.is_ready() {
        assert!(parts.step_tail(Duration::ZERO));
    }
    (fanout, parts)
}

pub fn watch(range: KeyRange, start: i64) -> CreateWatch {
    CreateWatch {
        range,
        start: Revision(start),
        progress_notify: false,
        filter: WatchFilter::default(),
        prev_kv: false,
        watch_id: 0,
        fragment: false,
    }
}

/// The client's knowledge of one watcher.
pub struct Watching {
    pub create: CreateWatch,
    start: i64,
    /// Index of the event after the last one that was received or passed over.
    next: usize,
    pub received: usize,
    /// Number of received events that included a previous version.
    pub prevs: usize,
    /// Whether a fragmented revision has been only partly received.
    fragment: bool,
    pub progress: Option<i64>,
    /// The revision after which the client would resume. It comes from the last event or progress response, and is
    /// initially the revision before the watcher's start.
    told: i64,
    pub compacted: bool,
    /// Whether it may get progress that it hasn't asked for.
    pub is_ending: bool,
}

/// A client that checks the responses of a watch stream. `poll` panics if a guarantee is broken.
pub struct Client {
    pub world: Arc<World>,
    pub control: WatchControl,
    pub stream: WatchStream,
    asked: VecDeque<CreateWatch>,
    pub watchers: BTreeMap<i64, Watching>,
    buffer: Vec<u8>,
    pub progress: Vec<i64>,
    /// The highest revision reported to any watcher of the stream, including watchers that have ended.
    told: i64,
    /// The `created` and `canceled` responses, which carry no events.
    pub answers: Vec<WatchResponse>,
    pub responses: usize,
    /// Whether the stream ended because the data of a partly sent message was compacted. Watchers must then resume from
    /// their cursors.
    pub ended: bool,
}

impl Client {
    pub fn new(world: &Arc<World>, fanout: &Fanout) -> Self {
        let (control, stream) = fanout.open_stream(None);
        Self {
            world: world.clone(),
            control,
            stream,
            asked: VecDeque::new(),
            watchers: BTreeMap::new(),
            buffer: Vec::new(),
            progress: Vec::new(),
            told: 0,
            answers: Vec::new(),
            responses: 0,
            ended: false,
        }
    }

    pub fn create(&mut self, create: CreateWatch) {
        self.asked.push_back(create.clone());
        self.control.create(create, None);
    }

    /// Pulls one piece of output. Returns `false` if none was available.
    pub fn poll(&mut self) -> bool {
        match Pin::new(&mut self.stream).poll_next(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(Some(piece)) => self.buffer.extend_from_slice(&piece),
            Poll::Ready(None) => {
                self.ended_by_compaction();
                return false;
            }
            Poll::Pending => return false,
        }
        let mut begin = 0;
        while let Some(prefix) = self.buffer.get(begin..begin + 5) {
            let len = u32::from_be_bytes(prefix[1..].try_into().unwrap()) as usize;
            let Some(message) = self.buffer.get(begin + 5..begin + 5 + len) else { break };
            let response = WatchResponse::decode(message).unwrap();
            begin += 5 + len;
            self.check(response);
        }
        self.buffer.drain(..begin);
        true
    }

    fn ended_by_compaction(&mut self) {
        let state = self.world.state.lock().unwrap();
        let mut missing = self.watchers.values().filter_map(|w| w.missing(&state, i64::MAX));
        let legal = missing.any(|event| event.revision().0 <= state.compacted);
        assert!(legal && self.stream.status().0 == 14, "ended: {:?}", self.stream.status());
        self.ended = true;
    }

    pub fn poll_until(&mut self, what: &str, mut done: impl FnMut(&Self) -> bool) {
        let begin = Instant::now();
        while !done(self) {
            if !self.poll() {
                assert!(begin.elapsed() < PATIENCE, "waited too long until {what}");
                std::thread::sleep(Duration::from_micros(20));
            }
        }
    }

    /// Keeps polling the stream for `time`.
    pub fn poll_for(&mut self, time: Duration) {
        let begin = Instant::now();
        while begin.elapsed() < time {
            if !self.poll() {
                std::thread::sleep(Duration::from_micros(200));
            }
        }
    }

    /// Whether every watcher has received everything.
    pub fn is_complete(&self) -> bool {
        let state = self.world.state.lock().unwrap();
        self.asked.is_empty()
            && self.buffer.is_empty()
            && self.watchers.values().all(|w| w.compacted || w.missing(&state, i64::MAX).is_none())
    }

    fn check(&mut self, response: WatchResponse) {
        let world = self.world.clone();
        let state = world.state.lock().unwrap();
        self.responses += 1;
        let (id, header) = (response.watch_id, response.header.as_ref().unwrap());
        if response.created {
            let create = self.asked.pop_front().expect("created answers follow requests");
            if !response.canceled {
                let start = if create.start.0 == 0 { header.revision + 1 } else { create.start.0 };
                let next = state.events.partition_point(|e| e.revision().0 < start);
                let watching = Watching {
                    create,
                    start,
                    next,
                    received: 0,
                    prevs: 0,
                    fragment: false,
                    progress: None,
                    told: start - 1,
                    compacted: false,
                    is_ending: false,
                };
                assert!(self.watchers.insert(id, watching).is_none(), "id {id} was in use");
            }
            self.answers.push(response);
        } else if response.canceled {
            if response.compact_revision > 0 {
                let watching = self.watchers.get_mut(&id).expect("a watcher is ended once");
                assert!(!watching.fragment, "ended within a revision");
                let from = state.events.get(watching.next).map_or(state.revision + 1, |e| e.revision().0);
                let from = from.min(watching.create.start.0.max(1)).max(0);
                assert!(from <= response.compact_revision && response.compact_revision <= state.compacted);
                watching.compacted = true;
            } else {
                assert!(self.watchers.remove(&id).is_some(), "canceled {id} without a watcher");
            }
            self.answers.push(response);
        } else if response.events.is_empty() && id == -1 {
            assert!(self.told <= header.revision, "progress {} after revision {}", header.revision, self.told);
            for watching in self.watchers.values_mut().filter(|w| !w.compacted) {
                assert!(watching.told <= header.revision, "progress {} after {}", header.revision, watching.told);
                watching.told = header.revision;
                assert!(!watching.fragment, "progress within a revision");
                assert!(watching.create.start.0 <= header.revision, "progress before the start is reached");
                if let Some(missing) = watching.missing(&state, header.revision) {
                    panic!("progress {} overtook {missing:?}", header.revision);
                }
            }
            self.progress.push(header.revision);
        } else {
            let watching = self.watchers.get_mut(&id).expect("nothing for a watcher before created or after canceled");
            watching.check(&state, &response);
            self.told = self.told.max(watching.told);
        }
    }
}

impl Watching {
    fn wants(&self, event: &Event) -> bool {
        let filter = self.create.filter;
        self.create.range.contains(event.key())
            && event.revision().0 >= self.start
            && match event.kind() {
                EventKind::Put => !filter.no_put,
                EventKind::Delete => !filter.no_delete,
            }
    }

    /// The next event up to `revision` that was not received.
    fn missing<'a>(&self, state: &'a State, revision: i64) -> Option<&'a Arc<Event>> {
        let rest = state.events.get(self.next..).unwrap_or_default();
        rest.iter().take_while(|e| e.revision().0 <= revision).find(|e| self.wants(e))
    }

    fn check(&mut self, state: &State, response: &WatchResponse) {
        let header = response.header.as_ref().unwrap().revision;
        assert!(!self.compacted, "something came after the end");
        if response.events.is_empty() && std::mem::replace(&mut self.fragment, response.fragment) {
            return;
        }
        if response.events.is_empty() {
            assert!(!self.fragment && (self.create.progress_notify || self.is_ending) && self.create.start.0 <= header);
            assert!(self.missing(state, header).is_none(), "bookmarkable: progress {header} overtook events");
            assert!(self.told <= header, "bookmarkable: progress {header} after revision {}", self.told);
            (self.progress, self.told) = (Some(header), header);
            return;
        }
        let mut last = 0;
        for event in &response.events {
            let kv = event.kv.as_ref().unwrap();
            let expected = self.missing(state, i64::MAX).expect("unique: an event that was not written");
            assert_eq!(
                (&kv.key[..], kv.mod_revision),
                (expected.key(), expected.revision().0),
                "ordered, unique, reliable: {:?}",
                self.create
            );
            let envelope = expected.envelope();
            assert_eq!(event.r#type == 1, envelope.kind == EventKind::Delete);
            assert_eq!(&kv.value[..], expected.value());
            assert_eq!((kv.version, kv.create_revision), (envelope.version, envelope.create_revision.0));
            self.check_prev(state, expected, event.prev_kv.as_ref());
            last = kv.mod_revision;
            let (revision, sub) = (expected.revision(), expected.sub());
            self.next = state.events.partition_point(|e| (e.revision(), e.sub()) <= (revision, sub));
            self.received += 1;
            self.prevs += usize::from(event.prev_kv.is_some());
        }
        self.told = last;
        assert!(header >= last, "the header is behind the events");
        self.fragment = response.fragment;
        assert!(self.create.fragment || !response.fragment, "fragments that nobody asked for");
        if !response.fragment {
            assert!(self.missing(state, last).is_none(), "atomic: revision {last} was split");
            assert!(self.missing(state, header).is_none(), "resumable: the header {header} is ahead of an event");
        }
    }

    fn check_prev(&self, state: &State, event: &Event, prev: Option<&tailwater_api::mvccpb::KeyValue>) {
        if prev.is_none() && !self.create.prev_kv {
            return;
        }
        let below = state.events.partition_point(|e| e.revision() < event.revision());
        let expected = state.events[..below].iter().rev().find(|e| e.key() == event.key());
        // A put that makes the key has none, as in etcd, also in the revision that deleted it.
        let creates = event.kind() == EventKind::Put && event.envelope().create_revision == event.revision();
        let expected = expected.filter(|e| self.create.prev_kv && e.kind() == EventKind::Put && !creates);
        match prev {
            Some(prev) => {
                let expected = expected.expect("prev_kv: there was none");
                assert_eq!((prev.mod_revision, &prev.value[..]), (expected.revision().0, expected.value()), "prev_kv");
            }
            None => assert!(
                expected.is_none() || event.revision().0 <= state.compacted,
                "prev_kv is missing: {:?} without {:?}; compacted {}, at {}",
                event.envelope(),
                expected.map(|e| e.envelope()),
                state.compacted,
                state.revision
            ),
        }
    }
}
