//! Runs streams against a model of a replica, in an order that a seed chooses.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::atomic::Ordering;

use prost::Message as _;
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use tailwater_api::mvccpb;

use super::*;

/// Revisions have none, one or two events.
fn events(after: i64, to: i64) -> Vec<i64> {
    (after + 1..=to).flat_map(|revision| (0..revision % 3).map(move |_| revision)).collect()
}

/// The replica's end of a stream.
#[derive(Default)]
struct Stream {
    requests: VecDeque<RequestUnion>,
    responses: VecDeque<Bytes>,
    /// How far each watch was sent. `None` for a placeholder.
    watches: BTreeMap<i64, Option<i64>>,
    waker: Option<Waker>,
    started: Option<Arc<Feed>>,
}

impl Stream {
    fn respond(&mut self, revision: i64, watch_id: i64, response: pb::WatchResponse) {
        let header = Some(pb::ResponseHeader { revision, ..Default::default() });
        self.responses.push_back(pb::WatchResponse { header, watch_id, ..response }.encode_to_vec().into());
        self.waker.take().into_iter().for_each(Waker::wake);
    }

    fn deliver(&mut self, now: i64, revisions_max: i64) {
        for (id, sent) in self.watches.clone().into_iter().filter_map(|(id, sent)| Some((id, sent?))) {
            let to = now.min(sent + revisions_max);
            let event = |mod_revision| mvccpb::Event {
                kv: Some(mvccpb::KeyValue { mod_revision, ..Default::default() }),
                ..Default::default()
            };
            let events: Vec<_> = events(sent, to).into_iter().map(event).collect();
            self.watches.insert(id, Some(to));
            // Without events, this is a periodic notification.
            if !events.is_empty() || to == now && sent < now {
                self.respond(now, id, pb::WatchResponse { events, ..Default::default() });
            }
        }
    }

    fn serve(&mut self, now: i64) {
        match self.requests.pop_front() {
            Some(RequestUnion::CreateRequest(create)) => {
                let sent = if create.start_revision == 0 { now } else { create.start_revision - 1 };
                self.watches.insert(create.watch_id, create.filters.is_empty().then_some(sent));
                self.respond(now, create.watch_id, pb::WatchResponse { created: true, ..Default::default() });
            }
            Some(RequestUnion::CancelRequest(cancel)) if self.watches.remove(&cancel.watch_id).is_some() => {
                self.respond(now, cancel.watch_id, pb::WatchResponse { canceled: true, ..Default::default() });
            }
            Some(RequestUnion::ProgressRequest(_)) => {
                self.deliver(now, now);
                self.respond(now, -1, pb::WatchResponse::default());
            }
            _ => {}
        }
    }
}

impl Wire for Rc<RefCell<Stream>> {
    fn send(&self, request: RequestUnion, _: i64) {
        self.borrow_mut().requests.push_back(request);
    }

    fn poll_message(&mut self, cx: &mut Context<'_>) -> Poll<Result<Bytes, End>> {
        self.borrow_mut().waker = Some(cx.waker().clone());
        self.borrow_mut().responses.pop_front().map_or(Poll::Pending, |message| Poll::Ready(Ok(message)))
    }

    fn start_feed(&self, feed: Arc<Feed>, _: &HeaderMap, _: pb::WatchCreateRequest) -> JoinSet<()> {
        self.borrow_mut().started = Some(feed);
        JoinSet::new()
    }
}

struct Client {
    sharing: Sharing<Rc<RefCell<Stream>>>,
    starts: VecDeque<i64>,
    /// The revision from which each watcher would resume.
    seen: BTreeMap<i64, i64>,
    /// The revision at the last progress request that has no answer yet.
    asked: Option<i64>,
}

impl Client {
    fn read(&mut self) {
        let Poll::Ready(response) = self.sharing.poll_response(&mut Context::from_waker(Waker::noop())) else { return };
        let (message, head) = response.unwrap();
        let got: Vec<_> =
            pb::WatchResponse::decode(message).unwrap().events.iter().map(mvccpb::Event::revision).collect();
        if head.is_created {
            let start = self.starts.pop_front().unwrap();
            self.seen.insert(head.watch_id, if start == 0 { head.revision } else { start - 1 });
        } else if head.is_canceled {
            self.seen.remove(&head.watch_id).unwrap();
        } else {
            assert!(head.watch_id == -1 || self.seen.contains_key(&head.watch_id));
            let to = got.last().copied().unwrap_or(head.revision);
            for (_, seen) in self.seen.iter_mut().filter(|(id, _)| [-1, **id].contains(&head.watch_id)) {
                assert!(*seen <= to && got == events(*seen, to), "after {seen} came {got:?} in {head:?}");
                *seen = to;
            }
            self.asked.take_if(|asked| head.watch_id == -1 && *asked <= to);
        }
    }
}

/// Returns how many swaps there were.
fn run(seed: u64) -> i64 {
    const BUSY_STEPS: i64 = 1500;
    let (mut random, groups, mut now) = (StdRng::seed_from_u64(seed), Arc::new(Groups::default()), 1);
    let client = |_| Client {
        sharing: Sharing::new(Rc::default(), Some(groups.clone()), HeaderMap::new()),
        starts: VecDeque::new(),
        seen: BTreeMap::new(),
        asked: None,
    };
    let (mut clients, mut feeds) = ([0, 1].map(client), Vec::new());
    let (reads, ring_bytes) = (random.random_range(1..6), random.random_range(0..4000));
    for step in 1..4 * BUSY_STEPS {
        let client = &mut clients[random.random_range(0..2)];
        let link = client.sharing.link.clone();
        let create = |start_revision| {
            RequestUnion::CreateRequest(pb::WatchCreateRequest { watch_id: step, start_revision, ..Default::default() })
        };
        feeds.extend(
            link.borrow_mut()
                .started
                .take()
                .map(|feed| (feed, Stream { requests: [create(0)].into(), ..Stream::default() })),
        );
        match random.random_range(if step < BUSY_STEPS { 0..100 } else { 20..100 }) {
            0..2 if client.seen.len() < 4 => {
                let start = if random.random() { 0 } else { random.random_range(1..=now) };
                client.starts.push_back(start);
                client.sharing.send(create(start), 0);
            }
            2 if !client.seen.is_empty() => {
                let watch_id = *client.seen.keys().next().unwrap();
                client.sharing.send(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id }), 0);
            }
            3..5 => {
                client.asked = Some(now);
                client.sharing.send(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}), 0);
            }
            0..20 => now += 1,
            20..40 => link.borrow_mut().serve(now),
            40..50 => link.borrow_mut().deliver(now, random.random_range(1..20)),
            50..60 => {
                for (feed, stream) in &mut feeds {
                    let mut ring = feed.ring.write();
                    stream.responses.drain(..).for_each(|message| ring.push(&message).unwrap());
                    ring.trim(0, ring_bytes);
                    feed.wake_all();
                    if feed.wanted.load(Ordering::Relaxed) > ring.through {
                        stream.requests.push_back(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
                    }
                    stream.serve(now);
                    stream.deliver(now, random.random_range(1..9));
                }
            }
            _ => (0..reads).for_each(|_| client.read()),
        }
    }
    for client in &clients {
        assert!(client.seen.values().all(|seen| events(*seen, now).is_empty()), "a watcher stays behind");
        assert_eq!(client.asked, None, "a progress request has no answer");
        assert_eq!(client.sharing.link.borrow().watches.len(), client.seen.len(), "a watch is left over");
    }
    clients.iter().map(|client| client.sharing.last_swapped - FIRST_SWAPPED).sum()
}

#[test]
fn watchers_get_each_event_once_and_exact_progress_while_they_swap() {
    let (first, count) = (tailwater_testkit::seed(), tailwater_testkit::scaled(300, 20_000));
    let checked = |seed| std::panic::catch_unwind(|| run(seed)).unwrap_or_else(|_| panic!("SEED={seed}"));
    let swaps: i64 = (0..count).map(|step| checked(first.wrapping_add(step))).sum();
    assert!(swaps.unsigned_abs() > 5 * count, "only {swaps} swaps");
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
