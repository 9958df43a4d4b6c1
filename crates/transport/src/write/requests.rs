//! Converts leader-bound requests and their responses to and from the wire format.

use tailwater_api::write as pb;
use tailwater_api::write::write_request::Request as WireRequest;
use tailwater_api::write::write_response::Response as WireResponse;
use tailwater_model::{LeaseId, MemberId, Position, Term};
use tailwater_plane::reads::{Commit, Witness};
use tailwater_plane::{Request, Response};
use tailwater_state::Right;

use super::codec::{decode_lease, encode_lease};

/// # Panics
/// If a renewal doesn't specify exactly one lease.
pub(super) fn encode_request(request: Request) -> WireRequest {
    match request {
        Request::Barrier => WireRequest::Barrier(pb::Barrier::default()),
        Request::Witnessed(witness) => {
            WireRequest::Barrier(pb::Barrier { witness_term: witness.term.0, may_pass_on: false })
        }
        Request::KeepAlive(ids) => {
            let [LeaseId(id)] = ids[..] else { unreachable!("the router sends one request for each lease") };
            WireRequest::KeepAlive(pb::LeaseKeepAlive { id })
        }
        Request::TimeToLive { id, keys } => WireRequest::TimeToLive(pb::LeaseTimeToLive { id: id.0, keys }),
        Request::CheckLease(caller, right, id) => {
            let id = id.map(|id| id.0);
            let write = right == Right::Write;
            WireRequest::CheckLease(pb::CheckLease { caller: Some(caller), id, write })
        }
        Request::Leases => WireRequest::Leases(pb::ListLeases {}),
        Request::MoveLeader(to) => WireRequest::MoveLeader(pb::MoveLeader { to: to.0 }),
        Request::Move(request) => WireRequest::Move(request),
        Request::Tenants(request) => WireRequest::Tenants(request),
        Request::Cells(request) => WireRequest::Cells(request),
        Request::Journal(request) => WireRequest::Journal(request),
    }
}

/// Decodes a request on the stream of the node `from`. Returns `None` for a step of a write.
pub(super) fn decode_request(request: WireRequest, from: MemberId) -> Option<Request> {
    Some(match request {
        WireRequest::Propose(_) | WireRequest::ProposeWithId(_) | WireRequest::Settle(_) => return None,
        WireRequest::Barrier(pb::Barrier { witness_term: 0, .. }) => Request::Barrier,
        WireRequest::Barrier(barrier) => Request::Witnessed(Witness { member: from, term: Term(barrier.witness_term) }),
        WireRequest::KeepAlive(pb::LeaseKeepAlive { id }) => Request::KeepAlive(vec![LeaseId(id)]),
        WireRequest::TimeToLive(pb::LeaseTimeToLive { id, keys }) => Request::TimeToLive { id: LeaseId(id), keys },
        WireRequest::CheckLease(pb::CheckLease { caller, id, write }) => {
            let right = if write { Right::Write } else { Right::Read };
            Request::CheckLease(caller.unwrap_or_default(), right, id.map(LeaseId))
        }
        WireRequest::Leases(_) => Request::Leases,
        WireRequest::MoveLeader(pb::MoveLeader { to }) => Request::MoveLeader(MemberId(to)),
        WireRequest::Move(request) => Request::Move(request),
        WireRequest::Tenants(request) => Request::Tenants(request),
        WireRequest::Cells(request) => Request::Cells(request),
        WireRequest::Journal(request) => Request::Journal(request),
    })
}

pub(super) fn encode_response(response: Response) -> WireResponse {
    match response {
        Response::Barrier(position) => WireResponse::Barrier(pb::BarrierPassed { position: position.0, term: 0 }),
        Response::Witnessed(Commit { position, term }) => {
            WireResponse::Barrier(pb::BarrierPassed { position: position.0, term: term.0 })
        }
        Response::KeepAlive(mut ttls) => {
            WireResponse::KeepAlive(pb::LeaseRenewed { granted_ttl_seconds: ttls.pop().flatten() })
        }
        Response::TimeToLive(lease) => WireResponse::TimeToLive(pb::LeaseRemaining { lease: lease.map(encode_lease) }),
        Response::CheckLease => WireResponse::Checked(pb::LeaseChecked {}),
        Response::Leases(ids) => WireResponse::Leases(pb::LeaseIds { ids: ids.into_iter().map(|id| id.0).collect() }),
        Response::MoveLeader => WireResponse::Moved(pb::LeaderMoved {}),
        Response::Move(response) => WireResponse::Move(response),
        Response::Tenants(response) => WireResponse::Tenants(response),
        Response::Cells(response) => WireResponse::Cells(response),
        Response::Journal(response) => WireResponse::Journal(response),
    }
}

/// Returns `None` for a failure, or for the response to a step of a write.
pub(super) fn decode_response(response: WireResponse) -> Option<Response> {
    Some(match response {
        WireResponse::Applied(_) | WireResponse::Unanswered(_) | WireResponse::Failure(_) => return None,
        WireResponse::Barrier(pb::BarrierPassed { position, term: 0 }) => Response::Barrier(Position(position)),
        WireResponse::Barrier(pb::BarrierPassed { position, term }) => {
            Response::Witnessed(Commit { position: Position(position), term: Term(term) })
        }
        WireResponse::KeepAlive(renewed) => Response::KeepAlive(vec![renewed.granted_ttl_seconds]),
        WireResponse::TimeToLive(remaining) => Response::TimeToLive(remaining.lease.map(decode_lease)),
        WireResponse::Checked(_) => Response::CheckLease,
        WireResponse::Leases(leases) => Response::Leases(leases.ids.into_iter().map(LeaseId).collect()),
        WireResponse::Moved(_) => Response::MoveLeader,
        WireResponse::Move(response) => Response::Move(response),
        WireResponse::Tenants(response) => Response::Tenants(response),
        WireResponse::Cells(response) => Response::Cells(response),
        WireResponse::Journal(response) => Response::Journal(response),
    })
}
