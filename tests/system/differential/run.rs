//! One run: the operations of one seed, sent to both servers and compared.

use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use bytes::Bytes;
use futures_util::StreamExt;
use prost::Message;
use tailwater_api::etcdserverpb as pb;
use tailwater_api::etcdserverpb::watch_request::RequestUnion;
use tailwater_testkit::PATIENCE;
use tailwater_tests::cells::{self, TWO_CELLS};
use tailwater_tests::{Failure, RawClient};

use crate::differential::answer::{Answer, Names, same};
use crate::differential::generate::{Generator, Revisions, STREAMS};
use crate::differential::operation::Operation;
use crate::differential::stream::WatchStream;
use crate::differential::watchers::{History, Watcher};

/// How long to wait before concluding that no response is coming.
const SILENCE: Duration = Duration::from_millis(30);
/// Time for a replaying watcher to become live. etcd syncs such watchers every 100 ms.
const LIVE_AFTER: Duration = Duration::from_millis(250);
const SETTLE_OPERATIONS: usize = 100;

/// Describes how the two servers' responses differed, or which rule one server broke.
#[derive(Debug)]
pub(crate) struct Difference(pub(crate) String);

impl std::fmt::Display for Difference {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Difference {}

/// One of the two servers in one run.
pub(crate) struct Side {
    client: RawClient,
    names: Arc<Mutex<Names>>,
    /// The highest revision that may be seen.
    pub(crate) bound: Arc<AtomicI64>,
    /// Sees every event of the run.
    pub(crate) all: WatchStream,
    pub(crate) streams: [Option<WatchStream>; STREAMS],
}

impl Side {
    async fn new(url: &str) -> anyhow::Result<Self> {
        let client = RawClient::new(url)?;
        let status = client.unary("/etcdserverpb.Maintenance/Status", Bytes::new()).await.map_err(failed)?;
        let names = Names::of(&pb::StatusResponse::decode(status)?).context("a status without header")?;
        let (names, bound) = (Arc::new(Mutex::new(names)), Arc::new(AtomicI64::new(i64::MAX)));
        let all = WatchStream::open(&client, names.clone(), bound.clone());
        Ok(Self { client, names, bound, all, streams: [const { None }; STREAMS] })
    }

    pub(crate) fn stream(&mut self, index: usize) -> &WatchStream {
        let (client, names, bound) = (&self.client, &self.names, &self.bound);
        self.streams[index].get_or_insert_with(|| WatchStream::open(client, names.clone(), bound.clone()))
    }

    async fn call(&self, path: &str, body: Bytes) -> Result<Bytes, Failure> {
        if path.ends_with("/LeaseKeepAlive") {
            let answers = self.client.streaming(path, futures_util::stream::iter([body])).await?;
            let first = answers.into_inner().next().await;
            return first
                .unwrap_or_else(|| Err(tonic::Status::cancelled("ended without an answer")))
                .map_err(Into::into);
        }
        self.client.unary(path, body).await
    }

    async fn perform(&self, operation: &Operation) -> anyhow::Result<Answer> {
        let names = self.names.lock().unwrap().clone();
        let Some((path, body)) = operation.call(&|id| names.lease_here(id)) else { return Ok(Answer::Silence) };
        let result = self.call(path, body).await;
        let answer = names.answer(operation, result)?;
        if let (Operation::GrantAssigned { id, .. }, Answer::Grant(grant)) = (operation, &answer) {
            self.names.lock().unwrap().leases.push((*id, grant.id));
        }
        Ok(answer)
    }

    /// Removes all leases and keys, and returns the revision.
    async fn clear(&self) -> anyhow::Result<i64> {
        let body = self.call("/etcdserverpb.Lease/LeaseLeases", Bytes::new()).await.map_err(failed)?;
        for lease in pb::LeaseLeasesResponse::decode(body)?.leases {
            let request = pb::LeaseRevokeRequest { id: lease.id };
            // This fails if the lease has just expired.
            drop(self.call("/etcdserverpb.Lease/LeaseRevoke", request.encode_to_vec().into()).await);
        }
        let every = Bytes::from_static(b"\0");
        let all = pb::RangeRequest { key: every.clone(), range_end: every.clone(), ..Default::default() };
        let list = async || {
            let body = self.call("/etcdserverpb.KV/Range", all.encode_to_vec().into()).await.map_err(failed)?;
            anyhow::Ok(pb::RangeResponse::decode(body)?)
        };
        let ranges = if cells::is_chosen() {
            list().await?.kvs.into_iter().map(|kv| (kv.key, Bytes::new())).collect()
        } else {
            vec![(every.clone(), every)]
        };
        for (key, range_end) in ranges {
            let request = pb::DeleteRangeRequest { key, range_end, prev_kv: false };
            self.call("/etcdserverpb.KV/DeleteRange", request.encode_to_vec().into()).await.map_err(failed)?;
        }
        Ok(list().await?.header.context("no header")?.revision)
    }

    async fn put(&self, key: &'static str) -> anyhow::Result<()> {
        let request = pb::PutRequest { key: key.into(), ..Default::default() };
        self.call("/etcdserverpb.KV/Put", request.encode_to_vec().into()).await.map_err(failed)?;
        Ok(())
    }
}

fn failed(failure: Failure) -> anyhow::Error {
    anyhow::anyhow!("{failure:?}")
}

/// One seed's run.
pub(crate) struct Run {
    pub(crate) reference: Side,
    pub(crate) subject: Side,
    pub(crate) at: Revisions,
    pub(crate) watchers: Vec<Watcher>,
    pub(crate) history: History,
    /// How long a watcher's events may take, before they count as missing.
    pub(crate) missing_after: Duration,
}

/// Runs `operations` operations of `seed` on both endpoints.
///
/// # Errors
/// A [`Difference`], or the error that aborted the run.
pub(crate) async fn run(reference: &str, subject: &str, seed: u64, operations: usize) -> anyhow::Result<()> {
    run_within(PATIENCE, reference, subject, seed, operations).await
}

/// Like [`run`], but an event counts as missing after `limit`.
pub(crate) async fn run_within(
    limit: Duration,
    reference: &str,
    subject: &str,
    seed: u64,
    operations: usize,
) -> anyhow::Result<()> {
    let mut run = Run { missing_after: limit, ..Run::start(reference, subject).await? };
    let mut generator = Generator::new(seed);
    for number in 0..operations {
        let operation = generator.next(run.at);
        if let Err(error) = run.step(number, &operation).await {
            let context = format!("seed {seed}, operation {number} of {operations}:\n  {operation:?}\n{error:#}");
            return match error.downcast::<Difference>() {
                Ok(_) => Err(Difference(context).into()),
                Err(error) => Err(error.context(context)),
            };
        }
    }
    run.settle().await.map_err(|error| match error.downcast::<Difference>() {
        Ok(difference) => Difference(format!("seed {seed}, at the end:\n{difference}")).into(),
        Err(error) => error,
    })
}

impl Run {
    /// Brings both servers to the same state: empty, at the same revision, and compacted at that revision.
    pub(crate) async fn start(reference: &str, subject: &str) -> anyhow::Result<Self> {
        let (reference, subject) = (Side::new(reference).await?, Side::new(subject).await?);
        let (mut a, mut b) = (reference.clear().await?, subject.clear().await?);
        while a != b {
            let (behind, revision) = if a < b { (&reference, &mut a) } else { (&subject, &mut b) };
            behind.put("pad").await?;
            *revision += 1;
        }
        for side in [&reference, &subject] {
            side.put("pad").await?;
        }
        let (first, other) = (reference.clear().await?, subject.clear().await?);
        if first != other {
            return Err(Difference(format!("the same deletes ended at revisions {first} and {other}")).into());
        }
        let compact = pb::CompactionRequest { revision: first, physical: true };
        for side in [&reference, &subject] {
            side.call("/etcdserverpb.KV/Compact", compact.encode_to_vec().into()).await.map_err(failed)?;
            side.bound.store(first, Ordering::SeqCst);
            let every = Bytes::from_static(b"\0");
            let all =
                pb::WatchCreateRequest { key: every.clone(), range_end: every, prev_kv: true, ..Default::default() };
            side.all.send(RequestUnion::CreateRequest(all)).await;
            let created = side.all.wait(PATIENCE, |arrived| arrived.created.pop_front()).await;
            created.context("a watch of every key was not created")?;
        }
        let at = Revisions { first, current: first, compacted: first, last_delete: first };
        let history = History::beginning(first, "pad");
        Ok(Self { reference, subject, at, watchers: Vec::new(), history, missing_after: PATIENCE })
    }

    pub(crate) async fn step(&mut self, number: usize, operation: &Operation) -> anyhow::Result<()> {
        // Settle first, because a compaction may legally remove history or previous values that a watcher hasn't read
        // yet.
        if matches!(operation, Operation::Compact(_)) || number.is_multiple_of(SETTLE_OPERATIONS) {
            self.settle().await?;
        }
        if matches!(operation, Operation::Compact(_)) {
            self.wait_until_live(|_| true).await;
        }
        match operation {
            Operation::Watch { stream, request } => self.watch(*stream, request).await,
            Operation::CancelWatch { stream, id } => self.cancel(*stream, *id).await,
            Operation::Progress { stream } => self.progress(*stream).await,
            Operation::CloseStream { stream } => {
                self.settle().await?;
                self.watchers.retain(|watcher| watcher.stream != *stream);
                (self.reference.streams[*stream], self.subject.streams[*stream]) = (None, None);
                Ok(())
            }
            _ => self.call(operation).await,
        }
    }

    async fn call(&mut self, operation: &Operation) -> anyhow::Result<()> {
        for side in [&self.reference, &self.subject] {
            side.bound.store(self.at.current + 1, Ordering::SeqCst);
        }
        let both = async {
            let subject = self.subject.perform(operation).await?;
            let is_skipped = matches!(&subject, Answer::Failed(failure) if failure.message.starts_with(TWO_CELLS));
            anyhow::Ok((if is_skipped { subject.clone() } else { self.reference.perform(operation).await? }, subject))
        };
        let Ok(both) = tokio::time::timeout(PATIENCE, both).await else { bail!("no answer within {PATIENCE:?}") };
        let (reference, subject) = both?;
        self.note(operation, &reference);
        for side in [&self.reference, &self.subject] {
            side.bound.store(self.at.current, Ordering::SeqCst);
        }
        expect_same(operation, &reference, &subject)
    }

    /// Updates the tracked revisions from a response.
    fn note(&mut self, operation: &Operation, answer: &Answer) {
        let header = match answer {
            Answer::Put(answer) => answer.header,
            Answer::Delete(answer) => answer.header,
            Answer::Txn(answer) => answer.header,
            Answer::Revoke(answer) => answer.header,
            Answer::Compact(answer) => answer.header,
            _ => None,
        };
        let revision = header.map_or(0, |header| header.revision);
        if matches!(answer, Answer::Delete(delete) if delete.deleted > 0) {
            self.at.last_delete = revision;
        }
        if let (Operation::Compact(request), Answer::Compact(_)) = (operation, answer) {
            self.at.compacted = self.at.compacted.max(request.revision);
        }
        self.at.current = self.at.current.max(revision);
    }

    async fn watch(&mut self, stream: usize, request: &pb::WatchCreateRequest) -> anyhow::Result<()> {
        let create = RequestUnion::CreateRequest(request.clone());
        let mut answers = Vec::new();
        for side in [&mut self.reference, &mut self.subject] {
            let watch_stream = side.stream(stream);
            watch_stream.send(create.clone()).await;
            let created = watch_stream.wait(PATIENCE, |arrived| arrived.created.pop_front()).await;
            answers.push(created.map_or(Answer::Silence, Answer::Watch));
        }
        let operation = Operation::Watch { stream, request: request.clone() };
        expect_same(&operation, &answers[0], &answers[1])?;
        let Answer::Watch(created) = &answers[0] else { bail!("neither server created the watch") };
        if !created.canceled {
            let now = created.header.map_or(0, |header| header.revision);
            self.add_watcher(Watcher::new(stream, created.watch_id, request, now, self.at.compacted)).await?;
        }
        Ok(())
    }

    async fn cancel(&mut self, stream: usize, id: i64) -> anyhow::Result<()> {
        // Settle first, because a cancellation may drop events that are in flight.
        self.settle().await?;
        let known = self.watchers.iter().any(|watcher| watcher.stream == stream && watcher.id == id);
        let mut patience = if known { PATIENCE } else { SILENCE };
        let mut answers = Vec::new();
        for side in [&mut self.reference, &mut self.subject] {
            let watch_stream = side.stream(stream);
            watch_stream.send(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id: id })).await;
            let canceled = watch_stream.wait(patience, |arrived| arrived.canceled.get_mut(&id)?.pop()).await;
            if canceled.is_some() {
                patience = PATIENCE;
            }
            answers.push(canceled.map_or(Answer::Silence, Answer::Watch));
        }
        self.watchers.retain(|watcher| watcher.stream != stream || watcher.id != id);
        expect_same(&Operation::CancelWatch { stream, id }, &answers[0], &answers[1])
    }

    async fn progress(&mut self, stream: usize) -> anyhow::Result<()> {
        self.settle().await?;
        let mine = || self.watchers.iter().filter(|watcher| watcher.stream == stream);
        // etcd never responds if a compaction ended one of the stream's watchers. If a watcher starts at a future
        // revision, it may respond late or not at all.
        if mine().any(|watcher| watcher.compacted || watcher.next > self.at.current + 1) {
            return Ok(());
        }
        let mut patience = if mine().next().is_none() { SILENCE } else { PATIENCE };
        let polls = mine().count() == 1 && mine().all(|watcher| watcher.progress_notify);
        self.wait_until_live(|watcher| watcher.stream == stream).await;
        self.subject.stream(stream).with(|arrived| arrived.may_get_follow_ups |= polls);
        let current = self.at.current;
        let mut answers = Vec::new();
        for side in [&mut self.reference, &mut self.subject] {
            let watch_stream = side.stream(stream);
            watch_stream.send(RequestUnion::ProgressRequest(pb::WatchProgressRequest {})).await;
            let progress = watch_stream.wait(patience, |arrived| arrived.take_progress(current)).await;
            if progress.is_some() {
                patience = PATIENCE;
            }
            answers.push(progress.map_or(Answer::Silence, Answer::Watch));
        }
        expect_same(&Operation::Progress { stream }, &answers[0], &answers[1])
    }

    /// Gives replaying watchers that had no events to deliver enough time to become live.
    async fn wait_until_live(&self, which: impl Fn(&Watcher) -> bool) {
        let replaying = self.watchers.iter().filter(|watcher| watcher.replays && which(watcher));
        let wait = replaying.map(|watcher| LIVE_AFTER.saturating_sub(watcher.created.elapsed())).max();
        tokio::time::sleep(wait.unwrap_or_default()).await;
    }

    /// Returns the creation time for a new watcher; see [`LIVE_AFTER`].
    pub(crate) fn now() -> Instant {
        Instant::now()
    }
}

pub(crate) fn expect_same(operation: &Operation, reference: &Answer, subject: &Answer) -> anyhow::Result<()> {
    if same(operation, reference, subject) {
        return Ok(());
    }
    Err(Difference(format!("  reference: {reference:?}\n  subject:   {subject:?}")).into())
}
