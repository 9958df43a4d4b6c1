//! The Maintenance and Health service methods that don't need a member's store.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_util::Stream;
use futures_util::stream::BoxStream;
use prost::Message;
use tailwater_api::etcdserverpb as pb;
use tailwater_api::health::health_check_response::ServingStatus;
use tailwater_api::health::{HealthCheckRequest, HealthCheckResponse};
use tailwater_api::write::command::Command;
use tailwater_model::{Alarm, AlarmKind, MemberId};
use tailwater_rpc::status::{Code, Fault};
use tailwater_state::Answer;
use tokio_stream::wrappers::WatchStream;

use crate::answer::{Chunks, framed};
use crate::auth::Credentials;
use crate::methods::kv::mismatched;
use crate::methods::member_tasks::status_response;
use crate::server::ApiServer;

impl ApiServer {
    /// `Maintenance.Status`. Works even without a leader.
    pub(crate) async fn status(&self, member: Option<MemberId>) -> Result<pb::StatusResponse, Fault> {
        self.settle_for_report().await?;
        let status = match member {
            Some(member) => self.ask_member(member, None).await?.status.unwrap_or_default(),
            None => {
                let version = self.config().reported_version();
                status_response(self.current_header(), &self.write_plane().status(), &version, self.quota_bytes())
            }
        };
        let snapshot = self.fanout().snapshot();
        let mut errors = Vec::new();
        if status.leader == 0 {
            errors.push(Fault::NoLeader.status().1.to_owned());
        }
        errors.extend(snapshot.alarms.iter().map(|alarm| {
            // Match etcd's format, which has a trailing space and omits an ID of 0.
            let member = if alarm.member.0 == 0 { String::new() } else { format!("memberID:{} ", alarm.member) };
            format!("{member}alarm:{} ", alarm_type(alarm.kind).as_str_name())
        }));
        let downgrade =
            pb::DowngradeInfo { enabled: !snapshot.downgrade.is_empty(), target_version: snapshot.downgrade.clone() };
        Ok(pb::StatusResponse { errors, downgrade_info: Some(downgrade), ..status })
    }

    /// `Maintenance.Alarm`. Listing alarms is a read. The other actions go through the raft log.
    pub(crate) async fn alarm(
        &self,
        credentials: &Credentials,
        request: pb::AlarmRequest,
    ) -> Result<pb::AlarmResponse, Fault> {
        if request.action != pb::alarm_request::AlarmAction::Get as i32 {
            return match self.run_command(credentials, request.encoded_len(), Command::Alarm(request)).await? {
                Answer::Alarm(mut response) => {
                    response.header = self.complete(response.header);
                    Ok(response)
                }
                other => mismatched("alarm", &other),
            };
        }
        self.settle(false).await?;
        let snapshot = self.fanout().snapshot();
        let asked = |alarm: &&Alarm| request.alarm == 0 || request.alarm == alarm_type(alarm.kind) as i32;
        let alarms = snapshot
            .alarms
            .iter()
            .filter(asked)
            .map(|alarm| pb::AlarmMember { member_id: alarm.member.0, alarm: alarm_type(alarm.kind) as i32 });
        Ok(pb::AlarmResponse { header: Some(self.current_header()), alarms: alarms.collect() })
    }

    /// `grpc.health.v1.Health/Check`. Only the server as a whole has a status, not individual services.
    pub(crate) fn health_check(&self, request: &HealthCheckRequest) -> Result<HealthCheckResponse, Fault> {
        health_of(request, *self.serving().borrow() && !self.refuses_audited())
    }
}

/// Answers a health check for a node in the given state.
pub fn health_of(request: &HealthCheckRequest, is_serving: bool) -> Result<HealthCheckResponse, Fault> {
    if !request.service.is_empty() {
        return Err(Fault::Other(Code::NotFound, "unknown service".into()));
    }
    Ok(serving_status(is_serving))
}

fn alarm_type(kind: AlarmKind) -> pb::AlarmType {
    match kind {
        AlarmKind::NoSpace => pb::AlarmType::Nospace,
        AlarmKind::Corrupt => pb::AlarmType::Corrupt,
    }
}

fn serving_status(is_serving: bool) -> HealthCheckResponse {
    let status = if is_serving { ServingStatus::Serving } else { ServingStatus::NotServing };
    HealthCheckResponse { status: status as i32 }
}

/// `grpc.health.v1.Health/Watch`: sends the current status and every change.
pub struct HealthWatch {
    states: BoxStream<'static, bool>,
    is_known: bool,
    is_sent: bool,
}

impl HealthWatch {
    pub(crate) fn open(server: &ApiServer, request: &HealthCheckRequest) -> Self {
        Self::of(Box::pin(WatchStream::new(server.serving())), request)
    }

    /// `states` yields whether the node serves: at once, and after each change.
    pub fn of(states: BoxStream<'static, bool>, request: &HealthCheckRequest) -> Self {
        Self { states, is_known: request.service.is_empty(), is_sent: false }
    }
}

impl Chunks for HealthWatch {
    fn poll_chunk(&mut self, cx: &mut Context<'_>) -> Poll<Option<Bytes>> {
        if !self.is_known {
            // This method reports an unknown service as a status, not as an error. That status never changes.
            if self.is_sent {
                return Poll::Pending;
            }
            self.is_sent = true;
            let response = HealthCheckResponse { status: ServingStatus::ServiceUnknown as i32 };
            return Poll::Ready(Some(framed(&response)));
        }
        let state = ready!(Pin::new(&mut self.states).poll_next(cx));
        Poll::Ready(state.map(|is_serving| framed(&serving_status(is_serving))))
    }

    fn status(&self) -> (i32, String) {
        (Code::Unavailable as i32, Fault::Stopped.status().1.to_owned())
    }
}
