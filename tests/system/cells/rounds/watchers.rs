//! Watchers that resume when their stream ends, and list again when their revision is compacted.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use tailwater_api::etcdserverpb::{self as pb, watch_client::WatchClient, watch_request::RequestUnion};
use tailwater_api::mvccpb::{self, event::EventType};
use tailwater_testkit::PATIENCE;
use tokio::sync::{mpsc, watch};
use tokio::time::{interval, sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;

use super::layout::{GATEWAYS, Span};
use super::record::{Answer, Entry, Event, Reply, Run, Watched, text};
use super::round::{RETRY_PAUSE, Round, is_outage};

const PROGRESS_INTERVAL: Duration = Duration::from_millis(400);
/// How long a roaming watcher keeps a stream.
const ROAMING_INTERVAL: Duration = Duration::from_millis(900);

/// How a watcher behaves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Habit {
    /// It asks for progress all the time.
    Polling,
    /// It asks for progress only at the end of the round, so it resumes from old revisions.
    Silent,
    /// It polls, and keeps changing between the gateways.
    Roaming,
}

pub(super) struct Watcher {
    pub(super) round: Arc<Round>,
    pub(super) span: Span,
    pub(super) gateway: usize,
    pub(super) habit: Habit,
    /// The last revision of the round, once that is known.
    pub(super) last: watch::Receiver<Option<i64>>,
}

impl Watcher {
    /// Watches from the state in `list` until the end of the round, and then adds what it saw to the record.
    pub(super) async fn run(mut self, list: Answer) -> anyhow::Result<()> {
        let mut runs = vec![Run { list, replies: Vec::new(), compacted: None }];
        let mut last = self.last.clone();
        let too_late = async {
            drop(last.wait_for(Option::is_some).await);
            sleep(PATIENCE).await;
        };
        let outcome = tokio::select! {
            outcome = self.follow(&mut runs) => outcome,
            () = too_late => Err(anyhow::anyhow!("reliable: it didn't reach the last revision within {PATIENCE:?}")),
        };
        self.round.record().watchers.push(Watched { span: self.span.clone(), runs });
        outcome.with_context(|| format!("the {:?} watcher of {:?}", self.habit, self.span))
    }

    async fn follow(&mut self, runs: &mut Vec<Run>) -> anyhow::Result<()> {
        loop {
            let run = runs.last_mut().unwrap();
            if self.habit == Habit::Roaming && self.last.borrow().is_none() {
                self.gateway = (self.gateway + 1) % GATEWAYS;
                timeout(ROAMING_INTERVAL, self.stream(run)).await.unwrap_or(Ok(()))?;
            } else {
                self.stream(run).await?;
            }
            if self.is_done(run) {
                return Ok(());
            }
            if run.compacted.is_some() {
                let list = self.round.read(self.gateway, &self.span).await?;
                runs.push(Run { list, replies: Vec::new(), compacted: None });
            } else {
                sleep(RETRY_PAUSE).await;
            }
        }
    }

    fn is_done(&self, run: &Run) -> bool {
        self.last.borrow().is_some_and(|last| run.cursor() >= last)
    }

    /// Continues `run` on a new stream, until the stream, the watch or the round ends.
    async fn stream(&self, run: &mut Run) -> anyhow::Result<()> {
        let create = pb::WatchCreateRequest {
            key: self.span.key.clone().into(),
            range_end: self.span.end.clone().into(),
            start_revision: run.cursor() + 1,
            prev_kv: true,
            ..Default::default()
        };
        let (requests, body) = mpsc::channel(2);
        requests.try_send(pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) })?;
        let mut client = WatchClient::new(self.round.channels[self.gateway].clone());
        let mut responses = match client.watch(ReceiverStream::new(body)).await {
            Ok(responses) => responses.into_inner(),
            Err(status) if is_outage(&status) => return Ok(()),
            Err(status) => return Err(status.into()),
        };
        let mut ticks = interval(PROGRESS_INTERVAL);
        while run.compacted.is_none() && !self.is_done(run) {
            tokio::select! {
                response = responses.message() => match response {
                    Ok(Some(response)) => self.note(response, run)?,
                    Err(status) if !is_outage(&status) => return Err(status.into()),
                    Ok(None) | Err(_) => break,
                },
                _ = ticks.tick() => if self.habit != Habit::Silent || self.last.borrow().is_some() {
                    let progress = RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
                    // If the queue is full, a request is already waiting.
                    drop(requests.try_send(pb::WatchRequest { request_union: Some(progress) }));
                },
            }
        }
        Ok(())
    }

    fn note(&self, response: pb::WatchResponse, run: &mut Run) -> anyhow::Result<()> {
        if response.canceled {
            ensure!(response.compact_revision > 0, "reliable: the watch was cancelled: {response:?}");
            run.compacted = Some(self.round.now());
        } else if !response.created {
            let events: Vec<Event> =
                response.events.iter().map(event).filter(|event| self.round.keys.contains(&event.key)).collect();
            // A response that has only keys of earlier rounds is no progress notification.
            if !events.is_empty() || response.events.is_empty() {
                run.replies.push(Reply { at: self.round.now(), revision: response.header.unwrap().revision, events });
            }
        }
        Ok(())
    }
}

fn event(event: &mvccpb::Event) -> Event {
    let kv = event.kv.as_ref().unwrap();
    Event {
        key: text(&kv.key),
        revision: kv.mod_revision,
        before: event.prev_kv.as_ref().map(Entry::of),
        after: (event.r#type == i32::from(EventType::Put)).then(|| Entry::of(kv)),
    }
}
