//! `KV.RangeStream`: sends a range of keys as several messages. The keys for each message are read when the transport
//! has room for it.
//!
//! As in etcd 3.7, all messages are from the same revision. The header, `more` and `count` are in the last message, so
//! merging the messages yields the `KV.Range` response. The number of keys per message is unspecified.

use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Instant;

use bytes::Bytes;
use tailwater_api::etcdserverpb as pb;
use tailwater_api::write::Caller;
use tailwater_fanout::{ListChunk, ListQuery, ListStream};
use tailwater_model::{KeyRange, Keys, Revision};
use tailwater_rpc::checks;
use tailwater_rpc::status::Fault;
use tailwater_state::{Auth, AuthError, Right};

use crate::answer::Chunks;
use crate::answer::range::{RangeChunks, RangeMessage};
use crate::auth::{AuthView, Credentials};
use crate::server::ApiServer;

impl ApiServer {
    /// `KV.RangeStream`.
    pub(crate) async fn range_stream(
        &self,
        credentials: &Credentials,
        request: pb::RangeRequest,
    ) -> Result<RangeStreamCall, Fault> {
        checks::range_stream(&request)?;
        let start = Instant::now();
        let call = self.begin_list(credentials, request).await;
        self.calls().range(start.elapsed(), call.is_ok());
        call
    }

    async fn begin_list(&self, credentials: &Credentials, request: pb::RangeRequest) -> Result<RangeStreamCall, Fault> {
        let range = (request.key.clone(), request.range_end.clone());
        let keys = Keys::Range(&request.key, &request.range_end);
        self.settle_keys(request.serializable, request.revision, keys).await?;
        let (caller, view) = self.authorize_settled(credentials, may_read(&range)).await?;
        let keys_only = request.keys_only;
        let revision = self.fanout().peek().cursor.revision;
        let list = self.fanout().list(ListQuery {
            range: KeyRange::from_etcd(request.key.clone(), request.range_end.clone()),
            revision: (request.revision > 0).then_some(Revision(request.revision)),
            limit: usize::try_from(request.limit).unwrap_or(0),
            keys_only,
            count_only: request.count_only,
        })?;
        self.check_cell(keys, Some(revision))?;
        self.check_not_moved(&request)?;
        self.remember();
        let guard = Guard { credentials: credentials.clone(), caller, range, view };
        Ok(RangeStreamCall { server: self.clone(), list, keys_only, guard, message: None, fault: None })
    }
}

/// Returns a check for read permission on a range, given as etcd's `key` and `range_end`.
fn may_read((key, range_end): &(Bytes, Bytes)) -> impl Fn(&Auth, &Caller) -> Result<(), AuthError> {
    |rules, caller| rules.check_range(caller, Right::Read, key, range_end)
}

/// The client of a range stream, and the auth state that the client was last authorized against.
struct Guard {
    credentials: Credentials,
    caller: Caller,
    range: (Bytes, Bytes),
    view: Arc<AuthView>,
}

impl Guard {
    /// Ends the stream if the client has lost its permission. As with a watch, the token only has to be valid at the
    /// start.
    fn check(&mut self, server: &ApiServer) -> Result<(), Fault> {
        if !server.is_auth_at(&self.view) {
            self.view = server.auth();
            server.refresh_caller(&self.view, &self.credentials, &mut self.caller);
            may_read(&self.range)(&self.view.rules, &self.caller)?;
        }
        Ok(())
    }
}

/// One RangeStream RPC.
pub(crate) struct RangeStreamCall {
    server: ApiServer,
    list: ListStream,
    keys_only: bool,
    guard: Guard,
    /// The message that is being sent.
    message: Option<RangeChunks>,
    fault: Option<Fault>,
}

impl RangeStreamCall {
    fn begin(&self, chunk: ListChunk) -> Result<RangeChunks, Fault> {
        let end = chunk.end.map(|end| (self.server.header(end.header_revision), end.more, end.count));
        let message = RangeMessage::streamed(chunk.events, self.keys_only, end);
        message.into_wrapped_chunks()
    }
}

impl Chunks for RangeStreamCall {
    fn poll_chunk(&mut self, cx: &mut Context<'_>) -> Poll<Option<Bytes>> {
        loop {
            if let Some(piece) = self.message.as_mut().and_then(RangeChunks::next_chunk) {
                return Poll::Ready(Some(piece));
            }
            self.message = None;
            if self.fault.is_some() {
                return Poll::Ready(None);
            }
            let chunk = match ready!(self.list.poll_chunk(cx)) {
                Ok(Some(chunk)) => self.guard.check(&self.server).and_then(|()| self.begin(chunk)),
                Ok(None) => return Poll::Ready(None),
                Err(error) => Err(error.into()),
            };
            match chunk {
                Ok(message) => self.message = Some(message),
                Err(fault) => self.fault = Some(fault),
            }
        }
    }

    fn status(&self) -> (i32, String) {
        match &self.fault {
            Some(fault) => (fault.status().0 as i32, fault.status().1.to_owned()),
            None => (0, String::new()),
        }
    }
}
