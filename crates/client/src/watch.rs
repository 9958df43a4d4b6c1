//! A plain watch that returns the servers' responses and fails over between endpoints.

use prost::Message as _;
use tailwater_api::etcdserverpb as pb;
use tailwater_api::etcdserverpb::watch_client::WatchClient;
use tailwater_api::etcdserverpb::watch_request::RequestUnion;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::AsciiMetadataValue;
use tonic::{Request, Response, Streaming};

use crate::client::{Again, MESSAGE_BYTES_MAX};
use crate::connections::Backoff;
use crate::{Client, Error};

/// Capacity of the request queue, which carries the create request and then progress requests.
const REQUESTS_MAX: usize = 4;

/// A stream of the changes to a range. When an endpoint fails, the watch resumes on another endpoint at the next
/// revision, so that no change is lost or duplicated.
#[derive(Debug)]
pub struct Watch {
    client: Client,
    /// The create request. Its start revision is kept at the next revision needed.
    request: pb::WatchCreateRequest,
    stream: Option<Stream>,
    backoff: Backoff,
    is_ended: bool,
}

#[derive(Debug)]
struct Stream {
    requests: mpsc::Sender<pb::WatchRequest>,
    answers: Streaming<pb::WatchResponse>,
}

impl Client {
    /// Watches a range. Use an informer instead if you also need the state.
    #[must_use]
    pub fn watch(&self, request: pb::WatchCreateRequest) -> Watch {
        let config = self.config();
        let backoff = Backoff::new(config.endpoints.len(), config.backoff_max);
        Watch { client: self.clone(), request, stream: None, backoff, is_ended: false }
    }
}

impl Watch {
    /// Returns the next response with events or progress. A response that cancels the watch is the last. Cancel-safe.
    ///
    /// # Errors
    /// A server rejects the stream. An endpoint failure is not an error, because another endpoint is tried.
    pub async fn next(&mut self) -> Result<Option<pb::WatchResponse>, Error> {
        while !self.is_ended {
            let stream = match &mut self.stream {
                Some(stream) => stream,
                None => match self.client.open_watch(&self.request).await {
                    Ok(stream) => self.stream.insert(stream),
                    Err(error) if error.is_of_endpoint() => {
                        self.backoff.pause().await;
                        continue;
                    }
                    Err(error) => return Err(error),
                },
            };
            let Ok(Some(answer)) = stream.answers.message().await else {
                self.stream = None;
                self.backoff.pause().await;
                continue;
            };
            if self.client.renew_token(&answer).await {
                self.stream = None;
                self.backoff.pause().await;
                continue;
            }
            self.backoff.reset();
            self.note(&answer);
            if answer.canceled || !answer.created {
                return Ok(Some(answer));
            }
        }
        Ok(None)
    }

    /// Requests a progress notification, which arrives as a response without events.
    pub fn request_progress(&self) {
        let request = RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
        if let Some(stream) = &self.stream {
            // If the queue is full, a progress request is already pending.
            stream.requests.try_send(pb::WatchRequest { request_union: Some(request) }).ok();
        }
    }

    /// Records the revision to resume from.
    fn note(&mut self, answer: &pb::WatchResponse) {
        self.is_ended = answer.canceled;
        let revision = answer.header.as_ref().map_or(0, |header| header.revision);
        let newest = answer.events.last().and_then(|event| event.kv.as_ref()).map(|kv| kv.mod_revision);
        match newest {
            Some(newest) => self.request.start_revision = newest + 1,
            // Either a progress notification, or the creation of a watch that starts at the current revision.
            None if !answer.created || self.request.start_revision == 0 => {
                self.request.start_revision = self.request.start_revision.max(revision + 1);
            }
            None => {}
        }
    }
}

impl Client {
    /// Returns whether the server canceled the watch because the token is stale. If so, the next call logs in again.
    async fn renew_token(&self, answer: &pb::WatchResponse) -> bool {
        let ended = || Error::WatchEnded { endpoint: String::new(), reason: answer.cancel_reason.clone() };
        let is_stale = answer.canceled && self.auth().has_user() && ended().is_stale_token();
        if is_stale {
            self.auth().forget().await;
        }
        is_stale
    }

    async fn open_watch(&self, request: &pb::WatchCreateRequest) -> Result<Stream, Error> {
        let call = |channel, signed: Request<()>| async move {
            let (requests, sent) = mpsc::channel(REQUESTS_MAX);
            let create = RequestUnion::CreateRequest(request.clone());
            // This can't fail, because the channel is empty.
            requests.try_send(pb::WatchRequest { request_union: Some(create) }).ok();
            let mut request = signed.map(|()| ReceiverStream::new(sent));
            request.metadata_mut().insert("hasleader", AsciiMetadataValue::from_static("true"));
            let mut service = WatchClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
            let answers = service.watch(request).await?.into_inner();
            Ok(Response::new(Stream { requests, answers }))
        };
        self.call(request.encoded_len(), Again::Always, call).await
    }
}
