//! Sends a client's write to the source, and responds once the cell has applied the result.

use prost::Message;
use tailwater_api::CommandKind;
use tailwater_api::errors;
use tailwater_api::etcdserverpb::{AlarmType, ResponseHeader};
use tailwater_api::mirror::{Lease, LeaseChanges, step::Change};
use tailwater_api::write::{Caller, command::Command};
use tailwater_model::{AlarmKind, Position};
use tailwater_plane::{Proposal, ProposeError};
use tailwater_state::machine::refuse_for_alarms;
use tailwater_state::{Answer, Applied, ApplyError};
use tonic::Code;

use super::Tried;
use crate::CallError;
use crate::etcd::{LONG_TIMEOUT, revision_of};
use crate::mirror::Shared;
use crate::source::poll::{self, session_state};
use crate::source::session::Session;

/// Whether a command goes to the side that currently accepts writes. All other commands concern the cell itself.
pub(super) fn follows_writes(command: &Command, is_from_client: bool) -> bool {
    match command.kind() {
        CommandKind::Data | CommandKind::Auth => true,
        // The cell also raises alarms about its own members. Those must not be forwarded, because they would block the
        // source.
        CommandKind::Alarm => is_from_client,
        _ => false,
    }
}

impl Shared {
    pub(super) async fn pass_on(
        &self,
        session: &Session,
        caller: Option<&Caller>,
        command: &Command,
    ) -> Tried<Applied> {
        if self.authorize(session, caller, command).await?.is_none() {
            return Ok(None);
        }
        if command.kind() == CommandKind::Auth {
            return Box::pin(self.pass_on_auth(session, command)).await;
        }
        if let Command::Alarm(request) = command
            && self.is_own_alarm(request)
        {
            return self.consensus.execute(Proposal::internal(command.clone())).await.map(Some);
        }
        // Enforce the source's alarms here, because etcd 3.5 enforces only the alarm type that changed most recently,
        // even if it still lists the other type.
        if let Err(refusal) = refuse_for_alarms(command, |kind| self.source_has_alarm(kind)) {
            session.poll_now.notify_one();
            return Err(refusal.into());
        }
        let (answer, header) = match send(session, command).await {
            Ok(sent) => sent,
            Err(error) => return self.judge(session, error),
        };
        let reached = self.reach(session, revision_of(header)).await?;
        let position = match self.follow_up(session, command, &answer).await {
            Some(position) => position,
            // The write has succeeded anyway. The cell picks up its effect during a move, or else at the next poll.
            None => self.view().log.applied,
        };
        Ok(Some(Applied { position: position.max(reached), answer }))
    }

    /// Whether the last poll found an alarm of this kind in the source. Fences are ignored.
    fn source_has_alarm(&self, kind: AlarmKind) -> bool {
        let wanted = if kind == AlarmKind::Corrupt { AlarmType::Corrupt } else { AlarmType::Nospace };
        self.state().alarms.iter().any(|alarm| alarm.alarm == wanted as i32)
    }

    /// Whether the request disarms an alarm that the cell raised about one of its own members.
    fn is_own_alarm(&self, request: &tailwater_api::etcdserverpb::AlarmRequest) -> bool {
        let is_it = |member: u64, kind: i32| (member, kind) == (request.member_id, request.alarm);
        let is_mirrored = self.state().alarms.iter().any(|alarm| is_it(alarm.member_id, alarm.alarm));
        !is_mirrored && self.own_alarms().iter().any(|alarm| is_it(alarm.member_id, alarm.alarm))
    }

    /// Waits until the cell has applied the given revision from the session's source, and returns a position that
    /// includes it.
    pub(crate) async fn reach(&self, session: &Session, revision: i64) -> Result<Position, ProposeError> {
        session.learn(revision);
        let view = self.until(|view| view.state.epoch != session.epoch || view.log.revision.0 >= revision).await;
        // After a new copy, this revision may belong to a different history. The same goes for revisions after the
        // move, which the source can create while its fence is disarmed.
        let is_same = view.state.epoch == session.epoch && !(1..revision).contains(&view.state.moved_at);
        if is_same { Ok(view.log.applied) } else { Err(ProposeError::Timeout) }
    }

    /// Replicates to the cell any effects of the write that don't produce events. Returns `None` if no step was
    /// applied.
    async fn follow_up(&self, session: &Session, command: &Command, answer: &Answer) -> Option<Position> {
        let change = match (command, answer) {
            (Command::Compact(request), _) => Change::Compact(request.revision),
            (_, Answer::LeaseGrant(lease)) => {
                Change::Leases(LeaseChanges { granted: vec![Lease { id: lease.id, ttl: lease.ttl }], gone: Vec::new() })
            }
            (Command::LeaseRevoke(lease), _) => {
                Change::Leases(LeaseChanges { granted: Vec::new(), gone: vec![lease.id] })
            }
            (Command::Alarm(_), _) => return poll::alarms(self, session).await.ok(),
            _ => return None,
        };
        self.step(&session_state(session), change).await.ok()
    }

    pub(crate) fn judge(&self, session: &Session, error: CallError) -> Tried<Applied> {
        match error {
            // This error concerns our credentials, not the client's. The next session logs in, or reports why it can't.
            _ if error.wants_login() => {
                session.ended.cancel();
                Ok(None)
            }
            CallError::Unsent(_) => {
                session.ended.cancel();
                Ok(None)
            }
            // The write was rejected by either a fence or a real alarm. The poll determines which.
            CallError::Status { code, .. } if code == Code::DataLoss as i32 => {
                session.poll_now.notify_one();
                if self.source_has_alarm(AlarmKind::Corrupt) { Err(ApplyError::Corrupt.into()) } else { Ok(None) }
            }
            // Don't pass on "server stopped": gateways take it to mean that the request had no effect, but etcd doesn't
            // guarantee that.
            CallError::Status { code, text } if text != errors::STOPPED => Err(ProposeError::Mirror { code, text }),
            CallError::Status { .. } | CallError::Unanswered(_) => Err(ProposeError::Timeout),
        }
    }
}

/// Sends the command, and returns the response and its header.
async fn send(session: &Session, command: &Command) -> Result<(Answer, Option<ResponseHeader>), CallError> {
    async fn call<A: Message + Default>(
        session: &Session,
        path: &'static str,
        request: &impl Message,
    ) -> Result<A, CallError> {
        // The timeout can be long, because the caller has its own deadline.
        session.etcd.call_within(LONG_TIMEOUT, path, request).await
    }
    macro_rules! send {
        ($answer:ident($response:ident), $path:literal, $request:expr) => {{
            let response: tailwater_api::etcdserverpb::$response = call(session, $path, $request).await?;
            let header = response.header;
            Ok((Answer::$answer(response), header))
        }};
    }
    match command {
        Command::Put(request) => send!(Put(PutResponse), "/etcdserverpb.KV/Put", request),
        Command::DeleteRange(request) => {
            send!(DeleteRange(DeleteRangeResponse), "/etcdserverpb.KV/DeleteRange", request)
        }
        Command::Txn(request) => send!(Txn(TxnResponse), "/etcdserverpb.KV/Txn", request),
        Command::Compact(request) => send!(Compact(CompactionResponse), "/etcdserverpb.KV/Compact", request),
        Command::LeaseGrant(request) => {
            send!(LeaseGrant(LeaseGrantResponse), "/etcdserverpb.Lease/LeaseGrant", request)
        }
        Command::LeaseRevoke(request) => {
            send!(LeaseRevoke(LeaseRevokeResponse), "/etcdserverpb.Lease/LeaseRevoke", request)
        }
        Command::Alarm(request) => send!(Alarm(AlarmResponse), "/etcdserverpb.Maintenance/Alarm", request),
        _ => unreachable!("the command is of the kind Data"),
    }
}

/// Classifies the result of a call that is safe to retry.
pub(super) fn repeatable<T>(result: Result<T, CallError>) -> Tried<T> {
    match result {
        Ok(answer) => Ok(Some(answer)),
        // The next read of the source's revision replaces our token.
        Err(error) if error.wants_login() => Ok(None),
        Err(CallError::Status { code, text }) if code != Code::Unavailable as i32 => {
            Err(ProposeError::Mirror { code, text })
        }
        Err(_) => Ok(None),
    }
}
