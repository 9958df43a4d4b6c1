//! The client: sends calls and fails over between endpoints.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use tailwater_api::etcdserverpb as pb;
use tailwater_api::etcdserverpb::kv_client::KvClient;
use tailwater_tls::{ClientTls, TlsConfig};
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use crate::Error;
use crate::auth::Auth;
use crate::config::{Builder, TlsFiles};
use crate::connections::{Backoff, Connections, Node};
use crate::informer::InformerBuilder;
use crate::object::BoxError;
use crate::range::KeyRange;

/// Maximum response size. Limits are left to the servers, so the client accepts whatever they send.
pub(crate) const MESSAGE_BYTES_MAX: usize = 1 << 31;

/// A client for a single cluster. Cheap to clone.
#[derive(Clone)]
pub struct Client {
    inner: Arc<Inner>,
}

struct Inner {
    config: Builder,
    tls: Option<ClientTls>,
    auth: Auth,
    connections: Connections,
}

impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Client").field("config", &self.inner.config).finish_non_exhaustive()
    }
}

/// A call's retry policy.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Again {
    /// Retry after any endpoint failure, because the call is idempotent.
    Always,
    /// Retry only if no server has received the call, or if a server rejected its token.
    Unseen,
    /// Like `Always`, but without a timeout, because the call waits for other clients.
    Waiting,
}

impl Client {
    /// Returns a builder for the given endpoints, which are URLs like `http://10.0.0.1:2379`. They are tried in random
    /// order, and the first one that responds is used until it fails.
    pub fn builder<U: Into<String>>(endpoints: impl IntoIterator<Item = U>) -> Builder {
        Builder::new(endpoints.into_iter().map(Into::into).collect())
    }

    pub(crate) fn new(config: Builder) -> Result<Self, Error> {
        let is_self_signed = config.is_any_certificate_accepted;
        let tls = config.tls.clone().or_else(|| is_self_signed.then(TlsFiles::default));
        let tls = tls.map(|files| ClientTls::new(TlsConfig { is_self_signed, ..TlsConfig::from(files) }));
        if let Some(tls) = &tls {
            tls.check()?;
        }
        let connections = Connections::new(&config, tls.as_ref())?;
        let auth = Auth::new(config.user.clone());
        Ok(Self { inner: Arc::new(Inner { config, tls, auth, connections }) })
    }

    /// Returns a builder for a cache of `range`. `decode` converts a key and its value to an object.
    pub fn informer<T, E>(
        &self,
        range: KeyRange,
        decode: impl Fn(&[u8], Bytes) -> Result<T, E> + Send + Sync + 'static,
    ) -> InformerBuilder<T>
    where
        T: Send + Sync + 'static,
        E: Into<BoxError>,
    {
        InformerBuilder::new(self.clone(), range, Arc::new(move |key, value| decode(key, value).map_err(Into::into)))
    }

    /// Writes a key if it was last modified at `mod_revision`; 0 means that the key must not exist. Returns the
    /// revision of the write, or `None` if the key has changed.
    ///
    /// # Errors
    /// See [`Client::put`].
    pub async fn compare_and_put(&self, put: pb::PutRequest, mod_revision: i64) -> Result<Option<i64>, Error> {
        let compare = unchanged(&put.key, mod_revision);
        self.compare_and(compare, pb::request_op::Request::RequestPut(put)).await
    }

    /// Deletes a key if it was last modified at `mod_revision`. Returns the revision of the delete, or `None` if the
    /// key has changed.
    ///
    /// # Errors
    /// See [`Client::put`].
    pub async fn compare_and_delete(&self, key: impl Into<Bytes>, mod_revision: i64) -> Result<Option<i64>, Error> {
        let key = key.into();
        let compare = unchanged(&key, mod_revision);
        let delete = pb::DeleteRangeRequest { key, ..Default::default() };
        self.compare_and(compare, pb::request_op::Request::RequestDeleteRange(delete)).await
    }

    async fn compare_and(&self, compare: pb::Compare, op: pb::request_op::Request) -> Result<Option<i64>, Error> {
        let success = vec![pb::RequestOp { request: Some(op) }];
        let answer = self.txn(pb::TxnRequest { compare: vec![compare], success, failure: vec![] }).await?;
        let revision = answer.header.map_or(0, |header| header.revision);
        Ok(answer.succeeded.then_some(revision))
    }

    /// Returns the cluster's current revision, confirmed by a quorum.
    pub(crate) async fn current_revision(&self, range: &KeyRange) -> Result<i64, Error> {
        let answer = self.range(range.revision_request()).await?;
        Ok(answer.header.map_or(0, |header| header.revision))
    }

    pub(crate) fn config(&self) -> &Builder {
        &self.inner.config
    }

    pub(crate) fn auth(&self) -> &Auth {
        &self.inner.auth
    }

    /// The endpoint in use.
    pub(crate) fn endpoint(&self) -> Arc<Node> {
        self.inner.connections.current()
    }

    /// Creates a separate set of connections, for an informer.
    pub(crate) fn connections(&self) -> Result<Connections, Error> {
        Connections::new(&self.inner.config, self.inner.tls.as_ref())
    }

    /// Calls the current endpoint, and fails over to the others.
    ///
    /// `call` receives an empty request that carries the token, and fills in the message. `bytes` is the message's
    /// size.
    pub(crate) async fn call<A, F>(
        &self,
        bytes: usize,
        again: Again,
        call: impl Fn(Channel, Request<()>) -> F,
    ) -> Result<A, Error>
    where
        F: Future<Output = Result<Response<A>, Status>>,
    {
        let config = &self.inner.config;
        let connections = &self.inner.connections;
        check_size(bytes, config.request_bytes_max)
            .map_err(|status| Error::call(&connections.current().url, status))?;
        let mut backoff = Backoff::new(connections.len(), config.backoff_max);
        let started = Instant::now();
        for attempts in 1usize.. {
            let node = connections.current();
            // Boxed to keep the callers' futures small.
            let error = match Box::pin(self.call_at(&node, again, &call)).await {
                Ok(answer) => return Ok(answer),
                Err(error) => error,
            };
            let is_stale = error.is_stale_token() && self.inner.auth.has_user();
            if !is_stale && error.is_of_endpoint() {
                connections.leave(&node);
            }
            let may_repeat = is_stale || error.is_never_sent() || (again != Again::Unseen && error.is_of_endpoint());
            // Try each endpoint twice, because a new token or connection may fix the first failure.
            let is_last = attempts >= connections.len() * 2;
            let is_patient = error.is_never_sent() && started.elapsed() < config.unseen_retry;
            if !may_repeat || (is_last && !is_patient) {
                return Err(Box::pin(self.explain(error)).await);
            }
            if attempts == connections.len() {
                tracing::warn!(
                    endpoint = node.url,
                    error = error.reason(),
                    "the request has failed on all endpoints; retrying"
                );
            }
            backoff.pause().await;
        }
        Err(Error::NoEndpoints)
    }

    /// If a connection broke because the server rejected our certificate, replaces the error with one that says so.
    async fn explain(&self, error: Error) -> Error {
        if let (Error::Call { endpoint, status }, Some(tls)) = (&error, &self.inner.tls)
            && std::error::Error::source(status.as_ref()).is_some()
            && !error.is_never_sent()
            && let Some(reason) = tls.refusal_by(endpoint).await
        {
            return Error::call(endpoint, Status::unavailable(reason));
        }
        error
    }

    async fn call_at<A, F>(
        &self,
        node: &Arc<Node>,
        again: Again,
        call: &impl Fn(Channel, Request<()>) -> F,
    ) -> Result<A, Error>
    where
        F: Future<Output = Result<Response<A>, Status>>,
    {
        let answered = async {
            let mut request = Request::new(());
            for (name, value) in &self.inner.config.metadata {
                request.metadata_mut().append(*name, value.clone());
            }
            let token = self.inner.auth.sign(node, &mut request).await?;
            let answer = call(node.channel.clone(), request).await.map_err(|status| Error::call(&node.url, status));
            self.inner.auth.judge(token, answer.as_ref().err()).await;
            Ok(answer?.into_inner())
        };
        match again {
            Again::Waiting => answered.await,
            Again::Always | Again::Unseen => in_time(node, self.inner.config.request_timeout, answered).await,
        }
    }
}

/// Rejects a message that exceeds the client's size limit, with the same error as etcd's client.
fn check_size(bytes: usize, bytes_max: usize) -> Result<(), Status> {
    if bytes > bytes_max {
        let text = format!("trying to send message larger than max ({bytes} vs. {bytes_max})");
        return Err(Status::resource_exhausted(text));
    }
    Ok(())
}

/// Builds a comparison that succeeds if the key was last modified at `mod_revision`; 0 means that the key must not
/// exist.
fn unchanged(key: &Bytes, mod_revision: i64) -> pb::Compare {
    pb::Compare {
        key: key.clone(),
        target: pb::compare::CompareTarget::Mod as i32,
        result: pb::compare::CompareResult::Equal as i32,
        target_union: Some(pb::compare::TargetUnion::ModRevision(mod_revision)),
        ..Default::default()
    }
}

/// Returns a client for an endpoint's KV service.
pub(crate) fn kv(node: &Node) -> KvClient<Channel> {
    KvClient::new(node.channel.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX)
}

/// Awaits `answered`, with a timeout.
pub(crate) async fn in_time<A>(
    node: &Node,
    timeout: Duration,
    answered: impl Future<Output = Result<A, Error>>,
) -> Result<A, Error> {
    let timed_out = |_| Error::Timeout { endpoint: node.url.clone(), waited: timeout };
    tokio::time::timeout(timeout, answered).await.map_err(timed_out)?
}
