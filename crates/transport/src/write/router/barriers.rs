//! Combines a node's barriers into shared questions, and takes each to the leader. [`tailwater_plane::reads`] has the
//! rules.
//!
//! A member adds its term to the question. A fanout asks the follower that feeds it, which adds the question to its own.

use std::sync::Arc;

use futures_util::FutureExt as _;
use parking_lot::Mutex;
use tailwater_api::write::{self as pb, write_request, write_response};
use tailwater_model::fair::Flow;
use tailwater_model::{MemberId, Position};
use tailwater_plane::reads::{Follower, Gathering, SILENCE_MAX, Way, Ways};
use tailwater_plane::{ProposeError, Request, Response};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};

use super::{Inner, Router};
use crate::write::codec::{self, Failed};
use crate::write::leader_stream::{Delivery, LeaderStream, StreamConfig};

type Confirmed = Result<Position, ProposeError>;

/// What the routers of one member share, so that it has one question under way.
#[derive(Default)]
pub(super) struct Barriers {
    gathering: Mutex<Gathering<oneshot::Sender<Confirmed>>>,
    /// Set on a member.
    follower: Option<Arc<dyn Follower>>,
    /// Set on a fanout that a follower feeds.
    source: Mutex<Option<Arc<Source>>>,
}

struct Source {
    follower: MemberId,
    leader: MemberId,
    stream: LeaderStream,
    ways: Mutex<Ways>,
}

impl Barriers {
    pub(super) fn of_member(follower: Arc<dyn Follower>) -> Self {
        Self { follower: Some(follower), ..Self::default() }
    }
}

impl Router {
    /// Lets a fanout's barriers go through `follower`, while that feeds it and `leader` leads.
    pub fn read_through(&self, follower: Option<MemberId>, leader: MemberId) {
        let follower = follower.filter(|follower| *follower != leader && leader != MemberId(0));
        let mut source = self.inner.barriers.source.lock();
        if source.as_ref().map(|source| (source.follower, source.leader)) == follower.map(|it| (it, leader)) {
            return;
        }
        *source = follower.map(|follower| {
            // What happens to this stream says nothing about the route of the writes.
            let config = StreamConfig { reach: None, ..self.inner.stream_config() };
            let stream = LeaderStream::start(follower, config, &self.inner.handle);
            Arc::new(Source { follower, leader, stream, ways: Mutex::new(Ways::new(Instant::now().into_std())) })
        });
    }

    /// Whether this member spares the leader a round of heartbeats if it asks in a fanout's place.
    pub(in crate::write) fn confirms_reads(&self) -> bool {
        self.inner.barriers.follower.as_ref().is_some_and(|it| it.witness().is_some() && it.makes_quorum())
    }
}

impl Inner {
    pub(super) async fn barrier(self: &Arc<Self>) -> Confirmed {
        if let Some(replica) = self.leading_replica() {
            // The local replica batches barriers in the same way, so ask it directly.
            match replica.ask_leader(Request::Barrier).await.and_then(Position::try_from) {
                Err(ProposeError::NoLeader | ProposeError::LeaderChanged) => {}
                answered => return answered,
            }
        }
        let (waiter, answer) = oneshot::channel();
        let must_ask = self.barriers.gathering.lock().join(waiter)?;
        if must_ask {
            self.handle.spawn(self.clone().ask_for_waiters());
        }
        match timeout(self.request_timeout(), answer).await {
            Ok(answer) => answer.unwrap_or(Err(ProposeError::Stopped)),
            Err(_) if self.leader.now() == MemberId(0) => Err(ProposeError::NoLeader),
            Err(_) => Err(ProposeError::Timeout),
        }
    }

    /// Asks one question for each batch of waiting barriers, until none are left.
    async fn ask_for_waiters(self: Arc<Self>) {
        let next = || self.barriers.gathering.lock().take(|waiter| !waiter.is_closed());
        while let Some(waiters) = next() {
            let source = self.barriers.source.lock().clone();
            let confirmed = match source {
                Some(source) => self.confirm_beside(source).await,
                None => self.confirm_at_leader().await,
            };
            answer_all(waiters, confirmed);
        }
    }

    async fn confirm_at_leader(&self) -> Confirmed {
        let follower = self.barriers.follower.as_ref();
        let request = follower.and_then(|it| it.witness()).map_or(Request::Barrier, Request::Witnessed);
        match (self.ask_leader(request).await?, follower) {
            (Response::Witnessed(commit), Some(follower)) => {
                follower.learn_commit(commit);
                Ok(commit.position)
            }
            (response, _) => response.try_into(),
        }
    }

    /// Asks a fanout's source, the leader, or both. Each answer is a proof by itself, so the first one counts.
    async fn confirm_beside(self: &Arc<Self>, source: Arc<Source>) -> Confirmed {
        let way = source.ways.lock().choose(Instant::now().into_std());
        let mut follower = self.clone().time_follower(source.clone()).boxed();
        let mut leader = self.clone().time_leader(source.clone()).boxed();
        if way == Way::Follower
            && let Ok(position) = timeout(SILENCE_MAX, &mut follower).await
        {
            return if let Some(position) = position { Ok(position) } else { leader.await };
        }
        if way == Way::Leader
            && let Ok(confirmed) = timeout(SILENCE_MAX, &mut leader).await
        {
            return confirmed;
        }
        // The slower way gets a little longer, so that its time is measured too.
        tokio::select! {
            biased;
            position = &mut follower => {
                let Some(position) = position else { return leader.await };
                self.handle.spawn(timeout(SILENCE_MAX, leader));
                Ok(position)
            }
            confirmed = &mut leader => {
                if way == Way::Follower {
                    source.ways.lock().on_followers_silence();
                }
                self.handle.spawn(async move {
                    if way != Way::Follower && timeout(SILENCE_MAX, follower).await.is_err() {
                        source.ways.lock().on_followers_failure(Instant::now().into_std());
                    }
                });
                confirmed
            }
        }
    }

    async fn time_leader(self: Arc<Self>, source: Arc<Source>) -> Confirmed {
        let began = Instant::now();
        let position = self.confirm_at_leader().await?;
        source.ways.lock().on_leaders_answer(began.elapsed());
        Ok(position)
    }

    /// Returns `None` if the follower refuses the question, as one of 0.6.0 does, or fails it.
    async fn time_follower(self: Arc<Self>, source: Arc<Source>) -> Option<Position> {
        let began = Instant::now();
        let request = write_request::Request::Barrier(pb::Barrier { may_pass_on: true, witness_term: 0 });
        let permit = self.permits.take(Flow::URGENT, request.encoded_len())?;
        let (id, delivery) = source.stream.ask((Flow::URGENT, request.encoded_len()), request, permit);
        let delivery = timeout(self.request_timeout(), delivery).await;
        if let Ok(Ok(Delivery::Answered(write_response::Response::Barrier(passed)))) = delivery {
            source.ways.lock().on_followers_answer(began.elapsed());
            return Some(Position(passed.position));
        }
        source.stream.withdraw(id);
        source.ways.lock().on_followers_failure(Instant::now().into_std());
        None
    }
}

/// Sends the same result to all waiters.
fn answer_all(waiters: Vec<oneshot::Sender<Confirmed>>, answer: Confirmed) {
    let answer = answer.map_err(|error| codec::encode_error(&error));
    for waiter in waiters {
        let answer = answer.clone().map_err(|failure| match codec::decode_failure(failure) {
            Failed::Error(error) => error,
            Failed::NotLeader(_) | Failed::UnknownRequest => ProposeError::NoLeader,
        });
        // The waiter may have given up already.
        drop(waiter.send(answer));
    }
}
