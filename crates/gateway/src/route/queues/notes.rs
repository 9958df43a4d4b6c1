//! Sends the [notes](tailwater_rpc::call_notes) of one call to replicas.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::HeaderMap;
use http::request::Parts;
use tailwater_rpc::answers::Answers;
use tailwater_rpc::call::{TIMEOUT, post};
use tailwater_rpc::call_notes::{CallEnd, CallNote, Noted, PATH, RESPONSE_START_BYTES};
use tailwater_rpc::methods::Method;
use tailwater_rpc::status::{Code, Fault};
use tailwater_service::answer::{Answer, framed};
use tailwater_service::auth::Credentials;
use tailwater_service::server::tenants::log_untaken_note;
use tokio::time::{Instant, sleep};

use super::{ForClient, within};
use crate::route::connections::Purpose;
use crate::route::unanswered::Retry;
use crate::route::{Replica, name_sender};

/// How long a gateway tries to deliver the last note, and the pause between its rounds.
const DELIVERY_MAX: Duration = Duration::from_secs(30);
const DELIVERY_PAUSE: Duration = Duration::from_millis(500);

#[derive(Clone)]
pub(super) struct Notes {
    client: Arc<ForClient>,
    method: Method,
    credentials: Credentials,
    headers: HeaderMap,
    request: Bytes,
}

/// A call that a replica has let begin. Sends the last note when it is dropped, so that no answer waits for that.
pub(super) struct Begun {
    notes: Notes,
    user: String,
    start: Instant,
    deadline: Option<Instant>,
    /// The response or the error. `None` if the client has given up.
    outcome: Option<Result<Bytes, Fault>>,
}

impl Notes {
    pub(super) fn new(client: Arc<ForClient>, method: Method, head: &Parts, request: Bytes) -> Self {
        let credentials = Credentials::of(head);
        let mut head = head.clone();
        name_sender(&mut head, client.peer);
        head.headers.remove(TIMEOUT);
        Self { client, method, credentials, headers: head.headers, request }
    }

    /// Returns `None` if no replica agrees. The call itself then gets a replica's answer, and its audit line.
    pub(super) async fn begin(self, deadline: Option<Instant>) -> Option<Begun> {
        let start = Instant::now();
        let Noted { user } = self.send(None).await.ok()?;
        Some(Begun { notes: self, user, start, deadline, outcome: None })
    }

    async fn deliver(self, end: CallEnd) {
        let delivering = async {
            while self.send(Some(end.clone())).await.is_err() {
                sleep(DELIVERY_PAUSE).await;
            }
            Ok(())
        };
        if within(Some(Instant::now() + DELIVERY_MAX), Box::pin(delivering)).await.is_err() {
            log_untaken_note(self.method, &self.credentials, self.client.peer, &self.request, &end);
        }
    }

    async fn send(&self, end: Option<CallEnd>) -> Result<Noted, Fault> {
        let note = framed(&CallNote { method: self.method.path().to_owned(), request: self.request.clone(), end });
        self.client.forwarder.open_stream(&[], |replica| self.send_to(replica, note.clone())).await
    }

    async fn send_to(&self, replica: Arc<Replica>, note: Bytes) -> Result<Noted, (Fault, Retry)> {
        let forwarder = &self.client.forwarder;
        let purpose = Purpose::of_request(note.len());
        let request = post(PATH, forwarder.headers(&self.headers), note.into());
        let call = replica.unless_silent(pin!(replica.call(self.method, purpose, request))).await;
        let call = call.map_err(|why| (why.fault(), Retry::after(Err(why), true)))?;
        let noted = async { Answers::of(forwarder.deliver(call))?.only().await };
        noted.await.map_err(|fault| (fault, Retry::Elsewhere))
    }
}

impl Begun {
    /// Returns the user whom the replica has found. Empty if there is none.
    pub(super) fn user(&self) -> &str {
        &self.user
    }

    /// As at a member, a stream is recorded when it opens.
    pub(super) fn end_with(&mut self, answer: &Result<Answer, Fault>) {
        self.outcome = Some(answer.as_ref().map(Answer::start).map_err(Fault::clone));
    }
}

impl Drop for Begun {
    fn drop(&mut self) {
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        let is_late = self.deadline.is_some_and(|deadline| deadline <= Instant::now());
        let given_up =
            if is_late { Fault::DeadlineExceeded } else { Fault::Other(Code::Canceled, "context canceled".into()) };
        let mut end = CallEnd {
            user: std::mem::take(&mut self.user),
            took_micros: u64::try_from(self.start.elapsed().as_micros()).unwrap_or(u64::MAX),
            ..CallEnd::default()
        };
        match self.outcome.take().unwrap_or(Err(given_up)) {
            Ok(response) => {
                end.response_bytes = response.len() as u64;
                end.response_start = response.slice(..response.len().min(RESPONSE_START_BYTES));
            }
            Err(fault) => (end.code, end.text) = (fault.status().0 as i32, fault.status().1.to_owned()),
        }
        runtime.spawn(self.notes.clone().deliver(end));
    }
}
