//! Chooses the replica for a single-request call, and decides when to try another.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Response};
use tailwater_plane::ProposeError;

use super::connections::Purpose;
use super::replica::Replica;
use super::settling::Write;
use super::unanswered::{Retry, Unanswered};
use super::wanted::Wanted;
use super::{ATTEMPTS_MAX, Forwarder, no_replica};
use crate::wire::batch;
use crate::wire::call::{post, with_prefix};
use crate::wire::methods::Method;
use crate::wire::position::MAY_REFUSE;
use crate::wire::routing_header::ROUTING_HEADER;
use crate::wire::status::Fault;

/// The number of retries, and the pause between them, while waiting to learn a restarted replica's new secret.
const RESENDS_MAX: usize = 30;
const RESEND_PAUSE: Duration = Duration::from_millis(100);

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
    fn leader(&self) -> Option<Arc<Replica>> {
        let id = self.shared.leader.load(Ordering::Relaxed);
        let is_it = |replica: &&Arc<Replica>| {
            replica.id() == id && replica.is_member() && replica.is_ready() && !replica.is_suspect()
        };
        self.shared.replicas.read().iter().find(is_it).filter(|_| self.shared.here.get().is_none()).cloned()
    }

    /// Forwards a call with a single request. [`Retry`] decides whether it is sent more than once.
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
        let is_for_leader = if wanted.is_small { !is_read } else { method.is_for_leader() };
        let mut leader = if is_for_leader { self.leader() } else { None };
        let mut asked = Vec::new();
        let mut resends = 0;
        let mut again = None;
        let mut last = None;
        while asked.len() < ATTEMPTS_MAX {
            let deposed = leader.as_ref().map(|_| self.shared.deposed.notified());
            let id = leader.as_ref().filter(|_| kind.is_some()).and_then(|leader| self.new_id(leader));
            let mut chosen = leader.take().or_else(|| self.pick(&wanted.ranges, &asked)).or(again.take());
            if chosen.is_none() {
                chosen = Box::pin(self.await_replica(&wanted.ranges, &asked)).await;
            }
            let Some(replica) = chosen else { break };
            asked.push(replica.id());
            // The last attempt waits, in case all replicas are behind.
            let has_next = asked.len() < ATTEMPTS_MAX;
            let may_refuse = has_next && method.waits_only_before_effects() && self.shared.replicas.read().len() > 1;
            let headers = || {
                let mut headers = self.headers(headers);
                headers.extend(routing_header.clone().map(|routing_header| (ROUTING_HEADER, routing_header)));
                headers.extend(may_refuse.then_some((MAY_REFUSE, HeaderValue::from_static("1"))));
                headers
            };
            let settled = match id.zip(kind) {
                Some((id, kind)) => self.write_with_id(&replica, &Write { id, kind, headers: &headers, message }).await,
                None => None,
            };
            let answer = {
                let calling = pin!(async {
                    if let Some(kind) = kind
                        && let Some(answer) = replica.call_batched(kind, headers(), message).await
                    {
                        return answer;
                    }
                    let request = post(method.path(), headers(), with_prefix(message).into());
                    Box::pin(replica.call(method, Purpose::of_request(message.len()), request)).await
                });
                last.insert(match (settled, deposed) {
                    (Some(answer), _) => answer,
                    (None, _) if is_read && has_next => replica.unless_silent(calling).await,
                    (None, Some(deposed)) => tokio::select! {
                        biased;
                        answer = calling => answer,
                        () = deposed => return Err(ProposeError::LeaderChanged.into()),
                    },
                    (None, None) => calling.await,
                })
            };
            match Retry::after(answer.as_ref().map(|call| call.verdict).map_err(|why| *why), is_read) {
                Retry::Later if resends < RESENDS_MAX => {
                    resends += 1;
                    asked.pop();
                    Box::pin(tokio::time::sleep(RESEND_PAUSE)).await;
                }
                Retry::Nowhere => break,
                Retry::Elsewhere | Retry::Later => {}
                Retry::Anywhere => again = Some(replica),
            }
        }
        last.ok_or_else(no_replica)?.map(|call| self.deliver(call)).map_err(Unanswered::fault)
    }
}
