//! The Observe RPC, which follows an election through its history.
//!
//! *Invariant*: each read and watch starts at the revision where the last one has ended. So an observer repeats no
//! value, and misses none unless its revision is compacted.

use std::collections::VecDeque;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_util::Stream;
use tailwater_api::etcdserverpb as pb;
use tailwater_api::mvccpb::event::EventType;
use tailwater_api::v3electionpb::LeaderResponse;
use tailwater_rpc::status::{Code, Fault};

use crate::answer::{Chunks, framed};
use crate::queue::{Queue, Watching, is_interrupted};

/// One Observe RPC. Streams every value that each successive leader proclaims.
pub(crate) struct ObserveCall {
    values: Pin<Box<dyn Stream<Item = LeaderResponse> + Send>>,
}

struct Observer {
    queue: Queue,
    unsent: VecDeque<LeaderResponse>,
    /// The key and mod revision of the last value. A read finds it again if only the watch has ended.
    last: Option<(Bytes, i64)>,
}

/// What an observer does once it has sent all values.
enum Next {
    /// Finds the leader at this revision, or else the current one.
    Read(Option<i64>),
    /// Watches the leader's key from this revision. Without a key, watches the empty queue.
    Watch(Option<Bytes>, i64),
    AwaitLeader(Box<Watching>),
    Follow(Box<Watching>),
}

impl ObserveCall {
    pub(super) fn new(queue: Queue) -> Self {
        let start = (Observer { queue, unsent: VecDeque::new(), last: None }, Next::Read(None));
        let values = futures_util::stream::unfold(start, |(mut observer, mut next)| async move {
            loop {
                if let Some(value) = observer.unsent.pop_front() {
                    return Some((value, (observer, next)));
                }
                next = match observer.step(next).await {
                    Err(fault) if is_interrupted(&fault) => Next::Read(None),
                    next => next.ok()?,
                };
            }
        });
        Self { values: Box::pin(values) }
    }
}

impl Observer {
    async fn step(&mut self, next: Next) -> Result<Next, Fault> {
        match next {
            Next::Read(revision) => self.read(revision).await,
            Next::Watch(None, from) => Ok(Next::AwaitLeader(Box::new(self.queue.watch(from).await?))),
            Next::Watch(Some(key), from) => {
                Ok(Next::Follow(Box::new(Watching::open(&self.queue.caller, key.into(), Vec::new(), from).await?)))
            }
            Next::AwaitLeader(mut watch) => match watch.next().await {
                Ok(response) => Ok(self.find_leader(response).unwrap_or(Next::AwaitLeader(watch))),
                Err(fault) => after_compaction(&watch).ok_or(fault),
            },
            Next::Follow(mut watch) => match watch.next().await {
                Ok(response) => Ok(self.follow(response).unwrap_or(Next::Follow(watch))),
                Err(fault) => after_compaction(&watch).ok_or(fault),
            },
        }
    }

    async fn read(&mut self, revision: Option<i64>) -> Result<Next, Fault> {
        let first = pb::RangeRequest { revision: revision.unwrap_or(0), ..self.queue.first() };
        let found = match self.queue.get(&first).await {
            Err(fault) if revision.is_some() && fault.status().0 == Code::OutOfRange => return Ok(Next::Read(None)),
            found => found?,
        };
        self.queue.admit();
        let revision = revision.unwrap_or_else(|| found.header.map_or(0, |header| header.revision));
        let leader = found.kvs.into_iter().next();
        let key = leader.as_ref().map(|kv| kv.key.clone());
        self.send(LeaderResponse { header: at(found.header, revision), kv: leader });
        Ok(Next::Watch(key, revision + 1))
    }

    /// Takes events of a queue that was empty. Returns `None` if it still is.
    fn find_leader(&mut self, response: pb::WatchResponse) -> Option<Next> {
        let kv = response.events.into_iter().find(|event| event.r#type() == EventType::Put)?.kv?;
        let next = Next::Watch(Some(kv.key.clone()), kv.mod_revision + 1);
        self.send(LeaderResponse { header: at(response.header, kv.mod_revision), kv: Some(kv) });
        Some(next)
    }

    /// Takes events of the leader's key. Returns `None` if the key still exists.
    fn follow(&mut self, response: pb::WatchResponse) -> Option<Next> {
        for event in response.events {
            let revision = event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
            if event.r#type() == EventType::Delete {
                return Some(Next::Read(Some(revision)));
            }
            self.send(LeaderResponse { header: at(response.header, revision), kv: event.kv });
        }
        None
    }

    /// Sends a value, unless it is missing or was the last one.
    fn send(&mut self, value: LeaderResponse) {
        let Some(kv) = &value.kv else { return };
        let version = Some((kv.key.clone(), kv.mod_revision));
        if self.last != version {
            self.last = version;
            self.unsent.push_back(value);
        }
    }
}

fn after_compaction(watch: &Watching) -> Option<Next> {
    Some(Next::Read(Some(watch.compacted()?)))
}

/// Sets the header's revision to the one that the observer has reached, because the response may be newer.
fn at(header: Option<pb::ResponseHeader>, revision: i64) -> Option<pb::ResponseHeader> {
    header.map(|header| pb::ResponseHeader { revision, ..header })
}

impl Chunks for ObserveCall {
    fn poll_chunk(&mut self, cx: &mut Context<'_>) -> Poll<Option<Bytes>> {
        let value = ready!(self.values.as_mut().poll_next(cx));
        Poll::Ready(value.map(|value| framed(&value)))
    }

    fn status(&self) -> (i32, String) {
        (Code::Unknown as i32, "election: observe closed early".to_owned())
    }
}
