//! Writes and compacts at the member, and records the history there.

use std::time::Duration;

use rand::RngExt as _;
use rand::rngs::StdRng;
use tailwater_api::etcdserverpb as pb;

use super::Written;
use crate::gateway::support::client::{Client, range};
use crate::gateway::support::node::Node;
use crate::gateway::support::session::Session;

/// The pause after each write.
const PAUSE: Duration = Duration::from_millis(30);
/// A compaction keeps the revisions of this many writes. That is at least 3 s, and more on a slow machine.
const KEPT_WRITES: usize = 100;
const WRITES_PER_COMPACTION: usize = 20;

pub(super) struct Writer<'a> {
    client: Client,
    /// One watcher of all keys.
    recorder: Session,
    written: &'a Written,
}

impl<'a> Writer<'a> {
    pub(super) async fn start(member: &Node, written: &'a Written) -> Self {
        let client = member.client();
        let client = client.with_token(&client.log_in("root").await.unwrap());
        let everything = pb::WatchCreateRequest { prev_kv: true, ..range("a", "z") };
        let recorder = Session::watching(client.clone(), [everything]).await;
        written.head.set(client.put_all(&["quiet/0", "quiet/1"], 1).await);
        Self { client, recorder, written }
    }

    pub(super) async fn run(mut self, mut random: StdRng, duration: Duration) {
        let end = tokio::time::Instant::now() + duration;
        let mut revisions = Vec::new();
        while tokio::time::Instant::now() < end {
            let revision = self.write(&mut random).await;
            self.written.head.set(revision);
            revisions.push(revision);
            if revisions.len() > KEPT_WRITES && revisions.len() % WRITES_PER_COMPACTION == 0 {
                self.client.compact(revisions[revisions.len() - KEPT_WRITES]).await;
            }
            self.recorder.run_for(PAUSE).await;
        }
        // Every quiet watcher shows that it still works, whatever its filter is.
        self.client.put_all(&["quiet/0", "quiet/1"], 1).await;
        let last = self.delete("quiet/", "quiet0").await;
        self.recorder.run_until("the history is complete", |session| session.watchers[0].has_reached(last)).await;
        self.recorder.assert_none_was_ended();
        self.written.history.set(std::mem::take(&mut self.recorder.watchers[0].events)).unwrap();
    }

    /// Returns the newest revision.
    async fn write(&self, random: &mut StdRng) -> i64 {
        let first = random.random_range(0..6);
        let keys = [0, 1, 2].map(|offset| format!("busy/{}", first + offset));
        match random.random_range(0..40) {
            0..10 => self.delete(&keys[0], &keys[2]).await,
            10..18 => self.client.put_all(&keys, 20).await,
            // This fills the window of a client that pauses.
            18 => self.client.put_all(&keys[..2], 40_000).await,
            _ => self.client.put(&keys[0], random.random_range(0..200)).await.unwrap(),
        }
    }

    async fn delete(&self, key: &str, end: &str) -> i64 {
        let (key, range_end) = (key.to_owned().into(), end.to_owned().into());
        let request = pb::DeleteRangeRequest { key, range_end, prev_kv: false };
        let answer: pb::DeleteRangeResponse = self.client.call("KV/DeleteRange", &request).await.unwrap();
        answer.header.unwrap().revision
    }
}
