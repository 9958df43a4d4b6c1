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
    /// The request that creates the watch. Its start revision advances as responses arrive, so that a new stream
    /// resumes at the right point.
    request: pb::WatchCreateRequest,
    /// Number of events at the start revision that the caller has already received. Nonzero if a fragment ended partway
    /// through that revision.
    returned: usize,
    /// Number of events that the caller has already received but the current stream will resend. They must be skipped.
    repeats: usize,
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
    /// Watches a range. Use an informer instead if you also need the range's current contents.
    #[must_use]
    pub fn watch(&self, request: pb::WatchCreateRequest) -> Watch {
        let config = self.config();
        let backoff = Backoff::new(config.endpoints.len(), config.backoff_max);
        Watch { client: self.clone(), request, returned: 0, repeats: 0, stream: None, backoff, is_ended: false }
    }
}

impl Watch {
    /// Returns the next response that contains events or reports progress. The stream ends after a response that
    /// cancels the watch. Cancel-safe.
    ///
    /// # Errors
    /// Fails if a server rejects the stream. An endpoint failure is not an error, because another endpoint is tried.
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
            let Ok(Some(mut answer)) = stream.answers.message().await else {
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
            if self.accept(&mut answer) {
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

    /// Removes the events that a resumed stream repeats. Returns whether the response should go to the caller.
    fn accept(&mut self, answer: &mut pb::WatchResponse) -> bool {
        self.is_ended = answer.canceled;
        if answer.created {
            self.repeats = self.returned;
        }
        let repeated = events_at(answer, self.request.start_revision).min(self.repeats);
        self.repeats -= repeated;
        answer.events.drain(..repeated);
        if repeated > 0 && answer.events.is_empty() {
            // Drop the response unless it cancels the watch. Without its events, it would look like a progress
            // notification.
            return answer.canceled;
        }
        self.note(answer);
        answer.canceled || !answer.created
    }

    /// Records the revision to resume from.
    fn note(&mut self, answer: &pb::WatchResponse) {
        let start = self.request.start_revision;
        let revision = answer.header.as_ref().map_or(0, |header| header.revision);
        let newest = answer.events.last().and_then(|event| event.kv.as_ref()).map(|kv| kv.mod_revision);
        let next = match newest {
            // The next fragment may hold more events of the same revision.
            Some(newest) if answer.fragment => newest,
            Some(newest) => newest + 1,
            // Either a progress notification, or the creation of a watch that starts at the current revision.
            None if !answer.created || start == 0 => start.max(revision + 1),
            None => start,
        };
        if next != start {
            self.request.start_revision = next;
            self.returned = 0;
            self.repeats = 0;
        }
        self.returned += events_at(answer, next);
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

/// Counts the events in a response that belong to `revision`.
fn events_at(answer: &pb::WatchResponse, revision: i64) -> usize {
    answer.events.iter().filter_map(|event| event.kv.as_ref()).filter(|kv| kv.mod_revision == revision).count()
}

#[cfg(test)]
mod tests {
    use tailwater_api::mvccpb::{Event, KeyValue};

    use super::*;

    /// Passes events to the watch, and returns the keys that its caller gets.
    fn receive(watch: &mut Watch, events: &[(i64, u8)], fragment: bool) -> Option<Vec<u8>> {
        let kvs = events.iter().map(|&(mod_revision, key)| KeyValue {
            mod_revision,
            key: vec![key].into(),
            ..Default::default()
        });
        let events = kvs.map(|kv| Event { kv: Some(kv), ..Default::default() }).collect();
        let mut answer = pb::WatchResponse { events, fragment, ..Default::default() };
        watch
            .accept(&mut answer)
            .then(|| answer.events.into_iter().filter_map(|event| Some(event.kv?.key[0])).collect())
    }

    /// Simulates a new stream, and returns its start revision.
    fn resume(watch: &mut Watch) -> i64 {
        assert!(!watch.accept(&mut pb::WatchResponse { created: true, ..Default::default() }));
        watch.request.start_revision
    }

    #[tokio::test]
    async fn resuming_between_fragments_neither_loses_nor_repeats_events() {
        let client = Client::builder(["http://127.0.0.1:1".to_owned()]).build().expect("a valid URL");
        let watch = &mut client.watch(pb::WatchCreateRequest::default());
        assert_eq!(receive(watch, &[(4, 0), (5, 1), (5, 2)], true), Some(vec![0, 1, 2]));
        assert_eq!(resume(watch), 5);
        assert_eq!(receive(watch, &[(5, 1)], true), None);
        assert_eq!(receive(watch, &[(5, 2), (5, 3)], true), Some(vec![3]));
        assert_eq!(resume(watch), 5);
        assert_eq!(receive(watch, &[(5, 1), (5, 2), (5, 3), (5, 4)], false), Some(vec![4]));
        assert_eq!(resume(watch), 6);
        assert_eq!(receive(watch, &[(6, 1)], false), Some(vec![1]));
    }
}
