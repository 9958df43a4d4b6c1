//! Chooses the replica for a call with a single request, and decides when to try another.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Response};
use tailwater_consensus::ProposeError;

use super::replica::{Replica, Unanswered};
use super::wanted::Wanted;
use super::{ATTEMPTS_MAX, Forwarder, cells, framed, is_elsewhere, no_replica, post};
use crate::auth::forwarded::BAD_SIGNATURE;
use crate::batch;
use crate::cell::ticket::TICKET;
use crate::rpc::UNREADY;
use crate::status::Fault;

/// How often, and after what pause, a call is sent again while the secret of a restarted replica is not known yet.
const RESENDS_MAX: usize = 30;
const RESEND_PAUSE: Duration = Duration::from_millis(100);
/// Read-only methods, which are safe to retry on another replica.
const READS: &[&str] = &[
    "/etcdserverpb.KV/Range",
    "/etcdserverpb.KV/RangeStream",
    "/etcdserverpb.Lease/LeaseTimeToLive",
    "/etcdserverpb.Lease/LeaseLeases",
    "/etcdserverpb.Cluster/MemberList",
    "/etcdserverpb.Maintenance/Status",
    cells::CONSULT,
];

impl Forwarder {
    /// Names the member that leads, if any. Call this after each update of the replicas.
    pub fn set_leader(&self, leader: Option<u64>) {
        let Some(leader) = leader else { return };
        let is_former_gone = self.leader().is_none();
        if self.shared.leader.swap(leader, Ordering::Relaxed) != leader && is_former_gone {
            self.shared.deposed.notify_waiters();
        }
    }

    /// Returns the last known leader, if it takes calls. Should another member lead by now, it passes writes on. A node with
    /// a fanout has its own stream to the leader.
    fn leader(&self) -> Option<Arc<Replica>> {
        let id = self.shared.leader.load(Ordering::Relaxed);
        let is_it = |replica: &&Arc<Replica>| {
            replica.id() == id && replica.is_member() && replica.is_ready() && !replica.is_suspect()
        };
        self.shared.replicas.read().iter().find(is_it).filter(|_| self.shared.here.get().is_none()).cloned()
    }

    /// Forwards a call with a single request. Reads have no side effects, so they may be retried on other replicas.
    /// A write goes to another replica only if none of it was sent, or the first one was not ready.
    pub(super) async fn forward_message(
        &self,
        path: &'static str,
        (headers, ticket): (&HeaderMap, Option<HeaderValue>),
        message: &Bytes,
        wanted: &Wanted,
    ) -> Result<Response<Body>, Fault> {
        let (mut asked, mut resends) = (Vec::new(), 0);
        let mut last = None;
        let is_read = wanted.is_read || READS.contains(&path);
        let is_batched = wanted.is_small && message.len() <= batch::MESSAGE_BYTES_MAX;
        let index = (0..).zip(batch::METHODS).find(|(_, known)| is_batched && *known == path);
        let kind = index.map(|(index, _)| if is_read { index | batch::READ } else { index });
        // The leader answers about tenants anyway, and an older fanout would refuse.
        let is_for_leader = if wanted.is_small { !is_read } else { path[1..].starts_with(crate::tenants::SERVICE) };
        let mut leader = if is_for_leader { self.leader() } else { None };
        let headers = || {
            let mut headers = self.headers(headers);
            headers.extend(ticket.clone().map(|ticket| (TICKET, ticket)));
            headers
        };
        while asked.len() < ATTEMPTS_MAX {
            let deposed = leader.as_ref().map(|_| self.shared.deposed.notified());
            let Some(replica) = leader.take().or_else(|| self.pick(&wanted.ranges, &asked)) else { break };
            asked.push(replica.id());
            let calling = async {
                if let Some(kind) = kind
                    && let Some(answer) = replica.call_batched(kind, headers(), message).await
                {
                    return answer;
                }
                Box::pin(replica.call(post(path, headers(), framed(message).into()))).await
            };
            let answer = last.insert(match deposed {
                Some(deposed) => tokio::select! {
                    biased;
                    answer = calling => answer,
                    () = deposed => return Err(ProposeError::LeaderChanged.into()),
                },
                None => calling.await,
            });
            if resends < RESENDS_MAX && answer.as_ref().is_ok_and(|call| has_bad_signature(call.response.headers())) {
                resends += 1;
                asked.pop();
                Box::pin(tokio::time::sleep(RESEND_PAUSE)).await;
                continue;
            }
            let is_final = match answer {
                Ok(call) if crate::headers::has(call.response.headers(), &UNREADY) => false,
                Ok(call) => !is_read || !is_elsewhere(call.response.headers()),
                // After its deadline the client is no longer waiting, so don't retry.
                Err(Unanswered::Late) => true,
                Err(Unanswered::BrokenOff | Unanswered::Unreached) => !is_read,
                Err(Unanswered::Unsent) => false,
            };
            if is_final {
                break;
            }
        }
        last.ok_or_else(no_replica)?.map(|call| self.deliver(call)).map_err(Unanswered::fault)
    }
}

fn has_bad_signature(headers: &HeaderMap) -> bool {
    is_elsewhere(headers) && headers.get("grpc-message").is_some_and(|text| text == BAD_SIGNATURE)
}
