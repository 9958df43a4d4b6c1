//! A client that sends any headers, and never repeats a call.

use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use tailwater_api::etcdserverpb::{self as pb, request_op, watch_request::RequestUnion};
use tailwater_api::grpc::Encoded;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::client::Grpc;
use tonic::metadata::MetadataMap;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status, Streaming};

use crate::auth::client::password;

/// A call that takes longer than this hangs.
pub(crate) const LIMIT: Duration = Duration::from_secs(30);
pub(crate) const INVALID_TOKEN: &str = "etcdserver: invalid auth token";

/// Clones share the connection.
#[derive(Clone)]
pub(crate) struct Client {
    channel: Channel,
    headers: MetadataMap,
}

/// A call with streams in both directions.
pub(crate) struct Stream {
    requests: mpsc::Sender<Bytes>,
    responses: Streaming<Bytes>,
}

impl Client {
    pub(crate) fn new(url: &str) -> Self {
        Self::with_window(url, 1 << 20)
    }

    /// Returns a client whose streams stall as soon as it stops reading them.
    pub(crate) fn narrow(url: &str) -> Self {
        Self::with_window(url, 16 << 10)
    }

    fn with_window(url: &str, stream_bytes: u32) -> Self {
        let endpoint = Endpoint::from_shared(url.to_owned())
            .unwrap()
            .initial_stream_window_size(stream_bytes)
            .initial_connection_window_size(64 << 20);
        Self { channel: endpoint.connect_lazy(), headers: MetadataMap::new() }
    }

    pub(crate) fn with_header(&self, name: &'static str, value: &str) -> Self {
        let mut client = self.clone();
        client.headers.insert(name, value.parse().unwrap());
        client
    }

    pub(crate) fn with_token(&self, token: &str) -> Self {
        self.with_header("token", token)
    }

    /// Starts a call of `method`, such as `KV/Put`, and waits for the headers of its response.
    async fn start(&self, method: &str, requests: mpsc::Receiver<Bytes>) -> Result<Streaming<Bytes>, Status> {
        let mut request = Request::new(ReceiverStream::new(requests));
        *request.metadata_mut() = self.headers.clone();
        let mut grpc = Grpc::new(self.channel.clone()).max_decoding_message_size(usize::MAX);
        let path = format!("/etcdserverpb.{method}").parse().unwrap();
        let call = Box::pin(async {
            grpc.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
            Ok(grpc.streaming(request, path, Encoded).await?.into_inner())
        });
        within_limit(call).await
    }

    /// Opens a stream with its first request, because a server may delay its headers until then.
    pub(crate) async fn open(&self, method: &str, first: &impl Message) -> Result<Stream, Status> {
        let (requests, receiver) = mpsc::channel(1024);
        requests.try_send(first.encode_to_vec().into()).unwrap();
        Ok(Stream { requests, responses: self.start(method, receiver).await? })
    }

    pub(crate) async fn call<A: Message + Default>(&self, method: &str, request: &impl Message) -> Result<A, Status> {
        let (sender, receiver) = mpsc::channel(1);
        sender.try_send(request.encode_to_vec().into()).unwrap();
        drop(sender);
        let mut responses = self.start(method, receiver).await?;
        let answer = within_limit(responses.message()).await?.ok_or_else(|| Status::internal("no answer"))?;
        within_limit(responses.trailers()).await?;
        Ok(A::decode(answer).unwrap())
    }

    /// Puts a value of this many bytes, and returns the revision.
    pub(crate) async fn put(&self, key: &str, bytes: usize) -> Result<i64, Status> {
        let answer: pb::PutResponse = self.call("KV/Put", &put(key, bytes)).await?;
        Ok(answer.header.unwrap().revision)
    }

    /// Puts all keys in one revision, and returns it.
    pub(crate) async fn put_all(&self, keys: &[impl AsRef<str>], bytes: usize) -> i64 {
        let operation = |key: &str| pb::RequestOp { request: Some(request_op::Request::RequestPut(put(key, bytes))) };
        let success = keys.iter().map(|key| operation(key.as_ref())).collect();
        let request = pb::TxnRequest { success, ..Default::default() };
        let answer: pb::TxnResponse = self.call("KV/Txn", &request).await.unwrap();
        answer.header.unwrap().revision
    }

    pub(crate) async fn get(&self, key: &str) -> Result<pb::RangeResponse, Status> {
        self.call("KV/Range", &pb::RangeRequest { key: key.to_owned().into(), ..Default::default() }).await
    }

    pub(crate) async fn compact(&self, revision: i64) {
        let request = pb::CompactionRequest { revision, physical: false };
        self.call::<pb::CompactionResponse>("KV/Compact", &request).await.unwrap();
    }

    /// Returns a new token.
    pub(crate) async fn log_in(&self, user: &str) -> Result<String, Status> {
        let request = pb::AuthenticateRequest { name: user.into(), password: password(user) };
        Ok(self.call::<pb::AuthenticateResponse>("Auth/Authenticate", &request).await?.token)
    }

    /// Opens a stream with one watcher, and waits until that is created.
    pub(crate) async fn watch(&self, request: pb::WatchCreateRequest) -> Stream {
        let mut stream = self.open("Watch/Watch", &create(request)).await.expect("a watch stream opens");
        let created = stream.response().await;
        assert!(created.created && !created.canceled, "{created:?}");
        stream
    }
}

impl Stream {
    pub(crate) fn send(&self, request: &impl Message) {
        self.send_bytes(request.encode_to_vec());
    }

    pub(crate) fn send_bytes(&self, request: Vec<u8>) {
        // If the stream has ended, the next response says why.
        let is_full = matches!(self.requests.try_send(request.into()), Err(mpsc::error::TrySendError::Full(_)));
        assert!(!is_full, "the server reads no requests");
    }

    /// Returns the next message, or why the stream has ended. This is cancel safe.
    pub(crate) async fn next<A: Message + Default>(&mut self) -> Result<A, Status> {
        let message = self.responses.message().await?.ok_or_else(|| Status::unavailable("the stream has ended"))?;
        Ok(A::decode(message).unwrap())
    }

    /// Returns the next response of a watch stream that must not end.
    pub(crate) async fn response(&mut self) -> pb::WatchResponse {
        within_limit(self.next()).await.expect("the watch stream has a response")
    }
}

async fn within_limit<T>(call: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    let late = |_| Status::deadline_exceeded(format!("the test got no answer within {LIMIT:?}"));
    tokio::time::timeout(LIMIT, call).await.map_err(late)?
}

pub(crate) fn put(key: &str, bytes: usize) -> pb::PutRequest {
    pb::PutRequest { key: key.to_owned().into(), value: vec![b'v'; bytes].into(), ..Default::default() }
}

/// A commit of Go's STM. It puts `key` unless a key that it has read exists, and otherwise reads those keys again.
pub(crate) fn commit(key: &str, read: &[&str]) -> pb::TxnRequest {
    let mut txn = pb::TxnRequest::default();
    txn.success.push(pb::RequestOp { request: Some(request_op::Request::RequestPut(put(key, 1))) });
    for key in read.iter().map(|key| Bytes::copy_from_slice(key.as_bytes())) {
        let range = pb::RangeRequest { key: key.clone(), ..Default::default() };
        txn.failure.push(pb::RequestOp { request: Some(request_op::Request::RequestRange(range)) });
        let target_union = Some(pb::compare::TargetUnion::ModRevision(0));
        let target = pb::compare::CompareTarget::Mod.into();
        txn.compare.push(pb::Compare { key, target, target_union, ..Default::default() });
    }
    txn
}

/// A watch of one key.
pub(crate) fn key(key: &str) -> pb::WatchCreateRequest {
    range(key, "")
}

pub(crate) fn range(key: &str, end: &str) -> pb::WatchCreateRequest {
    pb::WatchCreateRequest { key: key.to_owned().into(), range_end: end.to_owned().into(), ..Default::default() }
}

pub(crate) fn starting_at(start_revision: i64, request: pb::WatchCreateRequest) -> pb::WatchCreateRequest {
    pb::WatchCreateRequest { start_revision, ..request }
}

pub(crate) fn create(request: pb::WatchCreateRequest) -> pb::WatchRequest {
    pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(request)) }
}
