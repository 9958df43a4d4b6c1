//! One run of a row at one node: what its script can do.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicI64, Ordering};

use bytes::Bytes;
use prost::Message;
use prost_reflect::DynamicMessage;
use tailwater_api::etcdserverpb as pb;
use tailwater_tests::{Failure, Method, RawClient, client_port_methods};
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use super::rows::Row;
use super::transcript::{Line, Transcript};
use crate::auth::client::{password, range};
use crate::gateway::support::client::LIMIT;

/// All methods, by names such as `KV/Put`.
pub(super) static METHODS: LazyLock<BTreeMap<String, Method>> = LazyLock::new(|| {
    let named = |method: Method| (method.path.rsplit('.').next().unwrap().to_owned(), method);
    client_port_methods().into_iter().map(named).collect()
});

/// The ID of the next run. It is so long that no answer contains it by chance.
static NEXT_ID: AtomicI64 = AtomicI64::new(0x7ab1_e000_0000);

/// A call has failed, and the transcript says how.
pub(super) struct Failed;

pub(super) type Outcome<T = ()> = Result<T, Failed>;

/// How far the loss of a node has got.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Stage {
    /// The node works.
    Well,
    /// It serves calls, but its answers don't arrive.
    Unheard,
    /// It reads no calls.
    Paused,
    /// It has stopped, was killed, or stays frozen.
    Lost,
}

/// The two connections of a run.
#[derive(Clone)]
pub(super) struct Clients {
    /// The connection to the node under test, or why the login has failed there.
    pub(super) tested: Result<RawClient, Failure>,
    /// Root's connection to a member that is never lost. It prepares the tested calls, and checks their effects.
    pub(super) helper: RawClient,
}

pub(super) struct Run {
    method: &'static str,
    clients: Clients,
    /// Makes the run's keys, leases and names unique.
    id: i64,
    /// The stage at which the tested calls begin.
    pub(super) begins: Stage,
    stage: watch::Receiver<Stage>,
    /// Whether the script has ended, or has begun to wait for a stage.
    pub(super) is_prepared: Cell<bool>,
    transcript: RefCell<Transcript>,
}

/// A tested call with a stream of answers.
pub(super) struct Stream<'a> {
    run: &'a Run,
    requests: Option<mpsc::Sender<Bytes>>,
    answers: Streaming<Bytes>,
}

impl Run {
    pub(super) fn new(row: &Row, clients: Clients, begins: Stage, stage: watch::Receiver<Stage>) -> Self {
        let id = NEXT_ID.fetch_add(1, Ordering::Relaxed);
        let transcript = RefCell::new(Transcript::new(id));
        Self { method: row.method(), clients, id, begins, stage, is_prepared: Cell::new(false), transcript }
    }

    /// Runs a row while no node is lost, and no other row runs.
    pub(super) async fn alone(row: &Row, clients: Clients) -> Transcript {
        Self::new(row, clients, Stage::Well, watch::channel(Stage::Lost).1).play(row).await
    }

    pub(super) async fn play(&self, row: &Row) -> Transcript {
        let playing = async {
            let now: pb::RangeResponse = decode(self.help("KV/Range", range(&self.key(""), "")).await?);
            self.transcript.borrow_mut().first_revision = now.header.unwrap().revision;
            self.catch_up().await?;
            (row.script)(self).await
        };
        let is_complete = playing.await.is_ok();
        self.transcript.borrow_mut().is_complete = is_complete;
        self.is_prepared.set(true);
        self.transcript.take()
    }

    /// Waits until the node under test has all writes so far, because some answers show the node's own revision.
    pub(super) async fn catch_up(&self) -> Outcome {
        // A user without rights is refused only after the same wait.
        drop(unary(self.tested()?, "KV/Range", &range(&self.key(""), "")).await);
        Ok(())
    }

    /// Returns a key or name of this run. The user `right` may read and write it.
    pub(super) fn key(&self, name: &str) -> String {
        format!("a{:x}/{name}", self.id)
    }

    /// Returns a lease ID of this run, for a `number` below 16.
    pub(super) fn lease(&self, number: i64) -> i64 {
        self.id * 16 + number
    }

    /// Grants the lease with that number.
    pub(super) async fn grant(&self, number: i64) -> Outcome<i64> {
        let id = self.lease(number);
        self.help("Lease/LeaseGrant", pb::LeaseGrantRequest { id, ttl: 600 }).await?;
        Ok(id)
    }

    pub(super) async fn until(&self, stage: Stage) {
        if *self.stage.borrow() < stage {
            self.is_prepared.set(true);
            self.stage.clone().wait_for(|now| *now >= stage).await.unwrap();
        }
    }

    /// Calls the row's method at the node under test, and records the answer.
    pub(super) async fn call(&self, request: impl Message) -> Outcome<Bytes> {
        self.call_other(self.method, request).await
    }

    /// Like [`Run::call`], for any method.
    pub(super) async fn call_other(&self, method: &str, request: impl Message) -> Outcome<Bytes> {
        self.until(self.begins).await;
        let answer = unary(self.tested()?, method, &request).await.map_err(|failure| self.fail(failure))?;
        Ok(self.record(method, answer))
    }

    /// Opens a stream of the row's method at the node under test.
    pub(super) async fn open(&self, request: impl Message) -> Outcome<Stream<'_>> {
        self.until(self.begins).await;
        let method = &METHODS[self.method];
        let (sender, receiver) = mpsc::channel(8);
        sender.try_send(request.encode_to_vec().into()).unwrap();
        let requests = method.client_streams.then_some(sender);
        let opening = within_limit(self.tested()?.streaming(&method.path, ReceiverStream::new(receiver)));
        let answers = opening.await.map_err(|failure| self.fail(failure))?.into_inner();
        Ok(Stream { run: self, requests, answers })
    }

    /// Calls a method as the helper. Only a failure is recorded.
    pub(super) async fn help(&self, method: &str, request: impl Message) -> Outcome<Bytes> {
        self.help_as(&self.clients.helper, method, request).await
    }

    /// Like [`Run::help`], with another token.
    pub(super) async fn help_with(&self, token: &str, method: &str, request: impl Message) -> Outcome<Bytes> {
        self.help_as(&self.clients.helper.with_token(token).unwrap(), method, request).await
    }

    /// Calls a method as the helper, and records the answer.
    pub(super) async fn check(&self, method: &str, request: impl Message) -> Outcome {
        self.record(method, self.help(method, request).await?);
        Ok(())
    }

    /// Records all keys of this run. A write that has run twice shows in their versions.
    pub(super) async fn check_keys(&self) -> Outcome {
        self.check("KV/Range", self.all_keys()).await
    }

    pub(super) fn all_keys(&self) -> pb::RangeRequest {
        range(&self.key(""), &self.key("~"))
    }

    pub(super) fn note(&self, fact: String) {
        self.transcript.borrow_mut().lines.push(Line::Note(fact));
    }

    /// Drops all that was recorded so far.
    pub(super) fn forget(&self) {
        self.transcript.borrow_mut().lines.clear();
    }

    /// Hides an ID that the server has drawn.
    pub(super) fn hide(&self, id: u64) {
        self.transcript.borrow_mut().drawn_ids.push(id);
    }

    fn tested(&self) -> Outcome<&RawClient> {
        self.clients.tested.as_ref().map_err(|failure| {
            self.note(format!("the login fails: {}", failure.message));
            Failed
        })
    }

    async fn help_as(&self, client: &RawClient, method: &str, request: impl Message) -> Outcome<Bytes> {
        unary(client, method, &request).await.map_err(|failure| {
            self.note(format!("the helper's {method} fails: {}", failure.message));
            Failed
        })
    }

    fn record(&self, method: &str, answer: Bytes) -> Bytes {
        let message = DynamicMessage::decode(METHODS[method].output.clone(), answer.clone()).unwrap();
        self.transcript.borrow_mut().lines.push(Line::Answer(message));
        answer
    }

    fn fail(&self, failure: Failure) -> Failed {
        self.transcript.borrow_mut().lines.push(Line::Failure(failure));
        Failed
    }
}

impl Stream<'_> {
    pub(super) fn send(&self, request: impl Message) {
        // If the stream has ended, its next answer says why.
        drop(self.requests.as_ref().unwrap().try_send(request.encode_to_vec().into()));
    }

    /// Records and returns the next answer. The stream must not end before it.
    pub(super) async fn next(&mut self) -> Outcome<Bytes> {
        let answer = self.next_unrecorded().await?;
        let answer = answer.ok_or_else(|| self.run.fail(Status::ok("the stream has ended").into()))?;
        Ok(self.run.record(self.run.method, answer))
    }

    /// Returns all answers up to the stream's end, without recording them.
    pub(super) async fn rest<A: Message + Default>(mut self) -> Outcome<Vec<A>> {
        let mut answers = Vec::new();
        while let Some(answer) = self.next_unrecorded().await? {
            answers.push(decode(answer));
        }
        Ok(answers)
    }

    async fn next_unrecorded(&mut self) -> Outcome<Option<Bytes>> {
        within_limit(self.answers.message()).await.map_err(|failure| self.run.fail(failure))
    }
}

pub(super) fn decode<A: Message + Default>(answer: Bytes) -> A {
    A::decode(answer).unwrap()
}

pub(super) async fn unary(client: &RawClient, method: &str, request: &impl Message) -> Result<Bytes, Failure> {
    within_limit(client.unary(&METHODS[method].path, request.encode_to_vec().into())).await
}

pub(super) async fn log_in(client: &RawClient, user: &str) -> Result<RawClient, Failure> {
    Ok(client.with_token(&token_for(client, user).await?).unwrap())
}

pub(super) async fn token_for(client: &RawClient, user: &str) -> Result<String, Failure> {
    let request = pb::AuthenticateRequest { name: user.into(), password: password(user) };
    let answer: pb::AuthenticateResponse = decode(unary(client, "Auth/Authenticate", &request).await?);
    Ok(answer.token)
}

async fn within_limit<T>(call: impl Future<Output = Result<T, impl Into<Failure>>>) -> Result<T, Failure> {
    let answer = tokio::time::timeout(LIMIT, Box::pin(call)).await;
    answer.map_err(|_| Status::cancelled(format!("no answer within {LIMIT:?}")))?.map_err(Into::into)
}
