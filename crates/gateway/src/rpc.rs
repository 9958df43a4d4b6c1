//! The entry point of every gRPC call: dispatches an HTTP request to its method and builds the response.

use std::net::SocketAddr;
use std::time::Duration;

use axum::body::Body;
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response, StatusCode};
use prost::Message;
use tailwater_api::mirror::MoveResponse;
use tailwater_api::{etcdserverpb as pb, grpc};
use tailwater_consensus::plane;
use tailwater_model::MemberId;

use crate::admin::HealthWatch;
use crate::auth::Credentials;
use crate::auth::forwarded::SIGNATURE;
use crate::body::{Answer, CallBody};
use crate::cell::ticket;
use crate::lease::KeepAliveCall;
use crate::methods::{self, Kind, Method};
use crate::route::is_routed;
use crate::route::position::{POSITION_MIN, Place};
use crate::snapshot::SnapshotCall;
use crate::status::{Code, Fault};
use crate::tenants::origin::{Origin, Via, name_peer, peer_of};
use crate::tenants::{self, Observation, Traced};
use crate::watch::WatchCall;
use crate::{Gateway, headers, inflate};

pub(crate) const TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");
pub(crate) const HAS_LEADER: HeaderName = HeaderName::from_static("hasleader");
pub(crate) const CLIENT_VERSION: HeaderName = HeaderName::from_static("client-api-version");
const AUTH: &str = "etcdserverpb.Auth";
const RANGE: &str = "/etcdserverpb.KV/Range";
/// The methods that a learner serves, as in etcd. It only serves range requests if they are serializable.
const SERVED_BY_LEARNERS: &[&str] = &[
    RANGE,
    "/etcdserverpb.Maintenance/Status",
    "/etcdserverpb.Maintenance/Snapshot",
    "/grpc.health.v1.Health/Check",
    "/grpc.health.v1.Health/Watch",
];

/// The methods that a node serves before it is ready. They report its status, not its data.
const SERVED_UNREADY: &[&str] = &["/etcdserverpb.Maintenance/Status", HEALTH_CHECK, "/grpc.health.v1.Health/Watch"];
pub(crate) const HEALTH_CHECK: &str = "/grpc.health.v1.Health/Check";
/// Marks the refusal of a node that is not ready. The call had no effect, so even a write may go to another node.
pub(crate) const UNREADY: HeaderName = HeaderName::from_static("tailwater-unready");

/// The body of a call. Routing among cells may have read it already.
pub(crate) enum Input {
    Unread(Body),
    Read(bytes::Bytes, Decoded),
}

/// A request that routing has decoded, so that this node's own replica needn't do it again.
pub(crate) enum Decoded {
    Nothing,
    Range(pb::RangeRequest),
    Put(pb::PutRequest),
    Txn(pb::TxnRequest),
}

impl Decoded {
    /// Decodes the request if its method is one of the common three.
    pub(crate) fn of(method: &Method, message: &bytes::Bytes) -> Result<Self, Fault> {
        Ok(match method.path {
            RANGE => Self::Range(decode(message.clone())?),
            "/etcdserverpb.KV/Put" => Self::Put(decode(message.clone())?),
            "/etcdserverpb.KV/Txn" => Self::Txn(decode_txn(message.clone())?),
            _ => Self::Nothing,
        })
    }
}

impl Gateway {
    /// Serves one client request. An HTTP/2 request with gRPC's content type is a gRPC call. Anything else is plain
    /// HTTP.
    pub async fn serve(&self, request: Request<Body>) -> Response<Body> {
        self.serve_from(peer_of(request.extensions()), request).await
    }

    /// Like [`Gateway::serve`], for a connection from `peer`.
    pub async fn serve_from(&self, peer: SocketAddr, mut request: Request<Body>) -> Response<Body> {
        let content_type = request.headers().get(http::header::CONTENT_TYPE);
        let is_grpc = content_type.is_some_and(|value| value.as_bytes().starts_with(b"application/grpc"));
        if is_grpc && request.version() == http::Version::HTTP_2 {
            if inflate::names_encoding(request.headers()) {
                return Box::pin(self.serve_inflated(peer, request)).await;
            }
            let is_first = !headers::has(request.headers(), &POSITION_MIN);
            let is_from_node = !is_first && self.name_key().is_some_and(|key| key.is_from_node(request.headers()));
            let origin =
                if is_from_node { Origin::named(request.headers()) } else { Origin { peer, via: Via::Direct } };
            if headers::has(request.headers(), &SIGNATURE) {
                request = match self.accept_signed_name(request) {
                    Ok(request) => request,
                    Err(fault) => return refusal(&fault),
                };
            }
            if let Some(routes) = self.routes().filter(|_| !headers::has(request.headers(), &ticket::TICKET)) {
                // A node that forwards without a ticket lacks the table. It sends no floors, so its clients could see
                // revisions go back.
                if !is_first {
                    return refusal(&Fault::other_cell());
                }
                name_peer(request.headers_mut(), peer);
                let (head, body) = request.into_parts();
                return routes.call(&head, body).await;
            }
            // Never forward a call that has already been forwarded, because that could cause a loop.
            return match self.forwarder().filter(|_| is_first && is_routed(request.uri().path())) {
                Some(forwarder) => Box::pin(forwarder.call_from(peer, self.vouch(request))).await,
                None if headers::has(request.headers(), &ticket::TICKET) => self.call(origin, request).await,
                None => {
                    let (head, body) = request.into_parts();
                    self.call_here(origin, &head, Input::Unread(body)).await
                }
            };
        }
        Box::pin(crate::http::serve(self, request)).await
    }

    async fn serve_inflated(&self, peer: SocketAddr, request: Request<Body>) -> Response<Body> {
        let mut response = match inflate::inflated(request, self.config().message_bytes_max()) {
            Ok(request) => self.serve_from(peer, request).await,
            Err(fault) => refusal(&fault),
        };
        inflate::tell(response.headers_mut());
        response
    }

    /// Serves one HTTP request on a listener that only offers metrics and health checks.
    pub async fn serve_metrics(&self, request: Request<Body>) -> Response<Body> {
        let (head, _) = request.into_parts();
        crate::http::serve_metrics(self, &head.method, &head.uri).await
    }

    /// Serves a gRPC call using the local fanout and the write plane.
    pub(crate) async fn call(&self, origin: Origin, request: Request<Body>) -> Response<Body> {
        let (mut head, body) = request.into_parts();
        let has_ticket = headers::has(&head.headers, &ticket::TICKET);
        if has_ticket && let Err(fault) = self.accept_ticket(&mut head) {
            return refusal(&fault);
        }
        let mut response = self.call_here(origin, &head, Input::Unread(body)).await;
        if has_ticket {
            ticket::tell(response.headers_mut(), self.current_header().revision, self.cell_count());
        }
        response
    }

    /// Like [`Gateway::call`], for a call whose ticket has been checked, or that needs none.
    pub(crate) async fn call_here(&self, origin: Origin, head: &Parts, input: Input) -> Response<Body> {
        if head.method != http::Method::POST {
            return not_post(head);
        }
        let limit = match timeout(&head.headers) {
            Ok(limit) => limit,
            Err(reason) => {
                return http_refusal(StatusCode::BAD_REQUEST, format!("malformed grpc-timeout: transport: {reason}"));
            }
        };
        let method = match methods::find(head.uri.path()) {
            Ok(method) => method,
            Err(text) => return refusal(&Fault::Other(Code::Unimplemented, text)),
        };
        let mut observation = Observation::start(self.clone(), method, head, origin);
        let answer = match limit {
            Some(limit) if method.kind == Kind::Unary => {
                let answer = self.answer(&method, head, input, &mut observation);
                tokio::time::timeout(limit, answer).await.unwrap_or(Err(Fault::DeadlineExceeded))
            }
            _ => self.answer(&method, head, input, &mut observation).await,
        };
        match answer {
            Ok(answer) => {
                let answer = observation.answered(answer);
                // A unary response is already complete, so don't cut it off. A stream runs until the client's deadline.
                let limit = limit.filter(|_| method.kind != Kind::Unary);
                let mut response = Response::new(Body::new(CallBody::new(answer, limit, observation)));
                mark_as_grpc(response.headers_mut());
                if headers::has(&head.headers, &POSITION_MIN) {
                    self.place().tell(response.headers_mut(), &head.headers, self.fanout().peek().cursor);
                }
                response
            }
            Err(fault) => {
                observation.end(Some(fault.clone()));
                let mut response = refusal(&fault);
                if self.unready() == Some(fault.status().1) {
                    response.headers_mut().insert(UNREADY, HeaderValue::from_static("true"));
                }
                response
            }
        }
    }

    /// Checks the call's metadata, then runs the method.
    async fn answer(
        &self,
        method: &Method,
        head: &Parts,
        input: Input,
        observation: &mut Observation,
    ) -> Result<Answer, Fault> {
        let headers = &head.headers;
        self.count_client(method, headers)?;
        if let Some(reason) = self.unready().filter(|_| !SERVED_UNREADY.contains(&method.path)) {
            return Err(Fault::Other(Code::Unavailable, reason.into()));
        }
        let requires_leader = headers::find(headers, &HAS_LEADER).is_some_and(|value| value == "true");
        if requires_leader && self.fanout().peek().leader.is_none() {
            return Err(Fault::NoLeader);
        }
        // Use the membership from the tail. Reading the write plane's status would take a lock that its threads need.
        let own = MemberId(self.config().member_id);
        let is_learner = {
            let snapshot = self.fanout().peek();
            crate::cell::check_attached(&snapshot, method)?;
            snapshot.members.iter().any(|member| member.id == own && member.is_learner)
        };
        if is_learner && !SERVED_BY_LEARNERS.contains(&method.path) {
            return Err(Fault::NotSupportedForLearner);
        }
        // The client may have seen a newer state on another replica.
        if let Some(place) = Place::asked(headers) {
            self.reach_place(place).await?;
        }
        let credentials = &observation.credentials;
        self.learn(credentials).await?;
        self.admit(method, credentials).await?;
        let (message, mut request) = match input {
            Input::Unread(body) if method.kind == Kind::BidiStream => {
                return Ok(Answer::Stream(match method.path {
                    "/etcdserverpb.Watch/Watch" => {
                        let peer = head.extensions.get::<SocketAddr>().copied();
                        let call =
                            WatchCall::open(self.clone(), *method, credentials.clone(), body, requires_leader, peer);
                        Box::new(call.with_floors(headers::has(headers, &ticket::TICKET)))
                    }
                    _ => Box::new(KeepAliveCall::open(self.clone(), *method, credentials.clone(), body)),
                }));
            }
            Input::Unread(body) => {
                (grpc::collect_unary(body, self.config().message_bytes_max()).await?, Decoded::Nothing)
            }
            Input::Read(message, request) => (message, request),
        };
        observation.received(message)?;
        let (by, message) = (&observation.credentials, observation.request());
        if matches!(request, Decoded::Nothing) {
            request = Decoded::of(method, message)?;
        }
        Ok(match request {
            Decoded::Range(range) if is_learner && !range.serializable => return Err(Fault::NotSupportedForLearner),
            Decoded::Range(range) => Answer::Range(Box::new(self.range(by, range).await?)),
            Decoded::Put(put) => Answer::message(&self.put(by, put).await?)?,
            Decoded::Txn(txn) => self.txn(by, txn).await?,
            // Rarer methods are boxed, because every call allocates and copies the largest state that it could need.
            Decoded::Nothing => match method.service() {
                "v3electionpb.Election" | "v3lockpb.Lock" => {
                    Box::pin(self.dispatch_recipe(method, head, by.origin, message.clone())).await?
                }
                "tailwater.cells.v1.Cells" if method.name() == "Consult" => {
                    Answer::message(&Box::pin(self.consult(head, decode(message.clone())?)).await?)?
                }
                tenants::SERVICE => Box::pin(self.dispatch_tenants(method, by, message.clone())).await?,
                _ => Box::pin(self.dispatch(method, by, message.clone())).await?,
            },
        })
    }

    /// Dispatches the election and lock methods, which are built from other calls.
    async fn dispatch_recipe(
        &self,
        method: &Method,
        head: &Parts,
        origin: Origin,
        message: bytes::Bytes,
    ) -> Result<Answer, Fault> {
        let head = &mut head.clone();
        head.extensions.insert(origin);
        head.extensions.remove::<Traced>();
        Ok(match method.path {
            "/v3electionpb.Election/Campaign" => Answer::message(&self.campaign(head, decode(message)?).await?)?,
            "/v3electionpb.Election/Proclaim" => Answer::message(&self.proclaim(head, decode(message)?).await?)?,
            "/v3electionpb.Election/Leader" => Answer::message(&self.leader(head, &decode(message)?).await?)?,
            "/v3electionpb.Election/Observe" => Answer::Stream(Box::new(self.observe(head, &decode(message)?))),
            "/v3electionpb.Election/Resign" => Answer::message(&self.resign(head, decode(message)?).await?)?,
            "/v3lockpb.Lock/Lock" => Answer::message(&self.lock(head, decode(message)?).await?)?,
            "/v3lockpb.Lock/Unlock" => Answer::message(&self.unlock(head, decode(message)?).await?)?,
            _ => return Err(Fault::unserved(method.service(), method.name())),
        })
    }

    async fn dispatch(
        &self,
        method: &Method,
        credentials: &Credentials,
        message: bytes::Bytes,
    ) -> Result<Answer, Fault> {
        if method.service() == AUTH {
            return self.dispatch_auth(method, credentials, message).await;
        }
        let by = credentials;
        Ok(match method.path {
            "/etcdserverpb.KV/RangeStream" => match decode::<pb::RangeRequest>(message)? {
                request if request.sort_target == 0 || request.count_only => {
                    Answer::Stream(Box::new(self.range_stream(by, request).await?))
                }
                request => Answer::Range(Box::new(self.sorted_range_stream(by, request).await?)),
            },
            "/etcdserverpb.KV/DeleteRange" => self.delete_range(by, decode(message)?).await?,
            "/etcdserverpb.KV/Compact" => Answer::message(&self.compact(by, decode(message)?).await?)?,
            "/etcdserverpb.Lease/LeaseGrant" => Answer::message(&self.lease_grant(by, decode(message)?).await?)?,
            "/etcdserverpb.Lease/LeaseRevoke" => Answer::message(&self.lease_revoke(by, decode(message)?).await?)?,
            "/etcdserverpb.Lease/LeaseTimeToLive" => {
                Answer::message(&self.lease_time_to_live(by, decode(message)?).await?)?
            }
            "/etcdserverpb.Lease/LeaseLeases" => Answer::message(&self.lease_leases(by).await?)?,
            "/etcdserverpb.Cluster/MemberAdd" => Answer::message(&self.member_add(by, decode(message)?).await?)?,
            "/etcdserverpb.Cluster/MemberRemove" => Answer::message(&self.member_remove(by, decode(message)?).await?)?,
            "/etcdserverpb.Cluster/MemberUpdate" => Answer::message(&self.member_update(by, decode(message)?).await?)?,
            "/etcdserverpb.Cluster/MemberPromote" => {
                Answer::message(&self.member_promote(by, decode(message)?).await?)?
            }
            "/etcdserverpb.Maintenance/MoveLeader" => Answer::message(&self.move_leader(decode(message)?).await?)?,
            "/etcdserverpb.Cluster/MemberList" => Answer::message(&self.member_list(decode(message)?).await?)?,
            "/etcdserverpb.Maintenance/Status" => Answer::message(&self.status().await?)?,
            "/etcdserverpb.Maintenance/HashKV" => Answer::message(&self.hash_kv(decode(message)?).await?)?,
            "/etcdserverpb.Maintenance/Hash" => Answer::message(&self.hash(decode(message)?).await?)?,
            "/etcdserverpb.Maintenance/Defragment" => Answer::message(&self.defragment(decode(message)?).await?)?,
            "/etcdserverpb.Maintenance/Downgrade" => Answer::message(&self.downgrade(by, decode(message)?).await?)?,
            "/etcdserverpb.Maintenance/Snapshot" => {
                let _: pb::SnapshotRequest = decode(message)?;
                Answer::Stream(Box::new(SnapshotCall::new(self.snapshot().await?)))
            }
            "/etcdserverpb.Maintenance/Alarm" => Answer::message(&self.alarm(by, decode(message)?).await?)?,
            "/tailwater.mirror.v1.Mirror/Move" => {
                Answer::message(&self.ask_leader::<Box<MoveResponse>>(plane::Request::Move(decode(message)?)).await?)?
            }
            "/tailwater.cells.v1.Repairs/Repair" => Answer::message(&self.repair(decode(message)?).await?)?,
            "/tailwater.cells.v1.Cells/Steer" => Answer::message(&self.steer(decode(message)?).await?)?,
            "/grpc.health.v1.Health/Check" => Answer::message(&self.health_check(&decode(message)?)?)?,
            "/grpc.health.v1.Health/Watch" => Answer::Stream(Box::new(HealthWatch::open(self, &decode(message)?))),
            _ => return Err(Fault::unserved(method.service(), method.name())),
        })
    }

    async fn dispatch_auth(&self, method: &Method, by: &Credentials, message: bytes::Bytes) -> Result<Answer, Fault> {
        Ok(match method.name() {
            "AuthStatus" => Answer::message(&self.auth_status().await?)?,
            "Authenticate" => Answer::message(&self.authenticate(by, decode(message)?).await?)?,
            "AuthEnable" => Answer::message(&self.auth_enable(by).await?)?,
            "AuthDisable" => Answer::message(&self.auth_disable(by, decode(message)?).await?)?,
            "UserAdd" => Answer::message(&self.user_add(by, decode(message)?).await?)?,
            "UserGet" => Answer::message(&self.user_get(by, &decode(message)?).await?)?,
            "UserList" => Answer::message(&self.user_list(by).await?)?,
            "UserDelete" => Answer::message(&self.user_delete(by, decode(message)?).await?)?,
            "UserChangePassword" => Answer::message(&self.user_change_password(by, decode(message)?).await?)?,
            "UserGrantRole" => Answer::message(&self.user_grant_role(by, decode(message)?).await?)?,
            "UserRevokeRole" => Answer::message(&self.user_revoke_role(by, decode(message)?).await?)?,
            "RoleAdd" => Answer::message(&self.role_add(by, decode(message)?).await?)?,
            "RoleGet" => Answer::message(&self.role_get(by, &decode(message)?).await?)?,
            "RoleList" => Answer::message(&self.role_list(by).await?)?,
            "RoleDelete" => Answer::message(&self.role_delete(by, decode(message)?).await?)?,
            "RoleGrantPermission" => Answer::message(&self.role_grant_permission(by, decode(message)?).await?)?,
            "RoleRevokePermission" => Answer::message(&self.role_revoke_permission(by, decode(message)?).await?)?,
            _ => return Err(Fault::unserved(method.service(), method.name())),
        })
    }

    fn count_client(&self, method: &Method, headers: &HeaderMap) -> Result<(), Fault> {
        let version = match headers::find(headers, &CLIENT_VERSION) {
            None => "unknown",
            Some(value) => std::str::from_utf8(value.as_bytes()).map_err(|_| Fault::InvalidClientApiVersion)?,
        };
        self.calls().client(method.kind == Kind::Unary, version);
        Ok(())
    }
}

pub(crate) fn decode<M: Message + Default>(message: bytes::Bytes) -> Result<M, Fault> {
    M::decode(message).map_err(|error| Fault::malformed(&error))
}

/// Each list in a txn of Kubernetes has one item, and an empty `Vec` would make room for four.
fn decode_txn(message: bytes::Bytes) -> Result<pb::TxnRequest, Fault> {
    let mut txn = pb::TxnRequest {
        compare: Vec::with_capacity(1),
        success: Vec::with_capacity(1),
        failure: Vec::with_capacity(1),
    };
    txn.merge(message).map_err(|error| Fault::malformed(&error))?;
    Ok(txn)
}

pub(crate) fn mark_as_grpc(headers: &mut HeaderMap) {
    headers.insert(http::header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
}

/// Builds a trailers-only error response.
pub(crate) fn refusal(fault: &Fault) -> Response<Body> {
    let (code, text) = fault.status();
    let mut response = Response::new(Body::empty());
    *response.headers_mut() = grpc::trailers(code as i32, text);
    mark_as_grpc(response.headers_mut());
    response
}

/// Builds the response to a request that has gRPC's content type, but another HTTP method.
pub(crate) fn not_post(head: &Parts) -> Response<Body> {
    let text = format!("Received a HEADERS frame with :method {:?} which should be POST", head.method.as_str());
    http_refusal(StatusCode::METHOD_NOT_ALLOWED, text)
}

/// Builds the error response for a request that violates gRPC's transport rules.
pub(crate) fn http_refusal(status: StatusCode, text: String) -> Response<Body> {
    let mut response = refusal(&Fault::Other(Code::Internal, text));
    *response.status_mut() = status;
    response
}

/// Parses `grpc-timeout`: up to eight digits and a unit. The error messages match grpc-go's.
pub(crate) fn timeout(headers: &HeaderMap) -> Result<Option<Duration>, String> {
    let Some(value) = headers::find(headers, &TIMEOUT) else { return Ok(None) };
    let text = String::from_utf8_lossy(value.as_bytes());
    match text.len() {
        0 | 1 => return Err(format!("timeout string is too short: {text:?}")),
        2..=9 => {}
        _ => return Err(format!("timeout string is too long: {text:?}")),
    }
    let Some((digits, unit)) = text.split_at_checked(text.len() - 1) else {
        return Err(format!("timeout unit is not recognized: {text:?}"));
    };
    let unit = match unit {
        "H" => Duration::from_secs(3600),
        "M" => Duration::from_secs(60),
        "S" => Duration::from_secs(1),
        "m" => Duration::from_millis(1),
        "u" => Duration::from_micros(1),
        "n" => Duration::from_nanos(1),
        _ => return Err(format!("timeout unit is not recognized: {text:?}")),
    };
    let count = digits.bytes().all(|byte| byte.is_ascii_digit()).then(|| digits.parse::<u32>().ok()).flatten();
    match count {
        Some(count) => Ok(Some(unit * count)),
        None => Err(format!("strconv.ParseUint: parsing {digits:?}: invalid syntax")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timeout_is_digits_and_a_unit() {
        let parse = |text: &'static str| {
            let mut headers = HeaderMap::new();
            headers.insert("grpc-timeout", HeaderValue::from_static(text));
            timeout(&headers)
        };
        assert_eq!(parse("5S"), Ok(Some(Duration::from_secs(5))));
        assert_eq!(parse("99999999H"), Ok(Some(Duration::from_secs(99_999_999 * 3600))));
        assert_eq!(parse("250m"), Ok(Some(Duration::from_millis(250))));
        let refused = [
            ("S", "timeout string is too short: \"S\""),
            ("999999999S", "timeout string is too long: \"999999999S\""),
            ("5x", "timeout unit is not recognized: \"5x\""),
            ("-5S", "strconv.ParseUint: parsing \"-5\": invalid syntax"),
        ];
        for (text, reason) in refused {
            assert_eq!(parse(text), Err(reason.to_owned()));
        }
        assert_eq!(timeout(&HeaderMap::new()), Ok(None));
    }

    #[test]
    fn a_refusal_is_trailers_only() {
        let response = refusal(&Fault::unserved("etcdserverpb.Auth", "AuthEnable"));
        assert_eq!(response.headers()["grpc-status"], "12");
        assert_eq!(response.headers()["content-type"], "application/grpc");
        let text = "tailwater: etcdserverpb.Auth/AuthEnable is not served by this version";
        assert_eq!(response.headers()["grpc-message"], text);
    }
}
