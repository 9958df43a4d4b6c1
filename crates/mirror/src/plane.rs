//! The write plane of a member in a mirror cell. Each request goes to the side that accepts writes, or waits if neither
//! side does.

mod pass_on;

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use tailwater_api::archive::JournalResponse;
use tailwater_api::mirror::{MoveRequest, MoveResponse, Phase};
use tailwater_api::write::RequestId;
use tailwater_api::write::command::Command;
use tailwater_model::{LeaseId, Position};
use tailwater_plane::settling::{KnownLog, Settled};
use tailwater_plane::{ConsensusStatus, LeaseInfo, Plane, Proposal, ProposeError, Reply, Request, Response, reply};
use tailwater_state::{Applied, ApplyError};
use tokio::time::{Instant, sleep, timeout_at};
use tonic::Code;

use self::pass_on::follows_writes;
use crate::Mirror;
use crate::mirror::Shared;
use crate::report::Side;
use crate::source::poll;
use crate::source::session::Session;

/// How often a waiting request checks whether this member is still the leader.
const LEADER_INTERVAL: Duration = Duration::from_millis(50);
/// Delay before retrying a request that had no effect.
const RETRY_PAUSE: Duration = Duration::from_millis(5);

/// The side that serves a request.
enum Server {
    /// The cell, in this epoch.
    Cell(u64),
    Source(Arc<Session>),
}

/// The result of one attempt. `Ok(None)` means that the attempt had no effect, or is safe to retry.
pub(crate) type Tried<T> = Result<Option<T>, ProposeError>;

impl Mirror {
    fn is_ordinary(&self) -> bool {
        self.shared.consensus.is_founded() && !self.shared.views.borrow().state.involves_etcd()
    }
}

impl Plane for Mirror {
    fn propose<'a>(&'a self, proposal: Proposal<'a>) -> Reply<'a, Applied> {
        // A write with an ID never goes to the source, which would drop the ID.
        if proposal.id.is_none() && follows_writes(&proposal.command, proposal.caller.is_some()) && !self.is_ordinary()
        {
            Box::pin(self.shared.write(proposal))
        } else {
            Plane::propose(&self.shared.consensus, proposal)
        }
    }

    fn ask_leader(&self, request: Request) -> Reply<'_, Response> {
        let shared = &self.shared;
        match request {
            Request::Move(request) => reply(shared.steer_move(request), Response::Move),
            request if self.is_ordinary() => shared.consensus.ask_leader(request),
            Request::Barrier | Request::Witnessed(_) => reply(shared.barrier(), Response::Barrier),
            Request::KeepAlive(ids) => reply(shared.keep_alive(ids), Response::KeepAlive),
            Request::TimeToLive { id, keys } => reply(shared.time_to_live(id, keys), Response::TimeToLive),
            Request::Leases if !shared.state().takes_writes() => reply(shared.leases(), Response::Leases),
            Request::Journal(_) => {
                let refusal = "a mirror can be archived only after its move is finished".to_owned();
                reply(ready(Ok(Box::new(JournalResponse { refusal, ..JournalResponse::default() }))), Response::Journal)
            }
            Request::Leases
            | Request::CheckLease(..)
            | Request::MoveLeader(_)
            | Request::Cells(_)
            | Request::Tenants(_) => shared.consensus.ask_leader(request),
        }
    }

    fn handles_ids(&self) -> bool {
        self.is_ordinary()
    }

    fn known_log(&self) -> Option<KnownLog> {
        self.shared.consensus.known_log().filter(|_| self.is_ordinary())
    }

    fn settle(&self, id: RequestId) -> Reply<'_, Settled> {
        self.shared.consensus.settle(id)
    }

    fn alarm_instead_of(&self, command: &Command) -> Option<Command> {
        // While the source is accepting writes, its quota applies instead of the cell's.
        self.shared.consensus.alarm_instead_of(command).filter(|_| self.shared.state().takes_writes())
    }

    fn status(&self) -> ConsensusStatus {
        self.shared.consensus.status()
    }
}

impl Shared {
    async fn steer_move(&self, request: MoveRequest) -> Result<Box<MoveResponse>, ProposeError> {
        self.consensus.barrier().await?;
        if self.state().involves_etcd() {
            self.jobs.offer(request);
        }
        Ok(Box::new(self.report()))
    }

    async fn write(&self, proposal: Proposal<'_>) -> Result<Applied, ProposeError> {
        let Proposal { caller, command, .. } = &proposal;
        let deadline = self.deadline();
        loop {
            let tried = match self.server(deadline).await? {
                Server::Cell(_) => match Plane::propose(&self.consensus, proposal.clone()).await {
                    Err(ProposeError::Refused(ApplyError::WrongPhase)) => None,
                    applied => Some(applied?),
                },
                Server::Source(session) => {
                    let number = session.traffic.lock().on_send(self.revision());
                    let passed = timeout_at(deadline, Box::pin(self.pass_on(&session, caller.as_ref(), command))).await;
                    let passed = passed.unwrap_or(Err(ProposeError::Timeout));
                    session.traffic.lock().on_result(number, &passed);
                    passed?
                }
            };
            match tried {
                Some(applied) => return Ok(applied),
                None => sleep(RETRY_PAUSE).await,
            }
        }
    }

    /// Runs a barrier in the cell, and also catches up with the source while the source accepts writes. Asking only the
    /// source is not enough: a fenced etcd still answers reads, so a former leader that is unaware of the move would
    /// serve stale data.
    async fn barrier(&self) -> Result<Position, ProposeError> {
        let at_source = |session: Arc<Session>| async move {
            let Ok(revision) = poll::current_revision(self, &session).await else {
                // The poll ends the session if the error persists.
                session.poll_now.notify_one();
                return Ok(None);
            };
            Ok(self.reach(&session, revision).await.ok())
        };
        self.read(|| self.consensus.barrier(), at_source).await.map(|(own, found)| own.max(found))
    }

    async fn keep_alive(&self, ids: Vec<LeaseId>) -> Result<Vec<Option<i64>>, ProposeError> {
        let numbers: &Vec<i64> = &ids.iter().map(|id| id.0).collect();
        let at_source = |session: Arc<Session>| async move {
            session.traffic.lock().on_renewal(numbers);
            pass_on::repeatable(session.etcd.keep_alive(numbers).await)
        };
        Ok(self.read(|| self.consensus.lease_keep_alive_all(ids.clone()), at_source).await?.1)
    }

    async fn time_to_live(&self, id: LeaseId, keys: bool) -> Result<Option<LeaseInfo>, ProposeError> {
        let at_source = |session: Arc<Session>| async move {
            let found = session.etcd.time_to_live(id.0, keys).await.map(|lease| {
                let mut lease = lease?;
                lease.keys.sort();
                Some(LeaseInfo { id, granted_ttl: lease.granted_ttl, remaining_ttl: lease.ttl, keys: lease.keys })
            });
            pass_on::repeatable(found)
        };
        Ok(self.read(|| self.consensus.lease_time_to_live(id, keys), at_source).await?.1)
    }

    async fn leases(&self) -> Result<Vec<LeaseId>, ProposeError> {
        let at_source = |session: Arc<Session>| async move {
            pass_on::repeatable(session.etcd.lease_ids().await.map(|ids| ids.into_iter().map(LeaseId).collect()))
        };
        Ok(self.read(|| ready(Ok(self.consensus.leases())), at_source).await?.1)
    }

    /// Serves a request that is safe to retry. The response is valid only if the side that produced it was still
    /// accepting writes after the request arrived. Also returns the position of our own barrier, if the source was
    /// queried.
    async fn read<T, C, S>(
        &self,
        in_cell: impl Fn() -> C,
        at_source: impl Fn(Arc<Session>) -> S,
    ) -> Result<(Position, T), ProposeError>
    where
        C: Future<Output = Result<T, ProposeError>>,
        S: Future<Output = Tried<T>>,
    {
        let deadline = self.deadline();
        loop {
            match self.server(deadline).await? {
                Server::Cell(epoch) => {
                    let found = in_cell().await?;
                    let state = self.state();
                    if state.epoch == epoch && state.takes_writes() {
                        return Ok((Position(0), found));
                    }
                }
                Server::Source(session) => {
                    let asked = timeout_at(deadline, session.ended.run_until_cancelled(at_source(session.clone())));
                    let (own, found) = tokio::join!(biased; self.consensus.barrier(), asked);
                    let own = own?;
                    let state = self.state();
                    match found.map_err(|_| ProposeError::Timeout)?.transpose()?.flatten() {
                        Some(found) if state.epoch == session.epoch && state.follows() => return Ok((own, found)),
                        _ => sleep(RETRY_PAUSE).await,
                    }
                }
            }
        }
    }

    /// Waits until one side accepts writes. If this fails, the request has had no effect.
    async fn server(&self, deadline: Instant) -> Result<Server, ProposeError> {
        loop {
            let mut sessions = self.session.subscribe();
            let is_founded = self.consensus.is_founded();
            let state = self.state();
            let session = sessions.borrow_and_update().clone();
            let session = session.filter(|session| session.epoch == state.epoch && !session.ended.is_cancelled());
            if self.term_as_leader().is_none() {
                return Err(ProposeError::NoLeader);
            }
            match session {
                _ if Instant::now() >= deadline => return Err(self.unavailable()),
                _ if state.takes_writes() && is_founded => return Ok(Server::Cell(state.epoch)),
                Some(session) if state.phase() == Phase::Following => return Ok(Server::Source(session)),
                _ => {}
            }
            tokio::select! {
                biased;
                _ = self.until(|view| view.state.phase != state.phase) => {}
                _ = sessions.changed() => {}
                () = sleep(LEADER_INTERVAL) => {}
            }
        }
    }

    fn deadline(&self) -> Instant {
        // Give up slightly before the request timeout, so that the client gets the real reason instead of a timeout
        // error.
        Instant::now() + self.config.request_timeout.mul_f32(0.9)
    }

    fn unavailable(&self) -> ProposeError {
        let reason = self.problem(Side::Source).unwrap_or_else(|| self.report().summary);
        ProposeError::Mirror { code: Code::Unavailable as i32, text: format!("tailwater: {reason}") }
    }
}
