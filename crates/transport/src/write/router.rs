//! Routes a gateway's write plane requests to the current leader.

use std::borrow::Cow;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::future::try_join_all;
use parking_lot::Mutex;
use tailwater_api::tenants::leader_request::Request as TenantsRequest;
use tailwater_api::write::{self as pb, command::Command, write_request, write_response};
use tailwater_consensus::plane::{Plane, Proposal, Request, Response, reply};
use tailwater_consensus::{Applied, ApplyError, ConsensusStatus, ProposeError, Reply};
use tailwater_model::fair::Flow;
use tailwater_model::{LeaseId, MemberId, Position, Stages};
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::barriers::{Barriers, answer_all};
use super::codec::{self, Failed};
use super::leader_stream::{LeaderStream, Outcome, StreamConfig};
use super::leader_watch::LeaderWatch;
use super::permit::{Permit, Permits};
use super::requests;
use crate::metrics::{ROUTED_BATCHES, ROUTED_BREAKS, ROUTED_REQUESTS};
use crate::{Greeter, LinkConfig};

/// Delay before retrying after a "not leader" response, unless a new leader becomes known first.
const REFUSED_PAUSE: Duration = Duration::from_millis(50);
/// How long to wait for a former leader's response once its successor is known. The former leader may be partitioned
/// and never respond.
const FAREWELL: Duration = Duration::from_secs(1);
/// Maximum in-flight lease renewals per client stream. Limited because many streams share
/// [`RouterConfig::requests_max`].
const RENEWALS_MAX: usize = 32;

/// Settings for requests to a remote leader.
#[derive(Clone, Debug)]
pub struct RouterConfig {
    /// Connection settings.
    pub link: LinkConfig,
    /// Request timeout. Matches the replica's: 5 s + 2 × election timeout.
    pub request_timeout: Duration,
    /// Maximum number of pending requests. Default 65,536.
    pub requests_max: usize,
    /// Maximum total size of pending requests. Default 256 MiB.
    pub request_bytes_max: usize,
    /// Size limit for a batch of requests, in bytes. Default 1 MiB.
    pub batch_bytes_max: usize,
}

impl RouterConfig {
    /// Returns the default settings.
    #[must_use]
    pub fn new(request_timeout: Duration) -> Self {
        Self {
            link: LinkConfig::default(),
            request_timeout,
            requests_max: 1 << 16,
            request_bytes_max: 256 << 20,
            batch_bytes_max: 1 << 20,
        }
    }
}

/// Sends each request to the leader, which is either the local replica or a remote member. One stream to a remote
/// leader stays open for as long as that member is the leader. Requests wait while no leader is known. Clones share
/// state.
///
/// A command reaches a leader at most once. If it was never sent, or was rejected by a non-leader, it had no effect and
/// is routed again. If a stream breaks, its in-flight commands fail with `LeaderChanged`. Barriers and lease reads are
/// safe to repeat, so they are retried until they time out.
#[derive(Clone)]
pub struct Router {
    inner: Arc<Inner>,
}

struct Inner {
    replica: Option<Arc<dyn Plane>>,
    greeter: Greeter,
    config: RouterConfig,
    leader: LeaderWatch,
    permits: Permits,
    streams: Mutex<HashMap<MemberId, Arc<LeaderStream>>>,
    barriers: Barriers,
    /// Round-robin counter that picks a member when no leader is known. Only used without a replica.
    turn: AtomicUsize,
    handle: Handle,
}

/// Whether a request may reach a leader more than once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Repeat {
    Never,
    Harmless,
}

impl Repeat {
    fn of(request: &Request) -> Self {
        match request {
            Request::MoveLeader(_) => Self::Never,
            Request::Tenants(request) => match &request.request {
                // Repeating the request could undo a change that someone else made in the meantime.
                Some(TenantsRequest::Quotas(quotas)) if quotas.change.is_some() => Self::Never,
                _ => Self::Harmless,
            },
            // Safe to repeat: a job has an ID, and a repair plans its steps from the current state.
            Request::Move(_) | Request::Cells(_) => Self::Harmless,
            Request::Barrier
            | Request::KeepAlive(_)
            | Request::TimeToLive { .. }
            | Request::CheckLease(..)
            | Request::Leases
            | Request::Journal(_) => Self::Harmless,
        }
    }
}

/// What to do after an attempt.
enum Next<T> {
    Done(Result<T, ProposeError>),
    /// Retry after a pause. The request had no effect or is safe to repeat.
    Again(ProposeError),
}

/// A request in both its local and remote forms.
struct Question<'a, T> {
    remote: &'a (dyn Fn() -> write_request::Request + Send + Sync),
    repeat: Repeat,
    flow: Flow,
    stages: Option<&'a Stages>,
    local: &'a (dyn Fn(&'a dyn Plane) -> Reply<'a, T> + Send + Sync),
    /// Returns `None` for a response of the wrong kind or from a newer version.
    decode: fn(write_response::Response) -> Option<T>,
}

impl Router {
    /// Creates a router. It sends requests to `replica` while that replica is the leader, and otherwise to a member
    /// listed in `greeter`'s directory. Streams run on `handle`. Without a replica, the router tries the members in
    /// turn until it finds one that knows the leader.
    #[must_use]
    pub fn with_plane(replica: Option<Arc<dyn Plane>>, greeter: Greeter, config: RouterConfig, handle: Handle) -> Self {
        for name in [ROUTED_REQUESTS, ROUTED_BATCHES, ROUTED_BREAKS] {
            metrics::counter!(name).increment(0);
        }
        let inner = Inner {
            leader: LeaderWatch::start(replica.clone(), &handle),
            permits: Permits::new(config.requests_max, config.request_bytes_max),
            replica,
            greeter,
            config,
            streams: Mutex::default(),
            barriers: Barriers::default(),
            turn: AtomicUsize::new(0),
            handle,
        };
        Self { inner: Arc::new(inner) }
    }

    /// Makes the router use `changes`, rather than polling its replica, to detect a new leader.
    #[doc(hidden)]
    pub fn look_after(&self, changes: tokio::sync::watch::Receiver<MemberId>) {
        self.inner.leader.look_after(changes, &self.inner.handle);
    }

    /// Sets the current leader. Used by nodes without a replica, which learn the leader from the tail.
    pub fn set_leader(&self, leader: MemberId) {
        self.inner.leader.hint(leader);
    }

    #[cfg(test)]
    pub(super) fn batches_sent(&self) -> usize {
        self.inner.streams.lock().values().map(|stream| stream.batches_sent()).sum()
    }

    #[cfg(test)]
    pub(super) fn turns(&self) -> usize {
        self.inner.turn.load(Ordering::Relaxed)
    }

    #[cfg(test)]
    pub(super) fn greeter(&self) -> &Greeter {
        &self.inner.greeter
    }
}

impl Plane for Router {
    fn propose<'a>(&'a self, proposal: Proposal<'a>) -> Reply<'a, Applied> {
        Box::pin(self.inner.propose(proposal))
    }

    fn ask_leader(&self, request: Request) -> Reply<'_, Response> {
        match request {
            Request::Barrier => reply(self.inner.barrier(), Response::Barrier),
            Request::KeepAlive(ids) => Box::pin(self.inner.keep_alive(ids)),
            Request::Leases => Box::pin(self.inner.leases()),
            request => Box::pin(self.inner.ask_leader(request)),
        }
    }

    fn alarm_instead_of(&self, command: &Command) -> Option<Command> {
        self.inner.replica.as_ref()?.alarm_instead_of(command)
    }

    fn status(&self) -> ConsensusStatus {
        match &self.inner.replica {
            Some(replica) => replica.status(),
            None => ConsensusStatus { leader: self.inner.leader.now(), ..Default::default() },
        }
    }
}

impl Inner {
    /// Proposes a command. As in etcd, it is rejected if it doesn't fit in local storage, even if the leader has more
    /// space.
    async fn propose(&self, proposal: Proposal<'_>) -> Result<Applied, ProposeError> {
        let alarm = self
            .replica
            .as_ref()
            .and_then(|replica| replica.alarm_instead_of(&proposal.command))
            .map(|alarm| Box::new(Proposal::internal(alarm)));
        let Some(alarm) = alarm else { return self.hand_over(&proposal).await };
        if let Err(error) = self.hand_over(&alarm).await {
            tracing::warn!(%error, "failed to raise the NOSPACE alarm");
        }
        Err(ApplyError::NoSpace.into())
    }

    /// Sends a command to the leader.
    async fn hand_over(
        &self,
        Proposal { command, caller, floor, flow, stages }: &Proposal<'_>,
    ) -> Result<Applied, ProposeError> {
        let question = Question {
            remote: &|| {
                let caller = caller.clone();
                let command = Some(Command::clone(command));
                write_request::Request::Propose(pb::Command { caller, floor: floor.0, command, ..Default::default() })
            },
            repeat: Repeat::Never,
            flow: *flow,
            stages: *stages,
            local: &|replica| {
                replica.propose(Proposal {
                    command: Cow::Borrowed(command),
                    caller: caller.clone(),
                    floor: *floor,
                    flow: *flow,
                    stages: *stages,
                })
            },
            decode: |response| match response {
                write_response::Response::Applied(applied) => codec::decode_applied(applied),
                _ => None,
            },
        };
        self.ask(question).await
    }

    async fn ask_leader(&self, request: Request) -> Result<Response, ProposeError> {
        let question = Question {
            remote: &|| requests::encode_request(request.clone()),
            repeat: Repeat::of(&request),
            local: &|replica| replica.ask_leader(request.clone()),
            flow: Flow::URGENT,
            stages: None,
            decode: requests::decode_response,
        };
        self.ask(question).await
    }

    async fn keep_alive(&self, ids: Vec<LeaseId>) -> Result<Response, ProposeError> {
        if let Some(replica) = self.leading_replica() {
            match replica.ask_leader(Request::KeepAlive(ids.clone())).await {
                Err(ProposeError::NoLeader | ProposeError::LeaderChanged) => {}
                answered => return answered,
            }
        }
        // Concurrent renewals are batched, so the leader confirms its leadership once for all pending renewals.
        let mut renewed = Vec::with_capacity(ids.len());
        for together in ids.chunks(RENEWALS_MAX) {
            for one in try_join_all(together.iter().map(|id| self.ask_leader(Request::KeepAlive(vec![*id])))).await? {
                renewed.append(&mut one.try_into()?);
            }
        }
        Ok(Response::KeepAlive(renewed))
    }

    async fn leases(&self) -> Result<Response, ProposeError> {
        if let Some(replica) = &self.replica {
            match replica.ask_leader(Request::Leases).await {
                // Fall back to the leader. In a mirror, only the leader can query the source etcd.
                Err(ProposeError::NoLeader) => {}
                answered => return answered,
            }
        }
        self.ask_leader(Request::Leases).await
    }

    async fn barrier(self: &Arc<Self>) -> Result<Position, ProposeError> {
        if let Some(replica) = self.leading_replica() {
            // The local replica batches barriers in the same way, so ask it directly.
            match replica.ask_leader(Request::Barrier).await.and_then(Position::try_from) {
                Err(ProposeError::NoLeader | ProposeError::LeaderChanged) => {}
                answered => return answered,
            }
        }
        let (answer, must_ask) = self.barriers.join()?;
        if must_ask {
            self.handle.spawn(ask_barriers(self.clone()));
        }
        match tokio::time::timeout(self.config.request_timeout, answer).await {
            Ok(answer) => answer.unwrap_or(Err(ProposeError::Stopped)),
            Err(_) if self.leader.now() == MemberId(0) => Err(ProposeError::NoLeader),
            Err(_) => Err(ProposeError::Timeout),
        }
    }

    /// Returns the local replica if it is the leader.
    fn leading_replica(&self) -> Option<&Arc<dyn Plane>> {
        self.replica.as_ref().filter(|_| self.leader.now() == self.greeter.member_id())
    }

    /// Sends a request to the leader, retrying until it gets a response or times out.
    async fn ask<'a, T>(&'a self, question: Question<'a, T>) -> Result<T, ProposeError> {
        let deadline = Instant::now() + self.config.request_timeout;
        let mut permit = None;
        loop {
            let known = self.leader.now();
            let leader = self.choose(known);
            let next = if leader == MemberId(0) {
                Next::Again(ProposeError::NoLeader)
            } else if let Some(replica) = self.replica.as_ref().filter(|_| leader == self.greeter.member_id()) {
                self.ask_replica(&question, &**replica).await
            } else {
                // Boxed, like the pause below, so that this future stays small for requests to the local replica.
                Box::pin(self.ask_member(&question, (leader, known), &mut permit, deadline)).await
            };
            let error = match next {
                Next::Done(answered) => return answered,
                Next::Again(error) => error,
            };
            if Instant::now() >= deadline {
                return Err(error);
            }
            Box::pin(self.pause(known, deadline)).await;
        }
    }

    /// Waits until the known leader changes or it is time to retry.
    async fn pause(&self, known: MemberId, deadline: Instant) {
        let end = deadline.min(match known {
            MemberId(0) if self.replica.is_some() => deadline,
            _ => Instant::now() + REFUSED_PAUSE,
        });
        drop(timeout_at(end, self.leader.changed_from(known)).await);
    }

    /// Chooses the member to send to. Returns 0 if the request must wait for a leader.
    fn choose(&self, leader: MemberId) -> MemberId {
        if leader != MemberId(0) || self.replica.is_some() {
            return leader;
        }
        let members = self.greeter.directory().members();
        let turn = self.turn.fetch_add(1, Ordering::Relaxed);
        members.get(turn % members.len().max(1)).map_or(MemberId(0), |member| member.id)
    }

    async fn ask_replica<'a, T>(&self, question: &Question<'a, T>, replica: &'a dyn Plane) -> Next<T> {
        match (question.local)(replica).await {
            Err(ProposeError::NoLeader) => Next::Again(ProposeError::NoLeader),
            Err(ProposeError::LeaderChanged) if question.repeat == Repeat::Harmless => {
                Next::Again(ProposeError::LeaderChanged)
            }
            answered => Next::Done(answered),
        }
    }

    async fn ask_member<T>(
        &self,
        question: &Question<'_, T>,
        (leader, known): (MemberId, MemberId),
        permit: &mut Option<Permit>,
        deadline: Instant,
    ) -> Next<T> {
        let request = (question.remote)();
        let bytes = request.encoded_len();
        // All attempts share one permit.
        *permit = permit.take().or_else(|| self.permits.take(question.flow, bytes));
        let Some(permit) = permit.clone() else { return Next::Done(Err(ProposeError::TooManyRequests)) };
        let stream = self.stream(leader);
        let (id, mut outcome) = stream.ask((question.flow, bytes), request, permit);
        let mut is_sent = false;
        let mut end = deadline;
        loop {
            tokio::select! {
                outcome = &mut outcome => return self.judge(question, leader, outcome.unwrap_or(Outcome::Broken)),
                () = self.leader.is_elsewhere(leader, known), if !is_sent => {
                    if stream.withdraw(id) || question.repeat == Repeat::Harmless {
                        return Next::Again(ProposeError::LeaderChanged);
                    }
                    // The former leader may still report the outcome.
                    is_sent = true;
                }
                () = self.leader.succeeded(leader), if is_sent && end == deadline => {
                    end = Instant::now() + FAREWELL;
                }
                () = sleep_until(end.min(deadline)) => break,
            }
        }
        let is_unsent = stream.withdraw(id);
        Next::Done(Err(match end != deadline {
            true => ProposeError::LeaderChanged,
            false if is_unsent && self.leader.now() == MemberId(0) => ProposeError::NoLeader,
            false => ProposeError::Timeout,
        }))
    }

    fn judge<T>(&self, question: &Question<'_, T>, leader: MemberId, outcome: Outcome) -> Next<T> {
        let failure = match outcome {
            Outcome::Unsent => {
                self.leader.lost(leader);
                return Next::Again(ProposeError::NoLeader);
            }
            Outcome::Broken => {
                self.leader.lost(leader);
                return self.unknown(question, ProposeError::LeaderChanged);
            }
            Outcome::Answered(write_response::Response::Failure(failure)) => codec::decode_failure(failure),
            Outcome::Answered(response) => {
                self.leader.hint(leader);
                if let (write_response::Response::Applied(applied), Some(stages)) = (&response, question.stages) {
                    codec::decode_stages(applied, stages);
                }
                let answer = (question.decode)(response);
                return Next::Done(answer.ok_or(ProposeError::LeaderChanged));
            }
        };
        match failure {
            Failed::NotLeader(other) => {
                self.leader.hint(other);
                Next::Again(ProposeError::NoLeader)
            }
            Failed::UnknownRequest => {
                let member = self.greeter.directory().members().into_iter().find(|member| member.id == leader);
                let name = member.map(|member| member.name).filter(|name| !name.is_empty());
                let name = name.unwrap_or_else(|| format!("{:x}", leader.0));
                let text = format!(
                    "the leader, {name}, runs an earlier release that doesn't support this request; upgrade it"
                );
                // This error text is passed to clients unchanged.
                Next::Done(Err(ApplyError::TableRefused(text).into()))
            }
            Failed::Error(ProposeError::NoLeader) => Next::Again(ProposeError::NoLeader),
            // `Stopped` means that the leader has stopped, not this node.
            Failed::Error(ProposeError::LeaderChanged | ProposeError::Stopped) => {
                self.unknown(question, ProposeError::LeaderChanged)
            }
            Failed::Error(error) => Next::Done(Err(error)),
        }
    }

    /// Handles a request that may or may not have been executed.
    fn unknown<T>(&self, question: &Question<'_, T>, error: ProposeError) -> Next<T> {
        match question.repeat {
            Repeat::Never => Next::Done(Err(error)),
            Repeat::Harmless => Next::Again(error),
        }
    }

    /// Returns the stream to a leader, and closes idle streams to former leaders.
    fn stream(&self, leader: MemberId) -> Arc<LeaderStream> {
        let mut streams = self.streams.lock();
        if streams.len() > 1 {
            streams.retain(|member, stream| *member == leader || !stream.is_idle());
        }
        let start = || {
            let config = StreamConfig {
                greeter: self.greeter.clone(),
                link: self.config.link.clone(),
                batch_bytes_max: self.config.batch_bytes_max,
            };
            Arc::new(LeaderStream::start(leader, config, &self.handle))
        };
        streams.entry(leader).or_insert_with(start).clone()
    }
}

/// Sends one request per batch of waiting barriers, until none are left.
async fn ask_barriers(inner: Arc<Inner>) {
    while let Some(waiters) = inner.barriers.next() {
        answer_all(waiters, inner.ask_leader(Request::Barrier).await.and_then(Position::try_from));
    }
}
