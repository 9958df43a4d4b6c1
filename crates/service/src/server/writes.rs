//! Takes a client's command to the leader, and waits until its effect is visible on this node.

use std::borrow::Cow;
use std::time::Instant;

use tailwater_api::wire;
use tailwater_api::write::{Caller, command::Command};
use tailwater_model::{Position, Stage, Stages};
use tailwater_plane::{Proposal, ProposeError, Reply, flow_of};
use tailwater_rpc::status::Fault;
use tailwater_state::{Answer, Applied, ApplyError, AuthError, check_limits};

use super::ApiServer;
use crate::auth::Credentials;

impl ApiServer {
    /// Proposes a client's command and waits until it is applied. `request_bytes` is the size of the client's request.
    pub(crate) async fn run_command(
        &self,
        credentials: &Credentials,
        request_bytes: usize,
        command: Command,
    ) -> Result<Answer, Fault> {
        if self.raft_bytes(request_bytes) > self.shared.config.request_bytes_max() {
            return Err(Fault::RequestTooLarge);
        }
        check_limits(&command)?;
        let (caller, view) = self.authorize_command(credentials, &command).await?;
        let (history_number, leases, was_alone) = {
            // The resulting position belongs to the log history in which the command was proposed.
            let snapshot = self.fanout().peek();
            (snapshot.history_number, self.leases_of_home(&snapshot, &command), snapshot.cells.is_none())
        };
        let answer = if !view.rules.is_enabled() && leases.is_empty() {
            self.settle_proposal(
                &credentials.stages,
                history_number,
                self.send_to_leader(credentials, caller, &command).await,
            )
            .await
        } else {
            Box::pin(self.send_with_retry(credentials, caller, &command, (history_number, leases))).await
        };
        if was_alone && answer.as_ref().is_err_and(|fault| *fault == ApplyError::LeaseNotFound.into()) {
            Box::pin(self.check_alone()).await?;
        }
        match answer {
            Err(Fault::NoLeader) if credentials.step.is_some() => Err(Fault::no_effect()),
            answer => answer,
        }
    }

    /// Proposes a command that may be refused for a temporary reason: this node may not have seen a change to users or
    /// roles yet, or the cell may not have learned of one of the home cell's `leases`. The command then has no effect,
    /// and is retried.
    async fn send_with_retry(
        &self,
        credentials: &Credentials,
        mut caller: Caller,
        command: &Command,
        (history_number, leases): (u64, Vec<i64>),
    ) -> Result<Answer, Fault> {
        caller = self.for_leader(caller, credentials, false);
        let mut proposed = self.send_to_leader(credentials, caller.clone(), command).await;
        if proposed.as_ref().is_err_and(is_stale) {
            self.settle(false).await?;
            caller = self.for_leader(self.authorize_command(credentials, command).await?.0, credentials, true);
            proposed = self.send_to_leader(credentials, caller.clone(), command).await;
        }
        if !leases.is_empty() && matches!(proposed, Err(ProposeError::Refused(ApplyError::LeaseNotFound))) {
            self.hear_home(leases).await?;
            proposed = self.send_to_leader(credentials, caller, command).await;
        }
        self.settle_proposal(&credentials.stages, history_number, proposed).await
    }

    fn send_to_leader<'a>(&'a self, by: &'a Credentials, caller: Caller, command: &'a Command) -> Reply<'a, Applied> {
        let proposal = Proposal {
            command: Cow::Borrowed(command),
            flow: flow_of(command, by.flow(&caller.user)),
            stages: Some(&by.stages),
            caller: Some(Caller { is_restoring: by.is_restoring, ..caller }),
            floor: self.seen().get(),
            id: None,
        };
        // The write plane is the transport's `Router`. The call has a step if a gateway has given it a request ID.
        match &by.step {
            Some(step) => Box::pin(self.take_step(**step, proposal)),
            None => self.shared.write_plane.propose(proposal),
        }
    }

    /// Proposes a command that clients can't send directly, and waits until it is applied. The caller must have checked
    /// the client's permissions.
    pub(crate) async fn run_system_command(&self, command: Command) -> Result<Answer, Fault> {
        let history_number = self.fanout().peek().history_number;
        self.settle_proposal(
            &Stages::default(),
            history_number,
            self.shared.write_plane.propose(Proposal::internal(command)).await,
        )
        .await
    }

    /// Returns the result of a proposal once its effect is visible on this node.
    async fn settle_proposal(
        &self,
        stages: &Stages,
        history_number: u64,
        proposed: Result<Applied, ProposeError>,
    ) -> Result<Answer, Fault> {
        if let Err(error) = &proposed
            && !matches!(error, ProposeError::Refused(_) | ProposeError::TooLarge)
        {
            self.shared.calls.proposal_failed();
        }
        let applied = proposed?;
        stages.mark(Stage::Applied, Instant::now());
        self.follow_up(stages, applied.position).await;
        self.shared.answered.shown(history_number, applied.position);
        Ok(applied.answer)
    }

    /// Waits until a write is visible on this node. A remote leader responds before the write arrives here. If the
    /// client got its response that early, later reads on this node would have to wait for the write, or even for an
    /// election if the leader died. So the write's response is delayed instead, as in etcd, where a member responds
    /// after applying. If the leader is gone and the wait fails, the error is ignored, because the write has taken
    /// effect.
    async fn follow_up(&self, stages: &Stages, position: Position) {
        if self.write_plane().status().applied < position {
            match self.reach(position).await {
                Ok(()) => stages.mark(Stage::Visible, Instant::now()),
                Err(fault) => {
                    tracing::debug!(reason = fault.status().1, "answered a write before it was visible on this node")
                }
            }
        }
    }

    /// Returns the size of the largest put request that is accepted.
    pub(crate) fn put_bytes_max(&self) -> usize {
        let limit = self.shared.config.request_bytes_max();
        (0..limit).rfind(|bytes| self.raft_bytes(*bytes) <= limit).unwrap_or(0)
    }

    /// Returns the size of the raft request that etcd would build: the client's request as a field, plus a header whose
    /// ID starts with the low 16 bits of the member ID.
    fn raft_bytes(&self, request_bytes: usize) -> usize {
        let id_bytes = 1 + wire::varint_len(self.shared.config.member_id << 48 | 1 << 40);
        wire::bytes_field_len(1, request_bytes) + wire::bytes_field_len(100, id_bytes)
    }
}

/// Whether a write failed because its caller was authorized against an outdated auth state.
pub(crate) fn is_stale(error: &ProposeError) -> bool {
    matches!(error, ProposeError::Refused(ApplyError::Auth(AuthError::OldRevision)))
}
