//! Each test plays the client and the replica of a gateway, and so decides what overtakes what.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::time::Duration;

use futures_util::FutureExt as _;
use http::Request;
use tailwater_api::etcdserverpb::response_op;
use tailwater_api::etcdserverpb::watch_request::RequestUnion;
use tailwater_api::grpc::RequestStream;
use tailwater_api::mvccpb::{Event, KeyValue};
use tailwater_rpc::call::{call_of, mark_as_grpc, with_prefix};
use tailwater_testkit::PATIENCE;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use super::*;
use crate::route::Forwarder;
use crate::route::requests::{RequestSender, channel};

const CLIENT: u16 = 1000;
const OTHER_CLIENT: u16 = 2000;

/// A response as the client sees it.
#[derive(Debug, PartialEq)]
enum Seen {
    Created(i64),
    Events(Vec<i64>),
    Fragment(Vec<i64>),
}

type Call = (Request<Body>, oneshot::Sender<Response<Body>>);

/// The replica's side of a call.
struct Side {
    sender: RequestSender,
    receiver: RequestStream<Body>,
}

struct World {
    server: Forwarder,
    calls: mpsc::Receiver<Call>,
    requests: RequestSender,
    responses: mpsc::Receiver<pb::WatchResponse>,
}

impl Side {
    fn accept((request, respond): Call) -> Self {
        let (sender, body) = channel();
        let mut response = Response::new(Body::new(body));
        mark_as_grpc(response.headers_mut());
        respond.send(response).unwrap();
        Self { sender, receiver: RequestStream::new(request.into_body(), 1 << 20) }
    }

    fn send(&self, message: &impl Message) {
        self.sender.send(with_prefix(&message.encode_to_vec()));
    }

    async fn create_request(&mut self) -> pb::WatchCreateRequest {
        let request = pb::WatchRequest::decode(self.receiver.message().await.unwrap().unwrap()).unwrap();
        let Some(RequestUnion::CreateRequest(create)) = request.request_union else { panic!("{request:?}") };
        create
    }

    /// Answers the next request, and returns it.
    async fn create_at(&mut self, revision: i64) -> pb::WatchCreateRequest {
        let create = self.create_request().await;
        self.send(&pb::WatchResponse { created: true, ..events(create.watch_id, revision, &[]) });
        create
    }
}

impl World {
    /// Opens the client's watch stream.
    async fn new() -> Self {
        let (world, start_reading) = Self::unread().await;
        start_reading();
        world
    }

    /// Like `new`, but nothing polls the stream until the returned function is called.
    async fn unread() -> (Self, impl FnOnce()) {
        let server = Forwarder::new(1 << 20, None);
        let (to_replica, calls) = mpsc::channel(16);
        server.add_served(1, move |request| {
            let (respond, response) = oneshot::channel();
            to_replica.try_send((request, respond)).unwrap();
            Box::pin(response.map(Result::unwrap))
        });
        let (requests, body) = channel();
        let stream = server.clone().call(peer(CLIENT), call_of(Method::Watch.path(), Body::new(body))).await;
        let mut stream = RequestStream::new(stream.into_body(), 1 << 20);
        let (to_client, responses) = mpsc::channel(16);
        let reading = async move {
            while let Ok(Some(message)) = stream.message().await {
                to_client.try_send(Message::decode(message).unwrap()).unwrap();
            }
        };
        (Self { server, calls, requests, responses }, || drop(tokio::spawn(reading)))
    }

    fn watch(&self, key: &'static str) {
        let create = pb::WatchCreateRequest { key: key.into(), fragment: true, ..Default::default() };
        let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        self.requests.send(with_prefix(&request.encode_to_vec()));
    }

    /// Returns the replica's side of the gateway's next call.
    async fn accept(&mut self, method: Method) -> Side {
        let call = timeout(PATIENCE, self.calls.recv()).await.unwrap().unwrap();
        assert_eq!(call.0.uri().path(), method.path());
        Side::accept(call)
    }

    /// Watches `k`, and returns the replica's side of the stream. The request is still unanswered.
    async fn first_watch(&mut self) -> Side {
        self.watch("k");
        self.accept(Method::Watch).await
    }

    fn start_write(&self, port: u16, method: Method, request: &impl Message) {
        let request = call_of(method.path(), with_prefix(&request.encode_to_vec()).into());
        let server = self.server.clone();
        tokio::spawn(async move { server.call(peer(port), request).await.into_body().collect().await.is_ok() });
    }

    async fn write(&mut self, method: Method, request: &impl Message, answer: &impl Message) {
        self.start_write(CLIENT, method, request);
        self.accept(method).await.send(answer);
        run_until_idle().await;
    }

    async fn put(&mut self, key: &'static str, revision: i64) {
        self.write(Method::Put, &put(key), &put_answer(revision)).await;
    }

    /// Serves the temporary watch, which must start at `start`.
    async fn replay(&mut self, start: i64, revisions: &[i64], through: i64) {
        let mut temporary = self.accept(Method::Watch).await;
        let create = temporary.create_at(through).await;
        assert_eq!(create.start_revision, start);
        temporary.send(&events(create.watch_id, through, revisions));
        temporary.send(&events(-1, through, &[]));
    }

    /// Returns the responses that the client can get without a timeout.
    async fn seen(&mut self) -> Vec<Seen> {
        run_until_idle().await;
        assert!(self.calls.is_empty(), "the gateway has made another call");
        let seen = |response: pb::WatchResponse| {
            assert!(!response.canceled, "{response:?}");
            let revision = response.header.unwrap().revision;
            let revisions = response.events.into_iter().map(|event| event.kv.unwrap().mod_revision).collect();
            match (response.created, response.fragment) {
                (true, _) => Seen::Created(revision),
                (_, true) => Seen::Fragment(revisions),
                _ => Seen::Events(revisions),
            }
        };
        std::iter::from_fn(|| self.responses.try_recv().ok()).map(seen).collect()
    }
}

/// The paused clock only advances when no task can run.
async fn run_until_idle() {
    tokio::time::sleep(Duration::from_millis(1)).await;
}

fn peer(port: u16) -> SocketAddr {
    ([127, 0, 0, 1], port).into()
}

fn header(revision: i64) -> Option<pb::ResponseHeader> {
    Some(pb::ResponseHeader { revision, ..Default::default() })
}

fn put(key: &'static str) -> pb::PutRequest {
    pb::PutRequest { key: key.into(), ..Default::default() }
}

fn put_answer(revision: i64) -> pb::PutResponse {
    pb::PutResponse { header: header(revision), prev_kv: None }
}

fn events(watch_id: i64, revision: i64, revisions: &[i64]) -> pb::WatchResponse {
    let event = |&mod_revision| Event { kv: Some(KeyValue { mod_revision, ..Default::default() }), ..Event::default() };
    let events = revisions.iter().map(event).collect();
    pb::WatchResponse { header: header(revision), watch_id, events, ..Default::default() }
}

#[tokio::test(start_paused = true)]
async fn a_watch_starts_at_the_first_write_after_its_request() {
    let mut world = World::new().await;
    world.put("k", 6).await;
    let mut replica = world.first_watch().await;
    world.put("k", 7).await;
    world.put("k", 8).await;
    let id = replica.create_at(9).await.watch_id;
    replica.send(&events(id, 10, &[10]));
    world.replay(7, &[7, 8, 9, 10], 10).await;
    assert_eq!(world.seen().await, [Seen::Created(6), Seen::Events(vec![7, 8, 9]), Seen::Events(vec![10])]);
}

#[tokio::test(start_paused = true)]
async fn a_write_counts_if_it_is_answered_after_the_watch_was_created() {
    let mut world = World::new().await;
    let mut replica = world.first_watch().await;
    world.start_write(CLIENT, Method::Put, &put("k"));
    let write = world.accept(Method::Put).await;
    replica.create_at(7).await;
    assert_eq!(world.seen().await, []);
    write.send(&put_answer(7));
    drop(write);
    world.replay(7, &[7], 7).await;
    assert_eq!(world.seen().await, [Seen::Created(6), Seen::Events(vec![7])]);
}

#[tokio::test(start_paused = true)]
async fn a_write_counts_if_it_is_polled_before_the_request_in_its_packet() {
    let mut world = World::new().await;
    let mut replica = world.first_watch().await;
    replica.create_at(5).await;
    assert_eq!(world.seen().await, [Seen::Created(5)]);
    world.start_write(CLIENT, Method::Put, &put("k"));
    world.watch("k");
    world.accept(Method::Put).await.send(&put_answer(7));
    replica.create_at(7).await;
    world.replay(7, &[7], 7).await;
    assert_eq!(world.seen().await, [Seen::Created(6), Seen::Events(vec![7])]);
}

/// A connection doesn't poll a stream that has no room to send.
#[tokio::test(start_paused = true)]
async fn a_write_counts_for_a_request_on_a_stream_that_is_not_polled() {
    for is_new in [true, false] {
        let (mut world, start_reading) = World::unread().await;
        if !is_new {
            world.put("k", 6).await;
        }
        world.watch("k");
        world.put("k", 7).await;
        start_reading();
        let mut replica = world.accept(Method::Watch).await;
        replica.create_at(7).await;
        world.replay(7, &[7], 7).await;
        assert_eq!(world.seen().await, [Seen::Created(6), Seen::Events(vec![7])]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_write_counts_if_only_its_headers_precede_the_request() {
    let mut world = World::new().await;
    let (message, body) = channel();
    let (server, request) = (world.server.clone(), call_of(Method::Put.path(), Body::new(body)));
    tokio::spawn(async move { server.call(peer(CLIENT), request).await.into_body().collect().await.is_ok() });
    run_until_idle().await;
    let mut replica = world.first_watch().await;
    message.send(with_prefix(&put("k").encode_to_vec()));
    drop(message);
    world.accept(Method::Put).await.send(&put_answer(7));
    replica.create_at(7).await;
    world.replay(7, &[7], 7).await;
    assert_eq!(world.seen().await, [Seen::Created(6), Seen::Events(vec![7])]);
}

#[tokio::test(start_paused = true)]
async fn a_write_counts_for_a_request_that_waits_behind_another() {
    let mut world = World::new().await;
    world.watch("other");
    let opening = world.calls.recv().await.unwrap();
    world.watch("k");
    world.put("k", 7).await;
    let mut replica = Side::accept(opening);
    replica.create_at(7).await;
    replica.create_at(7).await;
    world.replay(7, &[7], 7).await;
    assert_eq!(world.seen().await, [Seen::Created(7), Seen::Created(6), Seen::Events(vec![7])]);
}

/// The revision in such an answer is that of an earlier write, which may be very old.
#[tokio::test(start_paused = true)]
async fn a_write_that_changes_nothing_repeats_no_event() {
    let delete = pb::DeleteRangeRequest { key: "a".into(), range_end: "z".into(), prev_kv: false };
    let operation = pb::RequestOp { request: Some(request_op::Request::RequestDeleteRange(delete.clone())) };
    let txn = pb::TxnRequest { failure: vec![operation], ..Default::default() };
    for (is_txn, deleted) in [(false, 0), (false, 1), (true, 0), (true, 1)] {
        let mut world = World::new().await;
        let mut replica = world.first_watch().await;
        let answer = pb::DeleteRangeResponse { header: header(7), deleted, prev_kvs: Vec::new() };
        if is_txn {
            let responses = vec![pb::ResponseOp { response: Some(response_op::Response::ResponseDeleteRange(answer)) }];
            world.write(Method::Txn, &txn, &pb::TxnResponse { header: header(7), succeeded: false, responses }).await;
        } else {
            world.write(Method::DeleteRange, &delete, &answer).await;
        }
        replica.create_at(7).await;
        if deleted == 0 {
            assert_eq!(world.seen().await, [Seen::Created(7)]);
        } else {
            world.replay(7, &[7], 7).await;
            assert_eq!(world.seen().await, [Seen::Created(6), Seen::Events(vec![7])]);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_watch_ignores_writes_to_other_keys_and_on_other_connections() {
    for (port, key) in [(CLIENT, "other"), (OTHER_CLIENT, "k")] {
        let mut world = World::new().await;
        let mut replica = world.first_watch().await;
        world.start_write(port, Method::Put, &put(key));
        let _unanswered = world.accept(Method::Put).await;
        replica.create_at(7).await;
        assert_eq!(world.seen().await, [Seen::Created(7)]);
    }
}

#[tokio::test(start_paused = true)]
async fn watches_are_created_while_a_write_waits_for_a_leader() {
    let mut world = World::new().await;
    let mut replica = world.first_watch().await;
    world.watch("k");
    world.start_write(CLIENT, Method::Put, &put("k"));
    let _unanswered = world.accept(Method::Put).await;
    replica.create_at(7).await;
    replica.create_at(7).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(world.seen().await, [Seen::Created(7), Seen::Created(7)]);
}

#[tokio::test(start_paused = true)]
async fn a_watch_goes_on_if_its_missed_events_are_compacted_or_never_come() {
    for is_compacted in [true, false] {
        let mut world = World::new().await;
        let mut replica = world.first_watch().await;
        world.put("k", 7).await;
        let id = replica.create_at(9).await.watch_id;
        replica.send(&events(id, 10, &[10]));
        let mut temporary = world.accept(Method::Watch).await;
        let id = temporary.create_at(9).await.watch_id;
        temporary.send(&events(id, 7, &[7]));
        if is_compacted {
            temporary.send(&pb::WatchResponse { canceled: true, compact_revision: 9, ..events(id, 0, &[]) });
        } else {
            tokio::time::sleep(Duration::from_secs(2)).await;
        }
        assert_eq!(world.seen().await, [Seen::Created(9), Seen::Events(vec![10])]);
    }
}

#[tokio::test(start_paused = true)]
async fn the_missed_events_end_with_a_last_fragment() {
    let mut world = World::new().await;
    let mut replica = world.first_watch().await;
    world.put("k", 7).await;
    replica.create_at(7).await;
    let mut temporary = world.accept(Method::Watch).await;
    let id = temporary.create_at(8).await.watch_id;
    for revisions in [[7, 7], [7, 8]] {
        temporary.send(&pb::WatchResponse { fragment: true, ..events(id, 8, &revisions) });
    }
    assert_eq!(world.seen().await, [Seen::Created(6), Seen::Fragment(vec![7, 7]), Seen::Events(vec![7])]);
}

#[tokio::test(start_paused = true)]
async fn a_txn_counts_as_soon_as_its_long_answer_shows_a_write() {
    let mut world = World::new().await;
    let mut replica = world.first_watch().await;
    let kv = KeyValue { value: vec![0; 100_000].into(), ..Default::default() };
    let results = [
        response_op::Response::ResponseRange(pb::RangeResponse { kvs: vec![kv.clone()], ..Default::default() }),
        response_op::Response::ResponsePut(pb::PutResponse { header: None, prev_kv: Some(kv) }),
    ];
    let responses = results.map(|result| pb::ResponseOp { response: Some(result) }).into();
    let answer = pb::TxnResponse { header: header(7), succeeded: true, responses };
    let success = vec![pb::RequestOp { request: Some(request_op::Request::RequestPut(put("k"))) }];
    world.start_write(CLIENT, Method::Txn, &pb::TxnRequest { success, ..Default::default() });
    let unfinished = world.accept(Method::Txn).await;
    unfinished.sender.send(with_prefix(&answer.encode_to_vec()).slice(..150_000));
    replica.create_at(7).await;
    world.replay(7, &[7], 7).await;
    assert_eq!(world.seen().await, [Seen::Created(6), Seen::Events(vec![7])]);
}

#[test]
fn a_connection_is_forgotten_with_its_last_stream() {
    let all = WatchingConnections::default();
    let mut streams = vec![all.enter(peer(CLIENT)), all.enter(peer(CLIENT))];
    streams.pop();
    assert_eq!(all.0.read().len(), 1);
    streams.pop();
    assert!(all.0.read().is_empty());
}

#[tokio::test]
async fn a_connection_forgets_the_streams_that_have_closed() {
    let (world, stream) = World::unread().await;
    let connection = world.server.watching_connections().enter(peer(CLIENT));
    assert_eq!(connection.unread.lock().len(), 1);
    drop(stream);
    assert!(connection.unread.lock().is_empty());
}
