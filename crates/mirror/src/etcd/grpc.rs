//! Connections to a real etcd.

use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use http::uri::{PathAndQuery, Uri};
use hyper_util::rt::TokioIo;
use prost::Message as _;
use tailwater_api::channel::ChannelConfig;
use tailwater_api::grpc::{Encoded, counted};
use tailwater_api::origin::{accepted, is_unanswered};
use tailwater_api::{errors, etcdserverpb as pb};
use tailwater_tls::{ClientTls, Protocol, Target};
use tokio::sync::RwLock;
use tonic::body::Body;
use tonic::client::Grpc;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::transport::Channel;
use tonic::{Request, Status};
use tower::ServiceExt as _;

use super::connect::ANSWER_MAX;
use super::login::{Login, Password};
use super::{ANY_KEY, CallError, Connection, Dialer, Responses, WATCH, decode, within};

/// Timeout for each step of connecting: the TCP connection, the TLS handshake and the server's first byte.
const STEP_MAX: Duration = Duration::from_secs(2);
/// etcd disconnects clients that ping more often than every 5 s.
const PING_INTERVAL: Duration = Duration::from_secs(10);
const PING_TIMEOUT: Duration = Duration::from_secs(20);
/// Number of bytes that etcd may send on a stream before we read them. A watch that fills this window causes extra work
/// for etcd.
const WINDOW_BYTES: u32 = 16 << 20;
/// Delay after a rejected password, because each attempt costs etcd a tenth of a second of CPU time.
const REFUSAL_PAUSE: Duration = Duration::from_secs(1);
/// How often a call is repeated after etcd has refused its credentials. etcd also refuses a valid certificate or token
/// if users or roles change during the call.
const AUTH_RETRIES_MAX: usize = 3;

type Token = Option<MetadataValue<Ascii>>;

/// Connects over TCP or a Unix socket, with TLS if the URL asks for it.
#[derive(Clone)]
pub struct GrpcDialer {
    tls: ClientTls,
    login: Option<Arc<Login>>,
}

#[derive(Clone)]
struct GrpcConnection {
    channel: Channel,
    is_secure: bool,
    login: Option<Arc<Login>>,
    /// Locked during a login, so that concurrent calls share one login.
    token: Arc<RwLock<Token>>,
    watched_bytes: Arc<AtomicU64>,
    /// Set once a proxy has responded instead of the etcd. The socket is still open in that case, but the etcd behind
    /// the proxy may have restarted.
    is_lost: Arc<AtomicBool>,
}

/// The error returned by every attempt to reopen a connection.
#[derive(Debug, thiserror::Error)]
#[error("the connection was closed")]
struct Ended;

impl GrpcDialer {
    /// Creates a dialer that doesn't log in.
    #[must_use]
    pub fn new(tls: ClientTls) -> Self {
        Self { tls, login: None }
    }

    /// Logs in on each connection.
    #[must_use]
    pub fn with_login(self, login: Option<pb::AuthenticateRequest>) -> Self {
        self.with_user(login.map(|login| Login { name: login.name, password: Password::Text(login.password) }))
    }

    /// Logs in on each connection while auth is enabled, and again whenever a unary call fails with an invalid token.
    #[must_use]
    pub fn with_user(self, login: Option<Login>) -> Self {
        Self { login: login.map(Arc::new), ..self }
    }

    async fn open(self, url: String) -> Result<Arc<dyn Connection>, CallError> {
        let unsent = |error: &dyn Error| CallError::Unsent(root_cause(error));
        let target = Target::of(&url).ok_or_else(|| CallError::Unsent("not a valid URL".into()))?;
        // Probe first, because only a probe reveals why our certificate is rejected. We rarely connect, so the extra
        // connection costs little.
        if target.is_secure() {
            target.probe_within(Some(&self.tls), STEP_MAX).await.map_err(|error| unsent(&error))?;
        }
        let socket =
            target.dial_within(Some(&self.tls), Protocol::Http2, STEP_MAX).await.map_err(|error| unsent(&error))?;
        // tonic would reconnect automatically. To prevent that, the connector only ever hands out this one socket.
        let mut socket = Some(TokioIo::new(socket));
        let connector = tower::service_fn(move |_: Uri| std::future::ready(socket.take().ok_or(Ended)));
        let http2 = ChannelConfig {
            ping_interval: PING_INTERVAL,
            ping_timeout: PING_TIMEOUT,
            pings_while_idle: false,
            stream_window_bytes: WINDOW_BYTES,
            full_streams: 16,
        };
        let endpoint = http2.endpoint(&target.origin()).map_err(|error| unsent(&error))?;
        let channel = endpoint.connect_with_connector(connector).await.map_err(|error| unsent(&error))?;
        let connection = GrpcConnection {
            channel,
            is_secure: target.is_secure(),
            login: self.login,
            token: Arc::default(),
            watched_bytes: Arc::default(),
            is_lost: Arc::default(),
        };
        connection.replace_token(None).await?;
        Ok(Arc::new(connection))
    }
}

impl Dialer for GrpcDialer {
    fn dial(&self, url: &str) -> BoxFuture<'static, Result<Arc<dyn Connection>, CallError>> {
        Box::pin(self.clone().open(url.to_owned()))
    }
}

impl GrpcConnection {
    async fn prepare<T>(&self, token: Token, message: T) -> Result<(Channel, Request<T>), CallError> {
        if self.is_lost.load(Ordering::Relaxed) {
            return Err(CallError::Unsent(Ended.to_string()));
        }
        let ready = self.channel.clone().ready_oneshot().await;
        let channel = ready.map_err(|error| CallError::Unsent(root_cause(&error)))?;
        let mut request = Request::new(message);
        if let Some(token) = token {
            request.metadata_mut().insert("token", token);
        }
        Ok((channel, request))
    }

    async fn call(&self, token: Token, path: &'static str, request: Bytes) -> Result<Bytes, CallError> {
        let (channel, request) = self.prepare(token, request).await?;
        let mut grpc = Grpc::new(channel).max_decoding_message_size(usize::MAX);
        let answer = grpc.unary(request, PathAndQuery::from_static(path), Encoded).await;
        answer.map(tonic::Response::into_inner).map_err(|status| self.failed(&status))
    }

    /// Converts the status of a failed call. An error from a proxy is treated as if the connection broke after the call
    /// was sent.
    fn failed(&self, status: &Status) -> CallError {
        if status.source().is_none() && is_unanswered(status) {
            self.is_lost.store(true, Ordering::Relaxed);
            return CallError::Unanswered(status.message().to_owned());
        }
        call_error(status)
    }

    /// Logs in, unless another call has already replaced the `refused` token. Returns the current token.
    async fn replace_token(&self, refused: Token) -> Result<Token, CallError> {
        let mut token = self.token.write().await;
        if let Some(login) = self.login.as_ref().filter(|_| *token == refused) {
            *token = self.log_in(login).await?;
        }
        Ok(token.clone())
    }

    async fn log_in(&self, login: &Login) -> Result<Token, CallError> {
        let unreadable = |error| CallError::Unsent(format!("the password file can't be read: {error}"));
        let request =
            pb::AuthenticateRequest { name: login.name.clone(), password: login.password.read().map_err(unreadable)? };
        let answer = self.call(None, "/etcdserverpb.Auth/Authenticate", request.encode_to_vec().into());
        match within(ANSWER_MAX, answer).await {
            Err(error) if error.says(errors::AUTH_NOT_ENABLED) => Ok(None),
            Err(error) if error.says(errors::AUTH_FAILED) => {
                tokio::time::sleep(REFUSAL_PAUSE).await;
                Err(error)
            }
            answer => {
                let token = decode::<pb::AuthenticateResponse>(answer?)?.token.parse();
                token.map(Some).map_err(|_| CallError::Unsent("the token is malformed".into()))
            }
        }
    }
}

impl Connection for GrpcConnection {
    fn unary(&self, path: &'static str, request: Bytes) -> BoxFuture<'static, Result<Bytes, CallError>> {
        let this = self.clone();
        Box::pin(async move {
            let mut token = this.token.read().await.clone();
            for _ in 0..AUTH_RETRIES_MAX {
                match this.call(token.clone(), path, request.clone()).await {
                    Err(error) if error.wants_login() && !this.is_anonymous() => {}
                    answer => return answer,
                }
                token = this.replace_token(token).await.map_err(|error| CallError::Unsent(error.to_string()))?;
            }
            this.call(token, path, request).await
        })
    }

    /// Sends a read with an invalid token, which succeeds only while auth is disabled. With auth enabled, etcd rejects
    /// the token and never falls back to the client certificate.
    fn proves_auth_off(&self) -> BoxFuture<'static, bool> {
        let this = self.clone();
        let invalid = Some(MetadataValue::from_static("none"));
        let count = pb::RangeRequest { key: ANY_KEY, count_only: true, ..Default::default() };
        Box::pin(
            async move { this.call(invalid, "/etcdserverpb.KV/Range", count.encode_to_vec().into()).await.is_ok() },
        )
    }

    fn user(&self) -> Option<&str> {
        self.login.as_ref().map(|login| login.name.as_str())
    }

    fn is_anonymous(&self) -> bool {
        self.login.is_none() && !self.is_secure
    }

    fn stream(&self, path: &'static str, requests: Vec<Bytes>) -> BoxFuture<'static, Result<Responses, CallError>> {
        let this = self.clone();
        let bytes = if path == WATCH { self.watched_bytes.clone() } else { Arc::default() };
        Box::pin(async move {
            let token = this.token.read().await.clone();
            let (channel, request) = this.prepare(token, stream::iter(requests)).await?;
            let count = move |response: http::Response<Body>| response.map(|body| counted(body, bytes));
            let mut grpc = Grpc::new(channel.map_response(count)).max_decoding_message_size(usize::MAX);
            let answer = grpc.streaming(request, PathAndQuery::from_static(path), Encoded).await;
            let responses = answer.and_then(accepted).map_err(|status| this.failed(&status))?;
            Ok(responses.map_err(move |status| this.failed(&status)).boxed())
        })
    }

    fn watched_bytes(&self) -> u64 {
        self.watched_bytes.load(Ordering::Relaxed)
    }
}

fn call_error(status: &Status) -> CallError {
    // Only errors that originate on our side have an underlying cause.
    match causes(status).skip(1).last() {
        None => CallError::Status { code: status.code() as i32, text: status.message().to_owned() },
        Some(cause) if cause.is::<Ended>() => CallError::Unsent(cause.to_string()),
        Some(cause) if cause.to_string().contains("frame with invalid size") => {
            CallError::Unanswered("the response isn't gRPC; check the port, and whether it needs https://".into())
        }
        Some(cause) => CallError::Unanswered(cause.to_string()),
    }
}

fn causes<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |error| (*error).source())
}

/// Returns the innermost error's message, because the outer errors only say that something failed.
fn root_cause(error: &dyn Error) -> String {
    error.source().and_then(|source| causes(source).last()).map_or_else(|| error.to_string(), ToString::to_string)
}
