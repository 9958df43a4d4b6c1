//! Forwards a call with a single request.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use axum::body::Body;
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Response};
use tailwater_plane::ProposeError;
use tailwater_plane::route::{Next, Repeat, Route, Step};
use tailwater_rpc::batch;
use tailwater_rpc::call::{post, with_prefix};
use tailwater_rpc::methods::Method;
use tailwater_rpc::position::MAY_REFUSE;
use tailwater_rpc::routing_header::ROUTING_HEADER;
use tailwater_rpc::status::Fault;

use super::attempts::Attempts;
use super::connections::Purpose;
use super::health::Rank;
use super::replica::{Call, Replica};
use super::unanswered::{Retry, Unanswered, outcome_of};
use super::wanted::Wanted;
use super::{Forwarder, no_replica};

/// How an attempt has ended.
pub(super) type Answer = Result<Call, Unanswered>;

/// A call on its way to a replica.
pub(super) struct Unary<'a> {
    pub(super) forwarder: &'a Forwarder,
    pub(super) method: Method,
    pub(super) message: &'a Bytes,
    /// The call's kind in a batch, if it fits into one.
    pub(super) kind: Option<u8>,
    headers: &'a HeaderMap,
    routing_header: Option<HeaderValue>,
    /// Whether a replica that is behind may refuse the current attempt.
    may_refuse: bool,
}

impl Forwarder {
    /// Sets the current leader, if any. Call this after each update of the replicas.
    pub fn set_leader(&self, leader: Option<u64>) {
        let Some(leader) = leader else { return };
        let is_former_gone = self.leader().is_none();
        if self.shared.leader.swap(leader, Ordering::Relaxed) != leader && is_former_gone {
            self.shared.deposed.notify_waiters();
        }
    }

    /// Returns the last known leader, if it accepts calls. If that member is no longer the leader, it forwards the
    /// writes. Always returns `None` on a node with a fanout, because such a node has its own stream to the leader.
    pub(super) fn leader(&self) -> Option<Arc<Replica>> {
        let id = self.shared.leader.load(Ordering::Relaxed);
        let is_it =
            |replica: &&Arc<Replica>| replica.id() == id && replica.is_member() && replica.rank() == Rank::Usable;
        self.shared.replicas.read().iter().find(is_it).filter(|_| self.shared.here.get().is_none()).cloned()
    }

    /// Forwards a call with a single request. A [`Route`] decides whether it is sent more than once.
    pub(super) async fn forward_message(
        &self,
        method: Method,
        (headers, routing_header): (&HeaderMap, Option<HeaderValue>),
        message: &Bytes,
        wanted: &Wanted,
    ) -> Result<Response<Body>, Fault> {
        let is_read = wanted.is_read || method.is_repeatable();
        let is_batched = wanted.is_small && message.len() <= batch::MESSAGE_BYTES_MAX;
        let kind = batch::kind_of(method, is_read).filter(|_| is_batched);
        let mut call = Unary { forwarder: self, method, message, kind, headers, routing_header, may_refuse: false };
        let is_about_a_lease = matches!(method, Method::LeaseGrant | Method::LeaseRevoke);
        let is_about_keys = matches!(method, Method::Put | Method::DeleteRange | Method::Txn);
        let repeat = match (is_read, is_about_keys || is_about_a_lease) {
            (true, _) => Repeat::Harmless,
            (false, true) => Repeat::OnProof,
            (false, false) => Repeat::Never,
        };
        // A leader that hasn't yet announced IDs would get the write without one, while another replica's router gives
        // it one.
        let is_for = |leader: &Arc<Replica>| match repeat {
            Repeat::OnProof => wanted.is_small || leader.takes_ids(),
            Repeat::Harmless | Repeat::Never => method.is_for_leader(),
        };
        let may_be_for_leader = repeat == Repeat::OnProof || method.is_for_leader();
        let mut route = Route::new(repeat);
        let mut attempts = Attempts::new(self, &wanted.ranges, Vec::new());
        let mut last = None;
        loop {
            let leader = may_be_for_leader.then(|| attempts.leader()).flatten().filter(is_for);
            let is_leader = leader.is_some();
            let chosen = if is_leader { leader } else { attempts.next().await };
            let Some(replica) = chosen else { break };
            // The last attempt waits, in case all replicas are behind.
            let has_next = attempts.has_next();
            call.may_refuse = has_next && method.waits_only_before_effects() && self.shared.replicas.read().len() > 1;
            let with_id = match route.step(|| call.new_id(&replica, is_leader)) {
                Step::SendWithId(id) => call.write_with_id(&replica, id, &mut route).await,
                Step::Send | Step::Settle(_) => None,
            };
            let has_passed_id = with_id.is_some() && !is_leader;
            let (answer, next) = if let Some(ended) = with_id {
                ended
            } else {
                let step = route.step(|| None);
                let sending = pin!(call.send(&replica));
                let answer = if is_read && has_next {
                    replica.unless_silent(sending).await
                } else if is_leader {
                    let deposed = self.shared.deposed.notified();
                    tokio::select! {
                        biased;
                        answer = sending => answer,
                        () = deposed => return Err(ProposeError::LeaderChanged.into()),
                    }
                } else {
                    sending.await
                };
                let next = route.on_outcome(outcome_of(step, &answer, is_read));
                (answer, next)
            };
            let answer = last.insert(answer);
            match next {
                Next::Done(_) | Next::Unknown => break,
                // It is proved that the ID had no effect, and it may only have been out of date.
                Next::Now if has_passed_id => attempts.on_failure(replica, Retry::NotTaken),
                Next::Now | Next::Later => attempts.on_failure(replica, Retry::of(answer)),
            }
        }
        last.ok_or_else(no_replica)?.map(|call| self.deliver(call)).map_err(Unanswered::fault)
    }
}

impl Unary<'_> {
    pub(super) fn headers(&self) -> HeaderMap {
        let mut headers = self.forwarder.headers(self.headers);
        headers.extend(self.routing_header.clone().map(|routing_header| (ROUTING_HEADER, routing_header)));
        headers.extend(self.may_refuse.then_some((MAY_REFUSE, HeaderValue::from_static("1"))));
        headers
    }

    /// Sends the call without a request ID.
    async fn send(&self, replica: &Replica) -> Answer {
        if let Some(kind) = self.kind
            && let Some(answer) = replica.call_batched(kind, self.headers(), self.message).await
        {
            return answer;
        }
        Box::pin(self.send_alone(replica, self.headers(), with_prefix(self.message))).await
    }

    /// Sends the framed request on a stream of its own.
    pub(super) async fn send_alone(&self, replica: &Replica, headers: HeaderMap, framed: Bytes) -> Answer {
        let request = post(self.method.path(), headers, framed.into());
        replica.call(self.method, Purpose::of_request(self.message.len()), request).await
    }
}
