//! Plain HTTP requests to other nodes. Also defines the format of `/members`, which a joining node fetches from a peer
//! URL.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use crate::LinkConfig;
use crate::endpoint::{CONNECTION_AGE_MAX, target_of};
use axum::body::Body;
use bytes::Bytes;
use http::{HeaderMap, Request, StatusCode, header};
use http_body_util::{BodyExt as _, Limited};
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tailwater_model::{Member, MemberId};
use tailwater_tls::Protocol;
use tokio_util::task::AbortOnDropHandle;

/// The header that carries the cluster ID in the `/members` response, as in etcd.
pub(crate) const CLUSTER_ID_HEADER: &str = "x-etcd-cluster-id";
/// Maximum response size. Large enough for a thousand members with the longest URLs.
const BODY_BYTES_MAX: usize = 16 << 20;
/// An error repeats at most this much of a response's body.
const REASON_CHARS_MAX: usize = 500;

/// A member, in the JSON format that etcd serves on its peer URLs.
#[derive(Serialize, Deserialize)]
pub(crate) struct MemberView {
    id: u64,
    #[serde(rename = "peerURLs", default)]
    peer_urls: Vec<String>,
    #[serde(rename = "isLearner", default, skip_serializing_if = "is_false")]
    is_learner: bool,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    name: String,
    #[serde(rename = "clientURLs", default, skip_serializing_if = "Vec::is_empty")]
    client_urls: Vec<String>,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
fn is_false(value: &bool) -> bool {
    !*value
}

impl From<Member> for MemberView {
    fn from(member: Member) -> Self {
        let Member { id, name, peer_urls, client_urls, is_learner } = member;
        Self { id: id.0, peer_urls, is_learner, name, client_urls }
    }
}

impl From<MemberView> for Member {
    fn from(view: MemberView) -> Self {
        let MemberView { id, peer_urls, is_learner, name, client_urls } = view;
        Self { id: MemberId(id), name, peer_urls, client_urls, is_learner }
    }
}

/// A parsed `/members` response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberList {
    /// The cluster ID.
    pub cluster_id: u64,
    /// The members, sorted by ID.
    pub members: Vec<Member>,
}

/// Why an HTTP request to another node failed.
#[derive(Debug, thiserror::Error)]
pub enum FetchError {
    /// The URL can't be used.
    #[error("{0}: not an http: or https: URL with host and port")]
    Url(String),
    /// The connection failed or the request timed out.
    #[error("{url}: {reason}")]
    Unreachable {
        /// The URL, as given.
        url: String,
        /// The last error.
        reason: String,
    },
    /// The response is invalid.
    #[error("{url}: invalid response from a member: {reason}")]
    Answer {
        /// The URL, as given.
        url: String,
        /// What is wrong with the response.
        reason: String,
    },
}

/// Fetches the member list from a peer URL. Also works with etcd members.
///
/// # Errors
/// See [`FetchError`].
pub async fn fetch_members(url: &str, timeout: Duration, link: &LinkConfig) -> Result<MemberList, FetchError> {
    let (headers, body) = Connection::open(url, timeout, link).await?.get("/members", timeout, link).await?;
    let answer = |reason: String| FetchError::Answer { url: url.to_owned(), reason };
    let cluster_id = headers.get(CLUSTER_ID_HEADER).and_then(|value| value.to_str().ok());
    let cluster_id = cluster_id.and_then(|text| u64::from_str_radix(text, 16).ok());
    let cluster_id = cluster_id.ok_or_else(|| answer("the response has no valid cluster ID header".into()))?;
    let members: Vec<MemberView> = serde_json::from_slice(&body).map_err(|error| answer(error.to_string()))?;
    Ok(MemberList { cluster_id, members: members.into_iter().map(Member::from).collect() })
}

/// Fetches the text that a node serves at `path`.
///
/// # Errors
/// See [`FetchError`].
pub async fn fetch_text(url: &str, path: &str, timeout: Duration, link: &LinkConfig) -> Result<String, FetchError> {
    TextClient::new(link).fetch(url, path, timeout).await
}

/// A client that reuses connections to fetch text repeatedly. Dropping it closes them.
#[derive(Debug)]
#[non_exhaustive]
pub struct TextClient {
    link: LinkConfig,
    idle: Mutex<HashMap<String, Connection>>,
}

impl TextClient {
    /// Creates a client with no open connections.
    #[must_use]
    pub fn new(link: &LinkConfig) -> Self {
        Self { link: link.clone(), idle: Mutex::default() }
    }

    /// Like [`fetch_text`].
    ///
    /// # Errors
    /// See [`FetchError`].
    pub async fn fetch(&self, url: &str, path: &str, timeout: Duration) -> Result<String, FetchError> {
        if let Some(connection) = self.take_idle(url) {
            let began = Instant::now();
            let fetched = self.fetch_on(connection, path, timeout).await;
            // A quick failure may only mean that the node has just closed this connection.
            if fetched.is_ok() || began.elapsed() >= timeout {
                return fetched;
            }
        }
        self.fetch_on(Connection::open(url, timeout, &self.link).await?, path, timeout).await
    }

    fn take_idle(&self, url: &str) -> Option<Connection> {
        let mut idle = self.idle.lock();
        let now = Instant::now();
        idle.retain(|_, connection| now - connection.opened < CONNECTION_AGE_MAX);
        idle.remove(url).filter(|connection| !connection.sender.is_closed())
    }

    async fn fetch_on(&self, mut connection: Connection, path: &str, timeout: Duration) -> Result<String, FetchError> {
        let (_, body) = connection.get(path, timeout, &self.link).await?;
        let url = connection.url.clone();
        self.idle.lock().insert(url.clone(), connection);
        String::from_utf8(body.into()).map_err(|error| FetchError::Answer { url, reason: error.to_string() })
    }
}

/// An HTTP/1.1 connection. Each step fails if the node doesn't respond within its `timeout`.
#[derive(Debug)]
struct Connection {
    url: String,
    authority: String,
    sender: SendRequest<Body>,
    opened: Instant,
    _task: AbortOnDropHandle<hyper::Result<()>>,
}

impl Connection {
    async fn open(url: &str, timeout: Duration, link: &LinkConfig) -> Result<Self, FetchError> {
        let unreachable =
            |error: &dyn std::error::Error| FetchError::Unreachable { url: url.to_owned(), reason: error.to_string() };
        let target = target_of(url, link).map_err(|_| FetchError::Url(url.to_owned()))?;
        let dialled = target.dial_within(link.tls.as_ref(), Protocol::Http1, timeout).await;
        let stream = dialled.map_err(|error| unreachable(&error))?;
        let (sender, connection) = handshake(TokioIo::new(stream)).await.map_err(|error| unreachable(&error))?;
        Ok(Self {
            url: url.to_owned(),
            authority: target.authority(),
            sender,
            opened: Instant::now(),
            _task: AbortOnDropHandle::new(tokio::spawn(connection)),
        })
    }

    async fn get(
        &mut self,
        path: &str,
        timeout: Duration,
        link: &LinkConfig,
    ) -> Result<(HeaderMap, Bytes), FetchError> {
        let Self { url, authority, sender, .. } = self;
        let answer = |reason: String| FetchError::Answer { url: url.clone(), reason };
        let silent =
            |_| FetchError::Unreachable { url: url.clone(), reason: "timed out waiting for a response".into() };
        let request = Request::get(path).header(header::HOST, &*authority).body(Body::empty());
        let request = request.map_err(|error| answer(error.to_string()))?;
        let sending = async {
            sender.ready().await?;
            sender.send_request(request).await
        };
        let response = match tokio::time::timeout(timeout, sending).await.map_err(silent)? {
            Ok(response) => response,
            Err(error) => {
                let reason = link.refusal_by(url).await.unwrap_or_else(|| error.to_string());
                return Err(FetchError::Unreachable { url: url.clone(), reason });
            }
        };
        let (head, body) = response.into_parts();
        let mut body = Limited::new(body, BODY_BYTES_MAX);
        let mut bytes = Vec::new();
        while let Some(frame) = tokio::time::timeout(timeout, body.frame()).await.map_err(silent)? {
            bytes.extend_from_slice(&frame.map_err(|error| answer(error.to_string()))?.into_data().unwrap_or_default());
        }
        if matches!(head.status, StatusCode::SERVICE_UNAVAILABLE | StatusCode::FORBIDDEN) {
            // The body says why. A probe also lists the checks that have passed.
            let text = String::from_utf8_lossy(&bytes);
            let reason = text.lines().find(|line| !line.starts_with("[+]")).unwrap_or_default();
            let reason: String = reason.chars().take(REASON_CHARS_MAX).collect();
            return Err(answer(format!("{}: {reason}", head.status)));
        }
        if head.status != StatusCode::OK {
            return Err(answer(head.status.to_string()));
        }
        Ok((head.headers, bytes.into()))
    }
}
