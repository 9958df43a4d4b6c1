//! The kinds of request that a router carries, each in its local and its remote form.

use std::borrow::Cow;

use tailwater_api::tenants::leader_request::Request as TenantsRequest;
use tailwater_api::write::write_request::Request as WireRequest;
use tailwater_api::write::write_response::Response as WireResponse;
use tailwater_api::write::{self as pb, RequestId, command::Command};
use tailwater_model::fair::Flow;
use tailwater_plane::route::{Outcome, Repeat, Step};
use tailwater_plane::settling::Settled;
use tailwater_plane::{Plane, Proposal, Request, Response};
use tailwater_state::Applied;

use crate::write::{codec, requests};

pub(super) trait Question: Sync {
    type Answer: Send;

    fn repeat(&self) -> Repeat;

    fn flow(&self) -> Flow {
        Flow::URGENT
    }

    fn ask_here(&self, replica: &dyn Plane, step: Step) -> impl Future<Output = Outcome<Self::Answer>> + Send;

    fn encode(&self, step: Step) -> WireRequest;

    /// A response of the wrong kind, or from a newer version, leaves the outcome unknown.
    fn decode(&self, response: WireResponse) -> Outcome<Self::Answer>;
}

impl Question for Proposal<'_> {
    type Answer = Applied;

    fn repeat(&self) -> Repeat {
        Repeat::of(&self.command)
    }

    fn flow(&self) -> Flow {
        self.flow
    }

    fn ask_here(&self, replica: &dyn Plane, step: Step) -> impl Future<Output = Outcome<Applied>> + Send {
        step.take_at(replica, Proposal { command: Cow::Borrowed(&self.command), caller: self.caller.clone(), ..*self })
    }

    fn encode(&self, step: Step) -> WireRequest {
        let command = |request_id| pb::Command {
            caller: self.caller.clone(),
            floor: self.floor.0,
            command: Some(Command::clone(&self.command)),
            request_id,
            ..Default::default()
        };
        match step {
            Step::Send => WireRequest::Propose(command(None)),
            Step::SendWithId(id) => WireRequest::ProposeWithId(command(Some(id))),
            Step::Settle(id) => WireRequest::Settle(id),
        }
    }

    fn decode(&self, response: WireResponse) -> Outcome<Applied> {
        if let (WireResponse::Applied(applied), Some(stages)) = (&response, self.stages) {
            codec::decode_stages(applied, stages);
        }
        settled(response).into()
    }
}

/// The question what became of another node's write.
impl Question for RequestId {
    type Answer = Settled;

    fn repeat(&self) -> Repeat {
        Repeat::Harmless
    }

    async fn ask_here(&self, replica: &dyn Plane, _: Step) -> Outcome<Settled> {
        if replica.handles_ids() { replica.settle(*self).await.into() } else { Outcome::Unsupported }
    }

    fn encode(&self, _: Step) -> WireRequest {
        WireRequest::Settle(*self)
    }

    fn decode(&self, response: WireResponse) -> Outcome<Settled> {
        Outcome::Answered(settled(response))
    }
}

impl Question for Request {
    type Answer = Response;

    fn repeat(&self) -> Repeat {
        match self {
            Self::MoveLeader(_) => Repeat::Never,
            Self::Tenants(request) => match &request.request {
                // Repeating the request could undo a change that someone else made in the meantime.
                Some(TenantsRequest::Quotas(quotas)) if quotas.change.is_some() => Repeat::Never,
                Some(TenantsRequest::Restore(restore)) if !restore.is_check => Repeat::Never,
                _ => Repeat::Harmless,
            },
            // Safe to repeat: a job has an ID, and a repair plans its steps from the current state.
            Self::Move(_) | Self::Cells(_) => Repeat::Harmless,
            Self::Barrier
            | Self::Witnessed(_)
            | Self::KeepAlive(_)
            | Self::TimeToLive { .. }
            | Self::CheckLease(..)
            | Self::Leases
            | Self::Journal(_) => Repeat::Harmless,
        }
    }

    async fn ask_here(&self, replica: &dyn Plane, _: Step) -> Outcome<Response> {
        replica.ask_leader(self.clone()).await.into()
    }

    fn encode(&self, _: Step) -> WireRequest {
        requests::encode_request(self.clone())
    }

    fn decode(&self, response: WireResponse) -> Outcome<Response> {
        requests::decode_response(response).map_or(Outcome::Unknown, Outcome::Answered)
    }
}

fn settled(response: WireResponse) -> Settled {
    match response {
        WireResponse::Applied(applied) => codec::decode_applied(applied).map_or(Settled::Unknown, Settled::Applied),
        WireResponse::Unanswered(pb::Unanswered { had_no_effect: true }) => Settled::NoEffect,
        _ => Settled::Unknown,
    }
}
