//! Tests keepalive streams against a mock leader whose responses can be delayed.
#![allow(clippy::unwrap_used)]

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use http_body_util::BodyExt as _;
use parking_lot::Mutex;
use tailwater_api::grpc::FrameDecoder;
use tailwater_plane::{ConsensusStatus, Plane, Proposal, Reply, Response};
use tailwater_rpc::call::{Input, call_of};
use tailwater_rpc::methods::Method;
use tailwater_rpc::origin::Origin;
use tailwater_rpc::sender::Sender;
use tailwater_state::Applied;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;

use super::*;
use crate::server::tests::{no_leader, server};

/// A mock leader. Every lease with a positive ID exists, and its TTL equals its ID.
#[derive(Default)]
struct Leader {
    /// The batches of renewals received.
    asked: Mutex<Vec<Vec<i64>>>,
    /// Responses are held back while this is true.
    holds: watch::Sender<bool>,
}

impl Plane for Leader {
    fn propose<'a>(&'a self, _: Proposal<'a>) -> Reply<'a, Applied> {
        no_leader()
    }

    fn ask_leader(&self, request: plane::Request) -> Reply<'_, Response> {
        let plane::Request::KeepAlive(ids) = request else { return no_leader() };
        let ids: Vec<i64> = ids.into_iter().map(|id| id.0).collect();
        self.asked.lock().push(ids.clone());
        let mut holds = self.holds.subscribe();
        Box::pin(async move {
            holds.wait_for(|holds| !*holds).await.unwrap();
            Ok(Response::KeepAlive(ids.into_iter().map(|id| (id > 0).then_some(id)).collect()))
        })
    }

    fn alarm_instead_of(&self, _: &Command) -> Option<Command> {
        None
    }

    fn status(&self) -> ConsensusStatus {
        ConsensusStatus::default()
    }
}

/// The client's side of a stream.
struct Client {
    requests: Option<mpsc::Sender<Result<Bytes, std::io::Error>>>,
    body: Body,
    answers: FrameDecoder,
}

impl Client {
    async fn open(server: &ApiServer) -> Self {
        let (requests, receiver) = mpsc::channel(8);
        let method = Method::LeaseKeepAlive;
        let (head, body) = call_of(method.path(), Body::from_stream(ReceiverStream::new(receiver))).into_parts();
        let sender = Sender::unproven(&head.headers, Origin::default().peer);
        let body = server.call_here(&sender, method, &head, Input::Unread(body)).await.into_body();
        Self { requests: Some(requests), body, answers: FrameDecoder::new(1 << 20) }
    }

    async fn send(&self, bytes: Bytes) {
        self.requests.as_ref().unwrap().send(Ok(bytes)).await.unwrap();
    }

    /// Returns the ID and TTL of the next response, or the stream's final status.
    async fn answer(&mut self) -> Result<(i64, i64), String> {
        loop {
            if let Some(message) = self.answers.next_message().unwrap() {
                let response = pb::LeaseKeepAliveResponse::decode(message).unwrap();
                return Ok((response.id, response.ttl));
            }
            match self.body.frame().await.unwrap().unwrap().into_data() {
                Ok(data) => self.answers.push(data),
                Err(frame) => {
                    return Err(frame.into_trailers().unwrap()["grpc-status"].to_str().unwrap().to_owned());
                }
            }
        }
    }
}

fn keepalives(ids: impl Iterator<Item = i64>) -> Bytes {
    framed_all(ids.map(|id| pb::LeaseKeepAliveRequest { id }))
}

#[tokio::test]
async fn queued_renewals_are_batched_and_answered_in_order() {
    let leader = Arc::new(Leader::default());
    let (server, _dir) = server(leader.clone()).await;
    let mut client = Client::open(&server).await;
    leader.holds.send_replace(true);
    client.send(keepalives(1..=1)).await;
    let held = tokio::time::timeout(Duration::from_millis(50), client.answer()).await;
    assert!(held.is_err(), "the leader has said nothing yet");
    // Send more than one batch, including some leases that don't exist.
    let more: Vec<i64> = (1..=3000).map(|id| if id % 10 == 0 { -id } else { id }).collect();
    client.send(keepalives(more.iter().copied())).await;
    client.requests.take();
    leader.holds.send_replace(false);
    assert_eq!(client.answer().await, Ok((1, 1)));
    for id in &more {
        assert_eq!(client.answer().await, Ok((*id, (*id).max(0))));
    }
    assert_eq!(client.answer().await, Err("0".to_owned()));
    let sizes: Vec<usize> = leader.asked.lock().iter().map(Vec::len).collect();
    assert_eq!(sizes, [1, 1024, 1024, 952]);
    server.fanout().stop();
}

#[tokio::test]
async fn requests_before_a_malformed_one_are_answered() {
    let (server, _dir) = server(Arc::new(Leader::default())).await;
    let mut client = Client::open(&server).await;
    // Append a one-byte message that isn't valid protobuf.
    client.send([&keepalives(1..=3)[..], &[0, 0, 0, 0, 1, 0xff]].concat().into()).await;
    for id in 1..=3 {
        assert_eq!(client.answer().await, Ok((id, id)));
    }
    assert_ne!(client.answer().await.unwrap_err(), "0");
    server.fanout().stop();
}

#[tokio::test]
async fn periodic_renewals_of_a_crowd_wait_for_no_timer() {
    let (server, _dir) = server(Arc::new(Leader::default())).await;
    tokio::time::pause();
    let renew_twice = async |number: u32| {
        let mut client = Client::open(&server).await;
        for pause in [Duration::from_millis(4) * number, Duration::from_secs(5)] {
            tokio::time::sleep(pause).await;
            let sent = Instant::now();
            client.send(keepalives(15..=15)).await;
            assert_eq!(client.answer().await, Ok((15, 15)));
            assert_eq!(sent.elapsed(), Duration::ZERO);
        }
    };
    join_all((0..100).map(&renew_twice)).await;
    server.fanout().stop();
}

#[tokio::test]
async fn a_renewal_does_not_wait_for_a_write_that_this_member_has_not_applied() {
    let (server, _dir) = server(Arc::new(Leader::default())).await;
    let mut client = Client::open(&server).await;
    let mut ahead = server.place();
    ahead.position.0 = 11;
    server.remember_place(ahead);
    client.send(keepalives(15..=15)).await;
    assert_eq!(client.answer().await, Ok((15, 15)));
    server.fanout().stop();
}
