//! The Lease service.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_util::future::join_all;
use prost::Message;
use rand::RngExt;
use tailwater_api::etcdserverpb as pb;
use tailwater_api::grpc::RequestStream;
use tailwater_api::write::Caller;
use tailwater_api::write::command::Command;
use tailwater_model::LeaseId;
use tailwater_plane as plane;
use tailwater_plane::LeaseInfo;
use tailwater_rpc::methods::Method;
use tailwater_rpc::status::Fault;
use tailwater_state::{Answer, Auth, Right};

use crate::answer::{Chunks, framed_all};
use crate::auth::Credentials;
use crate::methods::kv::mismatched;
use crate::server::ApiServer;
use crate::server::stall::for_stream;
use crate::server::writes::is_stale;

/// Maximum number of attempts to grant a lease with a random ID. Even two ID collisions in a row are practically
/// impossible.
const ID_ATTEMPTS_MAX: usize = 4;
/// Maximum number of renewals per batch on one stream.
const RENEWALS_MAX: usize = 1024;
/// Maximum number of concurrent lease permission checks per stream.
const CHECKS_MAX: usize = 32;

impl ApiServer {
    /// `Lease.LeaseGrant`. If the ID is 0, a random ID is chosen.
    pub(crate) async fn lease_grant(
        &self,
        credentials: &Credentials,
        mut request: pb::LeaseGrantRequest,
    ) -> Result<pb::LeaseGrantResponse, Fault> {
        let is_chosen = request.id != 0;
        for attempt in 1.. {
            if !is_chosen {
                request.id = rand::rng().random_range(1..=i64::MAX);
            }
            match self.run_command(credentials, request.encoded_len(), Command::LeaseGrant(request)).await {
                Err(Fault::LeaseExists) if !is_chosen && attempt < ID_ATTEMPTS_MAX => {}
                Err(fault) => return Err(fault),
                Ok(Answer::LeaseGrant(mut response)) => {
                    response.header = self.complete(response.header);
                    return Ok(response);
                }
                Ok(other) => mismatched("lease grant", &other),
            }
        }
        unreachable!("the last attempt returns")
    }

    /// `Lease.LeaseRevoke`.
    pub(crate) async fn lease_revoke(
        &self,
        credentials: &Credentials,
        request: pb::LeaseRevokeRequest,
    ) -> Result<pb::LeaseRevokeResponse, Fault> {
        match self.run_command(credentials, request.encoded_len(), Command::LeaseRevoke(request)).await? {
            Answer::LeaseRevoke(mut response) => {
                response.header = self.complete(response.header);
                Ok(response)
            }
            other => mismatched("lease revoke", &other),
        }
    }

    /// `Lease.LeaseTimeToLive`. An unknown lease has a TTL of -1. Listing a lease's keys requires read permission for
    /// all of them.
    pub(crate) async fn lease_time_to_live(
        &self,
        credentials: &Credentials,
        request: pb::LeaseTimeToLiveRequest,
    ) -> Result<pb::LeaseTimeToLiveResponse, Fault> {
        let info: Option<LeaseInfo> =
            self.ask_leader(plane::Request::TimeToLive { id: LeaseId(request.id), keys: request.keys }).await?;
        self.settle(true).await?;
        if let Some(info) = &info {
            let may_read = |rules: &Auth, caller: &Caller| {
                let of_lease = info.keys.iter().map(|key| rules.check_range(caller, Right::Read, key, &[]));
                of_lease.into_iter().find(Result::is_err).unwrap_or(Ok(()))
            };
            self.authorize(credentials, may_read).await?;
        }
        let header = Some(self.current_header());
        Ok(match info {
            None => pb::LeaseTimeToLiveResponse { header, id: request.id, ttl: -1, granted_ttl: 0, keys: vec![] },
            Some(info) => pb::LeaseTimeToLiveResponse {
                header,
                id: request.id,
                ttl: info.remaining_ttl,
                granted_ttl: info.granted_ttl,
                keys: info.keys,
            },
        })
    }

    /// `Lease.LeaseLeases`. Requires read permission for the keys of every lease.
    pub(crate) async fn lease_leases(&self, credentials: &Credentials) -> Result<pb::LeaseLeasesResponse, Fault> {
        self.settle(true).await?;
        self.check_lease(credentials, Right::Read, None).await?;
        let ids: Vec<LeaseId> = self.ask_leader(plane::Request::Leases).await?;
        let leases = ids.into_iter().map(|id| pb::LeaseStatus { id: id.0 }).collect();
        Ok(pb::LeaseLeasesResponse { header: Some(self.current_header()), leases })
    }

    /// Returns the caller, or `None` if the caller has full access because auth is disabled or the caller is root.
    async fn limited_caller(&self, credentials: &Credentials) -> Result<Option<Caller>, Fault> {
        let (caller, view) = self.authorize(credentials, Auth::check_known).await?;
        let may_all = !view.rules.is_enabled() || view.rules.check_root(&caller).is_ok();
        Ok((!may_all).then_some(caller))
    }

    /// Checks the caller's permission for a lease's keys. This is delegated to the write plane, which knows those keys.
    pub(crate) async fn check_lease(
        &self,
        credentials: &Credentials,
        right: Right,
        id: Option<LeaseId>,
    ) -> Result<(), Fault> {
        let Some(caller) = self.limited_caller(credentials).await? else { return Ok(()) };
        let caller = self.for_leader(caller, credentials, false);
        match self.write_plane().ask_leader(plane::Request::CheckLease(caller, right, id)).await.map(drop) {
            Err(error) if is_stale(&error) => {
                self.settle(false).await?;
                let caller =
                    self.for_leader(self.authorize(credentials, Auth::check_known).await?.0, credentials, true);
                Ok(self.write_plane().ask_leader(plane::Request::CheckLease(caller, right, id)).await.map(drop)?)
            }
            checked => Ok(checked?),
        }
    }

    /// Renews leases whose keys the client may write. Stops with an error at the first lease that fails this check.
    async fn keep_alive(self, credentials: Credentials, mut ids: Vec<i64>) -> Renewed {
        let (permitted, refused) = match self.settle_without_disk().await {
            Ok(()) => for_stream(self.check_leases(&credentials, &ids)).await,
            Err(fault) => (0, Some(fault)),
        };
        ids.truncate(permitted);
        // Build the header before the renewal, as etcd does, so that the lease is known to have existed at its
        // revision.
        let header = self.current_header();
        let renewed = if ids.is_empty() {
            Ok(Vec::new())
        } else {
            self.ask_leader(plane::Request::KeepAlive(ids.iter().copied().map(LeaseId).collect())).await
        };
        let ttls: Vec<Option<i64>> = match renewed {
            Ok(ttls) => ttls,
            Err(error) => return Renewed { responses: Bytes::new(), fault: Some(error.into()) },
        };
        self.calls().leases_renewed(ttls.iter().flatten().count());
        let respond = |(id, ttl): (i64, Option<i64>)| pb::LeaseKeepAliveResponse {
            header: Some(header),
            id,
            ttl: ttl.unwrap_or(0),
        };
        Renewed { responses: framed_all(ids.into_iter().zip(ttls).map(respond)), fault: refused }
    }

    /// Checks write permission for each lease's keys. Returns how many leases passed before the first failure, along
    /// with the error, if any.
    async fn check_leases(&self, credentials: &Credentials, ids: &[i64]) -> (usize, Option<Fault>) {
        // A client with full access needs no per-lease checks.
        match self.limited_caller(credentials).await {
            Err(fault) => return (0, Some(fault)),
            Ok(None) => return (ids.len(), None),
            Ok(Some(_)) => {}
        }
        let mut permitted = 0;
        for together in ids.chunks(CHECKS_MAX) {
            let check = |id: &i64| self.check_lease(credentials, Right::Write, Some(LeaseId(*id)));
            for checked in join_all(together.iter().map(check)).await {
                match checked {
                    Ok(()) => permitted += 1,
                    Err(fault) => return (permitted, Some(fault)),
                }
            }
        }
        (permitted, None)
    }
}

/// The result of a batch of renewals.
struct Renewed {
    /// The framed responses to the renewals that came before any error, in request order.
    responses: Bytes,
    /// The error that ends the stream after these responses.
    fault: Option<Fault>,
}

/// One keepalive RPC. Requests that arrive during a call to the leader form the next batch. Responses are sent in
/// request order.
pub(crate) struct KeepAliveCall {
    server: ApiServer,
    credentials: Credentials,
    requests: RequestStream<axum::body::Body>,
    pending: Option<Pin<Box<dyn Future<Output = Renewed> + Send>>>,
    /// How the request stream ended, or `None` while it is open. Earlier requests still get responses.
    end: Option<Result<(), Fault>>,
}

impl KeepAliveCall {
    pub(crate) fn open(server: ApiServer, credentials: Credentials, body: axum::body::Body) -> Self {
        let requests = RequestStream::new(body, server.config().message_bytes_max());
        Self { server, credentials, requests, pending: None, end: None }
    }

    /// Returns the lease IDs of the requests received so far, up to one batch.
    fn take_requests(&mut self, cx: &mut Context<'_>) -> Vec<i64> {
        let mut ids = Vec::new();
        while self.end.is_none() && ids.len() < RENEWALS_MAX {
            match self.requests.poll_message(cx) {
                Poll::Pending => break,
                Poll::Ready(Ok(None)) => self.end = Some(Ok(())),
                Poll::Ready(Err(error)) => self.end = Some(Err(error.into())),
                Poll::Ready(Ok(Some(message))) => {
                    self.server.calls().received(Method::LeaseKeepAlive, message.len());
                    match pb::LeaseKeepAliveRequest::decode(message) {
                        Ok(request) => ids.push(request.id),
                        Err(error) => self.end = Some(Err(Fault::malformed_in_stream(&error))),
                    }
                }
            }
        }
        ids
    }
}

impl Chunks for KeepAliveCall {
    fn poll_chunk(&mut self, cx: &mut Context<'_>) -> Poll<Option<Bytes>> {
        loop {
            if let Some(pending) = &mut self.pending {
                let renewed = ready!(pending.as_mut().poll(cx));
                self.pending = None;
                if let Some(fault) = renewed.fault {
                    self.end = Some(Err(fault));
                }
                if !renewed.responses.is_empty() {
                    return Poll::Ready(Some(renewed.responses));
                }
            }
            let ids = self.take_requests(cx);
            if ids.is_empty() {
                return if self.end.is_some() { Poll::Ready(None) } else { Poll::Pending };
            }
            self.pending = Some(Box::pin(self.server.clone().keep_alive(self.credentials.clone(), ids)));
        }
    }

    fn status(&self) -> (i32, String) {
        match &self.end {
            Some(Err(fault)) => (fault.status().0 as i32, fault.status().1.to_owned()),
            _ => (0, String::new()),
        }
    }
}

#[cfg(test)]
mod tests;
