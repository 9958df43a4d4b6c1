//! Serves a call on this node: checks its metadata, runs its method, and builds the response.
//!
//! This file has the dispatcher. Most modules below implement one of etcd's services.

use std::time::Duration;

use std::net::SocketAddr;

use axum::body::Body;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Response};
use tailwater_api::mirror::MoveResponse;
use tailwater_api::{etcdserverpb as pb, grpc};
use tailwater_model::MemberId;
use tailwater_plane as plane;
use tailwater_rpc::call::{self, CLIENT_VERSION, Decoded, Input, decode, mark_as_grpc, refusal};
use tailwater_rpc::marks::KNOWS_FORWARDER;
use tailwater_rpc::methods::{Kind, Method};
use tailwater_rpc::origin::{Origin, ShownCertificate, Via};
use tailwater_rpc::sender::Sender;
use tailwater_rpc::status::Fault;
use tailwater_rpc::verdict::{BEHIND, FOR_AUDIT, NO_EFFECT, NO_ROUTE, UNREADY};
use tailwater_rpc::{headers, request_id, routing_header};

use crate::answer::Answer;
use crate::auth::Credentials;
use crate::caller::Caller;
use crate::methods::call_body::CallBody;
use crate::methods::lease::KeepAliveCall;
use crate::methods::member_tasks::named_member;
use crate::methods::watch::WatchCall;
use crate::queue;
use crate::server::ApiServer;
use crate::server::stall::{Interrupted, for_stream};
use crate::server::tenants::{Observation, Traced};
use crate::snapshot::{Asked, SnapshotCall};

mod admin;
mod auth;
mod call_body;
mod cells;
mod kv;
mod lease;
pub(crate) mod maintenance;
mod member_tasks;
mod members;
mod range;
mod range_stream;
mod snapshot;
mod txn;
mod watch;
mod write_lists;

pub use admin::{HealthWatch, health_of};
pub use member_tasks::maintain;
pub use watch::decode_create;

impl ApiServer {
    /// Serves a call using the local fanout and the write plane. The sender's claims have already been checked.
    pub async fn call_here(&self, sender: &Sender, method: Method, head: &Parts, input: Input) -> Response<Body> {
        let limit = match call::timeout(&head.headers) {
            Ok(limit) => limit,
            Err(reason) => return call::malformed_timeout(&reason),
        };
        let mut observation = Observation::start(self.clone(), method, head, sender.origin);
        let is_rescue = || method == Method::Snapshot && Asked::of(&head.headers).is_ok_and(Asked::is_served_unready);
        let unready = self.unready().filter(|_| !method.is_served_unready() && !is_rescue());
        // A call about this node isn't forwarded, and must not be checked against roles that are older than its answers.
        let is_outdated = || method.is_about_the_node() && !self.is_visible(self.answered());
        let is_for_another =
            self.stall().is_on() && !method.is_served_unready() && (sender.is_forwarded() || is_outdated());
        let answer = match (self.count_client(method, &head.headers), unready, limit) {
            (Err(fault), ..) => Err(fault),
            (Ok(()), ..) if is_for_another => Err(Fault::disk_stalls()),
            (Ok(()), Some(reason), _) => Err(self.unready_fault(reason, method, sender, &head.headers)),
            (Ok(()), None, Some(limit)) if method.kind() == Kind::Unary => {
                let answer = self.run_method(sender, method, head, input, &mut observation);
                tokio::time::timeout(limit, answer).await.unwrap_or(Err(Fault::DeadlineExceeded))
            }
            (Ok(()), None, _) => self.run_method(sender, method, head, input, &mut observation).await,
        };
        let mut response = match answer {
            Ok(answer) => {
                let answer = observation.answered(answer);
                // A unary response is already complete, so don't cut it off. A stream runs until the client's deadline.
                let limit = limit.filter(|_| method.kind() != Kind::Unary);
                let mut response = Response::new(Body::new(CallBody::new(answer, limit, observation)));
                mark_as_grpc(response.headers_mut());
                if let Some(asked) = sender.position {
                    self.place().tell(response.headers_mut(), asked, self.fanout().peek().cursor);
                }
                if method == Method::Watch && sender.origin.via != Via::Direct {
                    response.headers_mut().insert(KNOWS_FORWARDER, HeaderValue::from_static("true"));
                }
                response
            }
            Err(fault) => {
                let mut response = refusal(&fault);
                // `UNREADY` allows the call to be retried on another node even if it is a write, so this header is only
                // set if the call had no effect.
                let is_interrupted = fault == Fault::disk_stalls() && method.waits_only_before_effects();
                let why = if unready.is_some() || is_for_another || is_interrupted {
                    Some("true")
                } else if observation.is_refused_for_audit() {
                    Some(FOR_AUDIT)
                } else if !method.waits_only_before_effects() {
                    None
                } else if fault == Fault::behind() {
                    Some(BEHIND)
                } else {
                    (fault == Fault::no_effect()).then_some(NO_EFFECT)
                };
                response.headers_mut().extend(why.map(|why| (UNREADY, HeaderValue::from_static(why))));
                if is_interrupted && !method.is_about_the_node() && !observation.request().is_empty() {
                    response.extensions_mut().insert(Interrupted(observation.request().clone()));
                }
                let pause = observation.end(Some(fault));
                if !pause.is_zero() {
                    // The client must still get the refusal. After a timeout, it wouldn't know what has happened.
                    let left = limit.map_or(Duration::MAX, |limit| limit.saturating_sub(observation.elapsed()));
                    Box::pin(tokio::time::sleep(pause.min(left / 2))).await;
                }
                response
            }
        };
        if self.lacks_route() && (sender.is_forwarded() || sender.asks_who) {
            response.headers_mut().insert(NO_ROUTE, HeaderValue::from_static("true"));
        }
        response
    }

    /// Serves a call with a valid routing header. The node that has routed it learns this cell's revision and table.
    pub async fn call_routed(&self, sender: &Sender, method: Method, head: &Parts, body: Body) -> Response<Body> {
        if let Some(routing) = sender.routed() {
            self.seen().raise(routing.floor);
        }
        let mut response = self.call_here(sender, method, head, Input::Unread(body)).await;
        routing_header::tell(response.headers_mut(), self.current_header().revision, self.table_changes());
        response
    }

    /// Serves a call that this process's forwarder has chosen this node for.
    pub async fn serve_own_forwarder(&self, method: Method, mut head: Parts, body: Body) -> Response<Body> {
        let (sender, checked) = {
            let snapshot = self.fanout().peek();
            let sender = Sender::own_forwarder(&mut head, snapshot.cells.as_deref());
            (sender, sender.admit_routing(snapshot.cells.as_deref()))
        };
        match checked {
            Err(fault) => refusal(&fault),
            Ok(()) if sender.routed().is_some() => self.call_routed(&sender, method, &head, body).await,
            Ok(()) => self.call_here(&sender, method, &head, Input::Unread(body)).await,
        }
    }

    /// Checks the call's metadata, then runs the method.
    async fn run_method(
        &self,
        sender: &Sender,
        method: Method,
        head: &Parts,
        input: Input,
        observation: &mut Observation,
    ) -> Result<Answer, Fault> {
        let headers = &head.headers;
        // Gateways take this refusal as a reason to try another replica first.
        if self.lacks_route() && sender.may_refuse {
            return Err(Fault::behind());
        }
        let requires_leader = call::requires_leader(headers);
        if requires_leader && self.fanout().peek().leader.is_none() {
            Box::pin(self.await_leader()).await?;
        }
        // Use the membership from the tail. Reading the write plane's status would take a lock that its threads need.
        let own = MemberId(self.config().member_id);
        let is_learner = {
            let snapshot = self.fanout().peek();
            crate::server::cell::check_attached(&snapshot, method)?;
            snapshot.members.iter().any(|member| member.id == own && member.is_learner)
        };
        if is_learner && !method.is_served_by_learners() {
            return Err(Fault::NotSupportedForLearner);
        }
        // The client may have seen a newer state on another replica.
        match sender.position {
            // A gateway makes this check before it passes on a request of an open watch stream.
            Some(place) if method == Method::HealthCheck => {
                for_stream(self.reach_place(place, sender.may_refuse)).await?
            }
            Some(place) => self.reach_place(place, sender.may_refuse).await?,
            None => {}
        }
        let credentials = &observation.credentials;
        self.learn(credentials).await?;
        self.admit(method, credentials).await?;
        let (message, mut request) = match input {
            Input::Unread(body) if method == Method::Watch => {
                observation.opens_watch()?;
                let peer = head.extensions.get::<SocketAddr>().copied();
                let call = WatchCall::open(self.clone(), observation.credentials.clone(), body, requires_leader, peer);
                return Ok(Answer::Stream(Box::new(call.sent_by(sender, head))));
            }
            Input::Unread(body) if method == Method::LeaseKeepAlive => {
                return Ok(Answer::Stream(Box::new(KeepAliveCall::open(self.clone(), credentials.clone(), body))));
            }
            Input::Unread(body) => {
                let message = grpc::collect_unary(body, self.config().message_bytes_max()).await?;
                (request_id::unframe(head, message), Decoded::Nothing)
            }
            Input::Read(message, request) => (message, request),
        };
        observation.received(message)?;
        let by = &observation.credentials;
        let message = observation.request();
        if matches!(request, Decoded::Nothing) {
            request = Decoded::of(method, message)?;
        }
        Ok(match request {
            Decoded::Range(range) if is_learner && !range.serializable => return Err(Fault::NotSupportedForLearner),
            Decoded::Range(range) => Answer::Range(Box::new(self.range(by, range).await?)),
            Decoded::Put(put) => Answer::message(&self.put(by, put).await?)?,
            Decoded::Txn(txn) => self.txn(by, txn).await?,
            // Less common methods are boxed, because every call allocates and copies a future that is large enough for
            // any method.
            Decoded::Nothing => self.dispatch_boxed(sender, method, head, by, message.clone()).await?,
        })
    }

    /// An `async fn` is compiled in the crate that awaits it. This function keeps the less common methods in this one.
    fn dispatch_boxed<'a>(
        &'a self,
        sender: &'a Sender,
        method: Method,
        head: &'a Parts,
        by: &'a Credentials,
        message: Bytes,
    ) -> BoxFuture<'a, Result<Answer, Fault>> {
        Box::pin(self.dispatch(sender, method, head, by, message))
    }

    /// Runs one of the less common methods.
    #[deny(clippy::wildcard_enum_match_arm, clippy::match_wildcard_for_single_variants)]
    async fn dispatch(
        &self,
        sender: &Sender,
        method: Method,
        head: &Parts,
        by: &Credentials,
        message: Bytes,
    ) -> Result<Answer, Fault> {
        let client = || self.own_node().map(|node| Caller::of(node, &on_behalf(head, by.origin), &self.user_of(by)));
        let member = || named_member(&head.headers);
        Ok(match method {
            Method::Range | Method::Put | Method::Txn | Method::Watch | Method::LeaseKeepAlive => {
                unreachable!("the caller serves {method:?} itself")
            }
            Method::RangeStream => match decode::<pb::RangeRequest>(message)? {
                request if request.sort_target == 0 || request.count_only => {
                    Answer::Stream(Box::new(self.range_stream(by, request).await?))
                }
                request => Answer::Range(Box::new(self.sorted_range_stream(by, request).await?)),
            },
            Method::DeleteRange => self.delete_range(by, decode(message)?).await?,
            Method::Compact => Answer::message(&self.compact(by, decode(message)?).await?)?,
            Method::LeaseGrant => Answer::message(&self.lease_grant(by, decode(message)?).await?)?,
            Method::LeaseRevoke => Answer::message(&self.lease_revoke(by, decode(message)?).await?)?,
            Method::LeaseTimeToLive => Answer::message(&self.lease_time_to_live(by, decode(message)?).await?)?,
            Method::LeaseLeases => Answer::message(&self.lease_leases(by).await?)?,
            Method::MemberAdd => Answer::message(&self.member_add(by, decode(message)?).await?)?,
            Method::MemberRemove => Answer::message(&self.member_remove(by, decode(message)?).await?)?,
            Method::MemberUpdate => Answer::message(&self.member_update(by, decode(message)?).await?)?,
            Method::MemberList => Answer::message(&self.member_list(decode(message)?).await?)?,
            Method::MemberPromote => Answer::message(&self.member_promote(by, decode(message)?).await?)?,
            Method::Alarm => Answer::message(&self.alarm(by, decode(message)?).await?)?,
            Method::Status => Answer::message(&self.status(member()?).await?)?,
            Method::Defragment => Answer::message(&self.defragment(member()?, decode(message)?).await?)?,
            Method::Hash => Answer::message(&self.hash(decode(message)?).await?)?,
            Method::HashKv => Answer::message(&self.hash_kv(member()?, decode(message)?).await?)?,
            Method::Snapshot => {
                let _: pb::SnapshotRequest = decode(message)?;
                let pieces = self.snapshot(Asked::of(&head.headers)?, by.origin.via).await?;
                Answer::Stream(Box::new(SnapshotCall::new(pieces)))
            }
            Method::MoveLeader => Answer::message(&self.move_leader(by, decode(message)?).await?)?,
            Method::Downgrade => Answer::message(&self.downgrade(by, decode(message)?).await?)?,
            Method::AuthStatus => Answer::message(&self.auth_status().await?)?,
            Method::Authenticate => Answer::message(&self.authenticate(by, decode(message)?).await?)?,
            Method::AuthEnable => Answer::message(&self.auth_enable(by).await?)?,
            Method::AuthDisable => Answer::message(&self.auth_disable(by, decode(message)?).await?)?,
            Method::UserAdd => Answer::message(&self.user_add(by, decode(message)?).await?)?,
            Method::UserGet => Answer::message(&self.user_get(by, &decode(message)?).await?)?,
            Method::UserList => Answer::message(&self.user_list(by).await?)?,
            Method::UserDelete => Answer::message(&self.user_delete(by, decode(message)?).await?)?,
            Method::UserChangePassword => Answer::message(&self.user_change_password(by, decode(message)?).await?)?,
            Method::UserGrantRole => Answer::message(&self.user_grant_role(by, decode(message)?).await?)?,
            Method::UserRevokeRole => Answer::message(&self.user_revoke_role(by, decode(message)?).await?)?,
            Method::RoleAdd => Answer::message(&self.role_add(by, decode(message)?).await?)?,
            Method::RoleGet => Answer::message(&self.role_get(by, &decode(message)?).await?)?,
            Method::RoleList => Answer::message(&self.role_list(by).await?)?,
            Method::RoleDelete => Answer::message(&self.role_delete(by, decode(message)?).await?)?,
            Method::RoleGrantPermission => Answer::message(&self.role_grant_permission(by, decode(message)?).await?)?,
            Method::RoleRevokePermission => Answer::message(&self.role_revoke_permission(by, decode(message)?).await?)?,
            Method::Campaign
            | Method::Proclaim
            | Method::Leader
            | Method::Observe
            | Method::Resign
            | Method::Lock
            | Method::Unlock => queue::serve(&client()?, method, message, queue::as_client).await?,
            Method::HealthCheck => Answer::message(&self.health_check(&decode(message)?)?)?,
            Method::HealthWatch => Answer::Stream(Box::new(HealthWatch::open(self, &decode(message)?))),
            Method::Move => {
                Answer::message(&self.ask_leader::<Box<MoveResponse>>(plane::Request::Move(decode(message)?)).await?)?
            }
            Method::Repair => Answer::message(&self.repair(decode(message)?).await?)?,
            Method::Consult => Answer::message(&self.consult(sender, head, decode(message)?).await?)?,
            Method::Steer => Answer::message(&self.steer(decode(message)?).await?)?,
            Method::Top => Answer::message(&self.top(decode(message)?).await?)?,
            Method::Usage => Answer::message(&self.usage(by, decode(message)?).await?)?,
            Method::Quotas => Answer::message(&self.quotas(decode(message)?).await?)?,
            Method::Export => Answer::message(&self.export(decode(message)?).await?)?,
            Method::Restore => Answer::message(&self.restore(by, decode(message)?).await?)?,
            Method::Report => Answer::message(&self.report(by, decode(message)?).await?)?,
        })
    }

    fn count_client(&self, method: Method, headers: &HeaderMap) -> Result<(), Fault> {
        let version = match headers::find(headers, &CLIENT_VERSION) {
            None => "unknown",
            Some(value) => std::str::from_utf8(value.as_bytes()).map_err(|_| Fault::InvalidClientApiVersion)?,
        };
        self.calls().client(method.kind() == Kind::Unary, version);
        Ok(())
    }
}

/// Returns the request head for the calls that an election or a lock makes on its client's behalf.
fn on_behalf(head: &Parts, origin: Origin) -> Parts {
    let mut head = head.clone();
    if let Some(certificate) = ShownCertificate::of(&head, origin) {
        head.extensions.insert(certificate);
    }
    head.extensions.insert(origin);
    head.extensions.remove::<Traced>();
    head
}
