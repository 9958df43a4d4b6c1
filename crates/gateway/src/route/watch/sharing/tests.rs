//! Runs streams against a model of a replica, in an order that a seed chooses.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use prost::Message as _;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use tailwater_api::mvccpb;

use super::*;
use crate::route::watch::ring::Phase;

const BUSY_STEPS: u32 = 1500;

/// Revisions have none, one or two events, and there are long quiet periods.
fn events(after: i64, to: i64) -> Vec<i64> {
    let count = |revision: i64| if revision / 20 % 2 == 0 { revision % 3 } else { 0 };
    (after + 1..=to).flat_map(|revision| (0..count(revision)).map(move |_| revision)).collect()
}

/// The replica's end of a stream.
#[derive(Default)]
struct Stream {
    requests: VecDeque<Request>,
    responses: VecDeque<Bytes>,
    /// How far each watch was sent. `None` for a placeholder.
    watches: BTreeMap<i64, Option<i64>>,
}

impl Stream {
    fn respond(&mut self, revision: i64, watch_id: i64, response: pb::WatchResponse) {
        let header = Some(pb::ResponseHeader { revision, ..Default::default() });
        self.responses.push_back(pb::WatchResponse { header, watch_id, ..response }.encode_to_vec().into());
    }

    fn deliver(&mut self, now: i64, revisions_max: i64, ticks: bool) {
        for (id, sent) in self.watches.clone().into_iter().filter_map(|(id, sent)| Some((id, sent?))) {
            let to = now.min(sent + revisions_max);
            let event = |mod_revision| mvccpb::Event {
                kv: Some(mvccpb::KeyValue { mod_revision, ..Default::default() }),
                ..Default::default()
            };
            let events: Vec<_> = events(sent, to).into_iter().map(event).collect();
            self.watches.insert(id, Some(to));
            // Without events, this is a periodic notification.
            if !events.is_empty() || ticks && to == now && sent < now {
                self.respond(to, id, pb::WatchResponse { events, ..Default::default() });
            }
        }
    }

    fn serve(&mut self, now: i64) {
        let Some(Request { request, marks, .. }) = self.requests.pop_front() else { return };
        match request {
            RequestUnion::CreateRequest(create) => {
                assert!(create.start_revision <= now, "a watcher in the future stops all progress");
                assert_eq!(create.watch_id > FIRST_SWAPPED, marks.replaces.is_some());
                let sent = if create.start_revision == 0 { now } else { create.start_revision - 1 };
                self.watches.insert(create.watch_id, create.filters.is_empty().then_some(sent));
                self.respond(now, create.watch_id, pb::WatchResponse { created: true, ..Default::default() });
            }
            RequestUnion::CancelRequest(cancel) => {
                if self.watches.remove(&cancel.watch_id).is_some() {
                    self.respond(now, cancel.watch_id, pb::WatchResponse { canceled: true, ..Default::default() });
                }
            }
            RequestUnion::ProgressRequest(_) => {
                self.deliver(now, now, false);
                let ids = if marks.is_last { self.watches.keys().copied().collect() } else { vec![-1] };
                for id in ids {
                    self.respond(now, id, pb::WatchResponse::default());
                }
            }
        }
    }
}

fn create(watch_id: i64, start_revision: i64) -> Request {
    RequestUnion::CreateRequest(pb::WatchCreateRequest { watch_id, start_revision, ..Default::default() }).into()
}

/// A client, with the driver of its stream.
struct Client {
    sharing: Sharing,
    stream: Stream,
    followers: BTreeMap<i64, Arc<Feed>>,
    /// The watchers whose ring must be read.
    woken: BTreeSet<i64>,
    starts: VecDeque<i64>,
    /// The revision from which each watcher would resume.
    seen: BTreeMap<i64, i64>,
    /// The revision at the last progress request that has no answer yet.
    asked: Option<i64>,
}

struct World {
    random: StdRng,
    now: i64,
    time: Instant,
    clients: [Client; 2],
    feeds: Vec<(Arc<Feed>, Stream)>,
    ring_bytes: usize,
    ticks: bool,
}

impl Client {
    fn new(groups: &Arc<Groups>) -> Self {
        Self {
            sharing: Sharing::new(groups.clone(), HeaderMap::new()),
            stream: Stream::default(),
            followers: BTreeMap::new(),
            woken: BTreeSet::new(),
            starts: VecDeque::new(),
            seen: BTreeMap::new(),
            asked: None,
        }
    }

    fn act(&mut self, feeds: &mut Vec<(Arc<Feed>, Stream)>) {
        while let Some(action) = self.sharing.take_action() {
            match action {
                Action::Send(request) => self.stream.requests.push_back(*request),
                Action::Start(feed, _) => {
                    feeds.push((feed, Stream { requests: [create(0, 0)].into(), ..Stream::default() }))
                }
                Action::Follow(id, feed) => {
                    self.followers.insert(id, feed);
                    self.woken.insert(id);
                }
                Action::Unfollow(id) => drop(self.followers.remove(&id)),
                Action::Read(id) => drop(self.woken.insert(id)),
                Action::ReadAt { .. } => {}
                Action::ReadAll => self.woken.extend(self.followers.keys()),
            }
        }
    }

    fn read(&mut self, random: &mut StdRng, time: Instant) {
        let response = if let Some(&id) = self.woken.iter().choose(random).filter(|_| random.random()) {
            self.woken.remove(&id);
            self.sharing.read_ring(id)
        } else if !self.sharing.is_holding_progress()
            && let Some(message) = self.stream.responses.pop_front()
        {
            let head = ResponseHead::parse(&message).unwrap();
            self.sharing.on_response((message, head), time).unwrap()
        } else {
            None
        };
        if let Some(response) = response {
            self.receive(response);
        }
    }

    fn receive(&mut self, (message, head): Parsed) {
        let response = pb::WatchResponse::decode(message).unwrap();
        let got: Vec<_> = response.events.iter().map(mvccpb::Event::revision).collect();
        if head.is_created {
            let start = self.starts.pop_front().unwrap();
            self.seen.insert(head.watch_id, if start == 0 { head.revision } else { start - 1 });
        } else if head.is_canceled {
            self.seen.remove(&head.watch_id).unwrap();
        } else {
            assert!(head.watch_id == -1 || self.seen.contains_key(&head.watch_id));
            let to = got.last().copied().unwrap_or(head.revision);
            assert!(events(to, response.header.unwrap().revision).is_empty(), "the header is ahead of an event");
            for (_, seen) in self.seen.iter_mut().filter(|(id, _)| [-1, **id].contains(&head.watch_id)) {
                assert!(*seen <= to && got == events(*seen, to), "after {seen} came {got:?} in {head:?}");
                *seen = to;
            }
            self.asked.take_if(|asked| head.watch_id == -1 && *asked <= to);
        }
    }
}

impl World {
    fn new(seed: u64) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        let groups = Arc::default();
        Self {
            now: 1,
            time: Instant::now(),
            clients: [Client::new(&groups), Client::new(&groups)],
            feeds: Vec::new(),
            ring_bytes: random.random_range(0..4000),
            ticks: random.random(),
            random,
        }
    }

    /// Does one thing. Only a busy step adds work.
    fn step(&mut self, is_busy: bool) {
        self.time += Duration::from_millis(50);
        let client = &mut self.clients[self.random.random_range(0..2)];
        match self.random.random_range(if is_busy { 0..200 } else { 40..200 }) {
            0..4 if client.seen.len() < 4 => {
                let start = if self.random.random() { 0 } else { self.random.random_range(1..=self.now) };
                client.starts.push_back(start);
                client.sharing.on_request(create(self.random.random_range(1..FIRST_SWAPPED), start));
            }
            4..6 if !client.seen.is_empty() => {
                client.sharing.on_request(Request::cancel(*client.seen.keys().next().unwrap()))
            }
            6..10 => {
                client.asked = Some(self.now);
                client.sharing.on_request(Request::progress());
            }
            10 => client.sharing.on_request(Request::last_progress()),
            11 => self.end_feeds(),
            0..40 => self.now += 1,
            40..80 => client.stream.serve(self.now),
            80..100 => client.stream.deliver(self.now, self.random.random_range(1..20), self.ticks),
            100..120 => self.step_feeds(),
            _ => client.read(&mut self.random, self.time),
        }
        for client in &mut self.clients {
            client.act(&mut self.feeds);
        }
    }

    fn step_feeds(&mut self) {
        let mut has_changed = false;
        for (feed, stream) in &mut self.feeds {
            let mut ring = feed.ring.write();
            for message in stream.responses.drain(..) {
                ring.push(&message);
                has_changed = true;
            }
            ring.trim(self.ring_bytes);
            if ring.take_question(feed.wanted.load(Ordering::Relaxed)) {
                stream.requests.push_back(Request::progress());
            }
            stream.serve(self.now);
            stream.deliver(self.now, self.random.random_range(1..9), self.ticks);
        }
        if has_changed {
            self.wake_followers();
        }
    }

    fn end_feeds(&mut self) {
        for (feed, _) in self.feeds.drain(..) {
            feed.ring.write().end(Phase::Broken);
        }
        self.wake_followers();
    }

    fn wake_followers(&mut self) {
        for client in &mut self.clients {
            client.woken.extend(client.followers.keys());
        }
    }

    fn run(&mut self, steps: u32, is_busy: bool) {
        for _ in 0..steps {
            self.step(is_busy);
        }
    }

    fn swaps(&self) -> i64 {
        self.clients.iter().map(|client| client.sharing.last_swapped - FIRST_SWAPPED).sum()
    }
}

/// Runs `check` with many seeds, and returns the sum of its results.
fn for_seeds(check: fn(World) -> i64) -> (i64, u64) {
    let (first, count) = (tailwater_testkit::seed(), tailwater_testkit::scaled(200, 20_000));
    let checked = |seed| std::panic::catch_unwind(|| check(World::new(seed))).unwrap_or_else(|_| panic!("SEED={seed}"));
    ((0..count).map(|step| checked(first.wrapping_add(step))).sum(), count)
}

#[test]
fn watchers_get_each_event_once_and_exact_progress_while_they_swap() {
    let (swaps, seeds) = for_seeds(|mut world| {
        world.run(BUSY_STEPS, true);
        world.run(6 * BUSY_STEPS, false);
        for client in &world.clients {
            assert!(client.seen.values().all(|seen| events(*seen, world.now).is_empty()), "a watcher stays behind");
            assert_eq!(client.asked, None, "a progress request has no answer");
            assert_eq!(client.stream.watches.len(), client.seen.len(), "a watch is left over");
        }
        world.swaps()
    });
    assert!(swaps.unsigned_abs() > 3 * seeds, "only {swaps} swaps");
}

#[test]
fn every_watcher_gets_its_last_progress_even_if_the_shared_watch_ends() {
    for_seeds(|mut world| {
        world.run(BUSY_STEPS, true);
        for client in &mut world.clients {
            client.sharing.on_request(Request::last_progress());
        }
        let steps = world.random.random_range(0..500);
        world.run(steps, false);
        world.end_feeds();
        world.run(6 * BUSY_STEPS, false);
        assert!(world.clients.iter().flat_map(|client| client.seen.values()).all(|seen| *seen == world.now));
        0
    });
}

#[test]
fn the_progress_after_a_broken_stream_is_exact() {
    let (responses, seeds) = for_seeds(|mut world| {
        world.run(BUSY_STEPS, true);
        let last = world.clients[0].sharing.last_progress();
        let count = last.len();
        for response in last {
            world.clients[0].receive(response);
        }
        count.try_into().unwrap()
    });
    assert!(responses.unsigned_abs() > seeds / 10, "only {responses} responses");
}

/// The revision of the last event may have been compacted long ago.
#[test]
fn a_quiet_watcher_leaves_an_ended_watch_at_its_last_progress() {
    let mut world = World { now: 15, ticks: false, ..World::new(1) };
    for id in 1..=3 {
        world.clients[0].starts.push_back(0);
        world.clients[0].sharing.on_request(create(id, 0));
        world.run(500, false);
    }
    assert_eq!(world.clients[0].followers.keys().collect::<Vec<_>>(), [&3]);
    world.now = 20;
    world.run(500, false);
    world.now = 39;
    world.feeds[0].1.requests.push_back(Request::progress());
    world.run(500, false);
    world.end_feeds();
    let client = &mut world.clients[0];
    assert!(client.sharing.read_ring(3).is_none());
    client.act(&mut world.feeds);
    let Some(Request { request: RequestUnion::CreateRequest(own), .. }) = client.stream.requests.pop_back() else {
        panic!("no swap")
    };
    assert_eq!(own.start_revision, 39);
}

#[test]
fn only_equal_credentials_and_options_make_a_group() {
    let (groups, create) = (Arc::new(Groups::default()), pb::WatchCreateRequest::default());
    let plain = groups.enter(&HeaderMap::new(), &create);
    let is_plain = |name: &str, create: &pb::WatchCreateRequest| {
        let headers = [(name.parse().unwrap(), http::HeaderValue::from_static(""))].into_iter().collect();
        Arc::ptr_eq(&plain, &groups.enter(&headers, create))
    };
    assert!(is_plain("grpc-timeout", &pb::WatchCreateRequest { watch_id: 4, start_revision: 7, ..create.clone() }));
    assert!(!is_plain("grpc-timeout", &pb::WatchCreateRequest { prev_kv: true, ..create.clone() }));
    for name in ["token", "authorization", "hasleader", "tailwater-cell-client", "grpcgateway-accept"] {
        assert!(!is_plain(name, &create), "{name}");
    }
}
